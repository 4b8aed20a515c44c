"""The figures of a generalized linear model as a whole, as R's `logLik`, `AIC` and `anova` give them."""

import math
from typing import Any, NamedTuple

import numpy as np

from p2pfl.core.study import Array, Sums
from p2pfl.studies.distributions import chi_squared_p, f_p
from p2pfl.studies.fitting.families import GAMMA, LINEAR, POISSON, Family
from p2pfl.studies.fitting.whitening import Weights
from p2pfl.studies.sums import total_of


class Deviances(NamedTuple):
    """The deviance of a model, that of its intercepts alone, and its dispersion if the family has one."""

    fitted: float
    null: float
    dispersion: float


def constant_of(family: Family, y: Array, weights: Weights | None) -> Sums[float]:
    """Return the pooled part of the log likelihood that depends on no parameter."""
    prior = weights.values * weights.mean if weights else np.ones(len(y))
    if family is POISSON:
        counts, place = np.unique(y, return_inverse=True)
        perfect_fits = [count * math.log(count or 1) - count - math.lgamma(count + 1) for count in counts.tolist()]
        own_part = prior @ np.array(perfect_fits)[place]
    elif family is GAMMA:
        own_part = -prior @ np.log(y)
    elif family is LINEAR and weights:
        own_part = np.log(prior).sum() / 2
    else:
        return 0.0
    return float((yield from total_of("constant", own_part)))


def likelihood_figures(
    family: Family, deviance: float, constant: float, rows: int, mean_weight: float, residual_df: int
) -> dict[str, float]:
    """Return the log likelihood and Akaike's criterion, in which a dispersion counts as a parameter."""
    if not family.has_dispersion:
        value = -deviance / 2
    elif deviance <= 0:  # A perfect fit has no greatest likelihood.
        value = math.nan
    elif family is LINEAR:
        value = -rows * (math.log(2 * math.pi * deviance / rows) + 1) / 2
    else:
        total_weight = rows * mean_weight
        shape = total_weight / deviance
        value = total_weight * (shape * math.log(shape) - math.lgamma(shape) - shape - 1 / 2)
    coefficients = rows - residual_df
    parameters = coefficients + 1 if family.has_dispersion else coefficients
    return {"log likelihood": value + constant, "AIC": 2 * (parameters - value - constant)}


def null_test(family: Family, deviances: Deviances, df: int, residual_df: int) -> dict[str, Any]:
    """Return the test against the null model: F if the dispersion is estimated, and else the likelihood ratio."""
    gain = max(deviances.null - deviances.fitted, 0) if df else math.nan
    if not family.has_dispersion:
        return {"likelihood ratio": gain, "df": df, "p": chi_squared_p(gain, df)}
    statistic = gain / df / deviances.dispersion if df and deviances.dispersion else math.nan
    return {"F": statistic, "df": df, "p": f_p(statistic, df, residual_df)}
