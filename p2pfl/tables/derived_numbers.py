"""The operators and functions on numbers that a derived column may use, with the results that they have in R.

A *derived* column is computed from other columns by an expression; `derived.py` evaluates it, and looks each operator
up here. All work on whole columns. True and false are the numbers 1 and 0, and a missing number is nan.
"""

import math
from collections.abc import Callable
from functools import reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.expressions import COMPARISONS

Numbers = NDArray[np.float64]


def truth(is_true: Any, is_missing: NDArray[np.bool_]) -> Numbers:
    """Return truth values as numbers: 1, 0, or nan where missing."""
    return np.where(is_missing, math.nan, is_true)


def chosen(test: Numbers, yes: NDArray[Any], no: NDArray[Any], missing: float) -> NDArray[Any]:
    """Return `ifelse(test, yes, no)`, with the value `missing` where the test is missing."""
    return np.where(np.isnan(test), missing, np.where(test != 0, yes, no))


def _not(x: Numbers) -> Numbers:
    return truth(x == 0, np.isnan(x))


def _and(x: Numbers, y: Numbers) -> Numbers:
    """Return `x & y`. It is false if one side is false, even if the other is missing."""
    one_is_false = (x == 0) | (y == 0)
    return np.where(one_is_false, 0.0, truth(True, np.isnan(x) | np.isnan(y)))


def _or(x: Numbers, y: Numbers) -> Numbers:
    """Return `x | y`. It is true if one side is true, even if the other is missing."""
    one_is_true = (np.abs(x) > 0) | (np.abs(y) > 0)  # `!= 0` would hold for nan, too
    return np.where(one_is_true, 1.0, truth(False, np.isnan(x) | np.isnan(y)))


def _log(x: Numbers, base: Numbers) -> Numbers:
    """Return `log(x, base)`. It is exact for powers of 10 and 2, where log(1000) / log(10) is just below 3."""
    return np.select([base == 10, base == 2], [np.log10(x), np.log2(x)], np.log(x) / np.log(base))


def _round(x: Numbers, digits: Numbers) -> Numbers:
    """Return the nearer of the two neighbors of `x` that have so many decimals, and at a tie the even one.

    Distances are measured from `x` itself: the float 0.15 is nearer to 0.1, although ten times it gives exactly 1.5.
    """
    scale = 10 ** np.floor(digits + 0.5)
    scaled = x * scale
    lower, upper = np.floor(scaled) / scale, np.ceil(scaled) / scale
    to_lower, to_upper = x - lower, upper - x
    even = np.where(np.floor(scaled) % 2 == 0, lower, upper)
    nearest = np.select([to_lower < to_upper, to_upper < to_lower], [lower, upper], even)
    return np.where(np.abs(scaled) >= 2**52, x, nearest)  # So large a float has no fraction to round off.


ARITHMETIC: dict[str, Callable[..., Any]] = {
    "+": np.add,
    "-": np.subtract,
    "*": np.multiply,
    "/": np.divide,
    "^": np.power,
    "%%": np.mod,
    "%/%": np.floor_divide,
    "abs": np.abs,
    "sqrt": np.sqrt,
    "exp": np.exp,
    "log": _log,
    "log1p": np.log1p,
    "log2": np.log2,
    "log10": np.log10,
    "floor": np.floor,
    "ceiling": np.ceil,
    "round": _round,
    "as.numeric": np.positive,
    "as.integer": np.trunc,
    "pmin": lambda *columns: reduce(np.minimum, columns),
    "pmax": lambda *columns: reduce(np.maximum, columns),
    "!": _not,
    "&": _and,
    "|": _or,
}
COMPARE = dict(
    zip(COMPARISONS, (np.equal, np.not_equal, np.less, np.less_equal, np.greater, np.greater_equal), strict=True)
)
