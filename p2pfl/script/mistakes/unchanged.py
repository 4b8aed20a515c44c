"""Notices that rounds leave a script's model as it was, in any framework.

Until an optimizer steps, they are a warm-up. Only torch shows its steps, so other scripts are judged at their end.
"""

from collections.abc import Collection, Mapping

import numpy as np

from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.script.model.leaves import ROUNDING, are_equal
from p2pfl.script.warning import Mistake

_FIRST_VALUES = 1024
"""So many values of each tensor are compared first. After a real training that decides, and costs nothing."""
UNCHANGED = Mistake(
    "model-unchanged",
    "the model has not changed in {round}, although an optimizer has made a step",
    "does it work on a copy, or without gradients? Join the model that it trains, or copy its result back each round",
)
ZERO_RATE = Mistake(
    "zero-learning-rate", "the model has not changed in {round}, because the learning rate is 0", "give it a higher one"
)
NO_LONGER_CHANGED = Mistake(
    UNCHANGED.kind,
    "the model has not changed in {round}, although it did before",
    "each round needs an optimizer step on the joined model, at a learning rate above 0; if the script accumulates "
    "gradients over more batches than a round has, accumulate fewer, or take fewer rounds",
)
NEVER_TRAINED = Mistake(
    UNCHANGED.kind,
    "the model has not changed in any round, so the result has learned nothing from this member's data",
    "train the very model that is joined, and end any warm-up within the job. A member that only tests belongs in an "
    "evaluation job afterwards: p2pfl propose FOLDER --continue JOB --rounds 0",
)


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
