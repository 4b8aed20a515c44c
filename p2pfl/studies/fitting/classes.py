"""Regressions for an outcome with three or more classes: as `multinom` of R's nnet, and as `polr` of MASS.

Both are fitted by Newton's method over all members' rows (`maximum_of`). In each step, every member computes the log
likelihood of its own rows, with its gradient and information matrix, and `add_up` sums these over the members. A
function that returns `Sums[...]` is a generator that yields such sums.

The search works on whitened columns z, which have mean 0 and covariance I (`whitening.py`). Its *parameters* are the
coefficients of z, counted from the model without columns, so that all start at 0. Matrices named `to_...` convert
parameters into coefficients of the user's columns.

Both functions take the `names` of the columns and of the `classes`; the class of each of this member's rows (`labels`,
int [rows]); and the number of all members' rows in each class (`counts`), none of them 0.
"""

import itertools
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, StudyMember, Sums
from p2pfl.studies.algebra import times
from p2pfl.studies.distributions import chi_squared_p
from p2pfl.studies.fitting.coefficients import INTERCEPT, Coefficients, covariance_of
from p2pfl.studies.fitting.newton import Maximum, maximum_of
from p2pfl.studies.fitting.whitening import Whitened, to_coefficients_of
from p2pfl.studies.sums import add_up

IMPOSSIBLE = -1e30
"""The log likelihood of thresholds that are out of order. A step that leads there is halved."""


class ClassFit(NamedTuple):
    """The coefficients of a model, and its figures of fit, such as deviance and AIC."""

    coefficients: Coefficients
    figures: dict[str, float]


def name_in_class(label: str, name: str) -> str:
    """Return the name of a multinomial model's coefficient."""
    return f"{label}: {name}"


def fit_multinomial(
    member: StudyMember, names: Sequence[str], columns: Whitened, classes: Sequence[str], labels: Array, counts: Array
) -> Sums[ClassFit]:
    """Return the coefficients of each class against the first: its intercept, and then those of `names`."""
    others = len(classes) - 1  # Each class but the first has a block of coefficients.
    all_names = [name_in_class(label, name) for label in classes[1:] for name in (INTERCEPT, *names)]
    is_slope = np.tile(np.arange(1 + len(names)) > 0, others)
    to_coefficients = np.kron(np.eye(others), to_coefficients_of(columns))  # one block for each class
    start = np.log(counts[1:] / counts[0])
    ones_and_z = np.vstack([np.ones(len(labels)), columns.z])
    likelihood = partial(_multinomial, ones_and_z, labels, start)
    # `maximum_of` takes the slopes' names and conversion for its error if a slope grows without bound.
    slope_names = list(itertools.compress(all_names, is_slope))
    maximum = yield from maximum_of(member, likelihood, slope_names, to_coefficients[is_slope])

    estimates = times(to_coefficients, maximum.parameters)
    estimates[~is_slope] += start
    is_estimated = np.tile(np.r_[True, columns.is_used], others)  # intercepts, and columns that are not redundant
    covariance = covariance_of(to_coefficients, maximum.covariance)
    coefficients = Coefficients(all_names, is_estimated, estimates, covariance, ratio="odds ratio")
    return ClassFit(coefficients, _figures(maximum, columns.rows, others))


def _multinomial(z: Array, labels: Array, start: Array, parameters: Array) -> Sums[list[Array]]:
    """Return the pooled log likelihood, its gradient and its information.

    Args:
        z: the intercept and the whitened columns, [width, rows].
        labels: each row's class.
        start: the log-odds of each class but the first in the model without columns, [others].
        parameters: the changes from there, `width` for each of the others in turn.
    """
    others, width = len(start), len(z)
    of_first_class = np.zeros((1, len(labels)))
    logits = np.r_[of_first_class, parameters.reshape(others, width) @ z + start[:, None]]  # [classes, rows]
    logits -= logits.max(0)
    odds = np.exp(logits)
    totals = odds.sum(0)
    value = logits[labels, np.arange(len(labels))].sum() - np.log(totals).sum()
    chances = odds[1:] / totals  # [others, rows]
    is_in_class = labels == np.arange(1, others + 1)[:, None]
    gradient = (is_in_class - chances) @ z.T

    information = np.empty((others, width, others, width))
    for one, other in itertools.combinations_with_replacement(range(others), 2):
        weights = chances[one] * (1 - chances[one]) if one == other else -chances[one] * chances[other]
        block = (z * weights) @ z.T
        information[one, :, other] = block
        information[other, :, one] = block.T
    return add_up("newton", value, gradient.ravel(), information.reshape(gradient.size, gradient.size))


def fit_ordinal(
    member: StudyMember, names: Sequence[str], columns: Whitened, classes: Sequence[str], labels: Array, counts: Array
) -> Sums[tuple[ClassFit, Coefficients]]:
    """Return the model of proportional odds (McCullagh 1980), and its thresholds.

    logit P(class <= k) is threshold k less the sum of the coefficients times the columns.
    """
    cuts = len(classes) - 1  # the number of thresholds
    rows_below = counts.cumsum()[:-1]
    start = np.log(rows_below / (counts.sum() - rows_below))  # the thresholds of the model without columns
    # The parameters are the changes of the thresholds from `start`, and then the slopes of the whitened columns.
    to_slopes = np.c_[np.zeros((len(names), cuts)), columns.basis]
    # Whitening has subtracted the columns' means, so means times slopes is added back to each threshold.
    to_thresholds = np.eye(cuts, to_slopes.shape[1]) + times(columns.means, to_slopes)
    by_class = [columns.z[:, labels == label] for label in range(len(classes))]
    maximum = yield from maximum_of(member, partial(_ordinal, by_class, start), names, to_slopes)

    slopes = times(to_slopes, maximum.parameters)
    covariance = covariance_of(to_slopes, maximum.covariance)
    coefficients = Coefficients(names, columns.is_used, slopes, covariance, ratio="odds ratio")
    thresholds = Coefficients(
        names=[f"{lower}|{upper}" for lower, upper in itertools.pairwise(classes)],
        is_estimated=np.ones(cuts, bool),
        estimates=times(to_thresholds, maximum.parameters) + start,
        covariance=covariance_of(to_thresholds, maximum.covariance),
    )
    return ClassFit(coefficients, _figures(maximum, columns.rows, cuts)), thresholds


def _ordinal(by_class: Sequence[Array], start: Array, parameters: Array) -> Sums[list[Array]]:
    """Return the pooled likelihood, given the columns of each class's rows. The thresholds are the first parameters.

    Let s be a row's score, slopes times columns, and let its class lie between the thresholds a < b. Its chance is

        logistic(b - s) - logistic(a - s) = logistic(b - s) * logistic(s - a) * (1 - exp(a - b))

    The product is used, because the difference loses digits for extreme scores. The first and the last class have only
    one threshold, and so only one factor. The logarithms of the factors are added up with their derivatives.
    """
    cuts = len(start)
    thresholds = start + parameters[:cuts]
    slopes = slice(cuts, None)
    gradient = np.zeros(len(parameters))
    information = np.zeros((len(parameters), len(parameters)))
    gaps = np.diff(thresholds)
    if (gaps <= 1e-12).any():
        return add_up("newton", IMPOSSIBLE, gradient, information)

    # The two logistic factors: each threshold has the rows of one class just below it, and those of one just above.
    value = 0.0
    for cut in range(cuts):
        just_below, just_above = by_class[cut], by_class[cut + 1]
        for z, side in ((just_below, 1), (just_above, -1)):
            margin = side * (thresholds[cut] - parameters[slopes] @ z)
            log_chance = -np.logaddexp(0, -margin)  # log(logistic(margin))
            # By the margin, log_chance has the derivative 1 - chance, and the second derivative -weights.
            complement = np.exp(log_chance - margin)  # 1 - chance
            weights = complement * np.exp(log_chance)
            value += log_chance.sum()
            gradient[cut] += side * complement.sum()
            gradient[slopes] -= side * (z @ complement)
            information[cut, cut] += weights.sum()
            information[cut, slopes] -= z @ weights
            information[slopes, slopes] += (z * weights) @ z.T
    information[slopes, :cuts] = information[:cuts, slopes].T

    # The third factor, which only the classes between two thresholds have.
    rows_between = np.array([z.shape[1] for z in by_class[1:-1]])
    factors = -np.expm1(-gaps)  # 1 - exp(a - b) of each such class
    value += float(rows_between @ np.log(factors))
    gradient_by_gap = rows_between * np.exp(-gaps) / factors
    information_by_gap = rows_between * np.exp(-gaps) / factors**2
    to_gaps = np.diff(np.eye(cuts), axis=0)  # gaps = to_gaps @ thresholds, for the chain rule
    gradient[:cuts] += gradient_by_gap @ to_gaps
    information[:cuts, :cuts] += (to_gaps.T * information_by_gap) @ to_gaps
    return add_up("newton", value, gradient, information)


def _figures(maximum: Maximum, rows: int, intercepts: int) -> dict[str, float]:
    parameters = len(maximum.parameters)
    statistic = max(2 * (maximum.value - maximum.null_value), 0)
    df = parameters - intercepts
    return {
        "rows": rows,
        "residual df": rows - parameters,
        "deviance": -2 * maximum.value,
        "null deviance": -2 * maximum.null_value,
        "log likelihood": maximum.value,
        "AIC": 2 * (parameters - maximum.value),
        "likelihood ratio": statistic,
        "df": df,
        "p": chi_squared_p(statistic, df),
    }
