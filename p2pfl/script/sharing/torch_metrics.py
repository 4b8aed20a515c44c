"""Reads the states of a torchmetrics object, and computes it from other states.

torchmetrics has no public way to tell how a state is reduced, or to compute without the other ranks. All uses of its
private attributes are in this file.
"""

import copy
import gc
import hashlib
import json
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from operator import attrgetter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.annotations import signature_of
from p2pfl.core.metric_kinds import can_judge
from p2pfl.core.metrics import Mode
from p2pfl.node.jobs.training.script.values import Values
from p2pfl.script.model.leaves import is_instance
from p2pfl.script.sharing.binned_curves import closed, extreme
from p2pfl.script.sharing.metric_kinds import Additive, Local, results_of
from p2pfl.script.sharing.numbers import array_of, is_tensor
from p2pfl.script.warning import Mistake

MAX_BINNING_ERROR = 0.01
COARSE = Mistake(
    "coarse-thresholds",
    "{name!r} may be off by more than 0.01, because positive and negative examples lie between the same two "
    "thresholds, or beyond all",
    "use thresholds=2049 or more, and spread the scores, as with logits.asinh().sigmoid() for logits.sigmoid()",
)
_OPEN = Mistake(
    "open-curve",
    "{name!r} may be off by more than 0.01, because it wraps a metric that ignores the scores beyond its thresholds",
    "return that metric itself, or give it thresholds=None",
)
_MISSING_CLASS = Mistake(
    "missing-class",
    "{name!r} is undefined for a class without positive or without negative examples, but counts it all the same",
    "validate on examples of every class, or read only the metric over all members",
)
_CURVES = ("BinaryPrecisionRecallCurve", "MulticlassPrecisionRecallCurve", "MultilabelPrecisionRecallCurve")
"""The base classes of all metrics with `thresholds=`."""
_KEPT_AS: dict[str, Callable[[Any], object]] = {
    "tokenize": lambda metric: metric.tokenizer.tokenize_fn.__name__.removeprefix("_tokenize_"),
    "window_size": attrgetter("ws"),
    "antialias": attrgetter("inception.use_antialias"),
    "regressor_dataset": attrgetter("model.regressor_dataset"),
    "average": attrgetter("average2"),
}
"""Where some metrics keep an argument, in place of an attribute of its name."""
_NO_SETTINGS = {"validate_args", "device", "state_name", "num_classes", "num_labels", "num_outputs"}
"""Arguments that change no result, or that the states' shapes show."""
_HASHED_BITS = 13
"""Of each threshold. Machines may differ in the last bits of `sigmoid`; those of `thresholds=2049` are exact."""


def is_metric(value: object) -> bool:
    """Return whether a value is a `torchmetrics.Metric`."""
    return is_instance(value, "torchmetrics", "Metric")


def is_collection(value: object) -> bool:
    """Return whether a value is a `torchmetrics.MetricCollection`."""
    return is_instance(value, "torchmetrics", "MetricCollection")


def live_objects() -> list[Any]:
    """Return this process's collections, and its metrics other than wrappers. No metric knows its collection."""
    if (library := sys.modules.get("torchmetrics")) is None:
        return []
    update = library.SumMetric().update.__code__  # Each metric wraps its `update` in a function with this code.
    referrers = gc.get_referrers(update, library.MetricCollection, *library.MetricCollection.__subclasses__())
    owners = (getattr(getattr(each, "__wrapped__", None), "__self__", each) for each in referrers)
    # A constructor that has failed leaves an object without these attributes.
    return [each for each in owners if (is_metric(each) and hasattr(each, "_defaults")) or hasattr(each, "_groups")]


def read_metric(metric: Any) -> Additive | Local:
    """Return a metric as it is now. An `Additive` stays valid when the object is reset."""
    states = _sums_of(metric)
    if not states:
        reason = f"is a {type(metric).__name__}, whose states cannot be added up; {_advice(metric)}"
        doubts = map(_doubt_of_wrapped, filter(_is_binned, with_inner(metric)))
        return Local(partial(_compute_itself, metric), reason, next(filter(None, doubts), None), _direction(metric))
    is_one_sum = sum(state.size for state in states.values()) == 1  # Such as a number of errors, which may well be 0.
    is_empty = not any(state.any() for state in states.values()) and not (is_one_sum and metric._update_count)
    twin = _copy_on_cpu(metric)
    read = Additive(type(metric).__name__, states, partial(_compute, twin), is_empty, _settings_hash(metric))
    read = replace(read, better=_direction(metric))
    if not any(map(_is_binned, with_inner(metric))):
        return read
    binned = _Binned(twin)
    return replace(read, compute=binned.compute, doubt=binned.doubt)


def _direction(metric: Any) -> Mode | None:
    """Return what the object says, unless its class is one-sided, as a `BinaryRecall` is under any name."""
    if metric.higher_is_better is None or not can_judge(type(metric).__name__):
        return None
    return "max" if metric.higher_is_better else "min"


def with_inner(metric: Any) -> Iterator[Any]:
    """Yield a metric, and those that it wraps."""
    return filter(is_metric, metric.modules())


def _sums_of(metric: Any) -> Values:
    """Return the states that hold data; none unless all of them are sums."""
    # `ClasswiseWrapper` shows the states of its inner metric as its own. Other wrappers do not.
    if any(each._defaults is not metric._defaults for each in with_inner(metric)):
        return {}
    sums = (sys.modules["torchmetrics.utilities.data"].dim_zero_sum, sys.modules["torch"].sum)
    states = {}
    for name, default in metric._defaults.items():
        if is_tensor(default) and metric._reductions[name] in sums:
            states[name] = array_of(getattr(metric, name))
        elif _holds_data(metric, name):
            return {}
    return states


def _holds_data(metric: Any, name: str) -> bool:
    """Return False for a list that is not in use, and for an argument that is kept as a state, as `data_range` is."""
    state = getattr(metric, name)
    default = metric._defaults[name]
    if not is_tensor(default):
        return len(state) > 0
    kind: Any = type(metric)
    return name not in _arguments_of(kind) or not np.array_equal(array_of(state), array_of(default))


def _advice(metric: Any) -> str:
    if getattr(metric, "thresholds", ()) is None:
        return "give it thresholds=2049"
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
    for each in with_inner(twin):
        vars(each).update(_computed=None, _update_count=1)
        vars(each).update({name: sys.modules["torch"].tensor(state, device="cpu") for name, state in states.items()})
    return twin.compute()


def _settings_hash(metric: Any) -> str | None:
    """Hash the arguments that are not the defaults, so that a release with one more argument has the same hash."""
    settings = {}
    for each in with_inner(metric):
        if each is not metric:
            settings["inner"] = type(each).__name__
        kind: Any = type(each)
        for name, default in _arguments_of(kind).items():
            text = _setting_text(_argument(each, name, default))
            if text is not None and text != _setting_text(default):
                settings[name] = text
    return hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest() if settings else None


def _argument(metric: Any, name: str, default: object) -> object:
    """Return the value that a metric was made with; the default if it has not kept that."""
    with suppress(KeyError, AttributeError):
        return _KEPT_AS[name](metric)
    return getattr(metric, name, getattr(getattr(metric, "tokenizer", None), name, default))


@cache
def _arguments_of(kind: type) -> dict[str, object]:
    """Return the default of each argument that a class takes, itself or through `**kwargs`."""
    defaults: dict[str, object] = {}
    is_inherited = False
    for base in kind.__mro__:
        if "__init__" in vars(base):
            for name, parameter in signature_of(vars(base)["__init__"]).parameters.items():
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
    except TypeError, ValueError:
        return None
    if is_tensor(value) and value.is_floating_point():
        mantissa, exponent = np.frexp(numbers)
        numbers = np.ldexp(np.round(np.ldexp(mantissa, _HASHED_BITS)), exponent - _HASHED_BITS)
    return numbers.astype("<f8").tobytes().hex()


def _is_binned(metric: Any) -> bool:
    is_curve = any(is_instance(metric, "torchmetrics.classification", name) for name in _CURVES)
    return is_curve and metric.thresholds is not None


class _Binned:
    """Computes a metric with `thresholds=` on its closed curve. The states that members add up stay as they are."""

    def __init__(self, twin: Any) -> None:
        self._twin = twin
        self._thresholds = array_of(twin.thresholds)

    def compute(self, states: Values) -> Any:
        return _compute(self._twin, self._closed(states))

    def doubt(self, states: Values) -> Mistake | None:
        try:
            with warnings.catch_warnings(action="ignore"):
                return self._doubt(self._closed(states))
        except RuntimeError, TypeError, ValueError, LookupError:  # A subclass may take no other thresholds.
            return COARSE

    def _doubt(self, states: Values) -> Mistake | None:
        """Compare the metric with those of the best and the worst order of the examples within each bin."""
        counts = states["confmat"]
        shown = _figures(_compute_from(self._twin, states))
        if not shown.size:
            return None
        average = _argument(self._twin, "average", None)
        if average == "micro" and counts.ndim == 4:  # All labels make one curve.
            counts = counts.sum(1, keepdims=True)
        if average != "weighted" and not counts[0].sum(-1).all():
            return _MISSING_CLASS
        for higher, is_tied in ((0, False), (1, False), (1, True)):
            finer = extreme(counts, higher, is_tied=is_tied)
            bound = _compute_from(self._twin, {**states, "confmat": finer, "thresholds": np.zeros(len(finer))})
            if _are_far(shown, _figures(bound)):
                return COARSE
        return None

    def _closed(self, states: Values) -> Values:
        thresholds, counts = closed(self._thresholds, states["confmat"])
        return {**states, "confmat": counts, "thresholds": thresholds}


def _doubt_of_wrapped(metric: Any) -> Mistake | None:
    """Judge a binned metric inside a wrapper, which computes it on the open curve."""
    if not metric.update_count or not (states := _sums_of(metric)):
        return None
    binned = _Binned(_copy_on_cpu(metric))
    if _are_far(_figures(_compute(_copy_on_cpu(metric), states)), _figures(binned.compute(states))):
        return _OPEN
    return binned.doubt(states)


def _figures(result: Any) -> NDArray[Any]:
    """Return a result's numbers. A pair ends with a threshold, and a triple is a curve, whose points are exact."""
    if isinstance(result, tuple):
        result = result[0] if len(result) == 2 else ()
    return np.array([number for part in results_of("", result).values() for number in part.flat])


def _are_far(figures: NDArray[Any], others: NDArray[Any]) -> bool:
    return figures.shape == others.shape and bool((np.abs(figures - others) > MAX_BINNING_ERROR).any())
