"""Keeps the links of a peer on a fixed graph alive. `machine.py` calls this at regular times, the *heartbeats*."""

from p2pfl.core.ids import Seconds
from p2pfl.core.machine import (
    DropLink,
    Effect,
    Send,
    SetTimer,
)
from p2pfl.core.wire import Ping
from p2pfl.gossip.overlay.state import PeerState

HEARTBEAT = "heartbeat"
"""The key of the timer for the next heartbeat."""


class Heartbeat:
    """Tells the linked members this peer's round, and drops the links that have been silent for too long."""

    def __init__(self, state: PeerState) -> None:
        self._state = state
        self._plan = state.plan
        self._due = Seconds(0.0)

    def set_timer(self, now: Seconds) -> Effect:
        """Set the timer for the next heartbeat."""
        self._due = Seconds(now + self._plan.deadlines.heartbeat)
        return SetTimer(HEARTBEAT, self._due)

    def ping_or_drop(self, now: Seconds) -> list[Effect]:
        """Ping each linked member, or drop its link. Call this when the timer has fired, before it is set again."""
        # A late timer means that this peer was suspended, not that its neighbors were silent: their messages wait.
        was_suspended = now - self._due > self._plan.deadlines.heartbeat
        effects: list[Effect] = []
        for peer, neighbor in self._state.neighborhood.members.items():
            if not neighbor.linked:
                continue
            if was_suspended:
                neighbor.heard_at = now
            silent = now - neighbor.heard_at
            if silent > self._plan.deadlines.silence:
                effects.append(DropLink(peer, f"no sign of life for {silent:.0f} s"))
            else:
                effects.append(Send(peer, Ping(self._plan.charter, self._state.round)))
        return effects
