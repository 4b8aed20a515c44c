"""Answers a peer for `p2pfl.join`. It reaches the model only through `Weights`, and so imports no framework.

After the script's hello, requests and answers alternate on a `Link` until the peer ends. At each `Train`, `next_round`
returns, so that the user's code trains.
"""

from collections.abc import Generator, Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Self, cast

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.metrics import Mode
from p2pfl.core.terms import TrainingTerms
from p2pfl.core.text import round_text
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.disk.script_notes import Note
from p2pfl.node.jobs.training.script.account import NOT_PRIVATE
from p2pfl.node.jobs.training.script.messages import (
    Answer,
    Hello,
    Pooled,
    Request,
    Train,
    TrainAnswer,
)
from p2pfl.node.jobs.training.script.messages import (
    Evaluate as EvaluateRequest,
)
from p2pfl.script.code_digests import script_name
from p2pfl.script.end_report import EndReport
from p2pfl.script.frameworks import as_given
from p2pfl.script.hints.first_update import FirstUpdate
from p2pfl.script.job_end import JobEnd
from p2pfl.script.job_parameters import verify_received
from p2pfl.script.job_tensors import JobTensors
from p2pfl.script.kept_parts import KeptParts, stop_if_accounting
from p2pfl.script.links.base_hashes import verify_base
from p2pfl.script.links.link import KeepsNotes, Link, Resumable
from p2pfl.script.loaders.batches import Batches
from p2pfl.script.member_seed import refresh_generators
from p2pfl.script.mistake_watch import MistakeWatch
from p2pfl.script.model.leaves import is_torch_model
from p2pfl.script.model.weights import Evaluate, Weights
from p2pfl.script.outer_step import OuterStep
from p2pfl.script.own_statistics import OwnStatistics
from p2pfl.script.partitioning import partitioned_examples, warn_of_several_lengths
from p2pfl.script.position import Plan, Position
from p2pfl.script.privacy.rules import NO_HELD_OUT, ONE_MODULE, unsupported
from p2pfl.script.role import is_rehearsal
from p2pfl.script.sharing.directions import Directions
from p2pfl.script.sharing.evaluation import Evaluation
from p2pfl.script.sharing.replaced_buffers import ReplacedBuffers
from p2pfl.script.stops import begin_anew, standing, verify_not_stopped
from p2pfl.script.warning import show, warn
from p2pfl.script.window import IGNORES_WINDOW, Ranks, Window

if TYPE_CHECKING:
    from p2pfl.script.optimizers.moments import ScriptMoments
    from p2pfl.script.privacy.steps import PrivateRounds
    from p2pfl.script.torch_weights import TorchWeights


class Session:
    """One script's exchange with its peer. All ranks call each method together.

    Attributes:
        loss: the mean training loss of this round, if the script has reported it.
        total_steps: see `Hello`.
        is_global: whether the model with which `next_round` has last returned is a global one.
        described: see `Hello`.
        position: where the loop stands, which is stored and restored with the kept state.
    """

    def __init__(
        self,
        link: Link,
        weights: Weights,
        evaluate: Evaluate | None,
        examples: int | None,
        digests: Mapping[str, str],
        code: Mapping[str, str] | None = None,
        *,
        has_summed: bool = False,
        total_steps: int | None = None,
        own_statistics: bool | None = None,
        has_trainer: bool = False,
        better: Mapping[str, Mode] | None = None,
    ) -> None:
        self._link = link
        self.weights = weights
        self._has_summed = has_summed
        self.total_steps = total_steps
        self.has_started = False
        self._is_waiting = False
        self._has_trainer = has_trainer
        self._length: tuple[int | None, int] = (None, 1)
        self.is_global = False
        self._last_round: int | None = None
        self._answered_rounds: set[int] = set()
        """The rounds that this script has trained, and that its states in `keep` therefore include."""
        self.position = Position()
        self._rounds = self._all_rounds()
        self._paid_request: Train | None = None
        self.private: PrivateRounds | None = None
        self._examples = examples
        self.digests = digests
        self.described: Mapping[str, str] = {}
        self._code = code or {}
        self.loss: float | None = None
        self._moments: ScriptMoments | None = None
        if is_torch_model(weights.model):
            from p2pfl.script.optimizers import moments  # noqa: PLC0415 - other frameworks need no torch

            self._moments = moments.ScriptMoments(weights)
        self._ranks = link if isinstance(link, Ranks) else None
        self.is_first_rank = self._ranks is None or self._ranks.is_first_rank
        self.end_report = EndReport(link if self.is_first_rank and isinstance(link, Resumable) else None)
        self.batches = Batches(weights.keep, self._ranks, prints=self.is_first_rank)
        self.window = Window(0, self._ranks)
        self._has_warned_of_window = False
        self.evaluation = Evaluation(weights, evaluate, self._ranks, Directions(better, link))
        self._tensors = JobTensors(weights, is_first_rank=self.is_first_rank)
        self._read_charter()
        begin_anew(self.terms.initial)
        self.watch = MistakeWatch(
            weights, self.terms, self._tensors.key_of_name, is_first_rank=self.is_first_rank, has_trainer=has_trainer
        )
        self._statistics = OwnStatistics(
            link, weights, is_wanted=own_statistics, watch=self.watch, prints=self.is_first_rank
        )
        self._statistics.follow(self.terms, self._tensors.key_of_name)
        self.end = JobEnd(self, self._statistics, self._load)
        self._replaced = ReplacedBuffers()
        self._first_update = FirstUpdate(link)
        if has_summed:
            self._replaced.verify(self._tensors.read, link, self.terms)
        self.outer_step = OuterStep(link, weights, self.watch, self._ranks)
        self._kept = KeptParts(weights)
        self._kept.register(self.position, self.outer_step, self._tensors.loss_buffers)
        if self._moments is not None:
            self._kept.register(self._moments)

    @property
    def training(self) -> TrainingTerms:
        return self.terms.charter.training

    @property
    def plan(self) -> Plan:
        """The loop's plan under the present charter, which the members may replace while the script runs."""
        training = self.training
        return Plan(
            training.rounds,
            *self._length,
            local_steps=training.local_steps,
            has_trainer=self._has_trainer,
            has_window=bool(training.window),
            is_private=self.private is not None,
            has_gaps=self._is_on_graph and training.patience is None,
        )

    @property
    def link(self) -> Link:
        return self._link

    @property
    def ranks(self) -> Ranks | None:
        return self._ranks

    @property
    def personal_keys(self) -> list[str]:
        return self._tensors.personal_keys

    @property
    def _is_on_graph(self) -> bool:
        return self.terms.charter.averaging.is_graph

    def set_length(self, total: int | None, parts: int) -> None:
        """Complete the `plan`, before the first round."""
        self._length = (total, parts)

    @property
    def name_of_key(self) -> dict[str, str]:
        """For each key of the script's model, its name in the job's."""
        return {key: name for name, key in self._tensors.key_of_name.items()}

    def store_note(self, note: Note) -> None:
        """Leave a note in the member's folder, if the script has one."""
        if isinstance(self._link, KeepsNotes):
            self._link.store_note(note)

    def start(self) -> None:
        """Let `next_round` connect anew, and send no update. The peer then repeats an unfinished round."""
        self.verify_is_private()
        refresh_generators()
        if not self.has_started and is_torch_model(self.weights.model):
            unlisted = cast("TorchWeights", self.weights).keep_unlisted()
            if self.private is not None:
                self.private.guard.admit(unlisted)
        self.has_started = True
        self._tensors.loss_buffers.begin()
        self._rounds.close()
        self._rounds = self._all_rounds()

    def next_round(self) -> int | None:
        """Send a round's update, and return the next round when the model has its weights; None after the last."""
        self._is_waiting = True
        round = next(self._rounds, None)
        self._is_waiting = False
        self.end_report.has_result = round is None
        self.end_report.check = self.watch.end_check
        return round

    def pause_round(self) -> None:
        """Note that what the script trains next will be discarded. DP-SGD then makes no steps."""
        if self.private is not None:
            self.private.is_paused = True

    def resume_round(self) -> bool:
        """Return to a paid round's beginning, since `start` would pay again. Without DP-SGD, return False."""
        if self.private is None or self._paid_request is None:
            return False
        self.private.is_paused = False
        self._load(self._paid_request.tensors)
        self._restore(self._paid_request)
        return True

    def load_result(self) -> Mapping[str, RawTensor]:
        """Give the model the result of a job that has ended. Return it as `Link.load_last_average` does."""
        tensors = self._link.load_last_average(self._load)
        self._statistics.note_result()
        return tensors

    def note_metrics(self) -> None:
        """Note the last evaluation's metrics as those of the present model, which the script may save."""
        metrics = self.evaluation.counted
        self.watch.note_metrics(metrics, self.evaluation.modes_of(metrics))

    def initial_model(self) -> dict[str, RawTensor]:
        """Return the job's initial tensors by the model's keys; none at other ranks than the first."""
        tensors = self._link.initial_model()
        return {key: tensors[name] for name, key in self._tensors.key_of_name.items() if name in tensors}

    def at_any_rank(self, own: bool) -> bool:
        """Return whether any rank has passed True."""
        if self._ranks is None:
            return own
        return any(each["own"] for each in self._ranks.gather({"own": np.array(own, np.int64)}))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, frames: object) -> None:
        has_failed = True
        try:
            if error is None:
                self._evaluate_without_loop()
            has_failed = bool(error.code) if isinstance(error, SystemExit) else error is not None
        finally:
            self._rounds.close()
            self._end_private()
            self.end_report.has_result &= not has_failed
            self.watch.leave(has_failed=has_failed, is_waiting=self._is_waiting)
            standing.hides_rows = standing.is_joined = False

    def _all_rounds(self) -> Generator[int]:
        self.disconnect()
        self._verify_base()  # before the peer pays for a round, and also for the result of a finished job
        # A peer may end early, as when the charter changes. `connect` is False only after all rounds.
        while self._link.connect():
            verified = self.terms.base
            self._read_charter()  # The members may have signed a new version meanwhile.
            self._statistics.follow(self.terms, self._tensors.key_of_name)
            if self.terms.base != verified:
                self._verify_base()
            self.watch.note_constants(self._tensors.keys(self.terms.base))
            self.watch.begin_loop(self.terms, self.initial_model)
            yield from self._answer_requests()
            self.disconnect()
            self.watch.end_connection()
        self.is_global = True
        last_round, self._last_round = self._last_round, None
        yield from self.end.remaining_rounds(last_round)
        self._end_private()
        self.end.take_result()

    def verify_can_be_private(self) -> None:
        if self._ranks is not None:
            raise unsupported("several ranks")
        if not is_torch_model(self.weights.model):
            raise unsupported("other frameworks than PyTorch")
        if as_given(self.weights.model) is not self.weights.model:
            raise InvalidConfig(ONE_MODULE)

    def verify_is_private(self) -> None:
        """Refuse a script without `private` before it connects. The peer would refuse it too, with less to say."""
        if self.evaluation.is_private and self.evaluation.held_out is None:
            self.verify_can_be_private()
            raise InvalidConfig(NO_HELD_OUT)
        if self.terms.charter.is_private_script and self.private is None:
            self.verify_can_be_private()
            raise InvalidConfig(f"p2pfl.join: {NOT_PRIVATE}")

    def _end_private(self) -> None:
        if self.private is not None:
            self.private.close()

    def _evaluate_without_loop(self) -> None:
        """Take part in a job without rounds, for which a script needs no loop."""
        if not self.training.rounds and self.evaluation.is_on and not self.has_started:
            self.start()
            self.next_round()

    def _answer_requests(self) -> Iterator[int]:
        """Answer the peer until it ends. For a request to train, yield the round, so that the user's loop does it."""
        self.evaluation.note_terms()
        message: Answer = self._hello()
        stage = "at the start"
        while (request := self._exchange(message)) is not None:
            del message  # It may hold copies of the model, also on a GPU.
            self.watch.read_constants()
            for warning in request.warnings:  # Under member-level DP, they are about an update without noise.
                show(warning, of_data=standing.hides_rows and self.terms.charter.budget is not None)
            if isinstance(request, Train):
                message = yield from self._train(request)
                stage = f"after round {request.round + 1} of {self.training.rounds}"
                continue
            stage = _stage_of(request, self.training) or stage
            if isinstance(request, Pooled):
                message = self.evaluation.compute(request, stage)
            else:
                self.watch.note_request(request, is_global=self.is_global)
                which = "an earlier job's best model" if request.is_of_earlier_job else stage
                message = self._statistics.evaluate(self.evaluation, request, which)
                self.note_metrics()
                self.evaluation.note_terms()
                self.evaluation.verify_can_check()

    def _train(self, request: Train) -> Generator[int, None, TrainAnswer]:
        """Yield the round, so that the user's loop trains, and return the answer."""
        self._begin_round(request)
        with (
            self.watch.round(request.round),
            self._statistics.round(request.round),
            self._first_update.round(self.terms),
        ):
            self.outer_step.expect(request, self._tensors.loaded_keys)
            yield request.round
            self.outer_step.add()
        self._warn_if_window_is_ignored(request.round)
        answer = self._trained(request)
        self.watch.note_trained(request, answer)
        self._first_update.check(self.terms, request, answer)
        self._replaced.note_trained(request, answer)
        self._statistics.store(request.round)
        self.evaluation.forget()
        self._answered_rounds.add(request.round)
        return answer

    def _begin_round(self, request: Train) -> None:
        self._paid_request = replace(request) if request.paid_steps else None
        self._restore(request)
        self.is_global = request.is_global
        self.watch.note_request(request, is_global=self.is_global)
        self.loss = None
        self._last_round = request.round
        self.evaluation.begin_round(request.round)
        self.window = Window(self.training.window, self._ranks)
        if self.private is None:
            self.batches.begin_round(request.round, self.training, self.window)
        else:
            self.private.begin_round(request, self.terms.charter)
        if self._moments is not None:
            self._moments.apply(request, self._tensors.keys(request.moment_names))

    def _exchange(self, message: Answer) -> Request | None:
        """Send the message, wait for the next request, and write its tensors into the model."""
        verify_not_stopped()
        standing.hides_rows = self.terms.charter.privacy is not None and not is_rehearsal()
        return self._link.exchange(message, self._load)

    def _restore(self, request: Train) -> None:
        """After a restart, give the objects in `keep` their stored states."""
        if request.lost_keep in self._answered_rounds:
            request.kept = b""  # This script has newer states, which the peer gets with the next update.
        elif request.lost_keep is not None:
            stop_if_accounting(self.weights.keep)
        if request.kept:
            self._kept.restore(bytes(request.kept))
            self.batches.restore(self.position.batch_places or ())
            self.watch.note_restored()
            request.kept = b""  # frees the memory

    def disconnect(self) -> None:
        """End the connection to the peer."""
        if self.private is not None:
            self.private.abandon_round()
        self.outer_step.forget()
        self._link.disconnect()

    def _read_charter(self) -> None:
        self.terms = self._link.terms()
        verify_received(self.terms.charter.parameters, "p2pfl.join")
        self._tensors.follow(self.terms)
        self.evaluation.follow(self.terms.charter)
        if self.terms.charter.budget is not None and is_torch_model(self.weights.model):
            from p2pfl.learning.dp_sgd.private_layers import verify_layers_for_sums  # noqa: PLC0415 - imports torch

            verify_layers_for_sums(self.weights.model, "p2pfl.join")

    def _verify_base(self) -> None:
        verify_base(self.weights, self.terms, self._tensors.key_of_name, self._ranks)

    def _hello(self) -> Hello:
        """Return the script's first message.

        It has only the personal tensors whose shapes differ from the charter's. The peer has all others already, in
        the initial model.
        """
        examples = None if self._examples is None else int(self._examples)
        if self.private is not None:
            examples = self.private.count
        elif examples is None and self.terms.charter.averaging.weights == "samples":
            examples = partitioned_examples()
            warn_of_several_lengths()
        personal = self._tensors.reshaped_personal()
        return Hello(
            examples,
            self.evaluation.is_on,
            self.digests,
            personal,
            script=script_name(),
            code=self._code,
            has_summed=self._has_summed,
            unit=None if self.private is None else self.private.unit,
            noisy_count=None if self.private is None else self.private.count_to_offer(self.terms.charter),
            total_steps=self.total_steps,
            own_statistics=self._statistics.is_wanted,
            described=self.described,
            # After a restart, only the average shows which weights are pruned.
            validates=self.outer_step.can_wait or not self.position.has_had_round,
        )

    def _load(self, tensors: Mapping[str, RawTensor]) -> None:
        self.watch.note_constants(self._tensors.load(tensors))

    def _trained(self, request: Train) -> TrainAnswer:
        """Return the answer after a round's training. Raise `InvalidConfig` if that has changed a constant."""
        steps = self.batches.end_round() if self.private is None else self.private.end_round()
        if steps and self.private is None:
            self.position.note_batches(self.batches.places())
        # After the last round's answer, it would be too late to correct the script.
        self.watch.verify_constants(in_full=request.round == self.training.rounds - 1)
        return TrainAnswer(
            self.loss,
            self._tensors.update(lambda: request.trained_from or self._link.initial_model()),  # A baseline gets none.
            self._kept.encoded(),
            steps,
            moments=None if self._moments is None else self._moments.own(),
            untrained=self._tensors.untrained(),
            validates=self.outer_step.can_wait,
        )

    def _warn_if_window_is_ignored(self, round: int) -> None:
        if self.window.is_ignored() and self.is_first_rank and not self._has_warned_of_window:
            self._has_warned_of_window = True
            seconds = self.terms.charter.training.window
            warning = IGNORES_WINDOW.format(round=round_text(round), seconds=seconds)
            warn(warning)


def _stage_of(request: EvaluateRequest | Pooled, training: TrainingTerms) -> str | None:
    """Return which model a request is about, if the peer tells."""
    if not training.rounds:
        return "the job's model"
    # After an early stop by the loss, the peer also counts rounds without training.
    if not request.after_rounds or training.loss_patience is not None:
        return None
    is_shared = isinstance(request, Pooled) or request.shares
    if training.monitor and not is_shared and request.after_rounds >= training.rounds:
        return "the final model"
    return f"after round {min(request.after_rounds, training.rounds)} of {training.rounds}"
