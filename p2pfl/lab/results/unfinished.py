"""Saves the state of a simulation, so that a run that was stopped can continue with bit-identical results.

The state is the file `unfinished.bin` in the run's folder. It is written every minute, and after the current round if
the user presses Ctrl-C. The folder's name contains the hash of the scenario, so a file that is found there belongs to
the same settings, data and version of p2pfl.

A run has a `Curve` of results for each seed. `packed` and `unpack` convert these for the file.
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
"""Seconds between two saves. A guess: a killed process loses little work, and saving costs little time."""


class Unfinished:
    """Reads and writes the saved state of one run.

    Args:
        folder: the run's folder. With None, nothing is read or written.
        device: where the run computes. Devices round differently, so a run must continue on the same one.
        observed: whether a user's callback adds columns to the results. That must not change within a run either.
    """

    def __init__(self, folder: Path | None, device: str = "cpu", *, observed: bool = False) -> None:
        self._folder = folder
        self._written_at = time.monotonic()
        self._conditions = {"device": device, "torch": torch.__version__, "callback": "yes" if observed else "no"}

    def read(self) -> dict[str, Any] | None:
        """Return what was written; None if there is nothing.

        Raises:
            InvalidConfig: the file cannot be read, or the run was begun under other conditions.
        """
        if self._folder is None or not (path := self._folder / UNFINISHED_FILE).exists():
            return None
        advice = "delete the file to begin anew"
        try:
            state = decode(path.read_bytes())
            conditions = state["made_by"]
        except OSError as error:
            raise InvalidConfig(f"{path}: cannot be read: {error.strerror}") from error
        except DECODE_ERRORS as error:
            raise InvalidConfig(f"{path}: is damaged; {advice}") from error
        for name, value in self._conditions.items():
            before = conditions.get(name)
            if before != value:
                raise InvalidConfig(
                    f"{path}: the run was begun with {name}: {before}, and now it is {value}; change it "
                    f"back, or {advice}"
                )
        return state

    def due(self) -> bool:
        """Return whether it is time to write the state."""
        return self._folder is not None and time.monotonic() - self._written_at >= EVERY_SECONDS

    def write(self, state: Mapping[str, object]) -> None:
        """Replace the file.

        Raises:
            InvalidConfig: the file cannot be written.
        """
        if self._folder is not None:
            content = encode({**state, "made_by": self._conditions}, "the state of the run")
            write_atomic(made_folder(self._folder) / UNFINISHED_FILE, content)
            self._written_at = time.monotonic()


def packed(curves: Sequence[Curve]) -> list[dict[str, object]]:
    """Return the curves as texts, tensors and plain containers, which is all that the file can hold."""
    entries: list[dict[str, object]] = []
    for curve in curves:
        # `curve.peers` has a table for each evaluated round, with a row for each peer. They are saved as one.
        peer_table = pd.concat(curve.peers, ignore_index=True) if curve.peers else pd.DataFrame()
        peer_columns = {name: torch.from_numpy(peer_table[name].to_numpy(copy=True)) for name in peer_table}
        entries.append(
            {
                "rows": json.dumps(curve.rows),  # the metrics of each round
                "peers": peer_columns,
                "outcome": curve.outcome,  # why this seed has ended early, if it has
                "rule": curve.rule.state(),  # the state of early stopping
            }
        )
    return entries


def unpack(state: Sequence[Mapping[str, Any]], curves: Sequence[Curve]) -> None:
    """Fill `curves` in place from what `packed` has returned."""
    for curve, saved in zip(curves, state, strict=True):
        curve.rows[:] = json.loads(saved["rows"])
        curve.outcome = saved["outcome"]
        curve.peers[:] = [pd.DataFrame({name: column.numpy() for name, column in saved["peers"].items()})]
        curve.rule.restore(saved["rule"])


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
