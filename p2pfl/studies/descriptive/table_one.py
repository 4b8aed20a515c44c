"""Lays out the summaries of the data's columns as the "Table 1" of a paper, with the groups of rows side by side.

                                  all             treated         control         SMD
    age, mean (SD)                54.1 (12.3)     55.0 (12.0)     53.2 (12.5)     0.147
    sex, n (% of known)                                                           0.040
      female                      510 (51.0)      260 (52.0)      250 (50.0)

The caller has computed the summaries already. It has also put the text `HIDDEN` in place of each figure that would
reveal too few rows. This file only formats them.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from p2pfl.studies.answer import HIDDEN, Cell, Table, number_text, rough_text

ALL = "all"
"""The name of the group of all rows."""
QUARTILES = (0.25, 0.5, 0.75)
MAX_DECIMALS = 8


class _Line(NamedTuple):
    """The key of a line in the table. The label alone is not unique, because a category's level may have any name."""

    kind: Literal["heading", "mean", "quantile", "level"]
    label: str


class Noisy(float):
    """A figure with noise, of which the table shows only the digits that its standard `error` allows."""

    __slots__ = ("error",)
    error: float

    @classmethod
    def of(cls, value: Cell, error: Cell) -> Cell:
        """Return the value as it is if it is no number, or has no known error."""
        if not (isinstance(value, float) and isinstance(error, float) and error > 0):
            return value
        noisy = cls(value)
        noisy.error = error
        return noisy


class NumberSummary(NamedTuple):
    """The summary of a numeric column in one group. `present` counts the rows that have a value.

    Each cell is a number, `HIDDEN`, or None if the group has no value.
    """

    present: Cell
    mean: Cell
    deviation: Cell
    quantiles: Sequence[Cell]


class LevelSummary(NamedTuple):
    """A level of a category in one group: its rows, and their share of the rows with a value. Both may be `HIDDEN`."""

    level: str
    rows: Cell
    share: Any


class CategorySummary(NamedTuple):
    """A categorical column in one group: how many rows have a value, which may be `HIDDEN`, and its levels."""

    present: Cell
    levels: list[LevelSummary]


Summary = NumberSummary | CategorySummary
"""Of one column in one group."""


def missing(summary: Summary, group_size: int) -> Cell:
    """Return how many rows of the group have no value."""
    return group_size - summary.present if isinstance(summary.present, int) else HIDDEN


def percent(share: float) -> str:
    """Return the name of a quantile, such as "25 %"."""
    return f"{100 * share:g} %"


def table_one(
    summaries: Mapping[str, Mapping[str, Summary]],
    sizes: Mapping[str, int],
    probabilities: Sequence[float],
    differences: Table | None,
) -> Table:
    """Return a table of texts, with a column for each group, and one for their standardized differences.

    Args:
        summaries: by the data's column, then by group. Where the group `ALL` is absent, its figures show as hidden.
        sizes: the number of rows of each group, `ALL` among them.
        probabilities: the probabilities of the quantiles in the summaries, such as `QUARTILES`.
        differences: the standardized mean differences (SMD) between the groups, if there are groups. Its rows are
            (column, level, difference), where the level None stands for the whole column.
    """
    head = ["", *sizes]
    lines = [["rows", *map(number_text, sizes.values())]]
    first_lines = {}
    for name, by_group in summaries.items():
        first_lines[name] = len(lines)
        lines += _lines_of(name, by_group, sizes, probabilities)
    if differences:
        head.append("SMD")
        # The difference of a column stands in its first line. Those of single levels are not shown.
        smd_by_line = {}
        for name, level, difference in differences.rows:
            if level is None:
                smd_by_line[first_lines[name]] = _rounded(difference, 3)
        lines = [[*line, smd_by_line.get(number, "")] for number, line in enumerate(lines)]
    return Table("table1", "Table 1", head, lines)


def _lines_of(
    name: str, by_group: Mapping[str, Summary], sizes: Mapping[str, int], probabilities: Sequence[float]
) -> list[list[str]]:
    """Return the table's lines for the column `name`. Each has a label, and then a text for each group."""
    lines = []
    for line, text_by_group in _texts_by_line(name, by_group, probabilities).items():
        cells = []
        for group in sizes:
            if line.kind == "heading":
                cells.append("")
            elif group in text_by_group:
                cells.append(text_by_group[group])
            elif group in by_group:  # The group has no row of this level, which happens to the level "(other)".
                cells.append("0 (0.0)")
            else:  # The summary of `ALL` is hidden.
                cells.append(HIDDEN)
        lines.append([line.label, *cells])
    missing_rows = {group: missing(summary, sizes[group]) for group, summary in by_group.items()}
    if any(missing_rows.values()):
        lines.append(["  missing", *(number_text(missing_rows.get(group, HIDDEN)) for group in sizes)])
    return lines


def _texts_by_line(
    name: str, by_group: Mapping[str, Summary], probabilities: Sequence[float]
) -> dict[_Line, dict[str, str]]:
    """Format the summaries of the column `name`; return the texts by line and group."""
    texts: dict[_Line, dict[str, str]] = {}
    decimals = _decimals(by_group.values())
    for group, summary in by_group.items():
        if isinstance(summary, NumberSummary):
            of_group = _number_texts(name, summary, probabilities, decimals)
        else:
            of_group = _category_texts(name, summary)
        for line, text in of_group.items():
            texts.setdefault(line, {})[group] = text
    return texts


def _decimals(summaries: Iterable[Summary]) -> int:
    """Return the decimals for all numbers of a column: three significant digits of its least deviation above 0."""
    deviations = [summary.deviation for summary in summaries if isinstance(summary, NumberSummary)]
    least = min((each for each in deviations if isinstance(each, float) and each > 0), default=1.0)
    exponent = math.floor(math.log10(least))  # 1 for 12.3, which needs 1 decimal; -1 for 0.123, which needs 3
    return max(2 - exponent, 0)


def _number_texts(name: str, summary: NumberSummary, probabilities: Sequence[float], decimals: int) -> dict[_Line, str]:
    # "0.00 (1.25)" rightly reads as a small mean. But "0.00 (0.00)" would wrongly say that all rows have the value 0.
    mean = _rounded(summary.mean, decimals) if summary.deviation else _rounded_but_not_to_zero(summary.mean, decimals)
    deviation = _rounded(summary.deviation, decimals)
    quantiles = [_rounded_but_not_to_zero(cell, decimals) for cell in summary.quantiles]
    texts = {_Line("mean", f"{name}, mean (SD)"): _text("{} ({})", mean, deviation)}
    if probabilities == QUARTILES:
        lower, median, upper = quantiles
        texts[_Line("quantile", "  median [quartiles]")] = _text("{} [{}, {}]", median, lower, upper)
    else:
        for share, quantile in zip(probabilities, quantiles, strict=True):
            texts[_Line("quantile", f"  {percent(share)}")] = quantile
    return texts


def _category_texts(name: str, summary: CategorySummary) -> dict[_Line, str]:
    texts = {_Line("heading", f"{name}, n (% of known)"): ""}
    for level, rows, share in summary.levels:
        count = _rounded_but_not_to_zero(rows, 0 if isinstance(rows, int) else 1)
        texts[_Line("level", f"  {level}")] = f"{count} ({_per_cent(share)})" if isinstance(share, float) else count
    return texts


def _per_cent(share: float) -> str:
    return rough_text(100 * share, 100 * share.error) if isinstance(share, Noisy) else f"{100 * share:.1f}"


def _rounded_but_not_to_zero(cell: Cell, decimals: int) -> str:
    """Return a cell as `_rounded` does, but with more digits if it would become 0, as a skewed column's median may."""
    would_become_zero = isinstance(cell, float) and cell != 0 and round(cell, decimals) == 0
    return number_text(cell) if would_become_zero and not isinstance(cell, Noisy) else _rounded(cell, decimals)


def _rounded(cell: Cell, decimals: int) -> str:
    """Return a cell with so many decimals. A number that would need very many digits gets an exponent."""
    if cell is None or isinstance(cell, str):
        return number_text(cell)
    if isinstance(cell, Noisy):
        return rough_text(cell, cell.error)
    if math.isnan(cell):
        return ""
    if decimals > MAX_DECIMALS or abs(cell) >= 1e15:
        return number_text(cell)
    return f"{cell:z,.{decimals}f}"


def _text(form: str, first: str, *others: str) -> str:
    """Fill the texts into the template `form`. If the first text is hidden or empty, return only that one."""
    return first if first in (HIDDEN, "") else form.format(first, *others)
