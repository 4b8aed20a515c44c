"""Lets the weights in an optimizer's state follow the average: Lookahead's slow ones, or a schedule-free `z`.

They move by as much as the average moves their parameter. Setting them to the average would drop their distance from
it, which is such an optimizer's momentum. They are recognized by their values, since any optimizer may have some.

A copy that training never changes moves only if the optimizer pulls the weights toward it, as MADGRAD does. Prodigy
measures its distance from one, and would diverge.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.learning.tensors.subclasses import is_wrapper
from p2pfl.script.model.shards import samples_of, shard_of, spaced_values, with_items
from p2pfl.script.optimizers.pull_probe import pull_of
from p2pfl.script.optimizers.state import optimizers_of, steps_of
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake, script_line

TRAIN_MODE = Mistake(
    "optimizer-in-train-mode",
    "the round ends{place} with the optimizer {kind} in train mode, so its eval() would mix this member's local "
    "weights into the global model",
    "call optimizer.eval() just before federation.step(), and optimizer.train() at the start of each pass of the loop",
)
_OF_GRADIENTS = frozenset({
    "momentum_buffer", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf", "square_avg", "grad_avg", "sum", "prev",
    "acc_delta", "step_size", "variance", "d", "prev_flat_grad",
})  # fmt: skip
"""These entries of torch's optimizers are never weights, though in a tiny model they may look so."""
_SAMPLED_TENSORS = 16
_LEAST_CORRELATION = 0.7
"""A guess. It must hold only once, and held weights begin as a copy."""
_SCALES = (0.5, 4.0)
"""The least and the largest norm of held weights, in units of the parameters' norm. Both limits are guesses."""
_DISTANCE = "p2pfl distance"
"""The key that marks a dict from `as_distances`."""

_Pairs = list[tuple[Tensor, Tensor]]
"""Parameters, each with a tensor from its state."""


def train_mode_of(optimizer: Any) -> bool | None:
    """Return whether a schedule-free optimizer has put its weights for training into the model; None for any other."""
    if not hasattr(optimizer, "eval") or not getattr(optimizer, "param_groups", None):
        return None
    mode: bool | None = getattr(optimizer, "train_mode", optimizer.param_groups[0].get("train_mode"))
    return mode


def set_train_mode(optimizer: Any, mode: bool | None) -> None:
    """Put an optimizer into the mode that `train_mode_of` has returned."""
    if mode is None or train_mode_of(optimizer) in (mode, None):
        return
    if mode:
        optimizer.train()
    else:
        optimizer.eval()


class HeldWeights:
    """Watches the optimizers of a model.

    Attributes:
        names: the entries of their states that have been recognized as trained weights.
    """

    def __init__(self, model: nn.Module, keep: Sequence[Any]) -> None:
        self._model = model
        self._keep = keep
        self._has_warned = False
        self.names: set[str] = set()
        self._probed: set[str] = set()
        self._pulls: dict[type, float] = {}
        self._steps_before: dict[int, int] = {}
        self._before: dict[tuple[str, Tensor], Tensor] = {}
        """Samples from the round's start: of entries that may be weights, and in `_first` of untrained parameters."""
        self._first: dict[Tensor, Tensor] = {}

    @contextmanager
    def round(self, *, warns: bool) -> Iterator[None]:
        """Watch a round's training."""
        self._sample()
        self._steps_before = {id(each): steps_of(each) for each in optimizers_of(self._model, self._keep)}
        yield
        before, first = self._before, self._first
        for name, pairs in self._possible().items():
            if name in self.names:
                continue
            samples = [(before.get((name, weight), first.get(weight)), held) for weight, held in _largest(pairs)]
            is_constant = all(earlier is not None and _has_values(held, earlier) for earlier, held in samples)
            if self._is_anchor(name) if is_constant else _are_alike(*_samples(pairs)):
                self.names.add(name)
        for optimizer in optimizers_of(self._model, self._keep):
            if warns and not self._has_warned and train_mode_of(optimizer):
                self._has_warned = True
                line = script_line()
                stop(TRAIN_MODE.format(place=f" at {line}" if line else "", kind=type(optimizer).__name__))

    @contextmanager
    def outer_step(self, written: Collection[Tensor]) -> Iterator[None]:
        """Do `following` within a round, whose training begins only afterwards."""
        with self.following(written):
            yield
        self._sample()

    def _sample(self) -> None:
        unknown = {name: pairs for name, pairs in self._possible().items() if name not in self.names}
        self._before = {
            (name, weight): spaced_values(held) for name, pairs in unknown.items() for weight, held in _largest(pairs)
        }
        begun = {weight for weight, state in self._states() if state}
        self._first = {
            each: spaced_values(each) for each in self._model.parameters() if each.requires_grad and each not in begun
        }

    def pulling_optimizer(self) -> str | None:
        """Return the class of an optimizer that by itself takes back most of an average in the last round's steps."""
        if torch.distributed.is_available() and torch.distributed.is_initialized():
            return None  # Only the first rank asks, and a step may wait for the others.
        for optimizer in optimizers_of(self._model, self._keep):
            kind = type(optimizer)
            steps = steps_of(optimizer) - self._steps_before.get(id(optimizer), 0)
            if steps <= 0 or kind.__module__.startswith("torch."):
                continue
            if kind not in self._pulls:
                self._pulls[kind] = pull_of(optimizer, self.names) or 0.0
            if (1 - self._pulls[kind]) ** steps < 1 / 2:
                return kind.__name__
        return None

    def _is_anchor(self, name: str) -> bool:
        """Return whether an optimizer pulls the weights back, unless this entry moves with them."""
        if name in self._probed:
            return False
        self._probed.add(name)
        for optimizer in optimizers_of(self._model, self._keep):
            states = getattr(optimizer, "state", {}).values()
            has_entry = any(isinstance(state, Mapping) and name in state for state in states)
            if has_entry and pull_of(optimizer, self.names) and pull_of(optimizer, {*self.names, name}) == 0:
                return True
        return False

    @contextmanager
    def following(self, written: Collection[Tensor]) -> Iterator[None]:
        """Keep the distances from these tensors, which the context overwrites. That needs no copy of them."""
        pairs = []
        for name, possible in self._possible().items():
            if name in self.names or _is_copy(possible):  # A copy from before `join` has the script's own weights.
                pairs += [(shard_of(weight), shard_of(held)) for weight, held in possible if weight in written]
        for weight, held in pairs:
            held.sub_(weight.to(held))
        try:
            yield
        finally:
            for weight, held in pairs:
                held.add_(weight.to(held))

    def take_result(self) -> None:
        """Drop the distances after the last round, so that no method of an optimizer can spoil the job's result."""
        for weight, held in self._pairs():
            shard_of(held).copy_(shard_of(weight))

    def as_distances(self, state: Any, model_state: Mapping[str, Tensor]) -> Any:
        """Return a nested state with distances in place of held weights, since a restart loses the local parameters."""
        keys = {tensor: key for key, tensor in model_state.items()}
        key_of_held = {id(held): keys[weight] for weight, held in self._pairs() if weight in keys}

        def convert(value: Any) -> Any:
            if (key := key_of_held.get(id(value))) is not None:
                return {_DISTANCE: value.detach() - model_state[key].detach().to(value), "from": key}
            return with_items(value, convert)

        return convert(state) if key_of_held else state

    def _pairs(self) -> _Pairs:
        return [pair for name, pairs in self._possible().items() if name in self.names for pair in pairs]

    def _possible(self) -> dict[str, _Pairs]:
        """Return the entries that have the form of their parameters, by name."""
        entries: dict[str, dict[int, tuple[Tensor, Tensor]]] = defaultdict(dict)  # A wrapper may share a state.
        for weight, state in self._states():
            for name in state.keys() - _OF_GRADIENTS:
                if isinstance(state[name], Tensor):
                    entries[str(name)][id(state[name])] = (weight, state[name])
        return {name: list(pairs.values()) for name, pairs in entries.items() if all(map(_fits, pairs.values()))}

    def _states(self) -> Iterator[tuple[Tensor, Mapping[Any, Any]]]:
        own = set(self._model.parameters())
        for optimizer in optimizers_of(self._model, self._keep):
            for weight, state in getattr(optimizer, "state", {}).items():
                if weight in own and isinstance(state, Mapping):
                    yield weight, state


def from_distances(state: Any, model_state: Mapping[str, Tensor]) -> Any:
    """Undo `HeldWeights.as_distances`, with the parameters that the model has now."""
    if isinstance(state, dict) and _DISTANCE in state:
        return state[_DISTANCE].add_(model_state[state["from"]].detach().to(state[_DISTANCE]))
    return with_items(state, lambda item: from_distances(item, model_state))


def _fits(pair: tuple[Tensor, Tensor]) -> bool:
    weight, held = map(shard_of, pair)
    if is_wrapper(held) or held.layout != torch.strided or not held.is_floating_point():
        return False
    return held.shape == weight.shape and not (held.numel() and held.data_ptr() == weight.data_ptr())


def _largest(pairs: _Pairs) -> _Pairs:
    return sorted(pairs, key=lambda pair: (not pair[0].requires_grad, -pair[0].numel()))[:_SAMPLED_TENSORS]


def _has_values(tensor: Tensor, spaced: Tensor) -> bool:
    return spaced_values(tensor).cpu().double().equal(spaced.cpu().double())


def _is_copy(pairs: _Pairs) -> bool:
    weights, entries = _samples(pairs)
    return bool(weights.any()) and weights.equal(entries)


def _samples(pairs: _Pairs) -> tuple[Tensor, Tensor]:
    """Return values of the largest parameters, and of their entries.

    Each tensor's mean is taken off. Otherwise any positive statistic would resemble the ones of a normalization layer.
    """
    largest = _largest(pairs)
    weights = samples_of(weight for weight, _ in largest)
    entries = samples_of(entry for _, entry in largest)
    return torch.cat([each - each.mean() for each in weights]), torch.cat([each - each.mean() for each in entries])


def _are_alike(weights: Tensor, entries: Tensor) -> bool:
    least, largest = _SCALES
    has_scale = least * weights.norm() < entries.norm() < largest * weights.norm()
    return bool(has_scale and torch.cosine_similarity(weights, entries, dim=0) > _LEAST_CORRELATION)
