"""Notices that a round has left a script's model as it was, in any framework. Else the run would end untrained."""

from collections.abc import Collection, Iterable, Mapping

import numpy as np

from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.script.model.leaves import ROUNDING, are_equal, is_instance
from p2pfl.script.warning import Mistake

_FIRST_VALUES = 1024
"""So many values of each tensor are compared first. After a real training that decides, and costs nothing."""
UNCHANGED = Mistake(
    "model-unchanged",
    "the model has not changed in {round}, so this member only shrinks the others' update",
    "is the learning rate 0, or does the trainer or optimizer work on a copy? Join the model that it trains, or copy "
    "the result back in each round. A member that only tests belongs in an evaluation job afterwards: p2pfl propose "
    "FOLDER --continue JOB --rounds 0",
)
NO_LONGER_CHANGED = Mistake(
    UNCHANGED.kind,
    "the model has not changed in {round}, although it did before",
    "each round needs an optimizer step on the joined model, at a learning rate above 0; if the script accumulates "
    "gradients over more batches than a round has, accumulate fewer, or take fewer rounds",
)
ZERO_RATE = Mistake(
    "zero-learning-rate",
    "the model has not changed in {round}, because the learning rate is 0",
    "let the schedule last until the last round, and give p2pfl.join the program's length as total_steps=",
)


def has_zero_rate(keep: Iterable[object]) -> bool:
    """Return whether there are optimizers of torch among these objects, and all their learning rates are 0."""
    rates = [group.get("lr") for group in _groups_in(keep)]
    return bool(rates) and all(rate == 0 for rate in rates)


def may_pause(keep: Iterable[object]) -> bool:
    """Return whether a round without a step may be meant: a schedule is at 0, or a `GradScaler` seeks its scale."""
    has_scaler = any(is_instance(each, "torch.amp", "GradScaler") for each in keep)
    return has_scaler or (has_zero_rate(keep) and any(group.get("initial_lr") for group in _groups_in(keep)))


def _groups_in(keep: Iterable[object]) -> list[dict[str, object]]:
    listed = (getattr(each, "param_groups", None) for each in keep)  # Flax's `Rngs` answers any name with a stream.
    return [group for groups in listed if isinstance(groups, list) for group in groups]


def is_unchanged(average: Mapping[str, RawTensor], trained: Mapping[str, RawTensor], buffers: Collection[str]) -> bool:
    """Return whether all parameters still have the average's values.

    Args:
        average: the tensors before the round, by name. Frozen ones may be missing.
        trained: the tensors after it.
        buffers: the names of statistics such as a running mean, which change without any training.
    """
    parameters = [name for name, raw in trained.items() if raw.dtype in ROUNDING and name not in buffers]
    if not parameters or any(name not in average for name in parameters):
        return False
    if not all(are_equal(_beginning(average[name]), _beginning(trained[name])) for name in parameters):
        return False
    return all(are_equal(average[name], trained[name]) for name in parameters)


def _beginning(raw: RawTensor) -> RawTensor:
    size = int(np.prod(raw.shape))
    if size <= _FIRST_VALUES:
        return raw
    return RawTensor(raw.dtype, (_FIRST_VALUES,), raw.data[: raw.data.size // size * _FIRST_VALUES])
