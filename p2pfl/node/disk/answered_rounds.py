"""The latest rounds whose updates a peer has accepted from its script.

An update is uploaded before a checkpoint has the states in `keep` that belong to it. After a crash between the two,
only this file shows that the checkpoint's states lack a round.
"""

import math
from contextlib import suppress
from pathlib import Path

from p2pfl.node.disk.store import write_quickly

ANSWERED_FILE = "answered-rounds"
"""In the run folder."""
NO_ROUND = -1


def note_answered(run: Path, round: int) -> None:
    """Add a round. The one before it stays, since a restarted peer may ask for this one again."""
    write_quickly(run / ANSWERED_FILE, f"{last_answered(run, before=round)} {round}".encode())


def last_answered(run: Path, before: float = math.inf) -> int:
    """Return the latest such round before another one; `NO_ROUND` if none is known."""
    with suppress(OSError, ValueError):
        return max(each for each in map(int, (run / ANSWERED_FILE).read_bytes().split()) if each < before)
    return NO_ROUND
