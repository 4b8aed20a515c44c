"""The limits of a noisy regression's numeric columns: how they are chosen, and how its answer names them.

The fit leaves out each row that has a value beyond its column's limits. If such rows are few, the noise hides them, but
they can still move the fit of all rows far outside the intervals. So the intervals are true only of the rows within the
limits, and each table and plot of them says so by itself: a CSV file or a data frame travels without the notes.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array
from p2pfl.studies.answer import Answer, Table
from p2pfl.studies.noisy.gate import Gate
from p2pfl.studies.noisy.survey import Survey, rounded
from p2pfl.studies.plots import Plot

REACH = 6
"""The limits of a numeric column lie at least this many standard deviations from its mean."""
MANY_ROWS = 3000
"""The limits become wider if the number of rows exceeds this multiple of the noise in a count."""
OF_ROWS = "rows in the fit"
"""The heading of the column that names the limits. The R package reads it."""
ALL_LIMITS = "within all listed limits"
"""That column's cell for a coefficient without limits of its own: the intercept, or a level of a category."""


class Limits(NamedTuple):
    """The range of a numeric column within which rows take part in the fit, ends included."""

    low: float
    high: float


def limits_of_columns(gate: Gate, surveyed: Survey) -> dict[str, Limits]:
    """Return limits for each numeric column, as round numbers that include every filled cell of its histogram.

    Args:
        gate: adds the noise to the study's sums.
        surveyed: the study's first noisy sums: the number of rows, and a histogram of each numeric column.
    """
    noise_in_count = gate.multiplier(share=1)  # its standard deviation, if one count had the whole privacy budget
    widening = math.sqrt(max(surveyed.rows / noise_in_count / MANY_ROWS, 1))
    deviations = REACH * widening
    limits = {}
    for name, histogram in surveyed.histograms.items():
        reach = deviations * histogram.spread
        lowest_edge, highest_edge = histogram.ends()
        limits[name] = Limits(
            low=min(lowest_edge, rounded(histogram.center - reach, precision=reach / 10)),
            high=max(highest_edge, rounded(histogram.center + reach, precision=reach / 10)),
        )
    return limits


def is_beyond_limits(numeric: Mapping[str, Array], limits: Mapping[str, Limits], rows: int) -> Array:
    """Return which rows have some value beyond its column's limits, bool [rows]."""
    is_beyond = np.zeros(rows, bool)
    for name, (low, high) in limits.items():
        is_beyond |= (numeric[name] < low) | (numeric[name] > high)
    return is_beyond


def with_limits_named(answer: Answer, limits: Mapping[str, Limits]) -> Answer:
    """Return a regression's answer with the limits in its tables of estimates and tests, its plot, and its notes."""
    if not limits:
        return answer
    ranges = {name: f"{name} in [{low:.15g}, {high:.15g}]" for name, (low, high) in limits.items()}
    notes = [f"The fit is that of the rows with {', '.join(ranges.values())}."]
    return replace(
        answer,
        tables=[_table_with_ranges(table, ranges) for table in answer.tables],
        plots=[_plot_with_ranges(plot, ranges) for plot in answer.plots],
        notes=[*notes, *answer.notes],
    )


def _table_with_ranges(table: Table, ranges: Mapping[str, str]) -> Table:
    """Return a table with the column `OF_ROWS`, if it has estimates or tests. `ranges` has each column's, as text."""
    all_ranges = ", ".join(ranges.values())
    if table.name == "coefficients":
        # All ranges in each line would be too wide to read. So a line has its own, and the title has all.
        table = replace(table, title=f"Coefficients of the rows with {all_ranges}")
        cells = [ranges.get(term, ALL_LIMITS) for term in table["term"]]
    elif table.name in ("contrasts", "tests"):
        cells = [all_ranges] * len(table.rows)
    else:
        return table
    rows = [[*row, cell] for row, cell in zip(table.rows, cells, strict=True)]
    return replace(table, columns=[*table.columns, OF_ROWS], rows=rows)


def _plot_with_ranges(plot: Plot, ranges: Mapping[str, str]) -> Plot:
    """Return the forest plot with each numeric column's range in the place of its name."""
    series = [replace(each, names=[ranges.get(name, name) for name in each.names]) for each in plot.series]
    return replace(plot, title="Estimates with 95 % intervals, of the rows within the limits", series=series)
