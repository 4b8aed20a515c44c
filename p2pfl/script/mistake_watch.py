"""Shows each step of a script's loop to the detectors of mistakes, and reports each kind once."""

import math
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from p2pfl.core.metrics import Mode
from p2pfl.core.text import round_text
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.disk.own_statistics import Statistics
from p2pfl.node.jobs.training.script.messages import Request, Train, TrainAnswer
from p2pfl.script.arrays.weights import ArrayWeights
from p2pfl.script.links.tensor_keys import is_personal
from p2pfl.script.links.terms import Terms
from p2pfl.script.mistakes.constant_watch import ConstantWatch
from p2pfl.script.mistakes.end_check import EndCheck
from p2pfl.script.mistakes.far_statistics import FarStatistics
from p2pfl.script.mistakes.forgotten_best import forgotten_best
from p2pfl.script.mistakes.overwritten import SAMPLE_SIZE, differing_keys, lost_pretraining, replaced_constants
from p2pfl.script.mistakes.read_ahead import ReadAheadWatch
from p2pfl.script.mistakes.samples import Samples, frozen_keys, sample, samples_of, step_counter
from p2pfl.script.mistakes.schedule_length import ScheduleLengths
from p2pfl.script.mistakes.shared_folder import SHARED_OUTPUT, WorkingFolder
from p2pfl.script.mistakes.skipped_batches import NO_BATCH_LEFT, OTHER_ORDER, SHIFTED_END, SkipWatch, order_of
from p2pfl.script.mistakes.unchanged import NEVER_TRAINED, NO_LONGER_CHANGED, UNCHANGED, ZERO_RATE, is_unchanged
from p2pfl.script.mistakes.written_files import listen
from p2pfl.script.model.leaves import is_torch_model
from p2pfl.script.model.weights import Weights
from p2pfl.script.role import FOLDER, own_output, own_role
from p2pfl.script.stops import allowed_kinds, fail_at_exit, fail_unless_rejoined, standing, stop
from p2pfl.script.warning import Mistake, some, warn, warn_of_data

if TYPE_CHECKING:
    from p2pfl.script.mistakes.stale_copy import StaleCopyWatch
    from p2pfl.script.optimizers.last_step import Step
    from p2pfl.script.torch_weights import TorchWeights

NEVER_CHANGED = Mistake(
    "array-not-averaged",
    "training changes other arrays, but not {keys}",
    "if it makes a new array, that is never averaged, so put it into federation.model before each round ends; leave "
    "an array that is not trained out of the model",
)
LEFT_EARLY = Mistake(
    "left-early",
    "the script has left the loop {place}, so its model is not the final global one",
    "the others go on without this member, or wait for it if too few remain; start the script again, and let it run "
    "until federation.is_finished; in place of a break, use training.patience to stop all members together",
)
NO_LOOP = Mistake(
    "no-loop",
    "the script has trained outside any round, so nothing was averaged, and the others wait for it",
    "train inside `for round in federation`",
)
STARTS_FROM_JOB = "p2pfl.join: training starts from the job's weights, and not from those that the script had\n"
_FEWEST_STEPS = 4
"""Fewer changes may only have copied the result of many steps into the model."""
_ROUNDS_TO_CHANGE = 2
"""An array behind one that begins at 0, as in LoRA, has no gradient in the first step."""


class MistakeWatch:
    """Watches one script. Of several ranks, only the first warns.

    Args:
        weights: the script's model.
        terms: the job's terms.
        key_of_name: the model's key for each name in `terms`.
        is_first_rank: true also for a script without ranks.
        has_trainer: whether a trainer's callback runs the loop. That sees to the model until it leaves `join`.

    Attributes:
        end_check: None before the loop, in a trial's baselines, and at further ranks.
    """

    def __init__(
        self,
        weights: Weights,
        terms: Terms,
        key_of_name: Mapping[str, str],
        *,
        is_first_rank: bool,
        has_trainer: bool = False,
    ) -> None:
        self._has_trainer = has_trainer
        self._weights = weights
        self._terms = terms
        self._key_of_name = key_of_name
        self._is_first_rank = is_first_rank
        self._given: set[str] = set()
        self._given_as_certain: set[str] = set()
        self._folder = WorkingFolder()
        self._uses_output = False
        self._own: Samples | None = self._samples()
        """Of the script's own weights, until the first request replaces them."""
        self._open_round: int | None = None
        self._has_ended = False

        self._constant = frozen_keys(weights.model) | {key_of_name[name] for name in terms.constants}
        names = [name for name, key in key_of_name.items() if key not in self._constant and name not in terms.buffers]
        names.sort(key=lambda name: math.prod(terms.shapes[name]), reverse=True)
        self._trained = [key_of_name[name] for name in names]
        self._averaged = [key_of_name[name] for name in names if not is_personal(terms.charter, name)]
        self._never_changed = names
        self._rounds_with_change = 0
        self._steps_before = 0
        self._has_idled = False
        self._is_restored = False
        """If so, it may have trained before its restart."""
        self._last_step: Step | None = None
        self.end_check: EndCheck | None = None
        self._schedules = ScheduleLengths(())
        self._stale: StaleCopyWatch | None = None
        self._read_ahead: ReadAheadWatch | None = None
        self._skip: SkipWatch | None = None
        self._constants = ConstantWatch(weights)
        # A trial measures what own statistics gain, and needs no guess.
        self._far = FarStatistics() if is_first_rank and own_role() is None else None
        self._jumps = None
        self._copies = None
        self._outside = None
        if is_first_rank and is_torch_model(weights.model):
            from p2pfl.script.mistakes.jump_watch import JumpWatch  # noqa: PLC0415 - imports torch
            from p2pfl.script.mistakes.kept_copy import CopyWatch  # noqa: PLC0415 - imports torch
            from p2pfl.script.mistakes.outside_model import OutsideWatch  # noqa: PLC0415 - imports torch

            of_torch = cast("TorchWeights", weights)
            self._jumps = JumpWatch(of_torch.tensors, weights.keep, of_torch.pulling_optimizer)
            self._outside = OutsideWatch(weights.model, weights.keep)
            self._copies = CopyWatch(weights.model, weights.keep, is_private=terms.charter.is_private_script)
            if mistake := self._copies.at_join():
                self._warn(mistake)

    def look_for_best(self, restored: Sequence[Any], others: Iterable[Any]) -> None:
        """Warn if a restarted trainer has a best value outside the `restored` objects, as in one of the `others`."""
        if self._is_first_rank and (mistake := forgotten_best(restored, {}, others)):
            warn(mistake)

    def note_constants(self, keys: Iterable[str]) -> None:
        """Note that these constants have got the job's values."""
        self._constants.note_loaded(keys)

    def read_constants(self) -> None:
        """Note that a request has arrived, and that the user's code has not run since."""
        self._constants.begin()

    def verify_constants(self, *, in_full: bool) -> None:
        """Raise `InvalidConfig` if the script has changed a constant. Each rank looks at its own shards."""
        self._constants.verify()
        if in_full:
            self._constants.end()

    def end_connection(self) -> None:
        """Raise `InvalidConfig` if the script has changed a constant while it was connected."""
        self._constants.end()

    def note_statistics(self, average: Statistics, own: Statistics, initial_shares: Mapping[str, float]) -> None:
        """Note the running statistics of batch norm, in a script that deploys the averaged ones."""
        if self._far is not None and (mistake := self._far.mistake_in(average, own, initial_shares)):
            warn(mistake)

    def begin_loop(self, terms: Terms, initial: Callable[[], Mapping[str, RawTensor]]) -> None:
        """Note that the script has connected, under these terms. `initial` returns the job's tensors by key."""
        self._terms = terms
        self._has_ended = False
        listen()  # A trial's launcher needs a baseline's files too.
        is_baseline = (role := own_role()) is not None and role.mode != "federated"
        if self.end_check is None and self._is_first_rank and not is_baseline:
            self.end_check = EndCheck(
                self._weights,
                self._averaged,
                is_continued=terms.is_continued,
                checks_files=not self._has_trainer,
            )
            if self.end_check.has_restarted and (mistake := forgotten_best(self._weights.keep, self.end_check.written)):
                self._warn(mistake)
        if self._own is not None:  # The script may have loaded weights since it joined.
            self._own = self._samples()
            self._schedules = ScheduleLengths(self._weights.keep)  # By now it has those that were not listed.
            if self._is_first_rank and is_torch_model(self._weights.model):
                from p2pfl.script.mistakes.stale_copy import StaleCopyWatch  # noqa: PLC0415 - imports torch

                self._stale = StaleCopyWatch(self._weights, self._own, initial, terms.initial)
            if self._own and self._fixed() and terms.charter.privacy is not None:
                self._compare_constants(self._own, initial())  # After the hello, it could only warn.
        self._look_at_folder()

    def note_restored(self) -> None:
        """Note that `keep` has got the states of this member's last round."""
        self._is_restored = True
        self._schedules.note_restored()

    def note_request(self, request: Request, *, is_global: bool) -> None:
        """Note a request whose tensors are in the model. `is_global` applies to a request to train."""
        self._look_at_folder()
        if self._own is not None:
            own, self._own = self._own, None
            self._tell_overwritten(own)
        if isinstance(request, Train):
            self._open_round = request.round
            self._steps_before = step_counter(self._weights.model, self._trained)
            if self._copies is not None:
                self._copies.begin_round(request.round)
        if self.end_check is None:
            return
        if isinstance(request, Train):
            self.end_check.begin_round(request.round, is_global=is_global)
        else:
            self.end_check.note_evaluated()

    def note_metrics(self, metrics: Mapping[str, float], modes: Mapping[str, Mode]) -> None:
        """Note what `evaluate=` has returned for the model, with `examples` if that is known."""
        if self.end_check is not None:
            self.end_check.note_metrics(metrics, modes)

    def before_outer_step(self) -> None:
        """Note that the script goes on training. What it has copied until now is the average."""
        if self._copies is not None and (mistake := self._copies.end_round(is_last=False)):
            self._warn(mistake)

    def outer_step(self) -> AbstractContextManager[None]:
        """Return the context in which the outer step moves the model."""
        return nullcontext() if self._jumps is None else self._jumps.outer_step()

    def after_outer_step(self, request: Train, *, is_exact: bool) -> None:
        """Note that the model has moved to the round's start. It `is_exact` if the script had left it alone."""
        if self._copies is not None:
            self._copies.begin_round(request.round)
        if self.end_check is not None and is_exact:
            self.end_check.begin_round(request.round, is_global=request.is_global)

    @contextmanager
    def round(self, round: int) -> Iterator[None]:
        """Watch a round's training."""
        self._last_step = None
        with ExitStack() as watches:
            if "torch" in sys.modules and not self._rounds_with_change:
                from p2pfl.script.optimizers.state import after_each_step  # noqa: PLC0415 - imports torch

                watches.enter_context(after_each_step(self._note_optimizer))
            if self._jumps is not None and self._outside is not None:
                watches.enter_context(self._jumps.round(round, self._report))
                watches.enter_context(self._outside.round(self._report, has_trainer=self._has_trainer))
            with self._weights.watch_round(round):
                yield

    @contextmanager
    def discarded_round(self, round: int) -> Iterator[None]:
        """Watch a round after the job's end, in which the script can still save local weights."""
        self._own = None
        if self.end_check is not None:
            self.end_check.begin_round(round, is_global=True)
        yield
        if self.end_check is not None:
            self.end_check.end_round()

    def note_pass(self, *, is_under_way: bool) -> None:
        """Note the start or the end of a pass of the loop over the federation."""
        if self.end_check is not None:
            self.end_check.note_pass(is_under_way=is_under_way)

    def note_step(self) -> None:
        """Note that the script has made a step of its loop."""
        if self.end_check is not None:
            self.end_check.note_step()

    def note_order(self, loader: Iterable[Any], earlier: int | None, *, is_only_pass: bool) -> int:
        """Return a checksum of an epoch's order of rows, and tell if it was another before a restart."""
        order = order_of(loader)
        # To put a list back into its order could part it from another one, such as that of its labels.
        if earlier not in (None, order):
            tell = stop if is_only_pass else warn  # Later passes make up for the rows that this one skips.
            tell(OTHER_ORDER)
        return order

    def begin_part(self, skipping: object | None, *, has_short_step: bool) -> None:
        """Note a round of `federation.epoch`. `skipping` is its iterator, if that has skipped batches uncounted."""
        self._read_ahead = self._read_ahead or ReadAheadWatch(self._weights)
        self._skip = SkipWatch(skipping, self._weights.keep) if skipping is not None and self._is_first_rank else None
        if self._skip is not None and has_short_step:
            warn(SHIFTED_END)

    def note_batches_of_step(self) -> None:
        """Note that `federation.epoch` has given the batches of one step of the optimizer, and is asked for more."""
        for watch in (self._read_ahead, self._skip):
            if watch is not None:
                watch.note_step()

    def end_part(self) -> None:
        """Note that `federation.epoch` ends a round with batches."""
        if self._read_ahead is not None:
            self._read_ahead.end_round()

    def note_empty_part(self, round: int, length: int | None) -> None:
        """Note a round for which a loader of that `len` had no batch left."""
        self.expect_no_training()
        if self._is_first_rank:
            self._warn(NO_BATCH_LEFT.format(length=length, round=round_text(round)))

    def compare_schedules(self) -> None:
        """Note the end of a pass in a loop without `total_steps`."""
        charter = self._terms.charter
        if self._is_first_rank and (finding := self._schedules.after_pass(charter.training.rounds)):
            mistake, is_certain = finding
            # Only DP-SGD fixes a round's steps. Otherwise one row more can be one batch more.
            self._report(mistake, is_certain and (charter.is_private_script or not standing.hides_rows))

    def note_trained(self, request: Train, answer: TrainAnswer) -> None:
        """Note the end of a round, and give its answer the `most_steps`."""
        steps = step_counter(self._weights.model, self._trained) - self._steps_before
        answer.most_steps = steps if steps >= _FEWEST_STEPS else None
        if self.end_check is not None:
            self.end_check.end_round()
        is_last = request.round == self._terms.charter.training.rounds - 1
        untrained = {*self._terms.buffers, *answer.untrained}
        if any(is_unchanged(given, answer.tensors, untrained) for given in (request.trained_from, request.tensors)):
            self._judge_no_change(request.round, is_last=is_last)
        else:
            self._rounds_with_change += 1
            self._warn_of_replaced_arrays(request, answer)
        if self._copies is not None and (mistake := self._copies.end_round(is_last=is_last)):
            self._warn(mistake)
        if self._stale is not None and (finding := self._stale.end_round(is_last=is_last)):
            self._report(*finding)

    def end_loop(self) -> None:
        """Note that the model has the last average."""
        self._open_round = None
        self._has_ended = True
        if self.end_check is not None:
            self.end_check.note_result()
        has_idled, self._has_idled = self._has_idled, False  # A trainer's callback comes here again.
        was_allowed = allowed_kinds() & self._given & {UNCHANGED.kind, ZERO_RATE.kind}
        if has_idled and not (self._rounds_with_change or self._is_restored or was_allowed):
            # A failure would halt a series, which the others notice, and under DP a row could be its cause.
            tell = warn_of_data if standing.hides_rows and self._terms.charter.series else fail_at_exit
            tell(NEVER_TRAINED)

    def expect_no_training(self) -> None:
        """Note that the script makes rounds without training, and has been told so."""
        for kinds in (self._given, self._given_as_certain):
            kinds.update((UNCHANGED.kind, ZERO_RATE.kind))

    def note_output(self) -> None:
        """Note that the script uses `federation.output`."""
        self._uses_output = True
        if self._folder.shared == Path.cwd():
            self._warn(SHARED_OUTPUT.format(path=Path.cwd()))

    def leave(self, *, has_failed: bool, is_waiting: bool) -> None:
        """Note that the script leaves `join`, perhaps while it `is_waiting` for a round."""
        self._folder.release()
        if self.end_check is not None:
            self.end_check.close(has_failed=has_failed)
        if not self._is_first_rank or self._has_ended or standing.stopped_by:
            return
        may_join_again = has_failed or self._has_trainer
        if self._open_round is not None or is_waiting:
            place = "before its first round"
            if self._open_round is not None:
                place = f"in {round_text(self._open_round)} of {self._terms.charter.training.rounds}"
            fail = fail_unless_rejoined if may_join_again else fail_at_exit
            fail(LEFT_EARLY.format(place=place))
        elif not may_join_again and self._own is not None and differing_keys(self._own, self._samples()):
            fail_at_exit(NO_LOOP)

    def _samples(self) -> Samples:
        return samples_of(self._weights.model, self._key_of_name.values(), SAMPLE_SIZE) if self._is_first_rank else {}

    def _fixed(self) -> set[str]:
        # What only the script has frozen may have been trained since, and an evaluation takes all from the job.
        return {self._key_of_name[name] for name in self._terms.constants if self._terms.charter.training.rounds}

    def _compare_constants(self, own: Samples, initial: Mapping[str, RawTensor]) -> None:
        keys = self._fixed() & own.keys() & initial.keys()
        if is_torch_model(self._weights.model):
            from p2pfl.script.mistakes.stale_copy import samples_of_initial  # noqa: PLC0415 - imports torch

            given = samples_of_initial(self._weights.model, initial, keys)
        else:
            given = {key: sample(initial[key].numbers(), key, SAMPLE_SIZE) for key in keys}
        if mistake := replaced_constants(own, given, keys, set(self._trained)):
            self._report(mistake)

    def _tell_overwritten(self, own: Samples) -> None:
        given = self._samples()
        trained = set(self._trained)
        if mistake := replaced_constants(own, given, self._fixed(), trained):
            self._report(mistake)
        elif mistake := replaced_constants(own, given, self._constant, trained) or lost_pretraining(
            own, given, trained
        ):
            warn(mistake)
        elif FOLDER in os.environ and self._terms.charter.training.rounds and differing_keys(own, given):
            sys.stderr.write(STARTS_FROM_JOB)

    def _note_optimizer(self, optimizer: Any) -> None:
        from p2pfl.script.optimizers.last_step import step_of  # noqa: PLC0415 - imports torch

        self._last_step = step_of(optimizer, has_trainer=self._has_trainer) or self._last_step

    def _judge_no_change(self, round: int, *, is_last: bool) -> None:
        self._has_idled = True
        if self._rounds_with_change:
            if not is_last:  # Many a schedule ends at 0.
                self._warn(NO_LONGER_CHANGED.format(round=round_text(round)))
        elif self._last_step is not None and self._last_step.counts:
            mistake = UNCHANGED if any(self._last_step.has_rate) else ZERO_RATE
            self._report(mistake.format(round=round_text(round)))

    def _warn_of_replaced_arrays(self, request: Train, answer: TrainAnswer) -> None:
        if not isinstance(self._weights, ArrayWeights) or not self._weights.is_trained_in_place:
            return
        sent = [name for name in self._never_changed if name in answer.tensors and answer.tensors[name].data.size]
        start = request.trained_from
        self._never_changed = [name for name in sent if is_unchanged(start, {name: answer.tensors[name]}, ())]
        if self._never_changed and self._rounds_with_change >= min(
            _ROUNDS_TO_CHANGE, self._terms.charter.training.rounds
        ):
            keys = [self._key_of_name[name] for name in self._never_changed]
            self._never_changed = []
            warn(NEVER_CHANGED.format(keys=some(keys)))

    def _look_at_folder(self) -> None:
        if self._is_first_rank and own_output() is None:
            self._folder.look()
            if self._uses_output:
                self.note_output()

    def _report(self, mistake: Mistake, is_certain: bool = True) -> None:
        if is_certain and mistake.kind not in self._given_as_certain:  # An earlier guess does not excuse it.
            self._given_as_certain.add(mistake.kind)
            self._given.add(mistake.kind)
            stop(mistake)
        self._warn(mistake)

    def _warn(self, mistake: Mistake) -> None:
        if mistake.kind not in self._given:
            self._given.add(mistake.kind)
            tell = warn_of_data if standing.hides_rows else warn
            tell(mistake)
