"""Gives a process that imports the script for a worker what the script got, so that it need not ask a peer.

Unless it forks, `multiprocessing` runs the script's top level again for its workers. p2pfl's functions then compute as
they did in the script, but all that came from outside is read from the script's *record*. Values are found there by
their topic, in the order of the calls.

Invariants: a process that repeats the script sends, reports and writes nothing. Only the script's user can read the
record, and it has no pickle. On Linux it has no name, so that not even a killed script leaves it behind.
"""

import atexit
import hashlib
import json
import linecache
import os
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from threading import Lock
from traceback import walk_stack
from types import TracebackType
from typing import IO, Any, NamedTuple

from p2pfl.core.errors import InvalidConfig

RECORD = "P2PFL_RECORD"
"""The environment variable with the path at which a script's workers find its record."""
MAX_BYTES = 2**28
"""A record stops growing here. The largest sum has 16 MB, and the calls at the top level come first. A guess."""
_HEADER = b"p2pfl's record for workers\n"
_SCRIPT = "__main__"
_REFUSAL = "refusal"
_TOO_EARLY = (
    "a worker imports the script and reaches a call of p2pfl that the script has not made; make that call before any "
    'worker starts, or move it under `if __name__ == "__main__":`'
)

Hook = Callable[[type[BaseException], BaseException, TracebackType | None], object]


class Form[Value](NamedTuple):
    """How a value becomes bytes, and comes back."""

    encode: Callable[[Value], bytes]
    decode: Callable[[bytes], Value]


JSON: Form[Any] = Form(lambda value: json.dumps(value).encode(), json.loads)

_calls: Counter[str] = Counter()
_records: dict[int, tuple[int, str]] = {}
"""The descriptor and the path of each process's record, by its id. A fork writes one of its own."""
_lock = Lock()
os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)


def as_in_script[Value](topic: object, compute: Callable[[], Value], form: Form[Value] = JSON) -> Value:
    """Return `compute()`, and record it. A process that repeats the script gets the recorded value instead.

    The `topic` has one `repr` in all processes. If a job has several values of one kind, it includes `calling_lines()`.

    Raises:
        InvalidConfig: the script has not made this call.
    """
    digest = hashlib.sha256(repr(topic).encode()).hexdigest()
    key = f"{digest} {_calls[digest]}"
    _calls[digest] += 1
    if not is_repeating():
        value = compute()
        note_call()
        _write(key, form.encode(value))
        return value
    if (content := _inherited().get(key)) is None:
        raise InvalidConfig(_TOO_EARLY)
    return form.decode(content)


def note_call() -> None:
    """Record that this module calls p2pfl, so that a pool's worker which imports it late knows it for a repeat."""
    module, _ = calling_lines()
    if module not in ("", _SCRIPT) and not is_repeating():
        _write(f"module {module}", b"")


def is_starting_worker() -> bool:
    """Return whether this process is a new worker, or a fork server, and still imports what it needs."""
    processes = sys.modules.get("multiprocessing.process")
    return processes is not None and getattr(processes.current_process(), "_inheriting", False)


def is_repeating() -> bool:
    """Return whether this process runs, for a worker, a top level that the script has run."""
    if is_starting_worker():
        return True
    if not _is_child():
        return False
    module, _ = calling_lines()  # A pool's worker imports a task's module only when the task arrives.
    is_importing = getattr(getattr(sys.modules.get(module), "__spec__", None), "_initializing", False)
    return is_importing and f"module {module}" in _inherited()


def _is_child() -> bool:
    processes = sys.modules.get("multiprocessing.process")
    return processes is not None and processes.parent_process() is not None


def calling_lines() -> tuple[str, list[str]]:
    """Return the module whose top level is running, and the lines from there to p2pfl. A thread has no module.

    They tell a call from those that a worker skips. They are text, since an edit during the training changes numbers.
    """
    lines = []
    for frame, number in walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if not module.startswith("p2pfl."):
            lines.append(linecache.getline(frame.f_code.co_filename, number or 0).strip())
            if frame.f_code.co_name == "<module>":
                return _SCRIPT if module == "__mp_main__" else module, lines
    return "", []


def watch_workers() -> None:
    """Make sure that there is a record, so that an error which ends this script can show a worker's refusal."""
    _write(_REFUSAL, b"")


def tell_refusal(reason: str) -> None:
    """Tell the script that has started this worker why that cannot start."""
    with suppress(OSError), _opened("r+b") as file:
        file.seek(0, os.SEEK_END)
        file.write(_entry(_REFUSAL, reason.encode()))


def _show_refusal(show: Hook, kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
    show(kind, error, frames)
    if reason := _read().get(_REFUSAL):
        show(InvalidConfig, InvalidConfig(reason.decode()), None)


def _write(key: str, content: bytes) -> None:
    """Add an entry to this process's record, which is made if there is none."""
    with _lock, suppress(OSError):  # A script without workers needs no record, and a worker says what it lacks.
        if os.getpid() not in _records:
            _records[os.getpid()] = _new_record()
            sys.excepthook = partial(_show_refusal, sys.excepthook)
        descriptor, path = _records[os.getpid()]
        os.environ[RECORD] = path
        if os.lseek(descriptor, 0, os.SEEK_END) + len(content) <= MAX_BYTES:
            os.write(descriptor, _entry(key, content))


def _read() -> dict[str, bytes]:
    """Return the entries of this process's record, or else of the one that it has inherited."""
    entries = {}
    with suppress(OSError, ValueError), _opened("rb") as file:  # The last entry may be incomplete.
        while line := file.readline():
            key, size = json.loads(line)
            if len(content := file.read(size)) == size:
                entries[key] = content
    return entries


_inherited = cache(_read)
os.register_at_fork(after_in_child=_inherited.cache_clear)


def _entry(key: str, content: bytes) -> bytes:
    return json.dumps([key, len(content)]).encode() + b"\n" + content


@contextmanager
def _opened(mode: str) -> Iterator[IO[bytes]]:
    with Path(os.environ.get(RECORD, os.devnull)).open(mode) as file:
        if file.read(len(_HEADER)) != _HEADER:  # Another process may have got the id of a script that has ended.
            raise FileNotFoundError
        yield file


def _new_record() -> tuple[int, str]:
    earlier = _read() if _is_child() else {}  # A spawned rank has workers too, and they repeat the same top level.
    descriptor, path = tempfile.mkstemp(prefix=".p2pfl-")
    os.write(descriptor, _HEADER + b"".join(_entry(key, content) for key, content in earlier.items()))
    nameless = Path("/proc/self").resolve() / "fd" / str(descriptor)
    if nameless.exists():
        Path(path).unlink()
        return descriptor, str(nameless)
    atexit.register(Path(path).unlink, missing_ok=True)
    return descriptor, path
