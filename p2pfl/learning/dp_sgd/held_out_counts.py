"""The counts of an evaluation with DP: what one held-out row adds to them, and the metrics of their noisy total.

A row adds 1 to a table, and 0.4 to the pair of cells that names the table's form. It divides the 0.4 within that pair:

    form             the table                                   the pair divides by
    2 classes        class by band of the logit                  the predicted risk
    3 to 100         class by predicted class                    whether the prediction is right
    any other        the clipped loss, and the rest of the clip  whether the loss was clipped

So the vector has one length in every job, and the total says how to read it. A member without rows need not know the
model's outputs, and no row decides where another is counted. The pairs cost 8% more noise. No torch.
"""

import math
from bisect import bisect_left
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.terms import ExampleTerms
from p2pfl.core.terms.shared import EXAMPLES, HELD_OUT_CLASSES, INTERVAL_SUFFIX
from p2pfl.crypto.masking.gaussian import Gaussian, Integers
from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS, add_noise

Reals = NDArray[np.float64]
Cells = dict[int, int]
"""What one row adds, by place in the vector."""

_IN_TABLE = 60_000
_IN_PAIR = 24_000
SENSITIVITY = math.ceil(math.hypot(_IN_TABLE, _IN_PAIR))
"""The largest L2 norm of a row's cells."""
_TABLE_START = 2 * HELD_OUT_CLASSES
_EDGES = (-6, -5, -4, -3.5, -3, -2.5, -2, -1.5, -1, -0.5, 0, 0.5, 1, 2, 3.5)
"""The logits between the bands. A guess, which favors rare outcomes."""
_BANDS = len(_EDGES) + 1
_Z = 1.96
_CLEAR = 4.5
"""A form's pair must be so many deviations above 0. Noise alone lifts one of 100 that far in 3 of 10,000 jobs."""
_CERTAIN = 5.5
"""The same for a second form, which voids the metrics: 2 of a million jobs."""


def binary_cells(logit: float, *, is_positive: bool) -> Cells:
    risk = (1 + math.tanh(logit / 2)) / 2
    return _pair(2, risk) | {_TABLE_START + int(is_positive) * _BANDS + bisect_left(_EDGES, logit): _IN_TABLE}


def class_cells(classes: int, label: int, predicted: int) -> Cells:
    return _pair(classes, float(label == predicted)) | {_TABLE_START + label * classes + predicted: _IN_TABLE}


def loss_cells(loss: float, clip: float) -> Cells:
    return _pair(1, float(not 0 <= loss <= clip)) | _divided(_TABLE_START, _IN_TABLE, loss / clip)


def _pair(classes: int, share: float) -> Cells:
    return _divided(2 * (classes - 1), _IN_PAIR, share)


def _divided(place: int, amount: int, share: float) -> Cells:
    if math.isnan(share):
        raise ValueError("the model's output or the loss is not a number")
    part = round(amount * min(max(share, 0.0), 1.0))
    return {place: amount - part, place + 1: part}


def noisy_counts(counts: Integers, terms: ExampleTerms, gaussian: Gaussian) -> Integers:
    """Return one member's counts with the whole noise, which may make them negative. See `add_noise`."""
    scale = CLIP_UNITS // SENSITIVITY
    in_counts = terms.model_copy(update={"clip": CLIP_UNITS / scale})
    total = counts * scale
    unit = add_noise(total, gaussian.take(len(total)), in_counts)
    return np.rint(total * unit).astype(np.int64)


class _Estimate(NamedTuple):
    """A value between 0 and 1, with its 95% interval."""

    value: float = math.nan
    low: float = 0.0
    high: float = 1.0


class _Table(NamedTuple):
    """Numbers of rows, and the standard deviation of the noise in each."""

    counts: Reals
    deviation: float

    def estimate(self, value: float, gradient: Reals) -> _Estimate:
        """Give a function of the cells' shares an interval, by the delta method, for noise and sampling together."""
        of_sampling = max(0.0, float((gradient**2 * self.counts).sum()))
        # Without a least deviation, a model that is right for all of a few rows would seem certain.
        of_noise = max(1.0, self.deviation) ** 2 * float((gradient**2).sum())
        error = _Z * math.sqrt(of_sampling + of_noise)
        center = min(max(value, 0.0), 1.0)
        return _Estimate(center, max(center - error, 0.0), min(center + error, 1.0))

    def has_rows(self, weights: Reals) -> bool:
        """Return whether a weighted sum is far enough above its noise to divide by it."""
        return bool((weights * self.counts).sum() > 3 * self.deviation * np.linalg.norm(weights))

    def ratio(self, above: Reals, below: Reals) -> _Estimate:
        """Return the ratio of two weighted sums of the cells."""
        if not self.has_rows(below):
            return _Estimate()
        divisor = float((below * self.counts).sum())
        value = float((above * self.counts).sum()) / divisor
        return self.estimate(value, (above - value * below) / divisor)

    def second_share(self) -> _Estimate:
        return self.ratio(np.array([0.0, 1.0]), np.ones(2))


def metrics_of(total: Integers, terms: ExampleTerms, members: int) -> dict[str, NDArray[Any]]:
    """Return the metrics and intervals of a total with so many members' noise; only `examples`, as nan, if it drowns.

    Negative cells count as they are, since raising them to 0 would bias all sums. Only results are clamped.
    """
    deviation = terms.noise * SENSITIVITY * math.sqrt(members)
    pairs = total[:_TABLE_START].reshape(-1, 2) / _IN_PAIR
    classes = int(pairs.sum(1).argmax()) + 1
    pair = _Table(pairs[classes - 1], deviation / _IN_PAIR)
    rows = float(pair.counts.sum())
    rows_deviation = pair.deviation * math.sqrt(2)
    if rows <= _CLEAR * rows_deviation:
        return {EXAMPLES: np.array(math.nan)}
    if (forms := (pairs.sum(1) > _CERTAIN * rows_deviation).sum()) > 1:  # Their tables lie in the same cells.
        return {EXAMPLES: np.array(math.nan), "kinds_of_rows": np.array(forms)}
    shape = {1: (2,), 2: (2, _BANDS)}.get(classes, (classes, classes))
    table = _Table(total[_TABLE_START:][: math.prod(shape)].reshape(shape) / _IN_TABLE, deviation / _IN_TABLE)
    results: dict[str, NDArray[Any]] = {}
    if classes == 1:
        loss = _Estimate(*(terms.clip * each for each in table.second_share()))
        estimates = {"clipped_loss": loss, "share_clipped": pair.second_share()}
    elif classes == 2:
        estimates = _binary_estimates(table) | {"predicted_rate": pair.second_share()}
        results["calibration"] = _calibration(table)
    else:
        estimates = {"accuracy": pair.second_share(), "macro_f1": _macro_f1(table)}
        results["confusion"] = np.rint(table.counts.clip(0)).astype(np.int64)
    for name, (value, *interval) in estimates.items():
        results |= {name: np.array(value), name + INTERVAL_SUFFIX: np.array(interval)}
    rows_interval = np.array([round(rows + side * _Z * rows_deviation) for side in (-1, 1)])
    return results | {EXAMPLES: np.array(round(rows)), EXAMPLES + INTERVAL_SUFFIX: rows_interval}


def _binary_estimates(table: _Table) -> dict[str, _Estimate]:
    every = np.ones((2, _BANDS))
    positive = np.outer([0.0, 1.0], np.ones(_BANDS))
    predicted = np.outer(np.ones(2), np.arange(_BANDS) > _EDGES.index(0))
    has_both_classes = table.has_rows(positive) and table.has_rows(every - positive)
    return {
        "accuracy": table.ratio(every - abs(positive - predicted), every),
        "auc": _auc(table) if has_both_classes else _Estimate(),
        "f1": table.ratio(2 * positive * predicted, positive + predicted),
        "observed_rate": table.ratio(positive, every),
    }


def _auc(table: _Table) -> _Estimate:
    """Count a pair of rows within one band as half right, which understates a good model.

    The interval also covers the case that such pairs are ordered as well as all others.
    """
    negatives, positives = table.counts
    ordered = np.triu(np.ones((_BANDS, _BANDS)), 1)

    def with_ties(weight: float) -> _Estimate:
        right = ordered + weight / 2 * np.eye(_BANDS)
        compared = right + right.T
        pairs = float(negatives @ compared @ positives)
        if pairs <= 0:
            return _Estimate()
        value = float(negatives @ right @ positives) / pairs
        centered = (right - value * compared) / pairs
        return table.estimate(value, np.stack([centered @ positives, negatives @ centered]))

    tied, untied = with_ties(1), with_ties(0)
    return _Estimate(tied.value, min(tied.low, untied.low), max(tied.high, untied.high))


def _calibration(table: _Table) -> Reals:
    """Return each band's lowest and highest risk, and its observed rate with the interval, [bands, 5]."""
    risks = [0.0, *(1 / (1 + math.exp(-edge)) for edge in _EDGES), 1.0]
    observed = [_Table(band, table.deviation).second_share() for band in table.counts.T]
    return np.column_stack([risks[:-1], risks[1:], observed])


def _macro_f1(table: _Table) -> _Estimate:
    sizes = table.counts.sum(0) + table.counts.sum(1)
    if sizes.min() <= 3 * table.deviation * math.sqrt(2 * len(sizes) + 2):
        return _Estimate()
    scores = 2 * table.counts.diagonal() / sizes
    gradient = np.diag(2 / sizes) - np.add.outer(scores / sizes, scores / sizes)
    return table.estimate(float(scores.mean()), gradient / len(sizes))
