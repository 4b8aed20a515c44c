"""The local steps of a script's peer: it hands a vector to the script as tensors, and takes the answer as a vector.

Averaged values pass only between vectors and the shared memory. The peer's model gives names and shapes, and holds the
few tensors that stay with the member, such as batch norm's counter.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor

from p2pfl.core.algorithm_traits import Traits
from p2pfl.core.arrays import copy_all, empty_bytes
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import RoundEnded
from p2pfl.core.vector_layout import moments_length
from p2pfl.learning.constants import constants_of, tensors_of
from p2pfl.learning.loop_task import ONLY_THERE
from p2pfl.learning.steps.local_steps import LocalSteps, Stepped, verify_finite
from p2pfl.learning.task import Task, make_model
from p2pfl.learning.tensors.pieces import checksum
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.learning.tensors.raw_torch import raw_of, tensor_of
from p2pfl.learning.tensors.tensor_codec import Later, encode
from p2pfl.learning.trainers.movement import differ
from p2pfl.learning.trainers.script_stopping import OWN_LOSS
from p2pfl.learning.trainers.stopping_trainer import StoppingTrainer
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import Vector, layout
from p2pfl.node.disk.answered_rounds import NO_ROUND, last_answered, note_answered
from p2pfl.node.disk.kept_file import KeptFile
from p2pfl.node.jobs.training.script.account import SPENT, BudgetSpent
from p2pfl.node.jobs.training.script.following_keep import FollowingKeep
from p2pfl.node.jobs.training.script.link import ScriptLink
from p2pfl.node.jobs.training.script.messages import (
    Computed,
    Evaluate,
    Evaluated,
    Pooled,
    Train,
    TrainAnswer,
    changed_constant,
)
from p2pfl.node.jobs.training.script.values import Values

_HALVES = {"bfloat16": torch.bfloat16, "float16": torch.float16}


def metrics_after(rounds: int, trainer: Trainer, model: Vector) -> dict[str, float]:
    """Evaluate a model. If a script does that, it learns after how many rounds, which it prints with the metrics."""
    if isinstance(trainer.steps, ScriptSteps):
        trainer.steps.after_rounds = rounds
    return trainer.evaluate(model)


def metrics_of_earlier(trainer: Trainer, model: Vector) -> dict[str, float]:
    """Evaluate an earlier job's model. If a script does that, it says so with the metrics."""
    if not isinstance(steps := trainer.steps, ScriptSteps):
        return trainer.evaluate(model)
    steps.is_of_earlier_job = True
    try:
        return trainer.evaluate(model)
    finally:
        steps.is_of_earlier_job = False


def before_steps(trainer: Trainer, evaluate: Callable[[], None], traits: Traits) -> None:
    """Call `evaluate` before the next local steps. A script evaluates while its peer computes their start."""
    # With early stopping, the trainer itself needs the metrics first.
    if isinstance(trainer.steps, ScriptSteps) and traits.starts_ahead and not isinstance(trainer, StoppingTrainer):
        trainer.steps.due.append(evaluate)
    else:
        evaluate()


def note_start(
    trainer: Trainer, round: int, *, is_global: bool, mixed: bool, traits: Traits, join_round: int | None = None
) -> None:
    """Let a script know whether it gets a global model. `is_global` says that of the last average.

    An outer optimizer moves that average by a momentum of all earlier ones. So a member that has missed one of them
    trains from another model than the others, until a graph's join resets all momenta, or the job ends. With a
    short memory, two global averages in a row suffice. A start of `spectral` is made of recent averages only, so it
    counts as global whenever the last one does.
    """
    if isinstance(trainer.steps, ScriptSteps):
        steps = trainer.steps
        steps.has_global_average = is_global
        steps.global_averages += is_global and mixed
        if round - 1 == join_round:
            steps.global_averages = round if is_global else 0
        has_own_momentum = traits.outer_step is not None and not traits.starts_ahead and steps.global_averages < round
        steps.starts_global = is_global and not has_own_momentum
        if is_global and traits.has_short_memory:
            steps.global_averages = round


def note_round(ended: RoundEnded, trainer: Trainer) -> None:
    """Let a script say with its metrics that a round had no average."""
    if isinstance(trainer.steps, ScriptSteps) and not ended.settling and not ended.has_average:
        trainer.steps.round_without_average = ended.round


def kept_file_of(trainer: Trainer) -> Callable[[], KeptFile | None]:
    """Return a function that waits for the file to which a trainer's present state refers, if there is one."""
    kept = trainer.steps.kept if isinstance(trainer.steps, ScriptSteps) else None
    if isinstance(kept, FollowingKeep):
        return kept.file
    return lambda: kept if isinstance(kept, KeptFile) else None


class ScriptSteps(LocalSteps):
    """Lets a script train and evaluate.

    Args:
        task: has the model and its constants.
        link: None for a peer that only reads its state.
        local_steps: what a round counts as, unless the script has counted its steps.
    """

    def __init__(self, task: Task, link: ScriptLink | None, local_steps: int) -> None:
        super().__init__(make_model(task))
        self._link = link
        self._local_steps = local_steps
        self._layout = layout(self.model)
        tensors = tensors_of(self.model)
        self._constants = {name: tensors[name] for name in constants_of(task)}
        elsewhere = {*self._layout.names, *self._constants}
        self._held = {name: tensor for name, tensor in tensors.items() if name not in elsewhere}
        """Integers, and buffers with infinite values."""
        self._saved = {name for name, tensor in self._held.items() if not tensor.is_floating_point()}
        """Those of `_held` that a checkpoint needs. A mask never changes, and so never gets here."""
        self._halves: dict[str, torch.dtype] = {}
        """The tensors that the script has last answered in half precision. It gets them in that dtype."""
        self.kept: bytearray | KeptFile | FollowingKeep = bytearray()
        """The states of what the script gave as `keep`, such as its optimizer, after its last round."""
        self._kept_round = NO_ROUND
        """The round that `kept` is of, unless that is a `FollowingKeep`."""
        self._notes: list[str] = []
        self._is_spent = False
        self._has_noted_spent = False
        self.has_global_average = True
        self.starts_global = True
        """For `Train.is_global`, if the request has the round's start in place of the average."""
        self._average: Callable[[], Vector] | None = None
        """Returns the model before this round's outer step, also for a script that connects later in the round."""
        self._announced: tuple[Train, Vector] | None = None
        self.due: deque[Callable[[], None]] = deque()
        """What `prepare` has yet to ask of the script, in order."""
        self.global_averages = 0
        """How many global averages have had this member's update. Rounds that no longer matter count, too."""
        self.after_rounds: int | None = None
        """For `Evaluate.after_rounds`."""
        self.is_of_earlier_job = False
        """For `Evaluate.is_of_earlier_job`."""
        self.round_without_average: int | None = None
        """The latest training round that gave this member no average, from 0."""
        self._evaluated: tuple[bytes, dict[str, float]] | None = None
        """The hash and the local metrics of the model in `shared_values`, until the next training."""

    def before_outer_step(self, average: Callable[[], Vector], round: int) -> None:
        """Let a script that validates the average begin with that."""
        self._average = average
        self.due.append(partial(self._announce_if_validating, average, round))

    def prepare(self) -> None:
        """See `LocalSteps.prepare`."""
        while self.due:
            self.due.popleft()()

    def _announce_if_validating(self, average: Callable[[], Vector], round: int) -> None:
        link = self._link
        if link is not None and not self._is_spent and link.has_script() and link.validates:
            try:
                self._announced = self._announce(average(), round, link)
            except BudgetSpent:
                self._is_spent = True

    def reset(self) -> None:
        """See `LocalSteps.reset`."""
        self._average = self._announced = None
        self.due.clear()
        if self._link is not None:
            self._link.withdraw()

    def run(self, start: Vector, round: int, goes_on: Callable[[int], bool], steer: Callable[[], None]) -> Stepped:
        """Let the script train. If it dies or is refused, wait for a new one to repeat the round."""
        del goes_on, steer
        self.prepare()
        self._evaluated = None
        link = self._link
        if link is None:
            raise InvalidConfig(ONLY_THERE)
        average, self._average = self._average, None
        answer = None
        while answer is None:
            if self._is_spent:
                return Stepped(start.copy(), math.nan, steps=0)
            try:
                request = self._request_for(start, average, round, link)
                answer = link.ask(request, TrainAnswer)
            except BudgetSpent:
                self._is_spent = True
            if answer is not None and (changed := self._changed_constants(answer.tensors)):
                link.refuse(changed_constant(changed[0]))
                answer = None
        if answer.loss is not None:
            verify_finite(round, "loss", answer.loss)
        kept = cast("bytearray | Future[KeptFile | None]", answer.kept[0])  # It arrives in one piece.
        previous = self._arrived_keep()
        if isinstance(kept, Future):
            self.kept = FollowingKeep(kept, previous, link.state_folder, round, self._kept_round)
        else:
            self.kept, self._kept_round = kept, round
        note_answered(link.state_folder.parent, round)
        self._hold({name: tensor_of(raw) for name, raw in answer.tensors.items() if name in self._held})
        self._halves = {name: _HALVES[raw.dtype] for name, raw in answer.tensors.items() if raw.dtype in _HALVES}
        self.untrained = frozenset(answer.untrained).intersection(self._layout.names)
        self.moments.own = None if answer.moments is None else answer.moments.numbers().astype(np.float32)
        trained = self._vector(start, request.trained_from, _without_average(request, answer.tensors))
        self.moments.lacking = self._lacking_moments(start, trained)
        counted = answer.steps if link.account is None else None  # Under DP-SGD, the true number stays here.
        return Stepped(trained, math.nan if answer.loss is None else answer.loss, counted or self._local_steps)

    def _request_for(self, start: Vector, average: Callable[[], Vector] | None, round: int, link: ScriptLink) -> Train:
        """Return the request for `link.ask`. Raises `BudgetSpent`."""
        announced, self._announced = self._announced, None
        if announced is None:
            link.wait()
            if average is None or not link.validates:
                return self._request(start, round, link, is_global=self.starts_global)
            announced = self._announce(average(), round, link)
        request, shown = announced
        before = self._views(shown)
        request.start = {
            name: self._raw(name, values)
            for name, values in self._views(start).items()
            if differ(values.ravel(), before[name].ravel())
        }
        return request

    def _announce(self, average: Vector, round: int, link: ScriptLink) -> tuple[Train, Vector]:
        request = self._request(average, round, link, is_global=self.has_global_average)
        request.has_start = True
        link.announce(request)
        return request, average

    def _request(self, model: Vector, round: int, link: ScriptLink, *, is_global: bool) -> Train:
        request = Train(round, self._tensors(model, link), is_global=is_global)
        if link.needs_kept_state:  # Only a newly connected script gets the states.
            link.needs_kept_state = False
            kept = self._arrived_keep()
            request.kept = kept.content() if isinstance(kept, KeptFile) else kept
            answered = last_answered(link.state_folder.parent, before=round)
            request.lost_keep = answered if answered > self._kept_round else None
        request.moment_names = self.moments.names
        if self.moments.average is not None:
            request.moments = RawTensor.of(self.moments.average)
            request.members = self.moments.members
        return request

    def _arrived_keep(self) -> bytearray | KeptFile:
        """Return the last states that have arrived in full."""
        kept = self.kept
        if not isinstance(kept, FollowingKeep):
            return kept
        if kept.is_lost():
            self._notes.append(kept.warning)
        self.kept, self._kept_round = kept.file(), kept.round()
        return self.kept

    def take_note(self) -> str:
        """Say once that the budget is spent, or that states were lost."""
        notes, self._notes = self._notes, []
        if self._is_spent and not self._has_noted_spent:
            self._has_noted_spent = True
            notes.append(SPENT)
        return "; ".join(notes)

    def evaluate(self, vector: Vector) -> dict[str, float]:
        """Return the script's metrics. It does not wait for a script, because a peer that stops evaluates, too."""
        if self._evaluated is not None and self._evaluated[0] == _hash_of(vector):
            return self._evaluated[1]
        answer = self._evaluate(vector, self.after_rounds, shares=False)
        return {} if answer is None else _for_trainer(answer)

    def shared_values(self, vector: Vector, after_rounds: int) -> Evaluated | None:
        """Return a model's metrics with the values that the job lists, unless they are withheld; None if no script."""
        answer = self._evaluate(vector, after_rounds, shares=True)
        self._evaluated = None if answer is None else (_hash_of(vector), _for_trainer(answer))
        return answer

    def pooled(self, totals: Values, after_rounds: int) -> Values | None:
        """Return the metrics that the script computes from the totals of all members; None without a script."""
        link = self._link
        answer = None
        while link is not None and answer is None and link.has_script():
            answer = link.ask(Pooled(totals, after_rounds), Computed)
        return None if answer is None else answer.values

    def _evaluate(self, vector: Vector, after_rounds: int | None, *, shares: bool) -> Evaluated | None:
        link = self._link
        answer = None
        while link is not None and answer is None and link.has_script() and link.hello.evaluates:
            request = Evaluate(self._tensors(vector, link), after_rounds=after_rounds, shares=shares)
            request.lacks_average = after_rounds is not None and after_rounds - 1 == self.round_without_average
            request.is_of_earlier_job = self.is_of_earlier_job
            answer = link.ask(request, Evaluated)
        return answer

    def state(self) -> dict[str, object]:
        """Return what `restore` takes, under the keys of any loop's checkpoint."""
        loop: dict[str, object] = {}
        kept = self.kept
        kept_round: str | Later = str(self._kept_round)
        if isinstance(kept, FollowingKeep):
            loop["kept"] = Later(lambda: kept.file().digest)
            kept_round = Later(lambda: str(kept.round()))
        elif isinstance(kept, KeptFile):
            loop["kept"] = kept.digest
        elif kept:
            loop["kept"] = torch.frombuffer(kept, dtype=torch.uint8)
        held = {name: tensor for name, tensor in self._held.items() if name in self._saved}
        untrained = {"untrained": sorted(self.untrained)} if self.untrained else {}
        counts = {"global_averages": self.global_averages, "kept_round": kept_round}
        return {"loop": loop, "kept": {}, "set": {}, "held": held, **counts, **untrained}

    def restore(self, values: dict[str, Any], restore_trainer: Callable[[], None]) -> list[str]:
        """See `LocalSteps.restore`. The script gets its states with its first round."""
        loop = values["loop"]
        # Up to 0.4.0, checkpoints also had constant integers, and each name of a tied one.
        held = {name: value for name, value in values["held"].items() if name in self._held}
        if self._saved - held.keys() or any(value.shape != self._held[name].shape for name, value in held.items()):
            raise ValueError("it belongs to a model with other tensors")
        restore_trainer()
        self._hold(held)
        self.global_averages = int(values.get("global_averages", 0))  # Checkpoints up to 0.6.0 lack it.
        self._kept_round = int(values.get("kept_round", NO_ROUND))  # Checkpoints up to 0.12.0 lack it.
        self.untrained = frozenset(values.get("untrained", ()))
        if isinstance(kept := loop.get("kept"), Tensor):
            self.kept = bytearray(kept.numpy().data)
        elif isinstance(kept, str):
            self.kept = bytearray() if self._link is None else KeptFile(self._link.state_folder, kept)
        elif loop:  # Version 0.2 stored the states of torch's objects decoded.
            self.kept = bytearray(encode(dict(loop), "what the script keeps"))
        return []

    def _views(self, vector: Vector) -> dict[str, Vector]:
        """Return the tensors in a vector, without a copy."""
        views = {}
        start = 0
        for name, shape in zip(self._layout.names, self._layout.shapes, strict=True):
            end = start + math.prod(shape)
            views[name] = vector[start:end].reshape(shape)
            start = end
        return views

    def _tensors(self, vector: Vector, link: ScriptLink) -> dict[str, RawTensor]:
        """Return the tensors to send. A script gets the constants once, unless it reads them itself."""
        tensors = {name: raw_of(tensor) for name, tensor in self._held.items()}
        tensors |= {name: self._raw(name, values) for name, values in self._views(vector).items()}
        if link.needs_constants:
            tensors |= {name: raw_of(self._constants[name]) for name in self._constants.keys() - link.hello.constants}
        return tensors

    def _raw(self, name: str, values: Vector) -> RawTensor:
        half = self._halves.get(name)
        return RawTensor.of(values) if half is None else raw_of(torch.tensor(values, dtype=half))

    def _vector(self, start: Vector, sent: Mapping[str, RawTensor], answered: Mapping[str, RawTensor]) -> Vector:
        """Return the trained vector. What half precision has rounded off `start` is added back."""
        trained = empty_bytes(start.nbytes).view(np.float32)  # from the pool, whose pages need no clearing
        before = self._views(start)
        exact = []
        for name, values in self._views(trained).items():
            if name not in answered:  # It is still the average; see `_without_average`.
                exact.append((values.reshape(-1), before[name].reshape(-1)))
                continue
            if (sent[name].dtype, answered[name].dtype, answered[name].shape) == ("float32", "float32", values.shape):
                exact.append((values.reshape(-1), answered[name].data.view(np.float32)))
                continue
            answer = tensor_of(answered[name])
            torch.from_numpy(values).copy_(answer)
            if sent[name].dtype in _HALVES or answered[name].dtype in _HALVES:
                as_loaded = torch.tensor(sent[name].numbers(), dtype=answer.dtype).float().numpy()
                np.add(values, before[name] - as_loaded, out=values)
        copy_all(exact)
        return trained

    def _lacking_moments(self, start: Vector, trained: Vector) -> frozenset[str]:
        """Return `RoundMoments.lacking`. Adam, too, has no state for a tensor that it has not trained yet."""
        before, after = self._views(start), self._views(trained)
        own = self.moments.own
        names = []
        at = 0
        for name in self.moments.names:
            length = moments_length(before[name].shape)
            if length and (own is None or not own[at : at + length].any()):
                names.append(name)
            at += length
        is_changed = any(not np.array_equal(before[name], after[name]) for name in names)
        return frozenset(names if is_changed else ())

    def _changed_constants(self, answered: Mapping[str, RawTensor]) -> list[str]:
        """Return the constants that a script has sent back with other values."""
        sent_back = {name: tensor_of(raw) for name, raw in answered.items() if name in self._constants}
        return [
            name for name, value in sent_back.items() if checksum(value) != checksum(self._constants[name].to(value))
        ]

    def _hold(self, values: Mapping[str, Tensor]) -> None:
        for name, value in values.items():
            tensor = self._held[name]
            if name in self._saved or not torch.equal(tensor, value.to(tensor.dtype)):
                self._saved.add(name)
                tensor.data = value.to(tensor.dtype, copy=True)


def _without_average(request: Train, answered: Mapping[str, RawTensor]) -> dict[str, RawTensor]:
    """Return the answered tensors, without those that are still the average. `_vector` then takes the start.

    A script may have put a copy of the average back into its model, or have kept the average's zeros. To undo the
    outer step is no training.
    """
    untouched, masked = set(), set()
    starts = request.start or {}
    is_idle = True
    for name in answered.keys() & starts.keys():
        answer = tensor_of(answered[name])
        average, start = (tensor_of(each[name]).to(answer.dtype) for each in (request.tensors, starts))
        if torch.equal(answer, average):
            untouched.add(name)
        elif is_idle := is_idle and torch.equal(answer, start * (average != 0)):
            masked.add(name)
    if is_idle:  # Otherwise a pruned layer that is frozen would lose its zeros.
        untouched |= masked
    return {name: raw for name, raw in answered.items() if name not in untouched}


def _for_trainer(answer: Evaluated) -> dict[str, float]:
    return answer.metrics if answer.own_loss is None else answer.metrics | {OWN_LOSS: answer.own_loss}


def _hash_of(vector: Vector) -> bytes:
    return blake3(RawTensor.of(vector).data.data).digest()
