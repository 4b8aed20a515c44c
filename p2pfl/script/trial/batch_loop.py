"""Finds a script's loop over batches from inside an optimizer's step, so that a trial can print the line to change.

The outermost loop around the step is taken for that over epochs, and the next for that over batches. The launcher
checks this against the number of steps.
"""

import ast
import inspect
import linecache
from dataclasses import dataclass
from pathlib import Path
from traceback import walk_stack
from types import FrameType

from p2pfl.script.model.leaves import is_instance
from p2pfl.script.warning import is_library

_WRAPPERS = ("enumerate", "tqdm")
_SIZED = ("range", "trange", "list", "split", "chunk", "array_split", "DataLoader")
"""Calls whose results have a length. They are not made again to learn it."""
_HOLE = "__batches__"


@dataclass(frozen=True)
class BatchLoop:
    """A `for` over batches that have a length.

    Attributes:
        place: its file and line.
        head: its first line, with a placeholder for `loader`.
        loader: the expression that gives the batches.
        federation: the federation's name there; empty if the loop's function lacks it.
        batches: the loader's length; None if only a call would tell. Each batch then makes one step.
        may_leave: whether it has a `break` or a `return`.
    """

    place: str
    head: str
    loader: str
    federation: str
    batches: int | None
    may_leave: bool

    def with_epoch(self, accumulate: int) -> str:
        """Return the changed line."""
        arguments = self.loader if accumulate == 1 else f"{self.loader}, accumulate={accumulate}"
        return self.head.replace(_HOLE, f"{self.federation or 'federation'}.epoch({arguments})")


def batch_loop() -> BatchLoop | None:
    """Return the loop that the caller is in; None if there is none that `federation.epoch` is known to take."""
    try:
        return _batch_loop()
    except Exception:  # noqa: BLE001 - a loader without a length may raise anything
        return None


def _batch_loop() -> BatchLoop | None:
    around = [
        (frame, node)
        for frame, line in reversed(list(walk_stack(inspect.currentframe())))
        if not is_library(frame.f_code.co_filename)
        for node in ast.walk(ast.parse("".join(linecache.getlines(frame.f_code.co_filename))))
        if isinstance(node, ast.For | ast.While | ast.If)
        and frame.f_code.co_firstlineno <= node.lineno < line <= (node.end_lineno or 0)
    ]
    loops = [(frame, node) for frame, node in around if not isinstance(node, ast.If)]
    if len(loops) < 2:
        return None
    frame, loop = loops[1]
    if not isinstance(loop, ast.For):
        return None
    loader = loop.iter
    counted = None  # Only an `enumerate` directly around the pass counts the batches that a restart skips.
    while isinstance(loader, ast.Call) and _called(loader) in _WRAPPERS and loader.args:
        if _called(loader) == "enumerate":
            counted = loader.args[0]
        loader = loader.args[0]
    text = ast.unparse(loader)
    names = {**frame.f_globals, **frame.f_locals}
    may_leave = any(isinstance(each, ast.Break | ast.Return) for each in ast.walk(loop))
    if all(_called(each) in ("range", "len") for each in ast.walk(loader) if isinstance(each, ast.Call)):
        batches = len(eval(text, names))  # noqa: S307 - the script's own expression, which it has just evaluated
    elif isinstance(loader, ast.Call) and _called(loader) in _SIZED and around[-1][1] is loop and not may_leave:
        batches = None
    else:
        return None
    federations = (name for name, value in names.items() if is_instance(value, "p2pfl.script.joined", "Joined"))
    inside = counted or loader
    return BatchLoop(
        _place(frame, loop), _head(loop, inside), ast.unparse(inside), next(federations, ""), batches, may_leave
    )


def _called(call: ast.Call) -> str:
    return ast.unparse(call.func).rpartition(".")[2]


def _place(frame: FrameType, loop: ast.For) -> str:
    return f"{Path(frame.f_code.co_filename).name}:{loop.lineno}"


def _head(loop: ast.For, loader: ast.expr) -> str:
    target = ast.unparse(loop.target)
    if isinstance(loop.target, ast.Tuple):
        target = target[1:-1]
    batches = (
        _HOLE if loader is loop.iter else ast.unparse(loop.iter).replace(f"({ast.unparse(loader)}", f"({_HOLE}", 1)
    )
    return f"for {target} in {batches}:"
