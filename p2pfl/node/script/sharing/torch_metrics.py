"""Reads the states of a torchmetrics object, and computes it from other states.

torchmetrics has no public way to tell how a state is reduced, or to compute without the other ranks. All uses of its
private attributes are in this file.
"""

import copy
import hashlib
import inspect
import json
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, partial
from typing import Any

import numpy as np

from p2pfl.node.jobs.training.script.values import Values
from p2pfl.node.script.arrays.leaves import is_instance
from p2pfl.node.script.sharing.metric_kinds import Additive, Local, results_of
from p2pfl.node.script.sharing.numbers import array_of, is_tensor

_NO_SETTINGS = {"validate_args", "device", "state_name", "num_classes", "num_labels", "num_outputs"}
"""Arguments that change no result, or that the states' shapes show."""
_HASHED_BITS = 13
"""Of each threshold. Machines may differ in the last bits of `sigmoid`."""


def is_metric(value: object) -> bool:
    """Return whether a value is a `torchmetrics.Metric`."""
    return is_instance(value, "torchmetrics", "Metric")


def is_collection(value: object) -> bool:
    """Return whether a value is a `torchmetrics.MetricCollection`."""
    return is_instance(value, "torchmetrics", "MetricCollection")


def has_computed(metric: Any, result: object) -> bool:
    """Return whether this very object is what `compute` has returned for the metric's present states."""
    computed = metric._computed
    return computed is not None and computed is result


def read_metric(metric: Any) -> Additive | Local:
    """Return a metric as it is now. An `Additive` stays valid when the object is reset."""
    if not _has_only_sums(metric):
        reason = f"is a {type(metric).__name__}, whose states cannot be added up; {_advice(metric)}"
        return Local(partial(_compute_itself, metric), reason)
    states = {name: array_of(getattr(metric, name)) for name in metric._defaults}
    is_one_sum = sum(state.size for state in states.values()) == 1  # Such as a number of errors, which may well be 0.
    is_empty = not any(state.any() for state in states.values()) and not (is_one_sum and metric._update_count)
    is_auc = "confmat" in states and any("AUROC" in type(each).__name__ for each in _with_inner(metric))
    compute = partial(_compute, _copy_on_cpu(metric))
    return Additive(
        type(metric).__name__, states, compute, is_empty, _settings_hash(metric), _binning_error if is_auc else None
    )


def _with_inner(metric: Any) -> Iterator[Any]:
    return filter(is_metric, metric.modules())


def _has_only_sums(metric: Any) -> bool:
    sums = (sys.modules["torchmetrics.utilities.data"].dim_zero_sum, sys.modules["torch"].sum)
    # `ClasswiseWrapper` shows the states of its inner metric as its own. Other wrappers do not.
    shows_all_states = all(each._defaults is metric._defaults for each in _with_inner(metric))
    are_sums = [is_tensor(default) and metric._reductions[name] in sums for name, default in metric._defaults.items()]
    return shows_all_states and bool(are_sums) and all(are_sums)


def _advice(metric: Any) -> str:
    if getattr(metric, "thresholds", ()) is None:
        return "give it thresholds=torch.linspace(-20, 12, 200).sigmoid()"
    if type(metric).__name__ == "DiceScore":
        return "use GeneralizedDiceScore, F1Score, or a MeanMetric of each image's Dice"
    return 'use a metric whose states have dist_reduce_fx="sum", or return its value, to get the mean over the members'


def _compute_itself(metric: Any, at_all_ranks: bool) -> Any:
    return (metric if at_all_ranks else _copy_on_cpu(metric)).compute()


def _copy_on_cpu(metric: Any) -> Any:
    """Return a copy that waits for no other rank. Unlike `clone`, it shares any network inside, as that of FID."""
    twin = copy.copy(metric)
    attributes = vars(twin)
    attributes["_buffers"] = dict(metric._buffers)
    attributes["_modules"] = {
        name: _copy_on_cpu(each) if is_metric(each) else each for name, each in metric._modules.items()
    }
    for table in (attributes, attributes["_buffers"]):
        table.update({name: each.cpu() for name, each in table.items() if is_tensor(each)})
    attributes.update(_device=sys.modules["torch"].device("cpu"), _to_sync=False)
    return twin


def _compute(twin: Any, states: Values) -> Any:
    result = _compute_from(twin, states)
    parts = results_of("", result)
    if any(part.dtype.kind != "f" for part in parts.values()):
        return result
    # torchmetrics divides counts in float32. Most metrics also take them as float64, and then keep all digits.
    with suppress(RuntimeError, TypeError, ValueError, LookupError), warnings.catch_warnings(action="ignore"):
        precise = _compute_from(twin, {name: state.astype(np.float64) for name, state in states.items()})
        precise_parts = results_of("", precise)
        if all(np.allclose(precise_parts[name], part, 1e-3, 1e-5, equal_nan=True) for name, part in parts.items()):
            return precise
    return result


def _compute_from(twin: Any, states: Values) -> Any:
    for each in _with_inner(twin):
        vars(each).update(_computed=None, _update_count=1)
        vars(each).update({name: sys.modules["torch"].tensor(state, device="cpu") for name, state in states.items()})
    return twin.compute()


def _settings_hash(metric: Any) -> str | None:
    """Hash the arguments that are not the defaults, so that a release with one more argument has the same hash."""
    settings = {}
    for each in _with_inner(metric):
        if each is not metric:
            settings["inner"] = type(each).__name__
        kind: Any = type(each)
        for name, default in _arguments_of(kind).items():
            text = _setting_text(getattr(each, name, default))
            if text is not None and text != _setting_text(default):
                settings[name] = text
    return hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest() if settings else None


@cache
def _arguments_of(kind: type) -> dict[str, object]:
    """Return the default of each argument that a class takes, itself or through `**kwargs`."""
    defaults: dict[str, object] = {}
    is_inherited = False
    for base in kind.__mro__:
        if "__init__" in vars(base):
            for name, parameter in inspect.signature(vars(base)["__init__"]).parameters.items():
                is_fixed = is_inherited and parameter.default is parameter.empty  # as `beta` is for F1
                if not is_fixed:
                    defaults.setdefault(name, parameter.default)
            is_inherited |= base.__module__.startswith("torchmetrics.")
    return {name: default for name, default in defaults.items() if name not in _NO_SETTINGS}


def _setting_text(value: Any) -> str | None:
    """Return None for what cannot be compared between members, such as a function."""
    is_texts = isinstance(value, list | tuple) and all(isinstance(each, str) for each in value)
    if value is None or isinstance(value, str) or is_texts:
        return json.dumps(value)
    if not (isinstance(value, int | float | list | tuple | np.ndarray | np.generic) or is_tensor(value)):
        return None
    try:
        numbers = array_of(value)
    except (TypeError, ValueError):
        return None
    if is_tensor(value) and value.is_floating_point():
        mantissa, exponent = np.frexp(numbers)
        numbers = np.ldexp(np.round(np.ldexp(mantissa, _HASHED_BITS)), exponent - _HASHED_BITS)
    return numbers.astype("<f8").tobytes().hex()


def _binning_error(states: Values) -> float:
    """Return how far a binned AUC may be from the exact one, from `confmat` [thresholds, ..., truth, prediction].

    The pairs within one bin count as ties, which is wrong by up to half their share of all pairs. Bins err in either
    direction, so these errors are added in squares. torchmetrics leaves out the curve beyond the outermost thresholds.
    """
    counts = states["confmat"]
    rates = np.sort(counts[..., 1] / np.maximum(counts.sum(-1), 1), axis=0)
    false, true = rates[..., 0], rates[..., 1]
    ties = np.linalg.norm(np.diff(false, axis=0) * np.diff(true, axis=0), axis=0) / 2
    beyond = false[0] * true[0] + 1 - false[-1]
    has_pairs = counts[0].sum(-1).all(-1)
    return float(np.mean((ties + beyond) * has_pairs))
