"""Shows a waiting script its peer's transfers, seldom enough for the log of a batch job."""

import math
import sys
import time

from p2pfl.node.network.transfers import Transfer, transfers_text

FIRST_PAUSE = 10.0
"""Seconds between the first two lines of a wait. Each further pause is twice as long, up to `LONGEST_PAUSE`."""
LONGEST_PAUSE = 60.0


class TransferLines:
    """Writes the lines of one wait to stderr, each after the name of the `caller`."""

    def __init__(self, caller: str) -> None:
        self._caller = caller
        self._due_at = -math.inf
        self._pause = FIRST_PAUSE

    def show(self, transfers: tuple[Transfer, ...]) -> None:
        """Write a line if anything is on its way, and the pause is over."""
        if transfers and time.monotonic() >= self._due_at:
            sys.stderr.write(f"{self._caller}: {transfers_text(transfers)}\n")
            self._due_at = time.monotonic() + self._pause
            self._pause = min(2 * self._pause, LONGEST_PAUSE)
