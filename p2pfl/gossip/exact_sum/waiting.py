"""Keeps the time for a member of a study that waits for the others. `machine.py` says what it waits for."""

from collections.abc import Sequence

from p2pfl.core.ids import PeerId
from p2pfl.gossip.exact_sum.messages import Topic

QUIET = 5.0
"""Seconds after which a member counts as silent."""
LONGEST_PAUSE = 30.0
"""The most seconds between two requests for a missing message."""


class Wait:
    """What a member waits for, since when, and when it has last heard each other member.

    Attributes:
        topic: that of the messages that it waits for; None while it computes, or writes its answer.
        since: when this wait began.
        heard_at: by member, when its last message came.
    """

    def __init__(self) -> None:
        self.topic: Topic | None = Topic.KEY
        self.since = 0.0
        self.heard_at: dict[PeerId, float] = {}
        self._next_request_after = 0.0
        """After how many seconds of this wait the member next asks for what is missing."""

    def begin(self, topic: Topic | None, now: float) -> None:
        """Begin to wait for something else."""
        self.topic = topic
        self.since = now
        self.request_soon()

    def request_soon(self) -> None:
        """Let the next request go out without a pause."""
        self._next_request_after = 0.0

    def take_turn_to_request(self, waited: float) -> bool:
        """Return whether to ask again now. The pauses grow, because a large message may still be on its way."""
        if waited < self._next_request_after:
            return False
        self._next_request_after = waited + min(waited, LONGEST_PAUSE)
        return True

    def silent(self, members: Sequence[PeerId], now: float) -> list[PeerId]:
        """Return those of some members that were not heard for `QUIET` seconds, or never."""
        return [peer for peer in members if now - self.heard_at.get(peer, -QUIET) >= QUIET]
