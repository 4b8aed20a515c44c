"""The states in a script's `keep` that follow its weights, while the peer sums those.

Invariant: once the peer has accepted the weights, it never asks for that round again. If the script ends before its
states have arrived, the checkpoint gets the previous ones.
"""

import threading
from concurrent.futures import Future
from pathlib import Path

from p2pfl.core.text import round_text
from p2pfl.node.disk.kept_file import KeptFile
from p2pfl.node.disk.warnings_file import add_warning

LOST_KEEP = (
    "the script's connection ended before the states in keep after {round} had arrived, so the round counts, but its "
    "checkpoint has the states from before; a script that was started again goes on with those"
)


class FollowingKeep:
    """The states after one round. Any thread may call the methods, which wait for them, and raise `StoreFailed`.

    Args:
        arriving: has None if the script has gone.
        previous: the states that stand in for lost ones.
        folder: the peer's state folder.
        round: the round that they are of, from 0.
        previous_round: the round that `previous` are of.
    """

    def __init__(
        self,
        arriving: Future[KeptFile | None],
        previous: bytearray | KeptFile,
        folder: Path,
        round: int,
        previous_round: int,
    ) -> None:
        self._round = round
        self._previous_round = previous_round
        self.warning = LOST_KEEP.format(round=round_text(round))
        self._arriving = arriving
        self._states = previous
        self._folder = folder
        self._choosing = threading.Lock()

    def is_lost(self) -> bool:
        return self._arriving.result() is None

    def round(self) -> int:
        """Return the round that the states in `file` are of."""
        return self._previous_round if self.is_lost() else self._round

    def file(self) -> KeptFile:
        """Return the states to store with the round."""
        with self._choosing:
            if self.is_lost():  # No later round may tell, since this one can be the last of the job or of the peer.
                add_warning(self._folder.parent, self.warning)
            self._states = self._arriving.result() or self._states
            if not isinstance(self._states, KeptFile):  # The trainer's state already expects a file.
                self._states = KeptFile.receive(self._folder, [memoryview(self._states)])
            return self._states
