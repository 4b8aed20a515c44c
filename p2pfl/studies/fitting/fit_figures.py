"""The figures of a generalized linear model as a whole, as R's `logLik`, `AIC` and `anova` give them.

The *deviance* is twice the log likelihood by which a model falls short of a perfect fit, at a dispersion of 1. `rows`
counts the rows of all members, and `residual_df` is that number less the estimated coefficients.
"""

import math
from typing import Any, NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, Sums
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
    """Return the part of the log likelihood that depends on no parameter, summed over all members' rows."""
    # `weights.values` were divided by their mean; the likelihood needs the weights as the user gave them.
    row_weights = weights.values * weights.mean if weights else np.ones(len(y))
    if family is POISSON:
        counts, count_of_row = np.unique(y, return_inverse=True)
        # The log probability of each count under a Poisson distribution with that mean; 0 log 0 is 0.
        perfect_fits = [count * math.log(count or 1) - count - math.lgamma(count + 1) for count in counts.tolist()]
        own_part = row_weights @ np.array(perfect_fits)[count_of_row]
    elif family is GAMMA:
        own_part = -row_weights @ np.log(y)
    elif family is LINEAR and weights:
        own_part = np.log(row_weights).sum() / 2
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
    else:  # The gamma family. As in R, its shape is 1 / the mean deviance.
        total_weight = rows * mean_weight
        shape = total_weight / deviance
        value = total_weight * (shape * math.log(shape) - math.lgamma(shape) - shape - 1 / 2)
    coefficients = rows - residual_df
    parameters = coefficients + 1 if family.has_dispersion else coefficients
    return {"log likelihood": value + constant, "AIC": 2 * (parameters - value - constant)}


def null_test(family: Family, deviances: Deviances, df: int, residual_df: int) -> dict[str, Any]:
    """Test the model against its intercepts alone: by F if the dispersion is estimated, else by the likelihood ratio.

    `df` is the number of coefficients beside the intercepts. With none, the statistic is NaN.
    """
    gain = max(deviances.null - deviances.fitted, 0) if df else math.nan
    if not family.has_dispersion:
        return {"likelihood ratio": gain, "df": df, "p": chi_squared_p(gain, df)}
    statistic = gain / df / deviances.dispersion if df and deviances.dispersion else math.nan
    return {"F": statistic, "df": df, "p": f_p(statistic, df, residual_df)}
