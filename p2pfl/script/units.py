"""Measures in which unit a copy's main metric is, if the script may have scaled its targets by `secure_sum`.

A baseline's totals are its own, and a federated copy's are those of all. A model whose parameters are 0 ignores its
inputs, so its error is equal in both copies unless their targets differ.
"""

import math
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from types import FrameType
from typing import NamedTuple, Protocol

import numpy as np

from p2pfl.core.gain import gain_of
from p2pfl.core.metrics import Mode
from p2pfl.script.model.weights import Weights

_TOLERANCE = 1e-5
_SCORE_WITH_UNIT = re.compile("psnr|lik|neg|minus|^-|reward", re.IGNORECASE)


class Measuring(Protocol):
    """What a trial needs of a script's `Evaluation`, which has the methods' descriptions."""

    def measure(self) -> Mapping[str, float]: ...

    def modes_of(self, names: Iterable[str]) -> Mapping[str, Mode]: ...


class Unit(NamedTuple):
    """What shows the unit of a `metric`.

    Attributes:
        initial, constant: its values for the initial model, and for one whose parameters are 0; NaN if that fails.
        is_restored: whether `evaluate=` calls a transformer's `inverse_transform`, and so has the target's own unit.
    """

    metric: str
    initial: float
    constant: float = math.nan
    is_restored: bool = False

    def equals(self, other: Unit) -> bool:
        """Return whether two copies with the same held-out rows are known to have one unit."""
        pairs = ((self.initial, other.initial), (self.constant, other.constant))
        is_equal = any(math.isclose(*pair, rel_tol=_TOLERANCE) for pair in pairs)
        return is_equal or (self.is_restored and other.is_restored)


def metric_with_unit(metrics: Mapping[str, float], modes: Mapping[str, Mode]) -> str | None:
    """Return the metric by which rows are compared, unless it is a score such as accuracy or R², which has no unit."""
    gain = gain_of(metrics, metrics, modes)
    if gain is None or gain.full is not None:
        return None
    return gain.metric if gain.mode == "min" or _SCORE_WITH_UNIT.search(gain.metric) else None


def measure_unit(metric: str, initial: float, weights: Weights, measure: Callable[[], Mapping[str, float]]) -> Unit:
    """Evaluate the model once with parameters of 0, and give it its own back."""
    tensors = weights.read(weights.parameters_among(weights.shapes(), guess=True))
    own = {key: replace(each, data=each.data.copy()) for key, each in tensors.items()}
    called: set[str] = set()

    def note_call(frame: FrameType, *_: object) -> None:
        called.add(frame.f_code.co_name)

    weights.write({key: replace(each, data=np.zeros_like(each.data)) for key, each in own.items()})
    profiler = sys.getprofile()
    sys.setprofile(note_call)
    try:
        constant = measure().get(metric, math.nan)
    except Exception:  # noqa: BLE001 - the script's code, which need not cope with such a model
        constant = math.nan
    finally:
        sys.setprofile(profiler)
        weights.write(own)
    return Unit(metric, initial, constant, "inverse_transform" in called)


def other_unit_text(metric: str) -> str:
    """Return why a baseline's metric is not compared with the federation's, and what to do."""
    return (
        f"{metric} may be in two units, because local-only scales by its own totals of secure_sum, and the federation "
        'by those of all; let evaluate= also return a score without a unit, such as "r2" or "accuracy"'
    )
