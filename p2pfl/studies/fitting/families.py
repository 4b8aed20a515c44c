"""The families of generalized linear models (McCullagh and Nelder 1989). Nothing here knows of members or sums.

`eta` is each row's linear predictor with its offset, and `y` its outcome; both are float64 [rows].
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np

from p2pfl.mpc.study import Array

LARGEST_EXPONENT = 50
"""Exponents are capped here, so that `exp` stays small enough to be summed. The fit halves a step that goes so far."""


class RowLikelihoods(NamedTuple):
    """Each row's log likelihood and its derivatives, float64 [rows], for a dispersion of 1.

    Attributes:
        value: its log likelihood less that of a perfect fit. The deviance is -2 times their sum.
        score: the derivative of `value` by eta.
        weight: the second derivative, with its sign turned.
    """

    value: Array
    score: Array
    weight: Array


def _linear(eta: Array, y: Array) -> RowLikelihoods:
    residual = y - eta
    return RowLikelihoods(-(residual**2) / 2, residual, np.ones(len(y)))


def _logistic(eta: Array, y: Array) -> RowLikelihoods:
    # Written with the odds of the less likely class, which are at most 1, so that nothing overflows.
    odds = np.exp(-np.abs(eta))
    likelier_chance = 1 / (1 + odds)
    mean = np.where(eta >= 0, likelier_chance, odds * likelier_chance)
    value = y * eta - np.maximum(eta, 0) - np.log1p(odds)  # y eta - log(1 + exp(eta))
    return RowLikelihoods(value, y - mean, odds * likelier_chance * likelier_chance)


def _poisson(eta: Array, y: Array) -> RowLikelihoods:
    eta = np.minimum(eta, LARGEST_EXPONENT)
    mean = np.exp(eta)
    # The log likelihood is y eta - mean, and that of a perfect fit is y log y - y, where 0 log 0 counts as 0.
    log_y = np.log(np.where(y > 0, y, 1))
    return RowLikelihoods(y * (eta - log_y + 1) - mean, y - mean, mean)


def _gamma(eta: Array, y: Array) -> RowLikelihoods:
    # The log likelihood is -eta - y / mean, and that of a perfect fit is -log y - 1.
    y_over_mean = y * np.exp(np.minimum(-eta, LARGEST_EXPONENT))
    return RowLikelihoods(np.log(y) - eta - y_over_mean + 1, y_over_mean - 1, y_over_mean)


@dataclass(frozen=True)
class Family:
    """A distribution of the outcome with its link.

    The last two attributes serve the privacy checks, and not the fit. In the first step of a fit all coefficients are
    0, so eta is just the offset. An extreme offset can then let one row dominate a sum, and so expose it. Depending on
    the family, the offset does that through the row's outcome, or through its weight.

    Attributes:
        likelihoods: computes the rows' log likelihoods and derivatives from eta and y.
        ratio: what exp(coefficient) is called; empty if that has no meaning.
        has_dispersion: whether the dispersion is estimated from the residuals. Otherwise it is 1.
        net_outcome: computes from y and the offset the outcome as it enters the first step, such as y - offset.
        first_log_weights: computes from the offset roughly the log of each row's weight in the first step.
    """

    likelihoods: Callable[[Array, Array], RowLikelihoods]
    link: Literal["identity", "logit", "log"]
    ratio: str
    has_dispersion: bool
    net_outcome: Callable[[Array, Array], Array]
    first_log_weights: Callable[[Array], Array]


LINEAR = Family(
    _linear,
    link="identity",
    ratio="",
    has_dispersion=True,
    net_outcome=lambda y, offset: y - offset,
    first_log_weights=np.zeros_like,
)
LOGISTIC = Family(
    _logistic,
    link="logit",
    ratio="odds ratio",
    has_dispersion=False,
    net_outcome=lambda y, _: y,
    first_log_weights=lambda offset: -abs(offset),
)
POISSON = Family(
    _poisson,
    link="log",
    ratio="rate ratio",
    has_dispersion=False,
    net_outcome=lambda y, _: y,
    first_log_weights=lambda offset: offset,
)
GAMMA = Family(
    _gamma,
    link="log",
    ratio="ratio of means",
    has_dispersion=True,
    net_outcome=lambda y, offset: y * np.exp(-offset),
    first_log_weights=np.zeros_like,
)
FAMILIES = {"linear": LINEAR, "logistic": LOGISTIC, "poisson": POISSON, "gamma": GAMMA}
