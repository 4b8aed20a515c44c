"""Which jobs a standing peer cleans by itself, under `[retention]` in `peer.toml`.

Nothing goes unannounced. A day before a job's time is up, the peer marks it with a file, and tells the operator. It
removes only what has been marked for a day. So after a slip in the setting there is a day to correct it.
"""

import os
from typing import NamedTuple

from p2pfl.gossip.consortium.limits import DAY
from p2pfl.node.upkeep.cleaning import MARK_FILE, Leftovers


class Expiring(NamedTuple):
    """The jobs that were marked just now, and those that are to be cleaned now."""

    marked: list[Leftovers]
    expired: list[Leftovers]


def is_expiring(leftovers: Leftovers, days: int | None, now: float) -> bool:
    """Return whether a job's retention time ends within a day, or has ended. With `days` None it never does."""
    if days is None or leftovers.still_scores:
        return False
    return now - leftovers.ended_at >= (days - 1) * DAY


def mark_expiring(jobs: list[Leftovers], days: int | None, now: float) -> Expiring:
    """Mark the jobs that expire, and take the mark from those that no longer do.

    Raises:
        OSError: a mark cannot be written.
    """
    expiring = Expiring([], [])
    for leftovers in jobs:
        mark = leftovers.folder.path / MARK_FILE
        if not is_expiring(leftovers, days, now):
            mark.unlink(missing_ok=True)
        elif not mark.exists():
            mark.touch()
            os.utime(mark, (now, now))
            expiring.marked.append(leftovers)
        elif now - mark.stat().st_mtime >= DAY and not leftovers.needed_for:
            expiring.expired.append(leftovers)
    return expiring
