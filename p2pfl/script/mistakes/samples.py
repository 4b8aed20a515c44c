"""Takes a few values from a model of any framework. Unlike `Weights.read`, one rank can do that alone."""

import math
import sys
from collections.abc import Collection
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.script.arrays.holders import holder_of
from p2pfl.script.model.leaves import is_instance, is_torch_model, shape_of, values_of

Vector = NDArray[np.float64]
Samples = dict[str, Vector]
"""Evenly spaced values of some tensors, by name."""


def bare_model(model: Any) -> Any:
    """Return a model without wrappers such as `DistributedDataParallel`."""
    if not is_torch_model(model):
        return model
    from p2pfl.learning.loading.weights import unwrapped  # noqa: PLC0415 - imports torch

    return unwrapped(model)


def frozen_keys(model: Any) -> set[str]:
    """Return the keys of the parameters that the script does not train."""
    if not is_torch_model(model):
        return set(holder_of(model).frozen())
    from p2pfl.script.model.modules import followers_in  # noqa: PLC0415 - imports torch

    followers = followers_in(model)
    parameters = {key: each for key, each in arrays_of(model).items() if is_instance(each, "torch.nn", "Parameter")}
    return {key for key, each in parameters.items() if not each.requires_grad and each not in followers}


def samples_of(model: Any, keys: Collection[str], size: int) -> Samples:
    """Return about `size` evenly spaced values of each of these arrays that exists and has floating point values."""
    arrays = arrays_of(model)
    return {key: sample(arrays[key], key, size) for key in keys if key in arrays and has_floats(arrays[key])}


def step_counter(model: Any, keys: Collection[str]) -> int:
    """Return a number that grows by at least 1 with each step of an optimizer, or else not at all."""
    if is_torch_model(model):  # torch counts the changes that are made in place, except through `.data`.
        arrays = arrays_of(model)
        return max(
            (int(arrays[key]._version) for key in keys if key in arrays and not arrays[key].is_inference()), default=0
        )
    if is_instance(model, "keras", "Model") and hasattr(getattr(model, "optimizer", None), "iterations"):
        return int(sys.modules["keras"].ops.convert_to_numpy(model.optimizer.iterations))
    return 0


def arrays_of(model: Any) -> dict[str, Any]:
    if not is_torch_model(model):
        return holder_of(model).leaves()
    from p2pfl.learning.tensors.subclasses import plain_state  # noqa: PLC0415 - imports torch

    return plain_state(bare_model(model))


def has_floats(array: Any) -> bool:
    return "float" in str(getattr(array, "dtype", type(array))) and not getattr(array, "is_meta", False)


def sample(array: Any, key: str, size: int) -> Vector:
    if is_instance(array, "torch", "Tensor"):
        from p2pfl.script.model.shards import sample_of  # noqa: PLC0415 - imports torch

        return sample_of(array, size).numpy()
    stride = (math.prod(shape_of(array)) // size) | 1  # odd, so that the sample does not stay in one column
    return values_of(np.asarray(array).flat[::stride], key).numbers().astype(np.float64)
