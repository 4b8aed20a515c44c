"""Lays out the summaries of columns as the "Table 1" of a paper. Nothing here is summed, or decides what is hidden."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from p2pfl.studies.answer import HIDDEN, Cell, Table, number_text

ALL = "all"
"""The name of the group of all rows."""
QUARTILES = (0.25, 0.5, 0.75)
_MISSING = "  missing"


class NumberSummary(NamedTuple):
    """A number in one group. Each cell is a number, `HIDDEN`, or None if the group has no value."""

    present: Cell
    mean: Cell
    deviation: Cell
    quantiles: Sequence[Cell]

    def missing(self, group_size: int) -> Cell:
        """Return how many rows of the group have no value."""
        return group_size - self.present if isinstance(self.present, int) else HIDDEN


class LevelSummary(NamedTuple):
    """A level of a category in one group: its rows, and their share of the rows with a value. Both may be `HIDDEN`."""

    level: str
    rows: Cell
    share: Any


Summary = NumberSummary | list[LevelSummary]
"""Of one column in one group."""


def percent(share: float) -> str:
    """Return the name of a quantile, such as "25 %"."""
    return f"{100 * share:g} %"


def table_one(
    summaries: Mapping[str, Mapping[str, Summary]], sizes: Mapping[str, int], shares: Sequence[float]
) -> Table:
    """Return a table of texts, with a column for each group.

    Args:
        summaries: by column and group. A column may lack the group `ALL`, which is then hidden.
        sizes: the rows of each group.
        shares: of the quantiles.
    """
    lines = [["rows", *map(number_text, sizes.values())]]
    for name, by_group in summaries.items():
        texts: dict[str, dict[str, str]] = {}  # by the line's label, and by group
        for group, summary in by_group.items():
            if isinstance(summary, NumberSummary):
                labeled = _number_texts(name, summary, sizes[group], shares)
            else:
                labeled = _category_texts(name, summary)
            for label, text in labeled.items():
                texts.setdefault(label, {})[group] = text
        for label, cells in texts.items():
            if label == _MISSING and set(cells.values()) == {"0"}:
                continue
            if any(cells.values()):  # The heading of a category stays empty.
                cells.setdefault(ALL, HIDDEN)
            lines.append([label, *(cells.get(group, "") for group in sizes)])
    return Table("table1", "Table 1", ["", *sizes], lines)


def _number_texts(name: str, summary: NumberSummary, group_size: int, shares: Sequence[float]) -> dict[str, str]:
    texts = {f"{name}, mean (SD)": _text("{} ({})", summary.mean, summary.deviation)}
    if shares == QUARTILES:
        lower, median, upper = summary.quantiles
        texts["  median [quartiles]"] = _text("{} [{}, {}]", median, lower, upper)
    else:
        for share, quantile in zip(shares, summary.quantiles, strict=True):
            texts[f"  {percent(share)}"] = _text("{}", quantile)
    texts[_MISSING] = _text("{}", summary.missing(group_size))
    return texts


def _category_texts(name: str, levels: Sequence[LevelSummary]) -> dict[str, str]:
    texts = {f"{name}, n (% of known)": ""}
    for level, rows, share in levels:
        texts[f"  {level}"] = HIDDEN if rows == HIDDEN else _text("{} ({})", rows, f"{100 * share:.1f}")
    return texts


def _text(form: str, first: Cell, *others: Cell) -> str:
    """Return cells in a form. If the first is hidden or does not exist, that is all that the text says."""
    if first == HIDDEN:
        return HIDDEN
    if first is None:
        return ""
    return form.format(*map(number_text, (first, *others)))
