"""Tells a round which members to leave out of its sum, because of what happened in earlier rounds."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Suspended:
    """Whom a session leaves out or waits for, because of what happened in earlier rounds.

    Attributes:
        for_mismatch: members that are left out to find out who lies about the length of its update; see `Elimination`.
        for_standstill: the member whose turn it is to pause, after several rounds without a sum; see
            `p2pfl.gossip.group.suspension`.
        unready: the member that has kept earlier sessions from beginning.
        follows_failure: whether the last round of this peer gave it no whole average.
        for_losses: members that may have caused the loss of chunks. This peer does not acknowledge their uploads; see
            `p2pfl.gossip.round.blame.losses`.
    """

    for_mismatch: frozenset[int] = frozenset()
    for_standstill: int | None = None
    unready: int | None = None
    follows_failure: bool = False
    for_losses: tuple[int, ...] = ()


NOBODY = Suspended()
"""For a round that leaves nobody out."""
