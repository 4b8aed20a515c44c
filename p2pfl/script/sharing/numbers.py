"""Turns what users pass into arrays of int64 or float64, within the limits of a job's list."""

import math
from collections.abc import Mapping
from numbers import Integral, Number
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms.shared import MAX_NAME_LENGTH, MAX_SHARED_NAMES, MAX_SHARED_NUMBERS
from p2pfl.node.jobs.training.script.values import LARGEST_COUNT
from p2pfl.script.model.leaves import is_instance

_MAX_DIMENSIONS = 8


def is_tensor(value: object) -> bool:
    """Return whether a value is a tensor of torch."""
    return is_instance(value, "torch", "Tensor")


def array_of(value: Any) -> NDArray[Any]:
    """Return a copy of a number, a list, or any framework's array. Truth values count as integers.

    An integer that int64 cannot hold becomes one that the sum refuses as too large.

    Raises:
        TypeError, ValueError, RuntimeError: the value is no array of real numbers.
    """
    if isinstance(value, Integral):
        return np.array(max(-LARGEST_COUNT, min(int(value), LARGEST_COUNT)), np.int64)
    if isinstance(value, list | tuple):
        return np.array([array_of(each) for each in value])
    if is_tensor(value):
        value = value.detach().cpu().to_dense()
        value = (value.double() if value.is_floating_point() else value).numpy()
    elif np.ma.is_masked(value):
        value = value.astype(float).filled(math.nan)
    elif hasattr(value, "toarray"):  # a sparse matrix of scipy
        value = value.toarray()
    array = np.asarray(value)
    if array.dtype.kind in "bi":
        return array.astype(np.int64)
    if array.dtype.kind == "u":
        return np.asarray(np.minimum(array.astype(np.uint64), np.uint64(LARGEST_COUNT)), np.int64)
    if "float" in array.dtype.name or (array.dtype.kind == "O" and isinstance(value, Number)):  # such as Decimal
        return array.astype(np.float64)
    if array.dtype.kind == "O" and array.ndim:
        return array_of(array.tolist())
    raise TypeError(f"no real numbers: {array.dtype}")


def number_of(value: Any) -> float:
    """Return a number, or the one value in an array of any framework, as Python's."""
    return float(value.item() if hasattr(value, "item") else np.asarray(value).item())


def verify_names(names: Mapping[str, object], caller: str) -> None:
    """Raise `InvalidConfig` unless a job can list values under these names."""
    if len(names) > MAX_SHARED_NAMES:
        raise too_many_names(list(names)[MAX_SHARED_NAMES], caller)
    for name in names:
        if not 0 < len(name) <= MAX_NAME_LENGTH or not name.isprintable() or name == "__metadata__":
            raise InvalidConfig(
                f"{caller}: {name[:40]!r} cannot be a name; choose 1 to {MAX_NAME_LENGTH} printable characters"
            )


def too_many_names(name: str, caller: str) -> InvalidConfig:
    """Return the error for the value that makes a list too long."""
    return InvalidConfig(
        f"{caller}: with {name!r} there are more than {MAX_SHARED_NAMES} named values; give an array, as from "
        "to_numpy(), in an order that is the same at all members"
    )


def verify_shapes(values: Mapping[str, Any], caller: str) -> None:
    """Raise `InvalidConfig` unless a job can list arrays of these shapes. What has no `shape` counts as one number."""
    shapes = {name: tuple(getattr(value, "shape", ())) for name, value in values.items()}
    sizes = {name: math.prod(shape) for name, shape in shapes.items()}
    for name, shape in shapes.items():
        if not sizes[name] or len(shape) > _MAX_DIMENSIONS:
            raise InvalidConfig(
                f"{caller}: {name!r} has the shape {list(shape)}; give at least one number, in at most "
                f"{_MAX_DIMENSIONS} dimensions"
            )
    if sum(sizes.values()) > MAX_SHARED_NUMBERS:
        largest = max(sizes, key=lambda name: sizes[name])
        raise InvalidConfig(
            f"{caller}: {largest!r} has {sizes[largest]:,} numbers, and all shared values together may have "
            f"{MAX_SHARED_NUMBERS:,}; make it smaller"
        )
