"""Cells such as `<0.2` or `>90`, by which a laboratory says that a value is beyond what it can measure.

They are no missing values: leaving them out would drop exactly the lowest or the highest rows.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.arrow import is_text, matches
from p2pfl.tables.read_options import setting

A_LIMIT = "a limit such as <0.2"
_BELOW = r"^\s*(?:<=?|[≤\x{FF1C}])\s*[.,]?\d"
_LIMIT = r"^\s*(?:[<>]=?|[≤≥\x{FF1C}\x{FF1E}])\s*([.,]?\d[\d.,]*)\s*$"


def are_limits(cells: Any) -> NDArray[np.bool_]:
    """Return which cells of an Arrow array are a number after a sign of comparison."""
    return matches(cells, _LIMIT) if is_text(cells) else np.zeros(len(cells), np.bool_)


def without_signs(cells: Any, rule: str | None) -> Any:
    """Return the cells with each limit as its number, if the member has chosen a `rule`."""
    import pyarrow.compute as pc  # noqa: PLC0415 - takes a while to load, and few commands read tables

    return pc.replace_substring_regex(cells, _LIMIT, r"\1") if rule and is_text(cells) else cells


def limit_factors(cells: Any, rule: str | None) -> NDArray[np.float64] | float:
    """Return by what to multiply the number of each cell: a half for one below a limit, if the `rule` says so."""
    return np.where(matches(cells, _BELOW), 0.5, 1.0) if rule == "half" and is_text(cells) else 1.0


def advice_on_limits(name: str) -> str:
    """Return how to have the limits in a column read as numbers."""
    half = setting(name, "limits", '"half"')
    return f'to read <0.2 as 0.1 and >90 as 90, set {half}; "limit" reads <0.2 as 0.2. Empty cells would bias results'
