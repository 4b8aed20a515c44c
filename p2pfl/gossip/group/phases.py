"""Decides what a peer that averages in groups does next: begin a round, catch up with the others, or leave.

`machine.py` calls `advance` after each input. The peer goes through these phases (`GroupState.phase`):

    LINKING                waits for its links (`start.py`)
    TRAINING, AVERAGING    a round with training: local steps, and then the sum in its group (`rounds.py`)
    SETTLING               a round after training, until all members have one *final average* (`ending.py`)
    SYNCING                between any two rounds, if it is behind: fetches the others' average (`syncing.py`)
    LEAVING                has said goodbye, and still answers members that lack the final average (`goodbyes.py`)

On a fixed graph (`plan.graph`), no round follows the training here. `star_machine.py` takes over from there.
"""

from p2pfl.core.errors import OutOfTurn
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import (
    Adopt,
    CancelTimer,
    Effect,
    Emit,
    Persisted,
    SetTimer,
)
from p2pfl.core.trace import State
from p2pfl.gossip.group import events
from p2pfl.gossip.group.goodbyes import Goodbyes
from p2pfl.gossip.group.inbox import Inbox
from p2pfl.gossip.group.links import HEARTBEAT
from p2pfl.gossip.group.rounds import Rounds
from p2pfl.gossip.group.start import START, Start
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.group.syncing import Syncing
from p2pfl.gossip.round.session import AggregationRound

LEAVE = "leave"
"""The key of the timer after which a peer that has said goodbye waits no longer."""


class Phases:
    """Leads one peer from phase to phase."""

    def __init__(self, state: GroupState, inbox: Inbox, rounds: Rounds, syncing: Syncing, goodbyes: Goodbyes) -> None:
        self._state = state
        self._plan = state.plan
        self._inbox = inbox
        self._start = Start(state)
        self._rounds = rounds
        self._syncing = syncing
        self._goodbyes = goodbyes
        self._is_budget_noted = False

    def on_started(self, now: Seconds) -> list[Effect]:
        """Begin to wait for links."""
        if self._state.phase is not State.STARTING:
            raise OutOfTurn("started twice")
        return [*self._state.enter(State.LINKING), self._start.begin(now), self._state.links.set_heartbeat(now)]

    def advance(self, now: Seconds) -> list[Effect]:
        """Do whatever has become possible. That may lead through several phases."""
        state = self._state
        match state.phase:
            case State.LINKING:
                if not self._start.is_ready(self._inbox.begun):
                    return []
                return [CancelTimer(START), *self._begin_round_or_sync(now), *self.advance(now)]
            case State.SYNCING:
                effects = self._go_on_syncing(now)
                return effects if state.phase is State.SYNCING else effects + self.advance(now)
            case State.LEAVING:
                may_leave = state.stop_asked or not self._goodbyes.is_awaited(now)
                return state.finish(None) if may_leave else []
        if self._rounds.may_close(now):
            return self._after_round(now) + self.advance(now)
        return self._rounds.advance(now)

    def wakes_at(self, now: Seconds) -> float | None:
        """Return when to call `advance` if no input comes before; None for never."""
        if self._state.phase is State.SYNCING:
            return self._syncing.wakes_at
        if self._state.phase is State.LEAVING:
            return self._goodbyes.changes_at(now)
        return min(self._rounds.deadlines(now), default=None)

    def on_timer(self, key: str, now: Seconds) -> list[Effect]:
        """End the wait for the first links, or that for the others' goodbyes."""
        if key == START and self._state.phase is State.LINKING:
            effects = self._start.on_deadline(now)
            if effects is not None:  # Nobody is linked yet, so this peer waits longer or gives up.
                return effects
            return self._begin_round_or_sync(now)
        if key == LEAVE and self._state.phase is State.LEAVING:
            return self._state.finish(None)
        return []

    # Into a round

    def _begin_round_or_sync(self, now: Seconds) -> list[Effect]:
        """Begin the next round, or first catch up if the others are far ahead."""
        state = self._state
        self._skip_entered_rounds()
        notes = self._skip_training_if_stopped()
        # A peer that is far behind runs the round all the same if its group still waits for it there.
        if not state.is_far_behind(state.round) or state.presence.is_awaited_in(state.round):
            return notes + self._begin_round(now)
        state.round = state.front  # the round that the others are in
        return notes + self._syncing.begin(now, is_final=False)

    def _skip_training_if_stopped(self) -> list[Effect]:
        """If the members have stopped training early, jump to the first round after training, and note that."""
        state = self._state
        if state.round >= self._plan.rounds or not self._rounds.has_training_stopped:
            return []
        note = events.passed_over(state.round, self._plan)
        state.last_training = state.carried.released  # the round of the newest average that this peer has
        state.round = Round(self._plan.rounds)
        return [Emit(note)]

    def _skip_entered_rounds(self) -> None:
        """Skip the rounds that this peer may have entered before, as after a restart: it uploads once in a round."""
        self._state.round = Round(max(self._state.round, self._state.skip_through + 1))

    def _begin_round(self, now: Seconds) -> list[Effect]:
        state = self._state
        self._skip_entered_rounds()
        state.skip_through = state.round - 1  # It never goes back to an earlier round.
        if (requests := self._syncing.prepare(now)) is not None:  # It first has to fetch an average.
            return requests
        effects = self._note_spent_budget()
        if self._plan.graph is not None and state.round >= self._plan.rounds:
            # From now on, this machine only answers peers that are in earlier rounds.
            return [*effects, *state.enter(State.SETTLING), CancelTimer(HEARTBEAT)]
        return effects + self._rounds.begin(now)

    def _note_spent_budget(self) -> list[Effect]:
        """Say once that training has ended before the charter's last round, because the privacy budget is spent."""
        plan = self._plan
        is_cut_by_budget = plan.rounds < plan.charter_rounds
        if not is_cut_by_budget or self._state.round < plan.rounds or self._is_budget_noted:
            return []
        self._is_budget_noted = True
        return [Emit(events.budget_spent(plan))]

    def _go_on_syncing(self, now: Seconds) -> list[Effect]:
        state = self._state
        effects, next_phase = self._syncing.go_on(now)
        if next_phase is State.SYNCING:
            return effects
        # `state.round` is the round that this peer would enter next, so its model counts as that of the round before.
        if next_phase is State.LEAVING:
            return [*effects, self._adopt(state.round - 1), *self._leave(now)]
        state.round = Round(max(state.round, state.front))
        return [*effects, self._adopt(state.round - 1), *self._begin_round(now)]

    # Out of a round

    def on_checkpoint_written(self, written: Persisted, now: Seconds) -> list[Effect]:
        """Go on after a round, now that it is on the disk, unless neighbors have to be waited for."""
        self._rounds.on_checkpoint_written(written)
        return self._after_round(now) if self._rounds.may_close(now) else []

    def _after_round(self, now: Seconds) -> list[Effect]:
        """Close the round, and enter the next one, catch up, or leave."""
        state = self._state
        round = state.round
        effects, session = self._rounds.close()
        effects.append(self._adopt(round))
        state.round = Round(round + 1)
        if round >= self._plan.rounds:
            return effects + self._go_on_after_training(round, session, now)
        return effects + (self._leave(now) if state.stop_asked else self._begin_round_or_sync(now))

    def _go_on_after_training(self, round: Round, session: AggregationRound, now: Seconds) -> list[Effect]:
        """Leave if this round gave the final average; else ask the others for it, or try another round."""
        state = self._state
        ending = state.ending
        ending.end_round(round, session)
        # In a large federation a committee computes the final average, and may have done so without this peer.
        of_committee = self._inbox.past.last
        if of_committee is not None:
            ending.common = of_committee.released
            state.round = Round(max(round, ending.common.round) + 1)
        has_final_average = ending.common is not None
        if has_final_average or state.stop_asked:
            return self._leave(now)
        if self._do_others_have_final_average(session):
            return self._syncing.begin(now, is_final=True)
        if ending.is_over(now, state.links.gone_at):  # No rounds remain, or too few members for a sum.
            return self._leave(now)
        return self._begin_round_or_sync(now)

    def _do_others_have_final_average(self, session: AggregationRound) -> bool:
        """Return whether to fetch the final average from others, because no further round would give it."""
        ending = self._state.ending
        is_proved_by_many = ending.holders.settled is not None
        # A peer is *stranded* if too few have joined its round, and some member has proved to hold the final average.
        return ending.have_others_left() or ending.is_stranded(session) or is_proved_by_many

    def _adopt(self, round: int) -> Effect:
        """Hand the node this peer's model, as the result of a round."""
        return Adopt(Round(round), self._state.carried.model, self._state.carried.mixed)

    # Leaving

    def on_stop(self) -> list[Effect]:
        """Take the operator's request to stop. The first lets a running round end. The second does not wait."""
        state = self._state
        is_second_request = state.stop_asked
        state.stop_asked = True
        if is_second_request or state.phase in (State.STARTING, State.LINKING, State.SYNCING, State.LEAVING):
            return state.finish(None)
        return []

    def _leave(self, now: Seconds) -> list[Effect]:
        """Say goodbye, and stay to answer the others until they have said goodbye too, or a timer fires."""
        state = self._state
        byes = [effect for place in state.members.linked() for effect in self._goodbyes.say(place)]
        return [*state.enter(State.LEAVING), *byes, SetTimer(LEAVE, Seconds(now + self._goodbyes.linger))]
