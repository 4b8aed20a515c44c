"""The script's side of `p2pfl.join`. It reaches the model only through `Weights`, and so imports no framework.

After the script's hello, requests and answers alternate on a `Link` until the peer ends. Each `Train` becomes
one pass of the user's `for` loop. Messages have tensors by name, never by key.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import PrivacyTerms
from p2pfl.core.text import round_text
from p2pfl.core.verdict import Verdict
from p2pfl.learning.raw_tensor import RawTensor
from p2pfl.node.jobs.training.script.account import NOT_PRIVATE
from p2pfl.node.jobs.training.script.messages import (
    Answer,
    Hello,
    Pooled,
    Train,
    Trained,
)
from p2pfl.node.jobs.training.script.messages import (
    Evaluate as EvaluateRequest,
)
from p2pfl.node.jobs.training.verdict import judge_training
from p2pfl.node.script.batches import Batches
from p2pfl.node.script.code_digests import code_digests, script_name
from p2pfl.node.script.digests import digests_of
from p2pfl.node.script.frameworks import is_torch_model, link_for, weights_of
from p2pfl.node.script.matching import match
from p2pfl.node.script.mistakes.constant_watch import ConstantWatch
from p2pfl.node.script.mistakes.local_weights import warn_if_local
from p2pfl.node.script.mistakes.watch import MistakeWatch
from p2pfl.node.script.opening import folder_and_job
from p2pfl.node.script.partitioning import partitioned_examples, warn_of_several_lengths
from p2pfl.node.script.peer_link import Link
from p2pfl.node.script.privacy.rules import NO_BATCHES, NO_DP, ONLY_ONCE, SAME_STAYS_LOCAL, unsupported
from p2pfl.node.script.role import own_output, own_role
from p2pfl.node.script.sharing.evaluation import Evaluation
from p2pfl.node.script.sharing.numbers import number_of
from p2pfl.node.script.sharing.replaced_buffers import ReplacedBuffers
from p2pfl.node.script.sharing.statistics import Member, joining
from p2pfl.node.script.trial.link import open_trial_link
from p2pfl.node.script.warning import show, warn
from p2pfl.node.script.weights import Evaluate, Weights
from p2pfl.node.script.window import IGNORES_WINDOW, Ranks, Window

if TYPE_CHECKING:
    from p2pfl.node.script.privacy.steps import Private, PrivateRounds
    from p2pfl.node.script.torch_weights import TorchWeights

Batch = TypeVar("Batch")


@contextmanager
def join(
    folder: str | Path | None = None,
    model: Any = None,
    *,
    keep: Sequence[Any] = (),
    evaluate: Evaluate | None = None,
    examples: int | None = None,
    job: str | None = None,
    same: Mapping[str, Any] | None = None,
    compare_code: bool = True,
) -> Iterator["Joined"]:
    """Take part in federated training with this model. Iterate over the result, and train in each round.

        with p2pfl.join(model=model) as federation:
            for round in federation:  # the model now has the average
                for batch in federation.batches(loader):
                    train_step(model, batch)

    After the loop the model has the last average. A script that is started again goes on where it was. Under
    `torchrun`, every rank calls it, after `init_process_group`; together they are one member.

    Args:
        folder: the member's folder, with a charter that all have signed. None: `p2pfl run` provides it. A local
            trial ignores `folder` and `job`.
        model: a model of torch, Keras or Flax's NNX, or a pytree of arrays; see `Joined.model`. It has the names and
            shapes of the charter's initial model, and may be on any device.
        keep: optimizers, schedules and other objects with `state_dict`, whose states survive a restart. Without
            torch: optimizers of Keras and Flax, numpy's generators, and dicts or lists of arrays.
        evaluate: returns the metrics of a model by name, as numbers or torchmetrics objects, which are then reset.
            If the job shares them, numbers need `examples`, the size of the validation set; see `Joined.metrics`.
            `training.patience` without `training.monitor` needs `loss`, whose mean over the members all of them learn.
        examples: the number of training examples, for `--weighted`. Default: that of `p2pfl.partition`'s result.
        job: the id of an approved job, or its beginning, to train beside `p2pfl serve`. None: that of `p2pfl run`,
            or else the charter's own training, for which a peer is started.
        same: what must be equal at all members, by name, such as the list of classes. Before its first round the peer
            compares hashes with the other members, and ends the script if its value is not that of most.
            Under DP-SGD it is not compared, because a hash can show a single row.
        compare_code: whether to compare hashes of the script and its local modules with the other members, and to
            warn if they differ.

    Raises:
        InvalidConfig: the folder, the charter, the model or a value of `same` does not fit.
        RoundFailed: the peer has refused an update or ended before the last round, or another rank has failed.
    """
    if model is None:
        raise InvalidConfig("p2pfl.join: the model is missing; write p2pfl.join(model=model)")
    keep = list(keep) if isinstance(keep, list | tuple) else [keep]
    weights = weights_of(model, keep)
    digests = digests_of(same)
    role = own_role()
    member: Member
    if role is None:
        folder, job = folder_and_job(folder, job)
        member = folder.resolve()
        opening = link_for(weights, folder, job)
    else:
        member = role
        opening = open_trial_link(role, weights, partitioned_examples() if examples is None else int(examples))
    with opening as link, joining(member) as has_summed:
        code = code_digests() if compare_code and role is None else {}  # The copies in a trial run one file.
        federation = Joined(link, weights, evaluate, examples, digests, code, has_summed=has_summed)
        try:
            yield federation
            federation._evaluate_without_loop()
        except BaseException as error:
            watch_of(federation).leave(has_failed=not isinstance(error, SystemExit) or bool(error.code))
            raise
        finally:
            federation._end_private()
        watch_of(federation).leave(has_failed=False)


class Joined:
    """The rounds of a federation; see `join`.

    Attributes:
        rounds, local_steps, batch_size: as in the charter. `batches` follows `local_steps`; the loader sets its own
            batch size.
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
    ) -> None:
        self._link = link
        self._weights = weights
        self._has_summed = has_summed
        self._has_looped = False
        self._private: PrivateRounds | None = None
        self._examples = examples
        self._digests = digests
        self._code = code or {}
        self._loss: float | None = None
        self._constants = ConstantWatch(weights)
        self._ranks = link if isinstance(link, Ranks) else None
        self._is_first_rank = self._ranks is None or self._ranks.is_first_rank
        self._batches = Batches(prints=self._is_first_rank)
        self._window = Window(0, self._ranks)
        self._has_warned_of_window = False
        self._evaluation = Evaluation(weights, evaluate, self._ranks)
        self._read_charter()
        self._replaced = ReplacedBuffers()
        if has_summed:
            self._replaced.verify(self._read, link, self._terms)
        self._watch = MistakeWatch(weights, self._terms, self._key_of_name, is_first_rank=self._is_first_rank)

    @property
    def model(self) -> Any:
        """The model, in the form in which `join` got it. At the start of a round it has the average.

        If training returns new arrays, as in JAX, set this to them before the round ends.
        """
        return self._weights.model

    @model.setter
    def model(self, model: Any) -> None:
        self._weights.model = model
        warn_if_local(model)

    @property
    def metrics(self) -> dict[str, Any]:
        """The shared metrics over all members' examples: floats, or numpy arrays such as a confusion matrix.

        In a round they are those of the average that it began with, and after the loop those of the final model. Empty
        if the job shares none, or not all members have evaluated that model.
        """
        return self._evaluation.metrics

    @property
    def output(self) -> Path:
        """The folder for the script's files: the working folder, or a new one for a trial's copy or `--alone`."""
        self._watch.note_output()
        return own_output() or Path.cwd()

    @property
    def noise(self) -> PrivacyTerms | None:
        """The charter's table `privacy`, with the noise that the peer adds to this member's updates; None for none."""
        return self._terms.charter.privacy

    @property
    def verdict(self) -> Verdict:
        """How much the training can reveal about one person in the data, by the charter's settings.

        Noise that the script adds without `private` is not taken into account, because no peer can check it.
        """
        return judge_training(self._terms.charter).verdict

    @property
    def verdict_reason(self) -> str:
        """What the other members learn of one person, in a sentence or two."""
        has_persons = self._private is not None and self._private.unit == "person"
        return judge_training(self._terms.charter, has_persons=has_persons).reason

    def batches(self, loader: Iterable[Batch], accumulate: int = 1) -> Iterator[Batch]:
        """Yield this round's batches: `training.local_steps` times `accumulate`, whatever the size of the dataset.

        `training.window` ends them sooner: between two steps, after at least one. The next round goes on at the same
        place in the loader. Before each pass, `set_epoch` of the loader, its sampler or its dataset is called. A
        restarted script begins a new pass. With several ranks, all call it, and get equally many batches.

        Args:
            loader: any iterable of batches that can be iterated again, or is endless. The same object in each round.
            accumulate: the batches in one step of the optimizer, for gradient accumulation.

        Raises:
            InvalidConfig: no round is under way, a pass has no batch, `accumulate` is below 1, or the job has DP-SGD.
        """
        if self._terms.charter.is_private_script:
            raise InvalidConfig(NO_BATCHES)
        return self._batches.of(loader, accumulate)

    def private(
        self,
        dataset: Any,
        loss: Callable[..., Any] | None = None,
        *,
        persons: Any = None,
        collate: Callable[[list[Any]], Any] | None = None,
    ) -> "Private":
        """Return the steps of DP-SGD for a job with `--epsilon`. Call it once, before the loop over the rounds.

            private = federation.private(train_set, loss=cross_entropy)
            for round in federation:
                for _ in private:  # draws a batch, and sets each .grad to a clipped mean with noise
                    optimizer.step()

        A round has `len(private)` steps. Sampling and noise ignore all seeds, and a row that fails counts as zero.
        `verdict_reason` says under which conditions the job's epsilon holds.

        Args:
            dataset: has a length, and for each index `(input, target)`, `(input, input, ..., target)`, or a dict of the
                model's arguments, with the target under `labels` or `label`.
            loss: gets the model's outputs and the targets for a batch of one row. None: the model's `outputs.loss`.
            persons: an id for each row, [rows]. Epsilon then holds for each person, and all persons weigh the same.
            collate: makes a batch from a list of one item.

        Raises:
            InvalidConfig: the job has no DP-SGD, or a layer cannot be trained with it. Later: for a step that is not
                paid for, any other backward pass into the model, a changed buffer, or a round without a step.
            RoundFailed: the model or the loss fails whatever a row's values are.
        """
        charter = self._terms.charter
        if not (charter.is_private_script or charter.is_evaluation):  # The same script evaluates its model later.
            raise InvalidConfig(NO_DP)
        if self._private is not None or self._has_looped:
            raise InvalidConfig(ONLY_ONCE)
        self._verify_can_be_private()
        from p2pfl.node.script.privacy.steps import Private, PrivateRounds  # noqa: PLC0415 - imports torch

        self._private = PrivateRounds(cast("TorchWeights", self._weights), charter, dataset, loss, persons, collate)
        if self._digests and charter.is_private_script:
            warn(SAME_STAYS_LOCAL)
        return Private(self._private)

    def is_window_over(self) -> bool:
        """Return whether `training.window` ends this round. A loop without `batches` asks after each step.

        With several ranks, all call it together, and rank 0's clock decides.
        """
        return self._window.is_over()

    def report(self, loss: Any) -> None:
        """Tell the mean loss of this round's training, for the trace, the status and the other members.

        A job with DP-SGD ignores it, because it has no noise.
        """
        if self._private is None:
            self._loss = number_of(loss)

    def __iter__(self) -> Iterator[int]:
        """Yield the number of each round, from 0, when the model has the average to train from.

        Numbers are skipped after an absence, and a round may come again after a restart. With `training.patience`
        the loop can end early, at all members together.
        """
        self._verify_is_private()
        self._has_looped = True
        self.disconnect()  # If an earlier loop was left early, this makes the peer repeat the unfinished round.
        # A peer may end early, as when the charter changes. `connect` is False only after all rounds.
        while self._link.connect():
            self._read_charter()  # The members may have signed a new version meanwhile.
            self._watch.begin_loop(self._terms)
            yield from self._answer_requests()
            self.disconnect()
            self._constants.end()
        self._end_private()
        last_model = self._link.load_last_average(self._load)
        self._watch.end_loop(self._link, last_model)
        self._evaluation.end(self._link)

    def _verify_can_be_private(self) -> None:
        if self._watch.has_trainer:
            raise unsupported("a trainer's callback")
        if self._ranks is not None:
            raise unsupported("several ranks")
        if not is_torch_model(self._weights.model):
            raise unsupported("other frameworks than PyTorch")

    def _verify_is_private(self) -> None:
        """Refuse a script without `private` before it connects. The peer would refuse it too, with less to say."""
        if self._terms.charter.is_private_script and self._private is None:
            self._verify_can_be_private()
            raise InvalidConfig(f"p2pfl.join: {NOT_PRIVATE}")

    def _end_private(self) -> None:
        if self._private is not None:
            self._private.close()

    def _evaluate_without_loop(self) -> None:
        """Take part in a job without rounds, for which a script needs no loop."""
        if not self.rounds and self._evaluation.is_on and not self._has_looped:
            list(self)

    def _answer_requests(self) -> Iterator[int]:
        """Answer the peer until it ends. For a request to train, yield the round, so that the user's loop does it."""
        message: Answer = self._hello()
        stage = "at the start"
        # `exchange` sends the message, waits for the next request, and writes its tensors into the model with `_load`.
        while (request := self._link.exchange(message, self._load)) is not None:
            self._constants.begin()
            for warning in request.warnings:
                show(warning)
            if not isinstance(request, Train):
                stage = self._stage_of(request) or stage
            if isinstance(request, Pooled):
                message = self._evaluation.compute(request, stage)
                continue
            self._watch.note_request(request)
            if isinstance(request, Train):
                if request.kept:  # After a restart: the saved states of the objects in `keep`, such as optimizers.
                    self._weights.restore(bytes(request.kept))
                    request.kept = b""  # frees the memory
                self._loss = None
                self._evaluation.begin_round(request.round)
                self._begin_steps(request)
                with self._weights.watch_round(request.round):  # warns if the script discards the average
                    yield request.round
                self._warn_if_window_is_ignored(request.round)
                message = self._trained(request.round)
                self._watch.note_trained(request, message)
                self._replaced.note_trained(request, message)
                self._evaluation.forget()
                stage = f"after round {request.round + 1} of {self.rounds}"
            else:
                message = self._evaluation.evaluate(request, stage)

    def _stage_of(self, request: EvaluateRequest | Pooled) -> str | None:
        """Return which model a request is about, if the peer tells."""
        training = self._terms.charter.training
        if not self.rounds:
            return "the job's model"
        # After an early stop by the loss, the peer also counts rounds without training.
        if not request.after_rounds or training.loss_patience is not None:
            return None
        is_shared = isinstance(request, Pooled) or request.shares
        if training.monitor and not is_shared and request.after_rounds >= self.rounds:
            return "the final model"
        return f"after round {min(request.after_rounds, self.rounds)} of {self.rounds}"

    def disconnect(self) -> None:
        """End the connection to the peer."""
        if self._private is not None:
            self._private.abandon_round()
        self._link.disconnect()

    def _read_charter(self) -> None:
        self._terms = self._link.terms()
        self._key_of_name, self._reshaped_personal = match(self._weights, self._terms)
        self._constant_names = frozenset(self._terms.constants)
        training = self._terms.charter.training
        self.rounds = training.rounds
        self.local_steps = training.local_steps
        self.batch_size = training.batch_size
        self._evaluation.follow(self._terms.charter)

    def _begin_steps(self, request: Train) -> None:
        training = self._terms.charter.training
        self._window = Window(training.window, self._ranks)
        if self._private is None:
            self._batches.begin_round(request.round, training, self._window)
        else:
            self._private.begin_round(request, self._terms.charter)

    def _hello(self) -> Hello:
        """Return the script's first message.

        It has only the personal tensors whose shapes differ from the charter's. The peer has all others already, in
        the initial model.
        """
        examples = None if self._examples is None else int(self._examples)
        if self._private is not None:
            examples = self._private.count
        elif examples is None and self._terms.charter.averaging.weights == "samples":
            examples = partitioned_examples()
            warn_of_several_lengths()
        personal = self._read(self._reshaped_personal)
        return Hello(
            examples,
            self._evaluation.is_on,
            self._digests,
            personal,
            script=script_name(),
            code=self._code,
            takes_notices=True,
            has_summed=self._has_summed,
            unit=None if self._private is None else self._private.unit,
        )

    def _load(self, tensors: Mapping[str, RawTensor]) -> None:
        self._weights.write({self._key_of_name[name]: tensor for name, tensor in tensors.items()})
        self._constants.note_loaded(self._key_of_name[name] for name in tensors.keys() & self._constant_names)

    def _read(self, names: Sequence[str]) -> dict[str, RawTensor]:
        keys = {name: self._key_of_name[name] for name in names}
        tensors = self._weights.read(list(keys.values()))
        return {name: tensors[key] for name, key in keys.items() if key in tensors}

    def _trained(self, round: int) -> Trained:
        """Return the answer after a round's training. Raise `InvalidConfig` if that has changed a constant."""
        steps = self._batches.end_round() if self._private is None else self._private.end_round()
        self._constants.verify()
        if round == self.rounds - 1:  # After this answer, it would be too late to correct the script.
            self._constants.end()
        names = [name for name in self._key_of_name if name not in self._constant_names]
        return Trained(self._loss, self._read(names), self._weights.kept_state(), steps)

    def _warn_if_window_is_ignored(self, round: int) -> None:
        if self._window.is_ignored() and self._is_first_rank and not self._has_warned_of_window:
            self._has_warned_of_window = True
            seconds = self._terms.charter.training.window
            warning = IGNORES_WINDOW.format(round=round_text(round), seconds=seconds)
            warn(warning)


def watch_of(federation: Joined) -> MistakeWatch:
    """Return what looks for the script's mistakes. It is not for users, and so no attribute."""
    return federation._watch
