"""Reads and writes one number, or one array of numpy, JAX or torch. A JAX random key counts as its integer state."""

import sys
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.raw_tensor import DTYPES, RawTensor

_ALIGNMENT = 64
"""In bytes. JAX takes over memory that is aligned like this, and copies any other."""
ROUNDING = {"bfloat16": 2.0**-8, "float16": 2.0**-11, "float32": 2.0**-24, "float64": 0.0}
"""The largest relative error of rounding to each floating point dtype."""


def is_instance(value: object, module: str, name: str) -> bool:
    """Return whether a value is of a module's class. If the module is not imported, no value can be."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def is_leaf(value: object) -> bool:
    """Return whether a value is an array or a number."""
    is_array = isinstance(value, np.ndarray) or is_instance(value, "jax", "Array") or _is_torch(value)
    return is_array or isinstance(value, int | float | np.generic)


def is_writable(leaf: object) -> bool:
    """Return whether a leaf's values can be changed in place."""
    return _is_torch(leaf) or (isinstance(leaf, np.ndarray) and leaf.flags.writeable)


def shape_of(leaf: Any) -> tuple[int, ...]:
    """Return the shape of the values that `values_of` returns."""
    if _is_random_key(leaf):
        leaf = sys.modules["jax"].random.key_data(leaf)
    return tuple(getattr(leaf, "shape", ()))


def values_of(leaf: Any, key: str) -> RawTensor:
    """Return a leaf's values, if possible without a copy. `key` is for messages.

    Raises:
        InvalidConfig: the leaf has an unusual dtype, or JAX has freed it.
    """
    if is_instance(leaf, "jax", "Array") and leaf.is_deleted():
        raise InvalidConfig(f"p2pfl.join: {key} was donated to a step; set federation.model to the step's result")
    if _is_random_key(leaf):
        leaf = sys.modules["jax"].random.key_data(leaf)
    array = leaf if _is_torch(leaf) else np.asarray(leaf)
    dtype = str(array.dtype).removeprefix("torch.") if _is_torch(leaf) else array.dtype.name
    if dtype not in DTYPES:
        raise InvalidConfig(f"the array {key} has the dtype {dtype}; use one of {', '.join(DTYPES)}")
    if _is_torch(leaf):
        from p2pfl.learning.tensors.raw_torch import raw_of  # noqa: PLC0415 - imports torch

        return raw_of(leaf)
    return RawTensor.of(array)


def with_values(leaf: Any, values: RawTensor, key: str) -> Any:
    """Return a leaf with these values: the same leaf if it is writable, else a new one of its dtype and device.

    Raises:
        InvalidConfig: the leaf has integers, and the values have fractions. `key` is for that message.
    """
    if isinstance(leaf, int | float) and not isinstance(leaf, np.generic):
        # A Python number may change its type: a script may begin with the int 0, and have 0.5 there a round later.
        return values.numbers().item()
    if _has_integers(leaf) and has_fractions(values):
        raise InvalidConfig(f"p2pfl.join: the array {key} has integers, and would get fractions; make it of floats")
    if _is_torch(leaf):
        from p2pfl.learning.tensors.raw_torch import tensor_of  # noqa: PLC0415 - imports torch

        leaf.detach().copy_(tensor_of(values))
        return leaf
    if is_instance(leaf, "jax", "Array"):
        return _like_jax_array(leaf, values)
    if is_writable(leaf):
        np.copyto(leaf, _as_numpy(values, leaf.dtype), casting="unsafe")
        return leaf
    if isinstance(leaf, np.ndarray):
        return new_array(values, leaf.dtype)
    return new_array(values, leaf.dtype)[()]  # The leaf is a numpy scalar, and [()] makes one of a 0-d array.


def has_fractions(values: RawTensor) -> bool:
    """Return whether integers could not hold these values."""
    return values.is_floating and bool(np.any(values.numbers() % 1))


def new_array(values: RawTensor, dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return a copy of the values in this dtype. Its memory is aligned, so JAX can use it without a second copy."""
    source = _as_numpy(values, dtype)
    size = source.size * dtype.itemsize
    memory = np.empty(size + _ALIGNMENT, np.uint8)
    start = -memory.ctypes.data % _ALIGNMENT  # the distance to the next aligned address
    array = memory[start : start + size].view(dtype).reshape(values.shape)
    np.copyto(array, source, casting="unsafe")
    return array


def _as_numpy(values: RawTensor, dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return the values as a numpy array, for a copy into `dtype`. bfloat16 becomes float32, unless it is wanted."""
    if values.dtype == dtype.name == "bfloat16":
        return values.data.view(dtype).reshape(values.shape)
    return values.numbers()


def _like_jax_array(leaf: Any, values: RawTensor) -> Any:
    jax = sys.modules["jax"]
    if _is_random_key(leaf):
        return jax.random.wrap_key_data(values.numbers().copy(), impl=jax.random.key_impl(leaf))
    # JAX may keep using the memory that it is given, and `values` belong to the caller. So it gets a copy.
    copy = new_array(values, leaf.dtype)
    placement = leaf.sharding if leaf.committed else None  # Pin it to devices only if the old array was pinned.
    return jax.device_put(copy, placement)


def _has_integers(leaf: Any) -> bool:
    if _is_torch(leaf):
        return not leaf.is_floating_point()
    return "float" not in leaf.dtype.name


def _is_torch(value: object) -> bool:
    return is_instance(value, "torch", "Tensor")


def _is_random_key(leaf: Any) -> bool:
    if not is_instance(leaf, "jax", "Array"):
        return False
    dtypes = sys.modules["jax"].dtypes
    return bool(dtypes.issubdtype(leaf.dtype, dtypes.prng_key))


def is_torch_model(model: object) -> bool:
    """Return whether a model is written for torch. With torch as the backend of Keras, its models are modules too."""
    return is_instance(model, "torch.nn", "Module") and not is_instance(model, "keras", "Model")


def are_equal(average: RawTensor, trained: RawTensor) -> bool:
    """Return whether a tensor of the script still has the values that it was given."""
    if average.dtype == trained.dtype:
        return np.array_equal(average.data, trained.data)
    # The script's model has another dtype than the charter's, and so has rounded the average.
    smallest = float(np.finfo(np.float16).smallest_subnormal) if trained.dtype == "float16" else 0.0
    return np.allclose(trained.numbers(), average.numbers(), rtol=ROUNDING[trained.dtype], atol=smallest)
