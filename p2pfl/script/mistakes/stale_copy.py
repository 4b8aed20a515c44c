"""Notices a copy of a torch model that was made before the job's initial weights replaced the original's.

A reference for preference training, a teacher or an EMA then has weights from which the training never started. A copy
that the script only holds ready, as for FedProx, has got new values after two rounds. If an epoch has many rounds, that
takes longer, so a copy that is neither frozen nor in the mode `eval` gets the whole job. One for the best model may
wait until after the last round, and is known by its name.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any
from weakref import ref

import numpy as np
from torch import nn

from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.learning.tensors.raw_torch import tensor_of
from p2pfl.script.mistakes.overwritten import SAMPLE_SIZE, differing_keys
from p2pfl.script.mistakes.samples import Samples, arrays_of, sample, samples_of
from p2pfl.script.model.shards import is_sharded
from p2pfl.script.model.weights import Weights
from p2pfl.script.variables import held_objects
from p2pfl.script.warning import Mistake

STALE_COPY = Mistake(
    "stale-copy",
    "the copy of the model in the variable {name} has the script's own weights, but the job starts from others",
    "if it is a reference, a teacher or an EMA, load {initial} into the model before you copy it",
)
_ROUNDS = 2


def is_random_half(key: str) -> bool:
    """Return whether a tensor is the half of LoRA that begins at random, and has no effect while the other is 0."""
    return "lora_A" in key or "lora_embedding_B" in key


def is_copy(other: nn.Module, model: nn.Module, own: Samples) -> bool:
    """Return whether a module has tensors of its own with the values that `own` samples, apart from rounding."""
    if not own or set(other.parameters()) <= set(model.parameters()):
        return False
    if any(nn.parameter.is_lazy(each) for each in other.parameters()) or not own.keys() <= arrays_of(other).keys():
        return False
    samples = samples_of(other, own, SAMPLE_SIZE)
    has_shapes = all(key in samples and samples[key].shape == each.shape for key, each in own.items())
    return has_shapes and not differing_keys(own, samples)


def samples_of_initial(model: Any, tensors: Mapping[str, RawTensor], keys: Iterable[str]) -> Samples:
    """Sample the job's initial tensors. Those that the model shards are left out, since its samples are of a part."""
    arrays = arrays_of(model)
    whole = [key for key in keys if key in tensors and not is_sharded(arrays[key])]
    return {key: sample(tensor_of(tensors[key]), key, SAMPLE_SIZE) for key in whole}


class StaleCopyWatch:
    """Finds the copies among the script's variables, before the first request replaces the model's weights.

    Args:
        weights: the script's model. A copy in its `keep` has a warning of its own.
        own: the model's samples.
        initial: returns the job's initial tensors, by the model's keys.
        path: their file.
    """

    def __init__(
        self, weights: Weights, own: Samples, initial: Callable[[], Mapping[str, RawTensor]], path: str
    ) -> None:
        model = weights.model
        self._path = path
        others = [(name, each) for name, each in held_objects() if id(each) not in map(id, weights.keep)]
        modules = [(name, each) for name, each in others if issubclass(type(each), nn.Module)]
        modules = [(name, each) for name, each in modules if "best" not in name.lower()]
        self._copies = [(name, ref(each)) for name, each in modules if is_copy(each, model, own)]
        self._initial = samples_of_initial(model, initial(), own) if self._copies else {}
        self._own = {key: own[key] for key in differing_keys(own, self._initial) if not is_random_half(key)}
        self._rounds = 0

    def end_round(self, *, is_last: bool) -> tuple[Mistake, bool] | None:
        """Return the mistake if a copy is still much nearer to the script's own weights, and whether it is certain."""
        self._rounds += 1
        if self._rounds < _ROUNDS and not is_last:
            return None
        for name, reference in sorted(self._copies, key=lambda each: not _is_fixed(each[1]())):  # certain ones first
            if (copy := reference()) is not None and (is_last or _is_fixed(copy)):
                self._copies.remove((name, reference))
                now = samples_of(copy, self._own, SAMPLE_SIZE)
                if 2 * _distance(now, self._own) < _distance(now, self._initial):
                    return STALE_COPY.format(name=name, initial=self._path), _is_fixed(copy)
        return None


def _is_fixed(copy: nn.Module | None) -> bool:
    return copy is not None and not (copy.training and any(each.requires_grad for each in copy.parameters()))


def _distance(one: Samples, other: Samples) -> float:
    return float(np.sqrt(sum(np.square(one[key] - other[key]).sum() for key in differing_keys(one, other))))
