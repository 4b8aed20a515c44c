"""P-values and the width of intervals. They are for answers only: their last bits differ between processors."""

import math
from typing import Any


def _special() -> Any:
    """Return `scipy.special`. It is imported late, because a standing peer reads the terms of studies."""
    import scipy.special  # noqa: PLC0415

    return scipy.special


def two_sided_p(statistic: Any, df: float = math.inf) -> Any:
    """Return the two-sided p-value of Student's t with `df` degrees of freedom, or by default of a normal statistic."""
    if df == math.inf:
        return 2 * _special().ndtr(-abs(statistic))
    return 2 * _special().stdtr(df, -abs(statistic))


def chi_squared_p(statistic: Any, df: float) -> Any:
    """Return the upper tail of the chi-squared distribution."""
    return _special().chdtrc(df, statistic)


def f_p(statistic: Any, numerator_df: float, denominator_df: float) -> Any:
    """Return the upper tail of the F distribution."""
    return _special().fdtrc(numerator_df, denominator_df, statistic)


def critical_value(df: float = math.inf) -> float:
    """Return how many standard errors a 95 % interval reaches to each side: by Student's t, or by default 1.96."""
    if df == math.inf:
        return float(_special().ndtri(0.975))
    return float(_special().stdtrit(df, 0.975))
