"""Whether a member's script for a job still runs, and else when and how it has ended.

The script and its launcher share a lock on one file in the job's folder, so a kill shows as well as an error. Once
nobody holds the lock, the file has the time and the exit code. No failure here stops a script.
"""

import atexit
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from p2pfl.core.text import time_text
from p2pfl.node.disk.locks import NoLocks, await_lock, try_lock, would_wait
from p2pfl.node.disk.store import KEY_MODE

LIFE_FILE = "script-life"

_held: dict[Path, int | None] = {}
"""By job folder, the descriptors that this process keeps until it ends."""


class ScriptEnd(NamedTuple):
    """How a script has ended.

    Attributes:
        at: when, in seconds since 1970.
        code: its exit code, negative for a signal; None if p2pfl could not see it.
    """

    at: int
    code: int | None = None

    def __str__(self) -> str:
        when = time_text(self.at)
        if self.code is None:
            return f"your script has ended on {when}"
        return f"your script has ended with code {self.code} on {when}"


def script_end(folder: Path) -> ScriptEnd | None:
    """Return None if a script runs for the job with this folder, or none has been started."""
    path = folder / LIFE_FILE
    if would_wait(path):
        return None
    try:
        return ScriptEnd(*map(int, path.read_bytes().split()[:2]))
    except OSError:
        return None
    except TypeError, ValueError:  # It was killed, and the standing peer has yet to notice.
        return ScriptEnd(int(time.time()))


def note_end(folder: Path, code: int | None = None) -> None:
    """Record the end of a script, unless one still runs. Without a code, an earlier record stays."""
    with suppress(OSError, NoLocks), (folder / LIFE_FILE).open("r+b") as file:
        if try_lock(file.fileno(), folder) and (code is not None or not file.read(1)):
            file.truncate(0)
            file.write(f"{int(time.time())} {'' if code is None else code}".encode())


def forget_script(folder: Path) -> None:
    """Make it as if no script had been started, for one that p2pfl has stopped itself."""
    with suppress(OSError):
        if not would_wait(folder / LIFE_FILE):
            (folder / LIFE_FILE).unlink()


@contextmanager
def launching(folder: Path) -> Iterator[None]:
    """Count as the job's running script while the context lasts."""
    descriptor = _hold(folder)
    try:
        yield
    finally:
        _release(descriptor)


def live_until_exit(folder: Path) -> None:
    """Make this process the job's running script."""
    if folder not in _held:
        _held[folder] = _hold(folder)


def _hold(folder: Path) -> int | None:
    descriptor = None
    with suppress(OSError, NoLocks):
        descriptor = os.open(folder / LIFE_FILE, os.O_RDWR | os.O_CREAT, KEY_MODE)
        await_lock(descriptor, folder, shared=True)
        os.ftruncate(descriptor, 0)
    return descriptor


def _release(descriptor: int | None) -> None:
    if descriptor is not None:
        with suppress(OSError):
            os.close(descriptor)


def _release_all() -> None:
    while _held:
        _release(_held.popitem()[1])


os.register_at_fork(after_in_child=_release_all)  # A loader's workers can outlive their script.


@atexit.register
def _note_exit() -> None:
    folders = list(_held)
    _release_all()
    for folder in folders:
        note_end(folder, _code_after(getattr(sys, "last_value", None)))


def _code_after(error: BaseException | None) -> int | None:
    """Return the exit code after an uncaught error. Only p2pfl's runner lets exit handlers see a `SystemExit`."""
    if isinstance(error, SystemExit):
        return error.code % 256 if isinstance(error.code, int) else 1
    return 1 if isinstance(error, Exception) else None
