"""The `Link` of any copy in a trial. It wraps a peer's or a baseline's, measures each round, and waits for its turn."""

import math
import sys
import time
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.learning.tensors.tensor_names import running_statistics
from p2pfl.node.disk.charter_file import CHARTER_FILE
from p2pfl.node.disk.own_statistics import Statistics
from p2pfl.node.disk.run_files import PEERS_FOLDER
from p2pfl.node.disk.script_notes import Length, Note, write_note
from p2pfl.node.disk.shared_values import Values
from p2pfl.node.disk.trial_files import START_FILE
from p2pfl.node.jobs.training.script.messages import (
    Answer,
    Evaluated,
    Request,
    Train,
    TrainAnswer,
)
from p2pfl.script.frameworks import has_several_ranks
from p2pfl.script.links.link import KeepsNotes, KeepsStatistics, Link, Load, Move
from p2pfl.script.links.outcome import Outcome
from p2pfl.script.links.peer_link import open_link
from p2pfl.script.links.tensor_keys import is_personal
from p2pfl.script.links.terms import Terms, read_terms
from p2pfl.script.mistakes.samples import arrays_of
from p2pfl.script.model.leaves import is_instance, is_torch_model
from p2pfl.script.model.weights import Weights
from p2pfl.script.optimizers.round_steps import RoundSteps
from p2pfl.script.role import Role
from p2pfl.script.saving import save_model
from p2pfl.script.trial.baseline import BaselineLink, baseline_sum
from p2pfl.script.trial.batch_loop import batch_loop
from p2pfl.script.trial.buffer_watch import BufferWatch
from p2pfl.script.trial.imported import note_now
from p2pfl.script.trial.own_estimators import name_later_estimators
from p2pfl.script.trial.seeding import seed_generators
from p2pfl.script.trial.sketch import sketch_of
from p2pfl.script.units import Measuring, measure_unit, metric_with_unit

_INITIAL_WRITES = 8
"""An initialization writes a parameter at most so often, and each step of an optimizer once. A guess."""


@contextmanager
def open_trial_link(role: Role, weights: Weights, examples: int | None) -> Iterator[Link]:
    """Yield a copy's link, once the launcher lets it begin. The first copy provides the initial weights.

    Raises:
        InvalidConfig: the script has several ranks, or has joined before.
    """
    if is_torch_model(weights.model) and has_several_ranks():
        raise InvalidConfig("a trial runs each peer in one process; use one device here, and torchrun at real members")
    if role.is_open("join"):
        raise InvalidConfig("the script joins a second time, but a trial is one training; join or fit only once")
    if role.is_first:
        weights.shapes()  # refuses lazy modules with advice
        save_model(weights.model, Path(role.trial, START_FILE))
    if role.is_first or (role.mode == "federated" and role.index == 1):  # These two have different data.
        role.tell("initialized", start=_start_of(weights))
    role.tell("counted", examples=examples)
    if is_torch_model(weights.model):
        from p2pfl.script.trial.layers import embedding_share, has_pretrained_norm  # noqa: PLC0415 - imports torch

        role.tell(
            "layers", embedding_share=embedding_share(weights.model), is_pretrained=has_pretrained_norm(weights.model)
        )
    note_now()
    role.wait_at("join")
    with ExitStack() as cleanup:
        inner: Link
        own_buffers: dict[str, RawTensor] = {}
        if role.mode == "federated":
            inner = cleanup.enter_context(open_link(Path(role.trial, PEERS_FOLDER, role.peer), job=None))
        else:
            inner = BaselineLink(role, read_terms(Path(role.trial, CHARTER_FILE)))
            if role.mode == "local-only":
                keys = {name: key for name, key in inner.keep_own(weights).items() if name in inner.terms().buffers}
                tensors = weights.read(list(keys.values()))
                own_buffers = {name: replace(tensors[key], data=tensors[key].data.copy()) for name, key in keys.items()}
        link = TrialLink(role, inner, weights.tied(), own_buffers)
        if role.mode != "federated" and not (role.site or role.is_private) and is_torch_model(weights.model):
            link.before_training = partial(_watch_batch, role, weights, cleanup)
        if "torch" in sys.modules:
            hooks = import_module("torch.optim.optimizer")
            cleanup.enter_context(hooks.register_optimizer_step_post_hook(link.count_step))
        yield link


def _watch_batch(role: Role, weights: Weights, cleanup: ExitStack) -> None:
    from p2pfl.script.trial.layers import watch_first_batch  # noqa: PLC0415 - imports torch

    cleanup.enter_context(watch_first_batch(weights.model, lambda rows: role.tell("batch", rows=rows)))


def trial_sum(role: Role, values: Values) -> Values:
    """Return the totals of `secure_sum` in a trial. A federated copy waits until all peers have started."""
    if role.mode != "federated":
        return baseline_sum(role, values)
    role.wait_at("sum")
    with open_link(Path(role.trial, PEERS_FOLDER, role.peer), job=None) as link:
        return link.secure_sum(values)


def _start_of(weights: Weights) -> dict[str, Any]:
    """Return the fields of the launcher's `Start`."""
    tensors = weights.read(weights.shapes())
    start: dict[str, Any] = {
        "checksums": {key: zlib.crc32(tensor.data.data) for key, tensor in tensors.items()},
        "shapes": {key: list(tensor.shape) for key, tensor in tensors.items()},
    }
    if is_torch_model(weights.model):
        start["generator"] = zlib.crc32(sys.modules["torch"].get_rng_state().numpy())
        start["untrained"] = [key for key, each in arrays_of(weights.model).items() if _is_untrained(each)]
    return start


def _is_untrained(tensor: Any) -> bool:
    return getattr(tensor, "requires_grad", False) and tensor.grad is None and tensor._version <= _INITIAL_WRITES


class TrialLink:
    """Reports what passes through another link. `Link` describes the methods.

    Args:
        role: the copy's role.
        inner: the other link.
        tied: the further names of tied tensors, which count once in a norm.
        own_buffers: those with which a baseline begins, in place of the initial model's.
    """

    def __init__(self, role: Role, inner: Link, tied: Collection[str], own_buffers: Mapping[str, RawTensor]) -> None:
        self._role = role
        self._inner = inner
        terms = inner.terms()
        personal = [name for name in terms.shapes if is_personal(terms.charter, name)]
        statistics = set(running_statistics(terms.buffers))
        if statistics - {*personal, *terms.constants}:
            role.tell("averages_batch_norm")
        self._outside_norm = {*tied, *personal, *statistics}
        self._request: Request | None = None
        self._requested_at = 0.0
        self._is_sketched = terms.charter.averaging.is_graph and role.mode != "centralized"
        self._averaged: list[str] = []
        self._probed: list[str] = []
        """A baseline asks for these tensors' moments until it gets some. It never applies them."""
        if role.mode != "federated" and not terms.charter.obstacle_to_moments:
            self._probed = sorted(terms.shapes.keys() - {*personal, *terms.buffers, *terms.constants})
        self._steps = 0
        self._round_steps = RoundSteps()
        self._optimizers: set[type] = set()
        self._is_reseeded = False
        self._probe: tuple[Weights, Measuring] | None = None
        self.before_training: Callable[[], None] = lambda: None
        self._buffers = BufferWatch(terms, {} if role.mode == "federated" else {**inner.initial_model(), **own_buffers})
        role.tell("watched", unchanged=self._buffers.unchanged)

    def count_step(self, optimizer: Any, *_: object) -> None:
        """Count a step of any of torch's optimizers."""
        self._steps += 1
        self._round_steps.count(optimizer)
        if self._steps == 1 and self._role.mode == "federated" and (loop := batch_loop()):
            self._role.tell("looped", loop=asdict(loop))
        if type(optimizer) not in self._optimizers:
            self._optimizers.add(type(optimizer))
            is_sgd = is_instance(optimizer, "torch.optim", "SGD")
            has_momentum = any(group.get("momentum") or group.get("betas", (0,))[0] for group in optimizer.param_groups)
            self._role.tell("stepped", is_sgd=is_sgd, has_momentum=has_momentum)

    def probe_unit(self, weights: Weights, evaluation: Measuring) -> None:
        """For a script that has summed statistics: measure its main metric's unit after its first evaluation."""
        if self._role.mode != "centralized" and not (self._role.is_private or self._role.describes):
            self._probe = weights, evaluation

    def _tell_unit(self, metrics: Mapping[str, float]) -> None:
        if self._probe is None:
            return
        weights, evaluation = self._probe
        self._probe = None
        if metric := metric_with_unit(metrics, evaluation.modes_of(metrics)):
            self._role.tell("probed", unit=measure_unit(metric, metrics[metric], weights, evaluation.measure))

    def terms(self) -> Terms:
        return self._inner.terms()

    def secure_sum(self, values: Values) -> Values:
        return self._inner.secure_sum(values)

    def outcome(self) -> Outcome:
        return self._inner.outcome()

    def final_metrics(self) -> Values:
        return self._inner.final_metrics()

    def connect(self) -> bool:
        return self._inner.connect()

    def exchange(self, answer: Answer, load: Load) -> Request | None:
        if isinstance(self._request, Train) and isinstance(answer, TrainAnswer):
            self._measure(self._request, answer)  # first, because sending overwrites the request's tensors
        elif isinstance(answer, Evaluated):
            self._role.tell("timed_evaluation", seconds=time.monotonic() - self._requested_at)
            self._tell_unit(answer.metrics)
        request = self._inner.exchange(answer, load)
        if isinstance(request, Train) and self._probed:
            request.moment_names = self._probed
        self._request = request
        self._round_steps.clear()
        self._requested_at = time.monotonic()
        if isinstance(request, Train) and not self._is_reseeded:
            # Until here all copies drew alike, so that they split their data alike. Their dropout must differ.
            self._is_reseeded = True
            seed_generators(self._role.seed + 1 + self._role.index)
            self.before_training()
        return request

    def load_start(self, request: Train, move: Move) -> None:
        self._inner.load_start(request, move)

    def _measure(self, request: Train, answer: TrainAnswer) -> None:
        seconds = time.monotonic() - self._requested_at
        floats = {name for name, tensor in answer.tensors.items() if tensor.is_floating}
        self._averaged = sorted(floats - self._outside_norm)
        norm = self._distance(request.trained_from, answer.tensors)
        if self._buffers.unchanged:
            self._buffers.see(answer.tensors)
            self._role.tell("watched", unchanged=self._buffers.unchanged)
        if self._probed and answer.moments is not None and answer.moments.numbers().any():
            self._probed = []
            self._role.tell("has_moments")
        rounds = request.round + 1
        self._role.tell("round_steps", steps=self._round_steps.of(answer))
        self._role.tell("trained", rounds=rounds, steps=self._steps, drawn=answer.steps, norm=norm, seconds=seconds)
        if self._role.mode == "federated":
            self._tell_sketch(request.round, request.tensors)
        else:
            self._tell_sketch(rounds, answer.tensors)

    def _distance(self, before: Mapping[str, RawTensor], after: Mapping[str, RawTensor]) -> float:
        """Return the L2 norm of an update, over the tensors that `training.clip_norm` bounds."""
        squares = 0.0
        for name in self._averaged:
            if name in before:
                change = np.subtract(after[name].numbers(), before[name].numbers(), dtype=np.float32)
                squares += float(np.vdot(change, change))
        return math.sqrt(squares)

    def _tell_sketch(self, rounds: int | None, tensors: Mapping[str, RawTensor]) -> None:
        """Report the model after so many rounds; with None, the peer's last."""
        if self._is_sketched and self._averaged and all(name in tensors for name in self._averaged):
            sketch = sketch_of(tensors[name] for name in self._averaged)
            self._role.tell("sketched", rounds=rounds, sketch=sketch.tobytes().hex())

    def load_last_average(self, load: Load) -> Mapping[str, RawTensor]:
        tensors = self._inner.load_last_average(load)
        self._tell_sketch(None, tensors)
        self._role.wait_at("leave")  # After their loops, all copies may save to the same file.
        if self._role.mode == "federated":
            name_later_estimators()
        return tensors

    def store_note(self, note: Note) -> None:
        if self._role.is_first and isinstance(note, Length):  # It has all of a real member's data.
            write_note(Path(self._role.trial), note)
        if isinstance(self._inner, KeepsNotes):
            self._inner.store_note(note)

    def store_statistics(self, own: Statistics, rounds: int) -> None:
        if isinstance(self._inner, KeepsStatistics):
            self._inner.store_statistics(own, rounds)

    def own_statistics(self, sample: Statistics, rounds: int | None) -> Statistics:
        return self._inner.own_statistics(sample, rounds) if isinstance(self._inner, KeepsStatistics) else {}

    def uses_own_statistics(self, *, choice: bool | None) -> bool:
        return isinstance(self._inner, KeepsStatistics) and self._inner.uses_own_statistics(choice=choice)

    def initial_model(self) -> Mapping[str, RawTensor]:
        return self._inner.initial_model()

    def disconnect(self) -> None:
        self._request = None
        self._inner.disconnect()
