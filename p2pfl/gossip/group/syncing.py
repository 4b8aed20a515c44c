"""How a peer that is behind takes over what the others have: one group's average, or that of all groups."""

from dataclasses import replace

from p2pfl.core.errors import RemoteError
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Effect, Emit
from p2pfl.core.trace import State
from p2pfl.gossip.group import events
from p2pfl.gossip.group.answers import PastRounds
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.model_state import Carried, read_only
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.round.session import Outcome


class Syncing:
    """Has `CatchUp` or `GroupMedian` fetch an average, and makes it this peer's base."""

    def __init__(self, state: GroupState, bounds: Bounds, past: PastRounds) -> None:
        self._state, self._plan, self._bounds, self._past = state, state.plan, bounds, past

    @property
    def wakes_at(self) -> float | None:
        """When to call `go_on` if nothing comes in before."""
        return self._state.catch_up.wakes_at if self._state.median.round is None else self._state.median.wakes_at

    def begin(self, now: Seconds, stage: float, *, is_final: bool) -> list[Effect]:
        """Ask for the average before this peer's round, or with `is_final` for the last one."""
        state = self._state
        entered, last = state.enter(State.SYNCING), Round(max(0, state.round - 1))
        if not is_final and self._plan.collects(last):
            state.median.begin(last, None, now, stage, is_late=False)
            return entered + state.median.advance(now)
        return entered + state.catch_up.begin(state.wanted, now, stage, is_final=is_final)

    def go_on(self, now: Seconds) -> tuple[list[Effect], State]:
        """Return what to do, and what follows: still SYNCING, TRAINING for a further round, or LEAVING."""
        state, common = self._state, self._state.ending.common
        if state.median.round is not None:
            return self._collect(state.median.round, now)
        if not state.catch_up.is_over(state.wanted, now):
            return state.catch_up.go_on(state.wanted, now), State.SYNCING
        state.catch_up.end()
        if common is not None:  # Leave as if this peer had been in the last round.
            state.round = Round(max(state.round, common.round + 1))
            state.carried = replace(state.carried, update=None)
        return [], State.LEAVING if common is not None or state.catch_up.is_final else State.TRAINING

    def _collect(self, round: Round, now: Seconds) -> tuple[list[Effect], State]:
        """Catch up with the median or mean that the others took in their last round."""
        state = self._state
        effects = state.median.advance(now)
        if not state.median.is_over:
            return effects, State.SYNCING
        median, _, notes = state.median.end(Outcome.LATE, has_left=False)
        if median is not None:
            adopted, _ = self._bounds.step(median, round, state.carried)
            state.carried = Carried(read_only(adopted), state.carried.update, round)
            notes.append(Emit(events.caught_up(round)))
        return effects + notes, State.TRAINING

    def on_average(self, place: int, result: object) -> list[Effect]:
        """Take over an average that a member sent, if it is the one that was proved and still new."""
        state = self._state
        try:
            released, average, data = state.catch_up.opened(place, result)
        except RemoteError as error:
            return state.drop_sender(place, error)
        # Rollback: a true but old average would undo later rounds.
        if state.phase is not State.SYNCING or released.round < state.wanted:
            return []
        adopted, _ = self._bounds.step(average, released.round, state.carried)
        base = self._plan.part(released.round).put(state.carried.base, adopted)
        state.carried = Carried(read_only(base), state.carried.update, released.round)
        state.ending.common = released if state.ending.is_common(released.round) else None
        self._past.last = (released, data) if self._plan.has_committee(released.round) else None
        return [Emit(events.caught_up(released.round, self._plan.names[place]))]
