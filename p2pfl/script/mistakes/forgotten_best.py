"""After a restart, names a variable such as `best_loss` that begins anew, since it is not in `keep`.

The script would take its next model for the best, and save it over a better one. Only the source tells such a variable
from any other number. It counts as forgotten if it still has the constant with which the source begins it.
"""

import ast
import filecmp
import inspect
import itertools
import linecache
import math
import re
import shutil
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from traceback import walk_stack
from typing import Any

from p2pfl.script.variables import held_objects, scopes
from p2pfl.script.warning import Mistake, is_library, some

FORGOTTEN_BEST = Mistake(
    "forgotten-best",
    "this restart has reset {names}, so the script may take a worse model for its best{copies}",
    'hold that value in a dict, as in state = {{"best": math.inf}}, and list the dict in keep=',
)
_SAVES = re.compile("save|copy|dump|state_dict|checkpoint|export", re.IGNORECASE)
_ORDERS = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)


def forgotten_best(keep: Sequence[Any], written: Mapping[Path, str], others: Iterable[Any] = ()) -> Mistake | None:
    """Return the mistake of a restarted script, and copy the files that it may overwrite.

    Args:
        keep: the objects that get their states back.
        written: the files from before the restart, each with the script's line that has written it.
        others: objects to look at beside the script's variables.
    """
    kept = {name for each in keep for name in _entries(each)}
    objects = [each for each in (*others, *(value for _, value in held_objects())) if not _is_among(each, keep)]
    own = [each for each in objects if _file_of(each)]
    files = {frame.f_code.co_filename for frame, _ in walk_stack(inspect.currentframe())} | set(map(_file_of, own))
    holders = [*scopes(), *map(_entries, own), *(each for each in objects if type(each) is dict)]
    names: set[str] = set()
    lines: set[str] = set()
    for file in sorted(each for each in files if not is_library(each)):
        with suppress(SyntaxError, ValueError, RecursionError):
            nodes = list(ast.walk(ast.parse("".join(linecache.getlines(file)))))
            for name in _names_of_best(nodes) - kept:
                values = [each[name] for each in holders if name in each]
                if values and all(_is_first_value(value, name, nodes) for value in values):
                    names.add(name)
                    lines |= {f"{Path(file).name}:{line}" for line in _lines_under(name, nodes)}
    if not names:
        return None
    endangered = [
        path for path, line in written.items() if line in lines or "best" in "/".join(path.parts[-2:]).lower()
    ]
    copies = [str(copy) for path in endangered if (copy := _copied(path))]
    told = f"; the earlier best is kept as {some(copies)}" if copies else ""
    return FORGOTTEN_BEST.format(names=some(sorted(names)), copies=told)


def _is_among(value: object, objects: Sequence[Any]) -> bool:
    return any(value is each for each in objects)


def _file_of(value: object) -> str:
    """Return the file of an object's class; empty if it is a library's."""
    file = getattr(sys.modules.get(type(value).__module__), "__file__", None) or ""
    return "" if is_library(file) else file


def _entries(value: Any) -> Mapping[Any, Any]:
    if issubclass(type(value), dict):
        return dict(value)
    return object.__getattribute__(value, "__dict__") if type(value).__dictoffset__ else {}


def _name(node: ast.AST) -> str:
    """Return `best` for `best`, `self.best`, `state["best"]`, `float(best)` and `best.item()`; else nothing."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return name
        case ast.Call(func=ast.Name(id="float"), args=[inner]) | ast.Call(func=ast.Attribute(value=inner, attr="item")):
            return _name(inner)
    return ""


def _names_in(node: ast.AST) -> set[str]:
    return set(map(_name, ast.walk(node))) - {""}


def _assignments(nodes: Iterable[ast.AST]) -> Iterator[tuple[str, ast.expr]]:
    for node in nodes:
        match node:
            case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
                yield from zip(map(_name, targets), values, strict=False)
            case ast.Assign(targets=targets, value=value):
                yield from ((_name(target), value) for target in targets)
            case ast.AnnAssign(target=target, value=ast.expr() as value):
                yield _name(target), value
            case ast.Dict(keys=keys, values=values):
                pairs = zip(keys, values, strict=True)
                yield from ((str(key.value), value) for key, value in pairs if isinstance(key, ast.Constant))


def _comparisons(nodes: Iterable[ast.AST]) -> Iterator[ast.Compare]:
    return (each for each in nodes if isinstance(each, ast.Compare) and isinstance(each.ops[0], _ORDERS))


def _names_of_best(nodes: Sequence[ast.AST]) -> set[str]:
    """Return the variables that follow a value that they are compared with, and are called best or decide on a save."""
    compared = {name for each in _comparisons(nodes) for name in _names_in(each)}
    names = {name for name, value in _assignments(nodes) if "best" in name.lower() and _follows(name, value, compared)}
    for node in nodes:
        if isinstance(node, ast.If):
            body = [each for statement in node.body for each in ast.walk(statement)]
            if any(isinstance(each, ast.Call) and _SAVES.search(_name(each.func)) for each in body):
                for test in _comparisons(ast.walk(node.test)):
                    sides = set(map(_name, (test.left, *test.comparators))) - {""}
                    names |= {name for name, value in _assignments(body) if _name(value) in sides} & _names_in(test)
    return names


def _follows(name: str, value: ast.expr, compared: set[str]) -> bool:
    is_extreme = isinstance(value, ast.Call) and _name(value.func) in {"min", "max"} and name in _names_in(value)
    return is_extreme or {name, _name(value)} <= compared


def _is_first_value(value: object, name: str, nodes: Sequence[ast.AST]) -> bool:
    if not (value is None or issubclass(type(value), int | float)):
        return False
    for target, source in _assignments(nodes):
        with suppress(ValueError, TypeError):
            if target == name and ast.literal_eval(source) == value:
                return True
    return isinstance(value, float) and math.isinf(value)


def _lines_under(name: str, nodes: Sequence[ast.AST]) -> Iterator[int]:
    for node in nodes:
        if isinstance(node, ast.If) and name in _names_in(node.test):
            yield from range(node.lineno, (node.body[-1].end_lineno or node.lineno) + 1)


def _copied(path: Path) -> Path | None:
    copies = (path.with_name(f"{path.stem}.before-restart-{number}{path.suffix}") for number in itertools.count(1))
    with suppress(OSError):
        if ".before-restart-" not in path.name:
            # A script that fails again and again must not fill the disk with one model.
            copy = next(each for each in copies if not each.exists() or filecmp.cmp(each, path, shallow=False))
            return copy if copy.exists() else Path(shutil.copy2(path, copy))
    return None
