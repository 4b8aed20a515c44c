"""Recognizes dates among numbers: 20240702, as databases write it, and 45475, as spreadsheets count days."""

import numpy as np
from numpy.typing import NDArray

DATES_NOTE = "dates are read as years, 2024-07-02 as 2024.5"
FIRST_YEAR, LAST_YEAR = 1900, 2100
FEWEST = 10
"""So many numbers that are all possible dates are dates. A guess; for fewer, the charter's range decides."""
_EPOCH = np.datetime64("1899-12-30")
"""Day 0 of Excel, for dates from March 1900 on (ECMA-376, part 1, 18.17.4.1)."""
_LAST_DAY = float((np.datetime64(f"{LAST_YEAR}-01-01") - _EPOCH).astype(int))
LARGEST_YEAR = 2200
"""In a column of dates, larger numbers count days. As days, smaller ones would be before 1907."""


def are_dates(values: NDArray[np.float64], span: tuple[float, float] | None) -> bool:
    """Return whether numbers are dates, where neither the charter nor the member says so.

    Args:
        values: float64 [rows]; nan where there is none.
        span: the charter's range of the column. Numbers of days are recognized only if it is one of years.
    """
    present = values[~np.isnan(values)]
    has_years = span is not None and span[0] >= FIRST_YEAR and span[1] <= LAST_YEAR
    if not len(present) or (span is not None and not has_years) or present.min() <= LAST_YEAR:
        return False
    if present.min() > FIRST_YEAR * 10_000 and present.max() < (LAST_YEAR + 1) * 10_000:
        return (has_years or len(present) >= FEWEST) and not np.isnan(_from_digits(present)).any()
    return has_years and present.max() < _LAST_DAY


def as_years(values: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return each number of a column of dates as a year with its fraction, or nan. A year stays as it is."""
    is_year = (values <= LARGEST_YEAR) | (np.floor(values) == 9999)  # the usual year of "never"
    years = np.where(is_year, values, np.nan)
    days, digits = ~is_year & (values < _LAST_DAY), (values >= 10**7) & (values < 10**8)
    years[days] = _years(_EPOCH + np.floor(values[days]).astype("timedelta64[D]"))
    years[digits] = _from_digits(values[digits])
    return years


def _from_digits(values: NDArray[np.float64]) -> NDArray[np.float64]:
    digits = values.astype(np.int64)
    month, day = digits // 100 % 100, digits % 100
    months = ((digits // 10_000 - 1970) * 12 + month - 1).astype("datetime64[M]")
    days = months.astype("datetime64[D]") + (day - 1).astype("timedelta64[D]")
    is_valid = (digits == values) & (month >= 1) & (month <= 12) & (days.astype("datetime64[M]") == months)
    return np.where(is_valid, _years(days), np.nan)


def _years(days: NDArray[np.datetime64]) -> NDArray[np.float64]:
    years = days.astype("datetime64[Y]")
    start, end = years.astype("datetime64[D]"), (years + 1).astype("datetime64[D]")
    part: NDArray[np.float64] = (days - start).astype(np.float64) / (end - start).astype(np.float64)
    return years.astype(np.float64) + 1970 + part
