"""Reports a script's mistake twice: as a record for its job or trial, and as a warning at the line that led to it.

The record comes first, so it depends neither on the script's filters of warnings nor on where its output goes.
"""

import inspect
import os
import sys
import sysconfig
import threading
import warnings
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path
from traceback import walk_stack

from p2pfl.core.errors import problem_and_advice
from p2pfl.node.disk.mistakes_file import Mistake as Mistake  # noqa: PLC0414 - detectors need only this module
from p2pfl.node.disk.mistakes_file import has_room
from p2pfl.script.role import own_role
from p2pfl.script.workers import is_repeating

OF_PEER = "peer"
"""In a trial, the kind of all that the peer has found."""
_NAMES_SHOWN = 3
_LIBRARIES = ("<frozen", sysconfig.get_path("stdlib") + os.sep, str(Path(__file__).parents[1]) + os.sep)


class ScriptWarning(UserWarning):
    """The category of p2pfl's warnings in a training script. A trial and `p2pfl jobs` show them despite any filter."""


class _Destination(threading.local):
    """Where records go. Each thread has its own, because threads may train for different members."""

    def __init__(self) -> None:
        self.store: Callable[[Mistake], None] | None = None
        self.early: list[Mistake] = []
        self.reconnect: Callable[[], None] | None = None


_destination = _Destination()


def warn(mistake: Mistake) -> None:
    """Record a mistake, and warn of it."""
    record(mistake)
    warn_at_script(str(mistake))


def warn_of_data(warning: Mistake) -> None:
    """Give a warning that a row may have caused. It never ends the script, not even under `python -W error`."""
    try:
        warn(warning)
    except UserWarning:
        sys.stderr.write(f"{warning}\n")


def show(text: str, caller: str = "p2pfl.join", *, of_data: bool = False) -> None:
    """Pass on a warning of the peer. At a member, the peer stores these itself, and takes back those that are over.

    With `of_data`, it never ends the script, as in `warn_of_data`.
    """
    if own_role() is not None:
        record(Mistake(OF_PEER, *problem_and_advice(text), caller))
    try:
        warn_at_script(f"{caller}: {text}")
    except UserWarning:
        if not of_data:
            raise
        sys.stderr.write(f"{caller}: {text}\n")


def record(mistake: Mistake) -> None:
    """Hand a mistake to the trial, or to the job that this thread has joined last. Before the first job, it waits."""
    if is_repeating():
        return
    if (role := own_role()) is not None:
        role.tell("mistaken", mistake=asdict(mistake))
    elif _destination.store is not None:
        _destination.store(mistake)
    elif has_room(_destination.early, mistake):
        _destination.early.append(mistake)
        if mistake.outcome == "stopped" and _destination.reconnect is not None:  # No further link will take it.
            _destination.reconnect()


def record_with(store: Callable[[Mistake], None]) -> None:
    """Give `store` the mistakes that wait, and all further ones. Some show only after the job has ended."""
    _destination.store = store
    while _destination.early:
        store(_destination.early.pop(0))


def hold_records(reconnect: Callable[[], None]) -> None:
    """Let mistakes wait for the next link. A closed one to another machine would lose them.

    A stop calls `reconnect`, which opens a link for it. Further ranks have had no `store`, and leave that to the first.
    """
    _destination.reconnect = None if _destination.store is None else reconnect
    _destination.store = None


def warn_at_script(text: str) -> None:
    """Warn at the first caller outside p2pfl, without a record. A worker does not repeat the script's warnings."""
    if is_repeating():
        return
    frame = inspect.currentframe()
    level = 1
    while frame is not None and frame.f_globals.get("__name__", "").startswith(("p2pfl.", "contextlib")):
        frame = frame.f_back
        level += 1
    warnings.warn(text, ScriptWarning, stacklevel=level)


def script_line() -> str:
    """Return the innermost line on the stack that is no library's; empty if there is none."""
    for frame, line in walk_stack(inspect.currentframe()):
        file = frame.f_code.co_filename
        if not is_library(file):
            return f"{Path(file).name}:{line}"
    return ""


def is_library(file: str) -> bool:
    return file.startswith(_LIBRARIES) or f"-packages{os.sep}" in file


def some(names: Sequence[str]) -> str:
    """Return the first few names, and the number of the rest."""
    shown = ", ".join(names[:_NAMES_SHOWN])
    return shown if len(names) <= _NAMES_SHOWN else f"{shown} and {len(names) - _NAMES_SHOWN} more"
