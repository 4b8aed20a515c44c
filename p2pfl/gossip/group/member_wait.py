"""The wait of a peer for which too few members are there to compute a sum.

The peer reports this in its trace. If it lasts for the charter's `deadlines.absent` seconds, the run ends with an
error. Each round, and each pause between two rounds, has a new `MemberWait`, and calls `wait` while members are
missing.
"""

from dataclasses import replace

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
        self._reported: Waiting | None = None
        self.fails_at: float | None = None

    def wait(self, waiting: Waiting, now: Seconds) -> list[Effect]:
        """Begin to wait, or go on. `waiting` says who is missing, and the time limit in seconds; 0 for no limit."""
        if not self._is_waiting:
            self._is_waiting = True
            self.fails_at = now + waiting.seconds if waiting.seconds else None
            return self.report(waiting)
        if self.fails_at is not None and now >= self.fails_at:
            return self._state.finish(events.given_up(waiting))
        if not self._state.plan.training_timeout(self._state.round):
            return []
        return self.report(replace(waiting, seconds=0.0 if self.fails_at is None else self.fails_at - now))

    def report(self, waiting: Waiting) -> list[Effect]:
        """Write a wait into the trace, unless the last one was for the same members and reason."""
        last = self._reported
        if last is not None and (last.missing, last.training) == (waiting.missing, waiting.training):
            return []
        self._reported = waiting
        return [Emit(waiting)]

    def end(self) -> list[Effect]:
        """Write into the trace that the wait is over, if one was reported."""
        return [] if self._reported is None else self.report(replace(self._reported, missing=(), seconds=0.0))
