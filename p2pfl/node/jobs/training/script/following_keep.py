"""The states in a script's `keep` that follow its weights, while the peer sums those.

Invariant: once the peer has accepted the weights, it never asks for that round again. If the script ends before its
states have arrived, the checkpoint gets the previous ones.
"""

import threading
from concurrent.futures import Future
from pathlib import Path

from p2pfl.node.disk.kept_file import KeptFile


class FollowingKeep:
    """The states after one round. Any thread may call the methods, which wait for them, and raise `StoreFailed`.

    Args:
        arriving: has None if the script has gone.
        previous: the states that stand in for lost ones.
        folder: the peer's state folder.
        round: the round that they are of, from 0.
    """

    def __init__(
        self, arriving: Future[KeptFile | None], previous: bytearray | KeptFile, folder: Path, round: int
    ) -> None:
        self.round = round
        self._arriving = arriving
        self._states = previous
        self._folder = folder
        self._choosing = threading.Lock()

    def is_lost(self) -> bool:
        return self._arriving.result() is None

    def file(self) -> KeptFile:
        """Return the states to store with the round."""
        with self._choosing:
            self._states = self._arriving.result() or self._states
            if not isinstance(self._states, KeptFile):  # The trainer's state already expects a file.
                self._states = KeptFile.receive(self._folder, [memoryview(self._states)])
            return self._states
