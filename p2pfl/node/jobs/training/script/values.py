"""Describes the values that a script shares, and compares them with the job's list. No torch.

Messages name a value, and never show it.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms.shared import EXAMPLES, SharedMetric, SharedValue
from p2pfl.learning.tensors.raw_tensor import RawTensor, from_safetensors, to_safetensors

Values = dict[str, NDArray[Any]]
"""Arrays of int64 or float64, by name."""

LARGEST_COUNT = 2**56
LARGEST_REAL = 1e74
"""The exact sum takes only smaller magnitudes."""
_COUNTING_STATES = ((EXAMPLES,), ("total",), ("confmat",), ("tp", "fp", "tn", "fn"))
"""States of usual metrics that together count each example equally often."""
_LIKE_THE_JOB = "use the script that the job was made for, or propose a job --like a trial of this one"


def encode_values(values: Values) -> bytes:
    """Return the values as safetensors; no bytes for no values."""
    tensors = {name: RawTensor.of(np.asarray(array)) for name, array in values.items()}
    return b"".join(to_safetensors(tensors, {})) if tensors else b""


def decode_values(content: bytes | bytearray | memoryview) -> Values:
    """Undo `encode_values`, and sort by name. Raises `ValueError` for other bytes."""
    if not len(content):
        return {}
    try:
        tensors, _ = from_safetensors(np.frombuffer(bytearray(content), np.uint8))
        if any(raw.dtype not in ("int64", "float64") for raw in tensors.values()):
            raise ValueError("a shared value is neither int64 nor float64")
        return {name: tensors[name].numbers() for name in sorted(tensors)}
    except (AttributeError, KeyError, TypeError) as error:
        raise ValueError("the shared values have no valid header") from error


def describe_statistics(values: Values) -> dict[str, SharedValue]:
    """Return the entries that a job's list needs for these arrays."""
    return {
        name: SharedValue(shape=array.shape, type="float64" if array.dtype.kind == "f" else "int64")
        for name, array in values.items()
    }


def state_name(metric: str, state: str) -> str:
    """Return the name under which a metric's state is summed."""
    return f"{metric}.{state}"


def summed_for(metrics: Mapping[str, SharedMetric]) -> dict[str, SharedValue]:
    """Return the arrays that are summed for these metrics. That of a mean is its product with `examples`."""
    arrays = {}
    for name, metric in metrics.items():
        if metric.is_mean:
            arrays[name] = SharedValue(type="float64")
            arrays[EXAMPLES] = SharedValue(type="int64")
        arrays |= {state_name(name, state): value for state, value in metric.states.items()}
    return arrays


def range_fault(values: Values) -> str | None:
    """Return which value the exact sum cannot take, and why."""
    for name, array in values.items():
        if not np.isfinite(array).all():
            return f"{name!r} is not finite; leave out missing values, and compute it in float64"
        if array.dtype.kind == "f" and (np.abs(array) >= LARGEST_REAL).any():
            return f"{name!r} is too large for the sum, which takes less than {LARGEST_REAL:g}; choose a larger unit"
        if array.dtype.kind != "f" and ((array >= LARGEST_COUNT) | (array <= -LARGEST_COUNT)).any():
            return f"{name!r} is too large for the sum, which takes integers below 2^56; give it as a float"
    return None


def difference(
    listed: Mapping[str, SharedValue | SharedMetric], given: Mapping[str, SharedValue | SharedMetric]
) -> str | None:
    """Return the first difference of a script's statistics or metrics from the job's list, with advice."""
    if unlisted := sorted(given.keys() - listed.keys()):
        return f"the job does not list {unlisted[0]!r} among its shared values; {_LIKE_THE_JOB}"
    for name, wanted in listed.items():
        if name not in given:
            return f"the job shares {name!r}, which the script does not give; {_LIKE_THE_JOB}"
        own = given[name]
        if _text(own) != _text(wanted):
            return f"{name!r} is {_text(own)}, but the job lists {_text(wanted)}; {_LIKE_THE_JOB}"
        if isinstance(own, SharedMetric) and own != wanted:
            digest = own.thresholds or "none"
            return f"{name!r} has other thresholds or settings than the job lists (hash: {digest}); {_LIKE_THE_JOB}"
    return None


def checked_statistics(listed: Mapping[str, SharedValue], values: Values) -> Values:
    """Return the arguments of `secure_sum` in the job's types. One missing cell turns a site's column into floats.

    Raises:
        InvalidConfig: they are not those of the job's list, or the sum cannot take one.
    """
    fault = range_fault(values)
    if fault is None:
        values = {name: _in_type(array, listed.get(name)) for name, array in sorted(values.items())}
        fault = _layout_fault(listed, values)
    if fault is not None:
        raise InvalidConfig(f"p2pfl.secure_sum: {fault}")
    return values


def example_counts(values: Values) -> dict[str, int]:
    """Return, for each metric that has one, a number that follows from its examples and is the same for every model."""
    counts: Counter[str] = Counter()
    for name, array in values.items():
        metric, dot, _ = name.rpartition(".")
        for states in _COUNTING_STATES:
            names = {metric + dot + state for state in states}
            if array.dtype.kind == "i" and name in names and names <= values.keys():
                counts[metric] += int(array.sum())
    return dict(counts)


def metrics_fault(listed: Mapping[str, SharedMetric], given: Mapping[str, SharedMetric], values: Values) -> str | None:
    """Return why a script's metrics, with these values for the sum, are not those of the job's list."""
    return difference(listed, given) or _layout_fault(summed_for(listed), values) or range_fault(values)


def _layout_fault(listed: Mapping[str, SharedValue], values: Values) -> str | None:
    # Without validation, so that a shape that no list can have is a difference like any other.
    given = {
        name: SharedValue.model_construct(shape=each.shape, type="float64" if each.dtype.kind == "f" else "int64")
        for name, each in values.items()
    }
    return difference(listed, given)


def _in_type(array: NDArray[Any], listed: SharedValue | None) -> NDArray[Any]:
    """Convert whole numbers that both types hold exactly."""
    if listed is None or array.dtype == listed.type or (array % 1).any() or (np.abs(array) > 2**53).any():
        return array
    return array.astype(listed.type)


def _text(entry: SharedValue | SharedMetric) -> str:
    if isinstance(entry, SharedValue):
        return f"{entry.type} of shape {list(entry.shape)}"
    states = ", ".join(f"{name} {state.type} {list(state.shape)}" for name, state in entry.states.items())
    return "a plain number" if entry.is_mean else f"{entry.kind} ({states})"
