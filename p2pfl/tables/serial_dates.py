"""Recognizes dates among numbers: 20240702, as databases write it, and 45475, as spreadsheets count days."""

import numpy as np
from numpy.typing import NDArray

DATES_NOTE = "dates are read as years, 2024-07-02 as 2024.5"
FIRST_YEAR, LAST_YEAR = 1900, 2100
FEWEST = 10
"""So many numbers that are all possible dates are dates. A guess; for fewer, the charter's range decides."""
_EPOCH = np.datetime64("1899-12-30")
"""Day 0 of Excel, for dates from March 1900 on (ECMA-376, part 1, 18.17.4.1)."""


def as_years(values: NDArray[np.float64], span: tuple[float, float] | None) -> NDArray[np.float64] | None:
    """Return numbers as years with a fraction if they are dates, or None.

    Args:
        values: float64 [rows]; nan where there is none.
        span: the charter's range of the column. Numbers of days are recognized only if it is one of years.
    """
    present = values[~np.isnan(values)]
    has_years = span is not None and span[0] >= FIRST_YEAR and span[1] <= LAST_YEAR
    if not len(present) or (span is not None and not has_years) or present.min() <= LAST_YEAR:
        return None
    if present.min() > FIRST_YEAR * 10_000 and present.max() < (LAST_YEAR + 1) * 10_000:
        days = _from_digits(present)
        if days is None or (len(present) < FEWEST and not has_years):
            return None
    elif has_years and present.max() < float((np.datetime64(f"{LAST_YEAR}-01-01") - _EPOCH).astype(int)):
        days = _EPOCH + np.floor(present).astype("timedelta64[D]")
    else:
        return None
    found = np.full(len(values), np.nan)
    found[~np.isnan(values)] = _years(days)
    return found


def _from_digits(values: NDArray[np.float64]) -> NDArray[np.datetime64] | None:
    digits = values.astype(np.int64)
    month, day = digits // 100 % 100, digits % 100
    if (digits != values).any() or (month < 1).any() or (month > 12).any() or (day < 1).any():
        return None
    months = (digits // 10_000 - 1970).astype("datetime64[Y]").astype("datetime64[M]") + (month - 1).astype(
        "timedelta64[M]"
    )
    days: NDArray[np.datetime64] = months.astype("datetime64[D]") + (day - 1).astype("timedelta64[D]")
    return days if (days.astype("datetime64[M]") == months).all() else None


def _years(days: NDArray[np.datetime64]) -> NDArray[np.float64]:
    years = days.astype("datetime64[Y]")
    start, end = years.astype("datetime64[D]"), (years + 1).astype("datetime64[D]")
    part: NDArray[np.float64] = (days - start).astype(np.float64) / (end - start).astype(np.float64)
    return years.astype(np.float64) + 1970 + part
