"""The table of a model's coefficients, with Wald's tests and intervals, and their forest plot."""

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pfl.core.study import Array
from p2pfl.studies.algebra import times
from p2pfl.studies.answer import Table, table_of_columns
from p2pfl.studies.distributions import critical_value, two_sided_p
from p2pfl.studies.plots import Plot, Series

INTERCEPT = "Intercept"


def standard_errors(to_coefficients: Array, covariance: Array) -> Array:
    """Return standard errors, given `to_coefficients` [coefficients, parameters] and the latter's covariance."""
    with np.errstate(all="ignore"):
        return np.asarray(np.sqrt((times(to_coefficients, covariance) * to_coefficients).sum(1)))


@dataclass(frozen=True)
class Coefficients:
    """The coefficients of a model. Each array has an entry for each of `names`.

    Attributes:
        is_estimated: false for a column that is constant or collinear. Its estimate and error are 0, and not shown.
        errors: standard errors.
        df: the degrees of freedom of Student's t; infinite for normal statistics.
        ratio: the name of exp(coefficient), such as "odds ratio"; empty if that has no meaning.
    """

    names: Sequence[str]
    is_estimated: Array
    estimates: Array
    errors: Array
    df: float = math.inf
    ratio: str = ""

    def table(self) -> Table:
        """Return the table "coefficients"."""
        estimates, low, high = self._intervals()
        errors = np.where(self.is_estimated, self.errors, np.nan)
        statistic_name = "z" if self.df == math.inf else "t"
        with np.errstate(all="ignore"):
            statistics = estimates / errors
            columns = {
                "term": self.names,
                "estimate": estimates,
                "error": errors,
                statistic_name: statistics,
                "p": two_sided_p(statistics, self.df),
                "2.5 %": low,
                "97.5 %": high,
            }
            if self.ratio:
                columns |= {self.ratio: np.exp(estimates), "ratio 2.5 %": np.exp(low), "ratio 97.5 %": np.exp(high)}
        return table_of_columns("coefficients", "Coefficients", columns)

    def plot(self) -> Plot:
        """Return the forest plot, without the intercept."""
        estimates, low, high = self._intervals()
        first = 1 if self.names[0] == INTERCEPT else 0
        series = Series("", [*estimates[first:]], low=[*low[first:]], high=[*high[first:]], names=self.names[first:])
        label = f"log of the {self.ratio}" if self.ratio else "estimate"
        return Plot("forest", "Estimates with 95 % intervals", "forest", label, "", [series])

    def notes(self) -> list[str]:
        """Return a note on the columns without an estimate, if there are any."""
        if self.is_estimated.all():
            return []
        left_out = ", ".join(itertools.compress(self.names, ~self.is_estimated))
        return [f"No estimate for {left_out}: constant, or collinear with earlier columns."]

    def _intervals(self) -> tuple[Array, Array, Array]:
        """Return the estimates, and the lower and upper ends of their 95 % intervals; NaN without an estimate."""
        estimates = np.where(self.is_estimated, self.estimates, np.nan)
        with np.errstate(all="ignore"):
            half_widths = critical_value(self.df) * self.errors
            return estimates, estimates - half_widths, estimates + half_widths
