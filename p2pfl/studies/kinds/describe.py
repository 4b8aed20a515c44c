"""Counts, means and quantiles: the "Table 1" of a paper."""

import itertools
import math
from typing import Annotated, Any

import numpy as np
from pydantic import Field

from p2pfl.core.study import Array, StudyMember, SumRequest, Sums
from p2pfl.crypto.small_cells import few
from p2pfl.studies.answer import HIDDEN, Answer, Table, number_text, shown
from p2pfl.studies.pooled import add_up, counts_shown, few_differ, moments, parts_hidden
from p2pfl.studies.rows import Rows, count
from p2pfl.studies.study import Names, Needs, Study

ALL, QUARTILES = "all", (0.25, 0.5, 0.75)
Share = Annotated[float, Field(gt=0, lt=1)]
Found = dict[tuple[str, str], list[list[Any]]]
"""By column and group: one row for a number, and one for each level of a category."""


class Describe(Study):
    """Describe columns: counts, means, deviations and quantiles of numbers, and the shares of values."""

    kind = "describe"
    reveals = "counts, also of missing values, means, deviations and quantiles. A quantile is some row's own value"
    compares_groups = True

    columns: Annotated[Names, Field(description="The columns. Default: all but keys and free text.")] = ()
    quantiles: Annotated[tuple[Share, ...], Field(max_length=99, strict=False, description="Shares.")] = QUARTILES

    def needs(self) -> Needs:
        """See `Study`."""
        return Needs(self.columns)

    def subject(self) -> str:
        """See `Study`."""
        return f"Description of {len(self.columns)} column{'s' * (len(self.columns) > 1)}"

    def compute(self, seat: StudyMember, rows: Rows) -> Sums[Answer]:
        """See `Study`."""
        groups, notes = (yield from self.groups(seat, rows)) if self.by else ({}, [])
        groups = {f"{self.by} = {level}": own for level, own in groups.items()}
        # What is small among all rows is hidden in each group, untested. "0, hidden" would show the judge's group.
        present = np.array([len(rows[name].present()) for name in self.columns], np.int64)
        is_rare = dict(zip(self.columns, (yield from few(seat, present)).tolist(), strict=True))
        wholes = {name: rows[name].counts() * (not is_rare[name]) for name in self.columns if rows[name].levels}
        masks = [np.full(len(each), is_rare[name]) for name, each in wholes.items()]
        rare = dict(zip(wholes, (yield from parts_hidden(seat, [*wholes.values()], masks)), strict=True))
        wanted = {(name, group): groups[group] for group in groups for name in self.columns}
        tested = [name for name in self.columns if groups and not rows[name].levels]
        flat = {*itertools.compress(tested, (yield from few_differ(seat, [rows[name].present() for name in tested])))}
        found = yield from self._describe(seat, wanted, rare, is_rare, flat)
        # The whole less its open parts would be the hidden ones.
        closed = {name for (name, _), lines in found.items() if any(HIDDEN in line[:3] for line in lines)}
        if not notes:
            wanted = {(name, ALL): rows for name in self.columns if name not in closed}
            found |= yield from self._describe(seat, wanted, rare, is_rare, flat)
            groups[ALL] = rows
        sizes = dict(
            zip(groups, (yield SumRequest("rows", np.array([*map(count, groups.values())]))).tolist(), strict=True)
        )
        numbers, levels = [], []
        for name, group in [(name, group) for name in self.columns for group in groups if (name, group) in found]:
            lines = found[name, group]
            if rows[name].levels:
                levels += [[name, group, *line] for line in lines]
            else:
                present = lines[0][0]
                numbers.append(
                    [name, group, present, HIDDEN if present == HIDDEN else sizes[group] - present, *lines[0][1:]]
                )
        if any(HIDDEN in line for lines in found.values() for line in lines):
            notes.append(f"Hidden: what fewer than {seat.min_rows} rows decide, and what would give that away.")
        if numbers and seat.members > 1 and seat.min_rows > 1:
            notes.append(f"A quantile among a member's {seat.min_rows - 1} outermost values can be off by some ranks.")
        head = ["column", "group", "count", "missing", "mean", "deviation", *map(_percent, self.quantiles)]
        tables = [
            Table("numbers", "Numbers", head, numbers, is_shown=False),
            Table("levels", "Categories", ["column", "group", "level", "count", "share"], levels, is_shown=False),
        ]
        return Answer([self._table_one(sizes, numbers, levels), *(each for each in tables if each.rows)], notes)

    def _describe(
        self,
        seat: StudyMember,
        wanted: dict[tuple[str, str], Rows],
        rare: dict[str, Array],
        is_rare: dict[str, bool],
        flat: set[str],
    ) -> Sums[Found]:
        numbers = {key: rows[key[0]] for key, rows in wanted.items() if not rows[key[0]].levels}
        samples = [np.zeros(0) if is_rare[column.name] else column.present() for column in numbers.values()]
        each = yield from moments(seat, samples, self.quantiles, [name in flat for name, _ in numbers])
        found: Found = {}
        for key, present, mean, variance, quantiles in zip(numbers, *each, strict=True):
            rows = -1 if is_rare[key[0]] else present
            values = [HIDDEN if rows and math.isnan(value) else value for value in (mean, variance**0.5, *quantiles)]
            found[key] = [[shown(rows), *(values if rows else [None] * len(values))]]
        categories = {key: rows[key[0]] for key, rows in wanted.items() if key not in numbers}
        wholes = [column.counts() * (not is_rare[column.name]) for column in categories.values()]
        totals = yield from counts_shown(seat, np.array([whole.sum() for whole in wholes], np.int64))
        # Below a small total, a hidden level beside empty ones would show the value of its rows.
        closed = [rare[name] | (total < 0) for (name, _), total in zip(categories, totals, strict=True)]
        own = [whole * (total >= 0) for whole, total in zip(wholes, totals, strict=True)]
        hidden = yield from parts_hidden(seat, own, closed)
        parts = yield from add_up("counts", *map(np.where, hidden, [0] * len(own), own), kind=np.int64)
        for (key, column), total, counts, is_hidden in zip(categories.items(), totals, parts, hidden, strict=True):
            cells = zip(column.levels, np.where(is_hidden, -1, counts), strict=True)
            found[key] = [[level, shown(n), HIDDEN if n < 0 else n / max(total, 1)] for level, n in cells]
            if found[key][-1][1] == 0:
                found[key].pop()  # No value is unlisted.
        return found

    def _table_one(self, sizes: dict[str, int], numbers: list[list[Any]], levels: list[list[Any]]) -> Table:
        lines: dict[str, dict[str, dict[str, str]]] = {name: {} for name in self.columns}

        def put(name: str, group: str, line: str, form: str, *cells: Any) -> None:
            text = HIDDEN if cells[0] == HIDDEN else "" if cells[0] is None else form.format(*map(number_text, cells))
            lines[name].setdefault(line, {})[group] = text

        for name, group, _, missing, mean, deviation, *quantiles in numbers:
            put(name, group, f"{name}, mean (SD)", "{} ({})", mean, deviation)
            if self.quantiles == QUARTILES:
                put(name, group, "  median [quartiles]", "{} [{}, {}]", quantiles[1], quantiles[0], quantiles[2])
            for share, value in zip(self.quantiles, quantiles, strict=True) if self.quantiles != QUARTILES else ():
                put(name, group, f"  {_percent(share)}", "{}", value)
            put(name, group, "  missing", "{}", missing)
        for name, group, level, rows, share in levels:
            put(name, group, f"{name}, n (% of known)", "", None)
            put(name, group, f"  {level}", "{} ({})", rows, share if share == HIDDEN else f"{100 * share:.1f}")
        body = [
            [line, *(cells.get(group, HIDDEN if any(cells.values()) and group == ALL else "") for group in sizes)]
            for each in lines.values()
            for line, cells in each.items()
            if line != "  missing" or set(cells.values()) != {"0"}
        ]
        return Table("table1", "Table 1", ["", *sizes], [["rows", *map(number_text, sizes.values())], *body])


def _percent(share: float) -> str:
    return f"{100 * share:g} %"
