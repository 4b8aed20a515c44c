"""The wait of a peer for which too few members are there to compute a sum.

The peer reports this once in its trace. If it lasts for the charter's `deadlines.absent` seconds, the run ends with an
error. Each round, and each pause between two rounds, has a new `MemberWait`, and calls `wait` while members are
missing.
"""

from p2pfl.core.ids import Seconds
from p2pfl.core.machine import Effect, Emit
from p2pfl.core.trace import Waiting
from p2pfl.gossip.group import events
from p2pfl.gossip.group.state import GroupState


class MemberWait:
    """Reports that too few members are there, and ends the run if that lasts too long.

    Attributes:
        fails_at: when the run ends; None if the peer does not wait, or waits without a limit.
    """

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._is_waiting = False
        self.fails_at: float | None = None

    def wait(self, waiting: Waiting, now: Seconds) -> list[Effect]:
        """Begin to wait, or go on. `waiting` says who is missing, and the time limit in seconds; 0 for no limit."""
        if not self._is_waiting:
            self._is_waiting = True
            self.fails_at = now + waiting.seconds if waiting.seconds else None
            return [Emit(waiting)]
        is_over = self.fails_at is not None and now >= self.fails_at
        return self._state.finish(events.given_up(waiting)) if is_over else []
