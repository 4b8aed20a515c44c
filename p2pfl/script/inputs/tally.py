"""Computes a member's values for the sum. Each part is an array with a row for each of a branch's features."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.inputs import FEW_ROWS, Feature, Part
from p2pfl.script.inputs.grids import EXTREME_WORDS, EXTREMES, HISTOGRAM, highest_words, unit_of
from p2pfl.script.inputs.steps import Branch, refused
from p2pfl.script.inputs.table import Floats, Table, is_code, stray_gaps
from p2pfl.script.inputs.text import tally_text

Tally = dict[Part, NDArray[Any]]
"""The part `categories` is flat: the counts of one feature's categories and of all others, then the next feature's."""

_BLOCK_COLUMNS = 64
_BLOCK_ROWS = 1024
"""A block of 0.5 MB stays in the CPU's cache, whether the table is stored by rows or by columns."""
_LARGEST = 1e30


def tally(table: Table, features: Sequence[Feature], branch: Branch) -> Tally:
    """Return the parts that a branch needs. Raises `InvalidConfig` for a value that its steps cannot take."""
    if branch.is_text:
        return tally_text(branch, table.documents(features[0].name))
    parts: Tally = {}
    if branch.needs_numbers:
        groups = [
            _tally_numbers(table, features[first : first + _BLOCK_COLUMNS], branch)
            for first in range(0, len(features), _BLOCK_COLUMNS)
        ]
        parts = {part: np.concatenate([group[part] for group in groups]) for part in groups[0]}
    if "categories" in branch.summed:
        parts["categories"] = np.concatenate([_category_counts(table, each, branch.marker) for each in features])
    return {part: parts[part] for part in branch.summed}


def _category_counts(table: Table, feature: Feature, marker: Any) -> NDArray[np.int64]:
    counts = table.counted(feature.name, marker).values
    if sum(counts.values()) < FEW_ROWS:
        counts = {}
    listed = [counts.get(category, 0) for category in feature.categories or ()]
    return np.array([*listed, sum(counts.values()) - sum(listed)], np.int64)


def _tally_numbers(table: Table, features: Sequence[Feature], branch: Branch) -> Tally:
    summed = branch.summed
    columns = [_shared_numbers(table, feature.name, branch.marker) for feature in features]
    centers = np.array([[feature.center or 0.0] for feature in features])
    units = np.array([[unit_of(feature)] for feature in features])
    low, high = np.full((2, len(features)), np.nan)
    missing, fractions = np.zeros((2, len(features)), np.int64)
    starts = range(0, len(table), _BLOCK_ROWS)
    sums, squares = np.zeros((2, len(features), len(starts)))  # Added pairwise at the end, they keep their digits.
    histogram = np.zeros((len(features), HISTOGRAM.size + 1), np.int64)
    for number, first in enumerate(starts):
        block = _block([column[first : first + _BLOCK_ROWS] for column in columns], features, branch.marker)
        low = np.fmin(low, np.fmin.reduce(block, axis=1))
        high = np.fmax(high, np.fmax.reduce(block, axis=1))
        if (too_large := np.fmax(-low, high) >= _LARGEST).any():
            raise refused(
                f"column {features[too_large.argmax()].name!r} has a value that is infinite or over {_LARGEST:g}; "
                "replace it by numpy.nan"
            )
        if "histogram" in summed:
            fractions |= (np.floor(block) < block).any(axis=1)
            for index, cells in enumerate(HISTOGRAM.cells((block - centers) / units)):
                histogram[index] += np.bincount(cells, minlength=HISTOGRAM.size + 1)
        if "count" in summed:
            is_missing = np.isnan(block)
            missing += np.count_nonzero(is_missing, axis=1)
            block -= centers  # Squares about the center keep their digits.
            np.copyto(block, 0.0, where=is_missing)
            block /= units
            sums[:, number] = block.sum(axis=1)
            squares[:, number] = np.square(block, out=block).sum(axis=1)
    parts: Tally = {"count": len(table) - missing, "missing": missing, "sum": sums.sum(1), "squares": squares.sum(1)}
    parts["histogram"] = histogram[:, :-1]
    parts["fractions"] = fractions | (np.floor(low) < low) | (np.floor(high) < high)
    if "extremes" in summed:
        parts["extremes"] = np.array([_extremes(*each) for each in zip(features, low, high, strict=True)])
    return parts


def _shared_numbers(table: Table, name: str, marker: Any) -> NDArray[Any]:
    """Return a column. If it has only a few values they count as missing, since the totals could show each."""
    column = table.numbers(name)
    if not 0 < len(table.sample(name, marker)) < FEW_ROWS:
        return column
    return np.full(len(column), marker if is_code(marker) else np.nan)


def _block(columns: Sequence[NDArray[Any]], features: Sequence[Feature], marker: Any) -> Floats:
    """Return pieces of columns as rows of float64, with NaN for missing values."""
    block = np.empty((len(columns), len(columns[0])))
    for row, column, feature in zip(block, columns, features, strict=True):
        row[:] = column
        if is_code(marker):
            if np.isnan(row).any():
                raise stray_gaps(feature.name, np.nan, marker)
            row[column == marker] = np.nan
    return block


def _extremes(feature: Feature, low: float, high: float) -> Floats:
    """Return the words of the negated minimum, and of the maximum."""
    if np.isnan(low):
        return np.zeros((2, EXTREME_WORDS))
    center = feature.center or 0.0
    cells = EXTREMES.cells(np.array([center - low, high - center]) / unit_of(feature))
    if np.abs(cells - EXTREMES.half).max() == EXTREMES.half:
        raise refused(
            f"column {feature.name!r} reaches from {low:g} to {high:g}, too far from the job's center {center:g} for "
            "a minimum and maximum; correct its unit or its outliers, or have the job proposed with StandardScaler"
        )
    return np.array([highest_words(int(cell)) for cell in cells])
