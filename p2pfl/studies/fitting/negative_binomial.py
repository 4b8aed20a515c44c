"""Negative binomial regression with the log link, as `glm.nb` of R's MASS: the variance is mean + mean² / theta.

Each member runs this code on its own rows. A function that returns `Sums` is a generator, in which `yield from
add_up(label, ...)` gives the totals of its arguments over all members.

The fit works on *whitened* columns `z`, which have mean 0 and covariance I over all members. Their *parameters* are
converted to the *coefficients* of the user's columns at the end. `eta` is each row's log mean.

`maximum_of`, which is Newton's method, always starts at 0. So the fit has three stages, and each one finds the change
from the one before: a constant rate, Poisson's model, and then the parameters and log theta together.
"""

import math
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.algebra import times, whitening_basis
from p2pfl.studies.disclosure import any_member_has
from p2pfl.studies.fitting.coefficients import INTERCEPT, Coefficients, covariance_of
from p2pfl.studies.fitting.families import LARGEST_EXPONENT, POISSON
from p2pfl.studies.fitting.newton import Maximum, maximum_of
from p2pfl.studies.fitting.whitening import Whitened, to_coefficients_of
from p2pfl.studies.sums import add_up

_COLUMNS, _LOG_THETA = slice(None, -1), -1
"""Where the parameters of the columns are in the joint search, and where log theta is."""
NO_OVERDISPERSION = "the counts vary no more than Poisson's, so theta has no finite estimate; use --family poisson"


class NegativeBinomialFit(NamedTuple):
    """The coefficients, with the intercept first, and the cells of the table "fit"."""

    coefficients: Coefficients
    figures: dict[str, float]


class _Counts:
    """A member's rows: `z` [parameters, rows] with the intercept first, and the outcome `y` [rows]."""

    def __init__(self, z: Array, y: Array) -> None:
        self.z = z
        self.y = y
        # The gamma functions are slow, so they are computed once for each distinct count.
        self._values, self._repeats = np.unique(y, return_counts=True)

    def gamma_terms(self, theta: float) -> tuple[float, float, float]:
        """Return the part of the log likelihood that has gamma functions, and its first two derivatives by theta."""
        from scipy.special import digamma, gammaln, polygamma  # noqa: PLC0415 - slow to load, and only a fit needs it

        shifted = self._values + theta
        value = gammaln(shifted) - gammaln(theta) - gammaln(self._values + 1)
        by_theta = digamma(shifted) - digamma(theta)
        by_theta_twice = polygamma(1, shifted) - polygamma(1, theta)
        return self._repeats @ value, self._repeats @ by_theta, self._repeats @ by_theta_twice

    def likelihood(self, eta: Array, theta: float) -> tuple[float, Array, Array]:
        """Return the log likelihood, its gradient and the observed information. The last parameter is log theta.

        With total = theta + mean and residual = (y - mean) / total, a row adds this to `gamma_terms`:

            log likelihood          (theta + y) log(theta / total) + y (eta - log theta)
            by eta                  theta residual
            by eta twice            -theta mean (theta + y) / total²
            by theta                log(theta / total) - residual
            by theta twice          (mean / theta + residual) / total
            by eta and theta        mean residual / total

        The chain rule turns those by theta into those by log theta. The information is minus the second derivatives.
        """
        z, y = self.z, self.y
        eta = np.minimum(eta, LARGEST_EXPONENT)
        mean = np.exp(eta)
        total = theta + mean
        log_share = -np.log1p(mean / theta)  # log(theta / total)
        residual = (y - mean) / total
        value, by_theta, by_theta_twice = self.gamma_terms(theta)
        value += float((theta + y) @ log_share + y @ (eta - math.log(theta)))
        by_theta += (log_share - residual).sum()
        by_theta_twice += ((mean / theta + residual) / total).sum()

        information = np.empty((len(z) + 1, len(z) + 1))
        information[_COLUMNS, _COLUMNS] = (z * (theta * mean * (theta + y) / total**2)) @ z.T
        information[_COLUMNS, _LOG_THETA] = z @ (-theta * mean * residual / total)
        information[_LOG_THETA, _COLUMNS] = information[_COLUMNS, _LOG_THETA]
        information[_LOG_THETA, _LOG_THETA] = -theta * (theta * by_theta_twice + by_theta)
        gradient = theta * np.r_[z @ residual, by_theta]
        return value, gradient, information


def fit_negative_binomial(
    member: StudyMember, names: Sequence[str], columns: Whitened, y: Array, offset: Array
) -> Sums[NegativeBinomialFit]:
    """Return the coefficients and the theta of greatest likelihood. The search starts at Poisson's model.

    Raises:
        NoAnswer: a coefficient or theta has no finite estimate.
    """
    counts = _Counts(np.vstack([np.ones(len(y)), columns.z]), y)
    to_coefficients = to_coefficients_of(columns)
    all_names = [INTERCEPT, *names]
    log_rate = yield from _log_rate(member, y, offset)

    poisson = yield from maximum_of(member, partial(_poisson, counts, offset + log_rate), all_names, to_coefficients)
    poisson_eta = poisson.parameters @ counts.z + offset + log_rate
    first_theta = yield from _first_theta(y, np.exp(poisson_eta))

    maximum = yield from _joint_maximum(member, counts, poisson_eta, first_theta)
    theta = first_theta * math.exp(maximum.parameters[_LOG_THETA])
    mean = np.exp(maximum.parameters[_COLUMNS] @ counts.z + poisson_eta)
    covariance, deviance = yield from _covariance_and_deviance(counts, mean, theta)

    estimates = times(to_coefficients, poisson.parameters + maximum.parameters[_COLUMNS])
    estimates[0] += log_rate  # The intercept.
    is_estimated = np.r_[True, columns.is_used]
    covariance = covariance_of(to_coefficients, covariance)
    coefficients = Coefficients(all_names, is_estimated, estimates, covariance, ratio=POISSON.ratio)
    wald, df, p = coefficients.joint_test(names)
    figures = {
        "rows": columns.rows,
        "residual df": columns.rows - len(counts.z),
        "deviance": deviance,
        "theta": theta,
        # As in `glm.nb`, the error of theta takes the coefficients as known.
        "error of theta": theta / math.sqrt(np.linalg.inv(maximum.covariance)[_LOG_THETA, _LOG_THETA]),
        "log likelihood": maximum.value,
        "AIC": 2 * (len(maximum.parameters) - maximum.value),
        "Wald": wald,
        "df": df,
        "p": p,
    }
    return NegativeBinomialFit(coefficients, figures)


def _log_rate(member: StudyMember, y: Array, offset: Array) -> Sums[float]:
    """Return the intercept of Poisson's model without columns: the log of the total count over the total exposure."""
    total, exposure = yield from add_up("shift", y.sum(), np.exp(offset).sum())
    if not (yield from any_member_has(member, y > 0)):
        raise NoAnswer("the outcome is 0 in all rows; choose other rows")
    return math.log(total / exposure)


def _first_theta(y: Array, mean: Array) -> Sums[float]:
    """Estimate theta by the method of moments, from each row's `mean` in Poisson's model."""
    # (y - mean)² - y has the expectation mean² / theta. If its total is not positive, Poisson's model fits best.
    excess, squares = yield from add_up("overdispersion", ((y - mean) ** 2 - y).sum(), mean @ mean)
    if excess <= 0:
        raise NoAnswer(NO_OVERDISPERSION)
    return float(squares / excess)


def _poisson(counts: _Counts, offset: Array, parameters: Array) -> Sums[list[Array]]:
    """Return the log likelihood of Poisson's model, its gradient and its information, summed over all members."""
    z = counts.z
    by_row = POISSON.likelihoods(parameters @ z + offset, counts.y)
    return add_up("newton", by_row.value.sum(), z @ by_row.score, (z * by_row.weight) @ z.T)


def _joint_maximum(member: StudyMember, counts: _Counts, poisson_eta: Array, first_theta: float) -> Sums[Maximum]:
    """Return the maximum likelihood. Its parameters are the changes from Poisson's, and log(theta / `first_theta`)."""

    def likelihood(parameters: Array) -> Sums[list[Array]]:
        theta = first_theta * math.exp(np.clip(parameters[_LOG_THETA], -LARGEST_EXPONENT, LARGEST_EXPONENT))
        own = counts.likelihood(parameters[_COLUMNS] @ counts.z + poisson_eta, theta)
        value, gradient, information = yield from add_up("newton", *own)
        # Far from its maximum, the likelihood is not concave in log theta, and Newton's step could go downhill. Raising
        # the curvature to the size of the gradient gives a step uphill, of about 1 at most.
        information[_LOG_THETA, _LOG_THETA] = max(information[_LOG_THETA, _LOG_THETA], abs(gradient[_LOG_THETA]))
        _, is_positive = whitening_basis(information)
        if not is_positive.all():  # Without the mixed derivatives, the matrix is positive definite.
            information[_LOG_THETA, _COLUMNS] = 0
            information[_COLUMNS, _LOG_THETA] = 0
        return [value, gradient, information]

    count = len(counts.z) + 1
    no_names = [""] * count  # Names serve only the message of `NoAnswer`, which is replaced below.
    try:
        return (yield from maximum_of(member, likelihood, no_names, np.eye(count)))
    except NoAnswer as error:  # The coefficients are finite, as Poisson's are. So theta is at fault.
        raise NoAnswer(NO_OVERDISPERSION) from error


def _covariance_and_deviance(counts: _Counts, mean: Array, theta: float) -> Sums[tuple[Array, float]]:
    """Return the inverse of the expected information at a given theta, and the deviance."""
    z, y = counts.z, counts.y
    log_ratios = np.log(np.where(y > 0, y, mean) / mean)  # y log y is 0 at 0.
    own_deviance = 2 * (y @ log_ratios - (y + theta) @ np.log1p((y - mean) / (mean + theta)))
    information, deviance = yield from add_up("expected", (z * (mean * theta / (mean + theta))) @ z.T, own_deviance)
    root, _ = whitening_basis(information)  # The inverse is root @ root.T.
    return times(root, root.T), float(deviance)
