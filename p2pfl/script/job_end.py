"""Ends a script's job: runs the passes that its loop still lacks, loads the result, and fails if that is unusable."""

import sys
from collections.abc import Iterator, Mapping
from typing import Protocol

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.disk.script_notes import LateMetrics, Note
from p2pfl.node.jobs.training.script.messages import Evaluate
from p2pfl.script.end_report import EndReport
from p2pfl.script.kept_parts import stop_if_accounting
from p2pfl.script.links.link import Link, Load, Resumable
from p2pfl.script.links.terms import Terms
from p2pfl.script.loaders.batches import Batches
from p2pfl.script.mistake_watch import MistakeWatch
from p2pfl.script.model.weights import Weights
from p2pfl.script.own_statistics import OwnStatistics
from p2pfl.script.position import Next, Plan, Position, action_after_job, rounds_left_out
from p2pfl.script.sharing.evaluation import Evaluation
from p2pfl.script.stops import has_launcher, raise_failure, reject_result
from p2pfl.script.warning import Mistake, show
from p2pfl.script.window import Ranks, Window


class EndingSession(Protocol):
    """What a job's end uses of the `Session`, which describes each of these."""

    weights: Weights
    terms: Terms
    position: Position
    evaluation: Evaluation
    watch: MistakeWatch
    batches: Batches
    window: Window
    end_report: EndReport
    is_first_rank: bool

    @property
    def plan(self) -> Plan: ...
    @property
    def link(self) -> Link: ...
    @property
    def ranks(self) -> Ranks | None: ...
    def store_note(self, note: Note) -> None: ...
    def pause_round(self) -> None: ...
    def load_result(self) -> Mapping[str, RawTensor]: ...
    def note_metrics(self) -> None: ...
    def initial_model(self) -> dict[str, RawTensor]: ...
    def at_any_rank(self, own: bool) -> bool: ...


class JobEnd:
    """What a `Session` does once its peer has completed all rounds. All ranks call each method together."""

    def __init__(self, session: EndingSession, statistics: OwnStatistics, load: Load) -> None:
        self._session = session
        self._statistics = statistics
        self._load = load
        self._has_ended = False
        self._has_rejected = False

    def remaining_rounds(self, last_round: int | None) -> Iterator[int]:
        """Yield the rounds that the script's loop needs to reach its end. What it trains in them is discarded.

        Args:
            last_round: the last one that this script has trained for the job; None if it has trained none.
        """
        session = self._session
        if left_out := rounds_left_out(last_round, session.plan):
            yield from self._discarded_rounds(left_out.start)
        action = action_after_job(session.position, session.plan)
        if action is Next.REPEAT_STEP:
            yield from self._repeated_last_step()
        elif action is Next.TRAIN:
            session.position.begin_last_pass()
            yield from self._discarded_rounds(session.terms.charter.training.rounds - 1)

    def take_result(self) -> None:
        """Give the model the job's result. If that is unusable, let the script fail at its exit."""
        session = self._session
        last_model = session.load_result()
        outcome = session.link.outcome()
        if outcome.needs_evaluation and session.evaluation.is_on:
            session.store_note(LateMetrics(session.evaluation.evaluate(Evaluate(), "the job's result").metrics))
            session.evaluation.note_terms()
            outcome = session.link.outcome()
        self._statistics.tell_trial(session.evaluation, self._load, last_model)
        session.weights.note_result()
        session.watch.end_loop()
        session.evaluation.end(session.link)
        if self._has_ended:  # A trainer's callback comes here again.
            return
        self._has_ended = True
        if outcome.check_line and session.is_first_rank:
            sys.stderr.write(f"p2pfl.join: {outcome.check_line}\n")
        told: set[str] = set()
        while (fault := outcome.fault) is not None and fault.kind not in told:
            self._has_rejected = True
            told.add(fault.kind)
            self._reject(fault)
            outcome = session.link.outcome()  # If that kind is allowed, another fault may follow.

    def verify_result(self) -> None:
        """At the loop's end, raise if the job's result is unusable, and no launcher would tell. A series goes on."""
        if self._has_rejected and self._raises_for_result():
            raise_failure()

    def _reject(self, mistake: Mistake) -> None:
        """Let further ranks fail only if the first raises. At their exit, a launcher would kill it while it saves."""
        is_first_rank = self._session.is_first_rank
        if is_first_rank:
            reject_result(mistake)
        all_raise = self._session.at_any_rank(is_first_rank and self._raises_for_result() and not has_launcher())
        if all_raise and not is_first_rank:
            reject_result(mistake)

    def _raises_for_result(self) -> bool:
        charter = self._session.terms.charter
        return not self._session.plan.has_trainer and charter.series is None and charter.privacy is None

    def _repeated_last_step(self) -> Iterator[int]:
        """Yield the last round to a script that has joined after it, since only its own code can save the result."""
        session = self._session
        link = session.link
        if not isinstance(link, Resumable) or not link.begin_repeat():
            return
        session.end_report.note_repeat()
        session.position.begin_last_pass()
        session.watch.begin_loop(session.terms, session.initial_model)
        session.evaluation.end(link)
        yield from self._discarded_rounds(session.terms.charter.training.rounds - 1)
        # Not before the step: a schedule that has reached its end may refuse another one.
        if session.at_any_rank(bool(session.weights.keep)):
            self._restore(link.stored_keep())
        if session.evaluation.is_on:  # `evaluate=` may be where the script saves.
            session.load_result()
            session.evaluation.evaluate(Evaluate(), "the final model")
            session.note_metrics()

    def _restore(self, kept: bytes) -> None:
        weights = self._session.weights
        has_sent_update = self._session.link.outcome().has_sent_update  # All ranks ask, whatever their part is.
        if not kept:
            if has_sent_update:
                stop_if_accounting(weights.keep)
            return
        try:
            weights.restore(kept)
        except InvalidConfig:  # Any script may join a finished job for its model.
            show("keep has other objects than during the job, so they do not get its stored states")

    def _discarded_rounds(self, first: int) -> Iterator[int]:
        """Yield the rounds from `first` on, although the job has ended. Each begins with its result."""
        session = self._session
        session.pause_round()
        for round in range(first, session.terms.charter.training.rounds):
            if not session.at_any_rank(bool(session.load_result())):
                return  # `--alone` has no average, and makes fewer rounds on purpose.
            session.window = Window(session.terms.charter.training.window, session.ranks)
            session.batches.begin_round(round, session.terms.charter.training, session.window)
            with session.watch.discarded_round(round):
                yield round
