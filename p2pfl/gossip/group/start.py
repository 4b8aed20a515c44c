"""When a peer that has just started begins its first round, and how long it waits for anybody to answer."""

from p2pfl.core.errors import RoundFailed
from p2pfl.core.ids import Seconds
from p2pfl.core.machine import Effect, SetTimer
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.membership import NO_ROUND

START = "start"
"""The key of the timer that calls `Start.on_deadline`."""
NOBODY_ANSWERED = "no member answered within"
"""How the error of a peer begins that has waited in vain."""


class Start:
    """Waits for the links of a peer."""

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._plan = state.plan
        self._members = state.members
        self._began = 0.0

    @property
    def _training_timeout(self) -> float:
        return self._plan.training_timeout(self._state.round)

    @property
    def _timeout(self) -> float:
        """Seconds to wait for all. Before round 0, a member's script may still be in a batch queue."""
        if self._state.round == 0 and self._training_timeout:
            return self._training_timeout
        return self._plan.deadlines.start

    def begin(self, now: Seconds) -> Effect:
        """Begin to wait."""
        self._began = now
        return SetTimer(START, Seconds(now + min(self._timeout, self._plan.gather)))

    def is_ready(self, begun: int) -> bool:
        """Return whether to begin before the deadline, given how many members of the own group have begun."""
        plan = self._plan
        members = self._members
        # If more members than may collude are under way, in this round or a later one, the consortium runs.
        # Luring: colluders alone cannot make this peer begin without its other neighbors.
        if members.front(plan.colluders) >= max(1, self._state.round):
            return True
        # Among many members a single link can be late, and the own group should not begin without this peer for it.
        # Nor should the others, who have already waited `deadlines.training` for the missing ones, wait again.
        if (plan.combines or self._training_timeout) and begun > plan.colluders:
            return True
        return all(members[place].linked for place in plan.neighbors)

    def on_deadline(self, now: Seconds) -> list[Effect] | None:
        """Wait longer, or end because nobody answers; None to begin with those who are there."""
        plan = self._plan
        seconds = self._timeout
        if self._members.linked() or len(plan.roster) == 1:
            return None
        soon = now + plan.deadlines.heartbeat
        if now < self._began + seconds:
            return [SetTimer(START, Seconds(min(soon, self._began + seconds)))]
        if self._training_timeout:  # The round itself waits for enough members, up to `deadlines.absent`.
            return None
        has_anybody_answered = any(member.claim > NO_ROUND for _, member in self._members.items())
        if has_anybody_answered and now < self._began + 2 * seconds:  # All links fell, perhaps only for a moment.
            return [SetTimer(START, Seconds(soon))]
        names = ", ".join(plan.names[place] for place in plan.neighbors)
        waited = f"{NOBODY_ANSWERED} {seconds:g} s"
        return self._state.finish(RoundFailed(f"{waited}: {names}; check their addresses, and that they run"))
