"""Takes a peer through one round at a time. `phases.py` decides when a round begins, and which one.

A round goes through these methods:

    begin                    opens its *session*, the sum in this peer's group, and asks for local steps
    on_trained               gives the session their result
    advance                  runs after each input (`running_round.py`). When the round is over, it adopts the average
                             (`round_end.py`), and has a checkpoint written. Then the peer *pauses*
    on_checkpoint_written    notes that the checkpoint is on the disk. Nothing follows from a round before that
    may_close, close         end the pause, as soon as the neighbors are ready for the next round

Members either average in random groups, or with their neighbors on a fixed graph. Only on a graph does a peer have to
wait for others between rounds; `StarPace` decides that. The rounds after training, in which a peer is *settling*, have
no local steps.
"""

import math
from dataclasses import dataclass, replace

from p2pfl.core.errors import OutOfTurn
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Effect, Emit, Persist, Persisted, Trained
from p2pfl.core.trace import Event, RoundEnded, State
from p2pfl.core.upload_log import Resume
from p2pfl.gossip.group import events
from p2pfl.gossip.group.adopter import Adopter
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.contributor import Contributor
from p2pfl.gossip.group.first_statistics import FirstStatistics
from p2pfl.gossip.group.giving_up import GivingUp
from p2pfl.gossip.group.inbox import Inbox
from p2pfl.gossip.group.member_wait import MemberWait
from p2pfl.gossip.group.model_state import read_only
from p2pfl.gossip.group.round_end import RoundEnd
from p2pfl.gossip.group.running_round import RunningRound
from p2pfl.gossip.group.sessions import Sessions
from p2pfl.gossip.group.star_pace import StarPace
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.group.syncing import Syncing
from p2pfl.gossip.group.training import LocalTraining
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.session import AggregationRound

CHECKPOINT = "checkpoint/"
"""The key of the record that ends a round."""


@dataclass
class _Pause:
    """The time after a round's end, before the next round.

    Attributes:
        session: that of the round.
        record: the event that reports the round. It is emitted when the peer goes on.
        member_wait: ends the run if the neighbors stay away for too long.
        is_checkpoint_written: whether the round's result is on the disk.
    """

    session: AggregationRound
    record: RoundEnded
    member_wait: MemberWait
    is_checkpoint_written: bool = False


class Rounds:
    """The rounds of one peer.

    Args:
        state: what all parts of the peer share. `state.carried` is the model that it carries from round to round. That
            must be the initial model here, even after a restart; the caller loads the checkpoint afterwards.
        inbox: has the messages that came early, and answers members that ask for an average.
        sessions: opens each round's session.
        syncing: fetches an average that this peer has missed.
        bounds: limits how far an average may move the model.
        resume: what was on the disk after a restart; None at the first start.
    """

    def __init__(
        self,
        state: GroupState,
        inbox: Inbox,
        sessions: Sessions,
        syncing: Syncing,
        bounds: Bounds,
        resume: Resume | None,
    ) -> None:
        self._state = state
        self._inbox = inbox
        self._sessions = sessions
        self._training = LocalTraining(state.plan)
        statistics = FirstStatistics(state, resume)
        self._contributor = Contributor(state, bounds, self._training, statistics)
        adopter = Adopter(state, bounds, self._training, statistics)
        self._pace = StarPace(state.plan, state.members, state.presence)
        self._giving_up = GivingUp(state, self._pace, syncing)
        self._round_end = RoundEnd(state, adopter, sessions, self._training, inbox.past)
        self._current: RunningRound | _Pause | None = None
        """None before `begin`, and after `close`."""

    @property
    def has_training_stopped(self) -> bool:
        """Whether training has stopped early for good, so that its remaining rounds can be skipped."""
        return self._training.is_over(self._state.round, self._state.carried.released)

    def begin(self, now: Seconds) -> list[Effect]:
        """Begin the round `state.round`."""
        state = self._state
        effects = self._contributor.enter_round(now)
        session = self._sessions.open(now)
        state.session = session
        self._current = RunningRound(state, session, self._training, self._giving_up, self._inbox.announced, now)
        self._pace.skip_at = None  # the deadline for giving up a sum that too few neighbors join
        self._pace.unready = self._sessions.unready  # members that have delayed earlier sums, and are not awaited
        # Members may still wait for this peer's average of an earlier round. They are told that there is none.
        effects += self._inbox.announced.end_round(Round(state.round - 1), session=None)
        effects += state.links.announce(state.round)
        if state.round < state.plan.rounds:
            effects += state.enter(State.TRAINING)
            effects += self._training.begin(state.round, state.carried, now, state.stage)
        else:
            effects += state.enter(State.SETTLING)
            self._contributor.offer_untrained(session, now)
        return effects + self._inbox.replay(now)  # the statements that came before the round began

    def on_trained(self, trained: Trained, now: Seconds) -> list[Effect]:
        """Take the result of the local steps."""
        return self._contributor.on_trained(trained, now)

    def advance(self, now: Seconds) -> list[Effect]:
        """Do whatever the round allows now. In a pause that lasts too long, report who is missing."""
        current = self._current
        if isinstance(current, RunningRound):
            effects = current.advance(now)
            return effects if current.outcome is None else effects + self._end(current, current.outcome, now)
        if current is None or not current.is_checkpoint_written:
            return []
        are_neighbors_overdue = now >= self._pace.enter_at
        if not are_neighbors_overdue:
            return []
        missing_neighbors = self._pace.waiting(self._state.round)
        return current.member_wait.wait(missing_neighbors, now)

    def _end(self, running: RunningRound, outcome: Outcome, now: Seconds) -> list[Effect]:
        """Let the outcome take effect, and have it written to the disk."""
        state = self._state
        session = running.session
        has_sat_out = self._pace.has_sat_out(session)  # Too few neighbors were there for a sum.
        effects, record = self._round_end.apply(
            session, outcome, self._contributor.contributed, now - running.began, has_sat_out=has_sat_out
        )
        self._current = _Pause(session, record, MemberWait(state))
        self._pace.enter_at = now + state.plan.deadlines.round  # the deadline for the neighbors to catch up
        checkpoint = state.carried.checkpoint(Round(state.round + 1), session.output.results())
        return [*effects, Persist(CHECKPOINT, checkpoint)]

    def on_checkpoint_written(self, written: Persisted) -> None:
        """Note that the checkpoint is on the disk. Its vectors come back as views of the file, which save memory."""
        state = self._state
        pause = self._pause()
        # The model is carried as two vectors: the last average (`base`), and what training has added (`update`).
        if written.base is not None:
            state.carried = replace(state.carried, base=read_only(written.base))
        if written.update is not None:
            state.carried = replace(state.carried, update=read_only(written.update))
        if written.results is not None and pause.session.is_released:
            pause.session.output.keep_results(written.results)
        pause.is_checkpoint_written = True

    def may_close(self, now: Seconds) -> bool:
        """Return whether the round has ended, is on the disk, and nobody has to be waited for."""
        pause = self._current
        if not isinstance(pause, _Pause) or not pause.is_checkpoint_written:
            return False
        had_sum = pause.session.is_released
        return self._state.stop_asked or self._pace.may_enter_next(self._state.round, now, had_sum=had_sum)

    def close(self) -> tuple[list[Effect], AggregationRound]:
        """Leave the round; return the events that report it, and its session."""
        state = self._state
        pause = self._pause()
        self._inbox.past.add(state.round, pause.session)
        state.session = None
        self._current = None
        reports: list[Event] = [*events.refutations(state.plan, pause.session), pause.record]
        return [Emit(report) for report in reports], pause.session

    def _pause(self) -> _Pause:
        if not isinstance(self._current, _Pause):
            raise OutOfTurn("a checkpoint was written that nobody asked for")
        return self._current

    def deadlines(self, now: Seconds) -> list[float]:
        """Return the future times at which to call `advance`, even without an input."""
        current = self._current
        if isinstance(current, RunningRound):
            times = (*current.deadlines(), self._pace.skip_at)
            return [at for at in times if at is not None and now < at < math.inf]
        if current is not None and current.is_checkpoint_written:
            times = (self._pace.enter_at, current.member_wait.fails_at)
            return [at for at in times if at is not None and now < at]
        return []
