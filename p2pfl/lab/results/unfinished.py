"""The file from which a run that was stopped goes on, bit for bit: `unfinished.bin` in the run's folder.

It is written every minute, and after the current round if the user presses Ctrl-C. The folder's name contains the hash
of the scenario, so the file is that of the same settings, data and version of p2pfl.
"""

import json
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any

import pandas as pd
import torch

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.results.curves import Curve
from p2pfl.lab.results.runs import UNFINISHED_FILE, made_folder
from p2pfl.learning.tensor_codec import DECODE_ERRORS, decode, encode
from p2pfl.node.disk.store import write_atomic

EVERY_SECONDS = 60.0
"""A guess: so much work may be lost if the process is killed, and writing takes a small part of it."""


class Unfinished:
    """The state of a run that has not ended.

    Args:
        folder: the run's folder; None: nothing is read or written.
        device: where the run computes. Results of other devices have other bits.
        observed: whether a callback adds numbers to the curves.
    """

    def __init__(self, folder: Path | None, device: str = "cpu", *, observed: bool = False) -> None:
        self._folder = folder
        self._written = time.monotonic()
        self._made_by = {"device": device, "torch": torch.__version__, "callback": "yes" if observed else "no"}

    def read(self) -> dict[str, Any] | None:
        """Return what was written; None if there is nothing.

        Raises:
            InvalidConfig: the file cannot be read, or the run was begun under other conditions.
        """
        if self._folder is None or not (path := self._folder / UNFINISHED_FILE).exists():
            return None
        anew = "delete the file to begin anew"
        try:
            state = decode(path.read_bytes())
            made_by = state["made_by"]
        except OSError as error:
            raise InvalidConfig(f"{path}: cannot be read: {error.strerror}") from error
        except DECODE_ERRORS as error:
            raise InvalidConfig(f"{path}: is damaged; {anew}") from error
        for name, value in self._made_by.items():
            if made_by.get(name) != value:
                raise InvalidConfig(
                    f"{path}: the run was begun with {name}: {made_by.get(name)}, and now it is {value}; change it "
                    f"back, or {anew}"
                )
        return state

    def due(self) -> bool:
        """Return whether it is time to write the state."""
        return self._folder is not None and time.monotonic() - self._written >= EVERY_SECONDS

    def write(self, state: Mapping[str, object]) -> None:
        """Replace the file.

        Raises:
            InvalidConfig: it cannot be written.
        """
        if self._folder is not None:
            content = encode({**state, "made_by": self._made_by}, "the state of the run")
            write_atomic(made_folder(self._folder) / UNFINISHED_FILE, content)
            self._written = time.monotonic()


def packed(curves: Sequence[Curve]) -> list[dict[str, object]]:
    """Return the curves in types that a file can hold."""
    entries: list[dict[str, object]] = []
    for curve in curves:
        peers = pd.concat(curve.peers, ignore_index=True) if curve.peers else pd.DataFrame()
        columns = {name: torch.from_numpy(peers[name].to_numpy(copy=True)) for name in peers}
        entries.append({"rows": json.dumps(curve.rows), "peers": columns, "outcome": curve.outcome,
                      "rule": curve.rule.state()})  # fmt: skip
    return entries


def unpack(state: Sequence[Mapping[str, Any]], curves: Sequence[Curve]) -> None:
    """Give curves the content of those that were packed."""
    for curve, kept in zip(curves, state, strict=True):
        curve.rows[:] = json.loads(kept["rows"])
        curve.outcome = kept["outcome"]
        curve.peers[:] = [pd.DataFrame({name: column.numpy() for name, column in kept["peers"].items()})]
        curve.rule.restore(kept["rule"])


@contextmanager
def interrupts_delayed() -> Iterator[Callable[[], bool]]:
    """Delay Ctrl-C, and yield a function that says whether it was pressed. The second time, it takes effect at once.

    A round changes its state in place, so a run cannot be saved in the middle of one.
    """
    if threading.current_thread() is not threading.main_thread():  # Only the main thread gets signals.
        yield lambda: False
        return
    pressed = threading.Event()

    def press(number: int, frame: FrameType | None) -> None:
        if pressed.is_set():
            signal.default_int_handler(number, frame)
        pressed.set()

    before = signal.signal(signal.SIGINT, press)
    try:
        yield pressed.is_set
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler if before is None else before)
