"""A `GroupMachine` that evaluates its average with all members before a round, and ends with the best one.

An evaluation holds the round back, because one script both evaluates and trains. It is canceled as soon as a member is
known to be absent; only the last one waits for absent members.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

import numpy as np

from p2pfl.core import machine as m
from p2pfl.core.errors import RoundFailed
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.text import counted
from p2pfl.core.trace import EvaluationCanceled, Note, State, Waiting, WaitingForMetrics
from p2pfl.core.upload_log import Resume
from p2pfl.core.wire import JobMessage
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.exact_sum.messages import Topic
from p2pfl.gossip.exact_sum.study import SumRequest, Sums
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.gossip.group.model_state import ModelState, read_only
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.keyring import Keyring
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.sharing.history import Evaluation, History
from p2pfl.gossip.sharing.named_sum import (
    TICK,
    WORK,
    Cause,
    Failure,
    NamedSum,
    Summing,
    Values,
    ignore,
    job_message,
    total_of,
)

GIVE_UP = "shared/give-up"
"""The node fires this timer if a member that an evaluation waits for has left the job for good."""
_ROUND_BYTES = 8
"""The id of an evaluation's sum ends with the number of the round that follows it."""


class NotEvaluated(RoundFailed):
    """A job without rounds has got no metrics."""


class Evaluator(Protocol):
    """A member's script and disk. Its methods run in a thread, one at a time. The first two may raise `Withheld`."""

    def measure(self, rounds: int, average: m.Vector, average_digest: bytes, *, is_last: bool) -> Values:
        """Return this member's values for an average, once they are on its disk; always the same for that average."""

    def compute(self, totals: Values) -> dict[str, float]:
        """Return the metrics that follow from the totals for the average that was last measured."""

    def store(self, evaluation: Evaluation) -> Evaluation:
        """Write that evaluation durably, and return it as stored. The event `SharedEvaluated` completes it."""


@dataclass(frozen=True)
class Sharing:
    """How a peer shares metrics: after every so many rounds, and after the last."""

    summing: Summing
    every: int
    history: History
    evaluator: Evaluator


class EvaluatingMachine(GroupMachine):
    """The machine of a peer whose job shares metrics. The other arguments are those of `GroupMachine`."""

    def __init__(
        self,
        sharing: Sharing,
        plan: GroupPlan,
        keyring: Keyring,
        initial: m.Vector,
        resume: Resume | None = None,
        masks: MaskTerms | None = None,
        weight: int = WEIGHT_ONE,
    ) -> None:
        super().__init__(plan, keyring, initial, resume, masks, weight)
        self._sharing = sharing
        self._history = sharing.history
        self._party = sharing.summing.party
        self._id_prefix = sharing.summing.id_of("metrics")[:-_ROUND_BYTES]
        self._sum: NamedSum[Evaluation, Evaluation] | None = None
        self._began = 0.0
        self._passed = -1
        """The evaluations before this round and earlier ones are over for this peer."""
        self._last_stop: JobMessage | None = None
        self._has_reported_wait = False
        self._has_sought_last_average = False
        self._silences = 0
        """How many evaluations in a row have waited in vain."""
        self._silent: Sequence[PeerId] = ()
        self._wait_from = 0
        """The round from which evaluations wait for the members in `_silent` again."""

    # Inputs

    def _take(self, input: m.Input, now: Seconds) -> list[m.Effect]:
        if (sent := job_message(input)) is not None and sent[0] in self._party.others:
            return self._on_message(input, *sent, now)
        if isinstance(input, m.TimerFired | m.Computed) and input.key in (TICK, WORK):
            return self._feed(input, now)
        if isinstance(input, m.TimerFired) and input.key == GIVE_UP and self._sum is not None:
            self._sum.fail(Failure(Cause.ABSENT, self._sum.machine.awaited(now)))
        effects = super()._take(input, now)
        if isinstance(input, m.LinkUp) and input.peer in self._party.others:
            effects += self._greet(input.peer, now)
        return effects

    def _greet(self, peer: PeerId, now: Seconds) -> list[m.Effect]:
        """Send the key after `AGREED`, so that whoever has all keys has counted all earlier evaluations."""
        return self._tell_latest(peer) + self._feed(m.LinkUp(peer), now)

    def _tell_latest(self, peer: PeerId) -> list[m.Effect]:
        latest = self._history.latest
        return [] if latest is None else [m.Send(peer, self._message(latest.before, Topic.AGREED, latest.chain))]

    def _on_message(self, input: m.Input, peer: PeerId, message: JobMessage, now: Seconds) -> list[m.Effect]:
        place = self._state.places[peer]
        self._state.members[place].heard_at = now
        # Flooding: a key costs a key agreement.
        if not message.charter.startswith(self._id_prefix) or not self._state.members.may_send(place, now):
            return ignore(input)
        before = int.from_bytes(message.charter[-_ROUND_BYTES:])
        running = self._sum if before == self.round and before > self._passed else None
        if not isinstance(input, m.Received):
            return ignore(input) if running is None else self._feed(input, now)
        if message.topic == Topic.AGREED:
            return self._complete(message.body)
        if running is None:
            is_over = before <= self._passed or before < self.round
            return self._answer_late(peer, before) if is_over and message.topic in (Topic.KEY, Topic.END) else []
        if message.topic == Topic.STOP:
            blamed = [each for place, each in enumerate(self._plan.roster) if place in message.body]
            running.fail(Failure(Cause.ABSENT if blamed else Cause.DIFFERENT, blamed))
            return []
        return self._feed(input, now)

    def _answer_late(self, peer: PeerId, before: int) -> list[m.Effect]:
        """Answer a member that is in an evaluation which this peer has left, or never entered."""
        stop = self._message(before, Topic.STOP, bytes([self._plan.me]))
        if self._last_stop is not None and self._last_stop.charter == stop.charter:
            stop = self._last_stop
        return [*self._tell_latest(peer), m.Send(peer, stop)]

    def _feed(self, input: m.Input, now: Seconds) -> list[m.Effect]:
        running = self._sum
        if running is None:
            return []
        stored = running.stored
        effects = [self._as_own(effect) for effect in running.handle(input, now)]
        if running.stored is not stored and not self._is_evaluated:
            self._history.pending = running.stored
        agreed = running.machine.agreed
        return effects if agreed is None else self._complete(agreed.chain)  # That says `AGREED` in the sum's place.

    def _as_own(self, effect: m.Effect) -> m.Effect:
        if not isinstance(effect, m.Emit) or not isinstance(wait := effect.event, Waiting):
            return effect
        self._has_reported_wait = True
        return m.Emit(WaitingForMetrics(self.round, wait.missing, wait.needed, wait.seconds))

    def _message(self, before: int, topic: Topic, body: bytes) -> JobMessage:
        return JobMessage(self._id_of(before), Round(0), topic, body)

    def _id_of(self, before: int) -> bytes:
        return self._id_prefix + before.to_bytes(_ROUND_BYTES)

    # Into an evaluation

    @property
    def _last_before(self) -> int:
        """The round that follows the last evaluation. It is one later if a graph has needed its spare join."""
        return self._plan.rounds if self.released < self._plan.rounds else self._plan.closing_round

    @property
    def _is_last(self) -> bool:
        return self.round == self._last_before

    @property
    def _is_evaluated(self) -> bool:
        """Whether the base has its metrics."""
        return self._history.latest is not None and self._history.latest.rounds >= self._rounds_in(self._state.carried)

    def _rounds_in(self, carried: ModelState) -> int:
        """Return after how many rounds a base was made. A spare join adds none."""
        return carried.released + (not self._plan.rounds <= carried.released < self._plan.closing_round)

    def _is_due(self) -> bool:
        if not self._passed < self.round <= self._last_before or self._history.has_stopped:
            return False
        return self._is_last or self.round % self._sharing.every == 0

    def _may_start(self, begun: int) -> bool:
        only_evaluates = not self._plan.rounds and not self._is_evaluated  # Then the evaluation does the waiting.
        return only_evaluates or super()._may_start(begun)

    def _begin_round(self, now: Seconds) -> list[m.Effect]:
        if self._state.lacks_join:  # Members of a graph have no common model to evaluate yet.
            return super()._begin_round(now)
        self._skip_entered_rounds()
        effects = self._skip_training_if_stopped()
        lacks_last_average = self._is_last and self.released < self._state.last_training
        if self._is_due() and lacks_last_average and not self._has_sought_last_average:
            self._has_sought_last_average = True
            return effects + self._syncing.begin(now, is_final=False)
        if self._is_due() and not self._is_evaluated:
            return effects + self._begin_evaluation(now)
        self._passed = self.round
        self._return_to_best()
        return effects + super()._begin_round(now)

    def _begin_evaluation(self, now: Seconds) -> list[m.Effect]:
        state = self._state
        sums = partial(self._sums, self.round, state.carried)
        self._sum = NamedSum(self._sharing.summing, self._id_of(self.round), sums, self._store)
        self._began = now
        if self._rounds.is_training:
            self._sum.fail(Failure("its local steps are late", [self._party.me]))
        elif self.round < self._wait_from and not self._is_last:
            self._sum.fail(Failure(Cause.ABSENT, self._silent))
        elif absent := self._absent():
            # A peer that has just come back lacks links to members who were there all along.
            is_returning = self.round > 0 and not self._is_last and state.phase in (State.LINKING, State.SYNCING)
            self._sum.fail(Failure(Cause.ABSENT, [self._party.me] if is_returning else absent))
        effects = [*state.enter(State.EVALUATING), *state.links.announce(self.round), *self._feed(m.Started(), now)]
        for place in state.members.linked():
            effects += self._greet(self._plan.roster[place], now)
        return effects

    def _sums(self, before: int, carried: ModelState) -> Sums[Evaluation]:
        """Make the sums of one evaluation. This runs in a thread."""
        evaluator = self._sharing.evaluator
        rounds = self._rounds_in(carried)
        model = digest(carried.base)
        own = evaluator.measure(rounds, carried.base, model, is_last=before >= self._plan.rounds)
        totals = yield from total_of(own, f"metrics of {model.hex()} after {rounds}")
        metrics = evaluator.compute(totals)
        is_best = False
        if self._history.monitor is not None:  # Processors may round a metric differently, and all need one decision.
            votes = yield SumRequest("gain", np.array([self._history.is_gain(metrics)], np.int64))
            is_best = 2 * int(votes[0]) > len(self._plan.roster)
        return Evaluation(before, rounds, model, metrics, is_best, average=carried.base if is_best else None)

    def _store(self, chain: bytes, evaluation: Evaluation) -> Evaluation:
        return self._sharing.evaluator.store(replace(evaluation, chain=chain))

    # Out of an evaluation

    def _next_deadline(self, now: Seconds) -> float | None:
        return super()._next_deadline(now) if self._sum is None else None  # A sum has its own timer.

    def _advance(self, now: Seconds) -> list[m.Effect]:
        running = self._sum
        if running is None:
            return super()._advance(now)
        if self._state.stop_asked:  # No `STOP`: the last evaluation waits for this peer's restart.
            return self._leave(now) + self._state.finish(None)
        effects = self._end_if_over(running, now) if self._passed < self.round else []
        if self._passed < self.round or running.is_working or self._state.has_finished:
            return effects
        self._sum = None
        if self._has_reported_wait:
            self._has_reported_wait = False
            effects.append(m.Emit(WaitingForMetrics(self.round, (), len(self._plan.roster), 0.0)))
        return [*effects, m.CancelTimer(TICK), *self._begin_round_or_sync(now), *self._advance(now)]

    def _end_if_over(self, running: NamedSum[Evaluation, Evaluation], now: Seconds) -> list[m.Effect]:
        if self._is_evaluated or self._history.has_stopped:
            running.fail(Failure("it is needed no more"))
            self._passed = self.round
            return []
        is_roll_call_over = not self._is_last and now > self._began + self._plan.deadlines.round
        if absent := self._absent():
            running.fail(Failure(Cause.ABSENT, absent))
        elif is_roll_call_over and not running.machine.has_all_keys:
            running.fail(Failure(Cause.SILENT, running.machine.awaited(now)))
        return [] if running.failure is None else self._cancel(running.failure, now)

    def _absent(self) -> list[PeerId]:
        """Return the members that the evaluation does not wait for."""
        state = self._state
        return [
            self._plan.roster[place]
            for place, member in state.members.items()
            if place in state.excluded or (not member.linked and not self._is_last)
        ]

    def _cancel(self, failure: Failure, now: Seconds) -> list[m.Effect]:
        self._passed = self.round
        if now > self._began + self._plan.deadlines.round and failure.reason == Cause.SILENT:
            # Stalling: a member that is linked and never answers would cost each round a whole deadline.
            self._silences += 1
            self._silent = failure.peers
            self._wait_from = self.round + self._sharing.every * 2**self._silences
        stop = self._message(self.round, Topic.STOP, bytes(self._state.places[peer] for peer in failure.peers))
        self._last_stop = stop
        names = tuple(sorted(self._party.names[peer] for peer in failure.peers))
        canceled = EvaluationCanceled(self.released + 1, names, str(failure.reason))
        effects: list[m.Effect] = [m.Send(peer, stop) for peer in self._party.others]
        effects.append(m.Emit(canceled))
        if self._plan.rounds:
            return effects
        return effects + self._state.finish(NotEvaluated(f"{canceled.text()}; propose it again when all can take part"))

    def _complete(self, chain: bytes) -> list[m.Effect]:
        """Count the pending evaluation, if it is the one that all members have stored."""
        pending = self._history.pending
        if pending is None or pending.chain != chain:
            return []
        self._history.add(pending)
        self._silences = 0
        session = self._state.running_session(self.round)
        if self._history.has_stopped and self.round < self._plan.rounds and session is not None and not session.spent:
            session.give_up()  # This peer has learned of the stop late, and the others will not join this round.
        told = [effect for peer in self._party.others for effect in self._tell_latest(peer)]
        return [m.Emit(pending.event(ends_training=self._history.has_stopped)), *told]

    # The end of training

    def _skip_training_if_stopped(self) -> list[m.Effect]:
        state = self._state
        history = self._history
        if not history.has_stopped:
            return super()._skip_training_if_stopped()
        has_rounds_left = self.round < self._plan.rounds
        state.end_training_early()
        if not has_rounds_left:
            return []
        since = counted(history.without_gain, "evaluation")
        return [m.Emit(Note(f"training ends early: {history.monitor} over all members has not improved in {since}"))]

    def _return_to_best(self) -> None:
        """Enter the rounds after training with the best average, unless the last one could not compete."""
        best = self._history.best
        is_settling = self.released < self._plan.rounds <= self.round
        is_decided = self._history.has_stopped or self._is_evaluated
        if is_settling and is_decided and best is not None and best.average is not None:
            self._state.carry(ModelState(read_only(best.average), released=self.released))
