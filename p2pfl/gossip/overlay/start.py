"""Decides when a peer on a fixed graph begins its first round, and how long it waits for any neighbor to answer.

`machine.py` calls this while the peer waits for its *links*, the connections to its neighbors. A neighbor's `claim` is
the round that it says it is in.
"""

from p2pfl.core.errors import (
    RoundFailed,
)
from p2pfl.core.ids import Seconds
from p2pfl.core.machine import (
    Effect,
    SetTimer,
)
from p2pfl.gossip.overlay.neighborhood import MAX_LIARS
from p2pfl.gossip.overlay.state import PeerState

START = "start"
"""The key of the timer for the deadline of the start."""


class Start:
    """Waits for the links of a peer."""

    def __init__(self, state: PeerState) -> None:
        self._state = state
        self._deadlines = state.plan.deadlines
        self._start_at = Seconds(0.0)
        """When this peer begins with the neighbors that are linked."""
        self._give_up_at = 0.0
        """When it fails if no neighbor at all is linked."""

    def begin(self, now: Seconds) -> Effect:
        """Begin to wait."""
        self._give_up_at = now + self._deadlines.start
        return self._set_timer(min(self._give_up_at, now + self._state.plan.gather))

    def is_ready(self) -> bool:
        """Return whether all neighbors are linked, or more than may lie say that the rounds have begun."""
        neighborhood = self._state.neighborhood
        return len(neighborhood.linked()) == len(neighborhood.weights) or self._neighbors_ahead() > MAX_LIARS

    def hasten(self, now: Seconds) -> list[Effect]:
        """Bring the deadline forward if any neighbor says that the rounds have begun. It could be lying."""
        soon = now + self._deadlines.heartbeat
        if self._neighbors_ahead() == 0 or self._start_at <= soon:
            return []
        return [self._set_timer(soon)]

    def wait_or_fail(self, now: Seconds) -> list[Effect]:
        """At a deadline without any link, wait a little longer, or end the run if the time is used up."""
        if now < self._give_up_at:
            return [self._set_timer(min(now + self._deadlines.heartbeat, self._give_up_at))]
        names = ", ".join(map(self._state.name, self._state.neighborhood.weights))
        waited = f"no neighbor answered within {self._deadlines.start:g} s"
        return self._state.finish(RoundFailed(f"{waited}: {names}; check their addresses, and that they run"))

    def _neighbors_ahead(self) -> int:
        """Return how many linked neighbors claim a later round than this peer's."""
        state = self._state
        return sum(neighbor.linked and neighbor.claim > state.round for _, neighbor in state.neighborhood)

    def _set_timer(self, at: float) -> Effect:
        self._start_at = Seconds(at)
        return SetTimer(START, self._start_at)
