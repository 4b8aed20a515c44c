"""The latest model of a running peer, and the copies of earlier ones that the consensus plot is drawn from."""

import math
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from p2pfl.core.errors import StoreFailed
from p2pfl.core.ids import Round
from p2pfl.core.machine import Vector


class LatestModel:
    """Keeps the latest model in memory, and writes a copy to the history file every few rounds.

    The copies are raw little-endian float32. For rounds in which the peer adopted nothing, the file repeats the model
    that it had then.

    Args:
        vector: the current model, float32 [parameters].
        rounds: the number of rounds before it.
        history: the history file from `open_history`; None to write none.
        every: the number of rounds between two copies.
    """

    def __init__(self, vector: Vector, rounds: int, history: BinaryIO | None, every: int) -> None:
        self.vector = vector
        self.rounds = rounds
        self._history = history
        self._every = every
        self._copies = 0 if history is None else history.tell() // vector.nbytes
        self._write_copies()

    def adopt(self, round: Round, vector: Vector) -> None:
        """Replace the model by the one after `round`.

        Raises:
            StoreFailed: the history file cannot be written.
        """
        # First the copies for the rounds in which the peer adopted nothing, which get the model that it had.
        self.rounds = round
        self._write_copies()
        self.vector, self.rounds = vector, round + 1
        self._write_copies()

    def _write_copies(self) -> None:
        """Write the copies that are due up to now."""
        if self._history is None:
            return
        try:
            while self._copies * self._every <= self.rounds:
                self._history.write(self.vector.astype("<f4", copy=False).data)
                self._copies += 1
            self._history.flush()
        except OSError as error:
            raise StoreFailed(f"{self._history.name}: cannot be written: {error.strerror}; make room") from error


@contextmanager
def open_history(path: Path, every: int, size: int, rounds: int) -> Iterator[BinaryIO | None]:
    """Open a history file for appending, and remove the copies of rounds that will be repeated.

    Args:
        path: the file.
        every: the number of rounds between two copies; 0 for no file, which yields None.
        size: the size of a copy in bytes.
        rounds: the number of rounds that the peer resumes after.
    """
    if not every:
        yield None
        return
    kept_copies = math.ceil(rounds / every) if path.exists() else 0
    if kept_copies and path.stat().st_size >= kept_copies * size:
        with path.open("r+b") as file:
            file.truncate(kept_copies * size)
            file.seek(0, os.SEEK_END)
            yield file
        return
    path.unlink(missing_ok=True)  # a new file: another program may still read the one of the previous run
    with path.open("wb") as file:
        yield file
