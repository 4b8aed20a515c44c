"""Measures how well a model of a vertical job predicts weighted rows, whose true targets are `y`.

The *main* metric, by which models are compared, is the AUC for two classes, and R² for a number. KS is the
Kolmogorov-Smirnov distance between the predictions for the two classes.
"""

import math

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.learning.metrics import Ranking

Metrics = dict[str, float | None]
"""`auc`, `ks` and `log_loss` for two classes; `r2` and `rmse` for a number. None where the rows do not define one."""
MIN_PROBABILITY = 1e-15
"""Keeps the log loss finite if a model is certain and wrong."""


def metrics_of(y: Array, predicted: Array, is_logistic: bool, weights: Array | None = None) -> Metrics:
    """Return the metrics of predictions, the main one first. Arrays are [rows]; `weights` are sample weights."""
    if weights is None:
        weights = np.ones(len(y))
    if is_logistic:
        ranking = ranking_of(y, ranks_of(predicted), weights)
        of_true_class = np.where(y == 1, predicted, 1 - predicted)
        log_loss = np.average(-np.log(np.maximum(of_true_class, MIN_PROBABILITY)), weights=weights)
        metrics = {"auc": ranking.auc, "ks": ranking.ks, "log_loss": float(log_loss)}
    else:
        rmse = math.sqrt(np.average((predicted - y) ** 2, weights=weights))
        metrics = {"r2": r_squared(y, predicted, weights), "rmse": rmse}
    return {name: None if math.isnan(value) else value for name, value in metrics.items()}  # JSON has no NaN.


def ranks_of(predicted: Array) -> Array:
    """Return each prediction's place among the distinct ones, from the lowest."""
    _, ranks = np.unique(predicted, return_inverse=True)
    return ranks


def ranking_of(y: Array, ranks: Array, weights: Array) -> Ranking:
    """Return the AUC and KS of weighted rows from `ranks_of` their predictions; NaN unless both classes have weight."""
    ones = np.bincount(ranks, weights * y)
    zeros = np.bincount(ranks, weights * (1 - y))
    if not ones.any() or not zeros.any():
        return Ranking(math.nan, math.nan)
    ones, zeros = ones / ones.sum(), zeros / zeros.sum()  # Each class's share at each rank.
    zeros_below = np.cumsum(zeros) - zeros / 2  # A tie counts half.
    return Ranking(auc=float(ones @ zeros_below), ks=float(np.abs(np.cumsum(ones - zeros)).max()))


def r_squared(y: Array, predicted: Array, weights: Array) -> float:
    """Return the R² of weighted rows; NaN if all that have weight have the same target."""
    if np.ptp(y[weights > 0]) == 0:
        return math.nan
    deviations = y - np.average(y, weights=weights)
    return float(1 - weights @ (predicted - y) ** 2 / (weights @ deviations**2))


def gain(together: Metrics, without: Metrics) -> float | None:
    """Return by how much the main metric is higher `together`; None if it is not defined."""
    main_metric = next(iter(together))
    higher, lower = together[main_metric], without[main_metric]
    return None if higher is None or lower is None else higher - lower
