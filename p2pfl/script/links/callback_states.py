"""Where the states of a trainer's callbacks wait for a restart. `callbacks/states.py` says what they are."""

from contextlib import suppress
from pathlib import Path
from typing import Protocol, runtime_checkable

from p2pfl.node.disk.run_files import CALLBACKS_FILE
from p2pfl.node.disk.store import write_quickly


@runtime_checkable
class KeepsCallbacks(Protocol):
    """A `Link` to a member's folder, which keeps these states."""

    def store_callbacks(self, states: bytes) -> None:
        """Replace the stored states. The first rank calls it alone."""

    def stored_callbacks(self) -> bytes:
        """Return the stored states; empty if there are none."""


def write_states(run: Path, states: bytes) -> None:
    if not write_quickly(run / CALLBACKS_FILE, states):
        with suppress(OSError):  # With outdated scores, a restart could save a worse model over the best.
            (run / CALLBACKS_FILE).unlink()


def read_states(run: Path) -> bytes:
    with suppress(OSError):
        return (run / CALLBACKS_FILE).read_bytes()
    return b""
