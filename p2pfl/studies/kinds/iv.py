"""Weights of evidence and information values (Siddiqi 2006, "Credit Risk Scorecards", chapter 6)."""

import itertools
import math
from collections.abc import Sequence
from typing import Annotated, NamedTuple

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.crypto.small_cells import has_rows
from p2pfl.studies.answer import Answer, Table
from p2pfl.studies.fitted import ENDLESS, Finite, Part
from p2pfl.studies.plots import Plot, Series
from p2pfl.studies.pooled import add_up, counts_shown, joined, merge_until_enough, quantile_cuts, split_like, sums_by
from p2pfl.studies.rows import Column, Rows
from p2pfl.studies.study import MAX_COLUMNS, Name, Names, Needs, Positive, Study

Cuts = Annotated[tuple[Finite, ...], Field(min_length=1, max_length=100, strict=False)]


class Bins(NamedTuple):
    """The bins of a column.

    Attributes:
        parts: each bin's indicator, by its label. A last one without rows holds what no member has.
        counts: the pooled rows without and with the event, [bins, 2].
        slots: the bin of each own row.
    """

    parts: dict[str, Part]
    counts: Array
    weights: Array
    value: float
    slots: Array


class InformationValue(Study):
    """Bin columns against a binary target, and give their weights of evidence and information values."""

    kind = "iv"
    reveals = "the rows with and without the event in each bin of each column. A bin ends at some row's own value"

    target: Annotated[Name, Field(description="The outcome, with two values.")]
    positive: Positive = ""
    columns: Annotated[Names, Field(description="The columns. Default: all but keys and free text.")] = ()
    bins: Annotated[int, Field(ge=2, le=100, description="Bins of a number before they join to be monotone.")] = 20
    cuts: Annotated[
        dict[Name, Cuts], Field(max_length=MAX_COLUMNS, description="Given bins, each from its cut on: COLUMN=30,50.")
    ] = Field(default_factory=dict)

    def needs(self) -> Needs:
        """See `Study`."""
        if self.target in self.columns:
            raise InvalidConfig(f"{self.target!r} is the target; remove it from --columns")
        if self.columns and (unknown := sorted(set(self.cuts) - set(self.columns))):
            raise InvalidConfig(f"--cuts: {unknown[0]!r} is not among the study's columns; correct the name")
        return Needs(self.columns, complete=(self.target,), outcomes=(self.target,))

    def subject(self) -> str:
        """See `Study`."""
        return f"Information values for {self.target}"

    def expressions(self) -> tuple[str, ...]:
        """Return those of any study, and the cuts."""
        cuts = (f"{name}={','.join(f'{cut:.15g}' for cut in each)}" for name, each in self.cuts.items())
        return *super().expressions(), *cuts

    def check(self, rows: Rows) -> None:
        """See `Study`."""
        rows[self.target].labels(self.positive)
        if texts := [name for name in self.cuts if rows[name].levels]:
            raise InvalidConfig(f"--cuts: column {texts[0]!r} is a category; remove its cuts")

    def binned(self, seat: StudyMember, rows: Rows) -> Sums[dict[str, Bins]]:
        """Return the bins of each column, those with the highest information value first."""
        label = rows[self.target].labels(self.positive).astype(int)
        if ((yield from counts_shown(seat, np.bincount(label, minlength=2))) <= 0).any():
            raise NoAnswer(f"too few rows have one of the two values of {self.target!r}; choose other rows")
        columns = [rows[name] for name in self.columns]
        free = {each.name: each.present() for each in columns if not each.levels and each.name not in self.cuts}
        present = yield from counts_shown(seat, np.array([len(each) for each in free.values()], np.int64))
        found = yield from quantile_cuts(
            seat, [*free.values()], present, np.clip(present // seat.min_rows, 2, self.bins)
        )
        cuts = dict(zip(free, found, strict=True)) | {name: np.unique(each) for name, each in self.cuts.items()}
        edges = [
            np.r_[-ENDLESS, cuts[c.name], ENDLESS] if c.name in cuts else np.arange(len(c.levels) + 1.0)
            for c in columns
        ]
        # Missing values sort last, and so have the cell after all others.
        slots = [edge.searchsorted(each.values, "right") - 1 for edge, each in zip(edges, columns, strict=True)]
        own = [
            np.bincount(2 * s + label, minlength=2 * len(e)).reshape(-1, 2) for s, e in zip(slots, edges, strict=True)
        ]
        sizes = [each.sum(1) for each in own]
        filled = split_like((yield from has_rows(seat, joined(sizes))), sizes)
        own = [each[is_filled] for each, is_filled in zip(own, filled, strict=True)]
        # From the end, so that few missing values join the last bin, but a small last bin does not join many of them.
        groups = [each[-1] - each[::-1] for each in (yield from merge_until_enough(seat, [o[::-1] for o in own]))]
        totals = yield from add_up("bins", *map(sums_by, groups, own), kind=np.int64)
        bins = {
            column.name: _bins(column, *each, is_monotone=column.name in free)
            for column, *each in zip(columns, edges, slots, filled, groups, totals, strict=True)
        }
        return dict(sorted(bins.items(), key=lambda item: -round(item[1].value, 9)))

    def compute(self, seat: StudyMember, rows: Rows) -> Sums[Answer]:
        """See `Study`."""
        return self.answer_of(seat, rows, (yield from self.binned(seat, rows)))

    def answer_of(self, seat: StudyMember, rows: Rows, found: dict[str, Bins]) -> Answer:
        """Return the tables and the plot of bins."""
        lines, stability, series = [], [], []
        for name, (parts, counts, weights, _, slots) in found.items():
            filled = [each for each in zip(parts, counts.tolist(), weights, strict=True) if any(each[1])]
            lines += [
                [name, label, good + bad, bad, bad / (good + bad), weight] for label, (good, bad), weight in filled
            ]
            series.append(Series(name, [weight for *_, weight in filled], names=[label for label, *_ in filled]))
            own, pooled = np.bincount(slots, minlength=len(filled)) + 0.5, counts[: len(filled)].sum(1) + 0.5
            own, pooled = own / own.sum(), pooled / pooled.sum()
            stability.append([seat.name, name, (own - pooled) @ np.log(own / pooled) if len(slots) else None])
        values = [[name, each.value, int(each.counts.any(1).sum())] for name, each in found.items()]
        tables = [
            Table("values", "Information values", ["column", "IV", "bins"], values),
            Table("bins", "Bins", ["column", "bin", "rows", "events", "rate", "WoE"], lines),
            Table("stability", "Own rows against all", ["member", "column", "PSI"], stability, False, is_own=True),
        ]
        event = f"{self.target} = {rows[self.target].event(self.positive)}"
        notes = [f"The event is {event}; WoE is ln(share of the others / share of the events)."]
        notes.append("Bins with too few rows or events have joined their neighbors.")
        return Answer(tables, notes, [Plot("evidence", "Weights of evidence", "bars", "WoE", "", series)])


def _bins(
    column: Column, edges: Array, slots: Array, filled: Array, group: Array, counts: Array, *, is_monotone: bool
) -> Bins:
    """Return the final bins, given each filled cell's group and the groups' pooled counts."""
    ordered = group[: len(group) - filled[-1]].max(initial=-1) + 1  # The groups that have numbers.
    finals = [np.arange(len(counts))]
    if is_monotone:
        rest = ordered + np.arange(len(counts) - ordered)
        finals = [np.unique(np.r_[_monotone(counts[:ordered], sign), rest], return_inverse=True)[1] for sign in (1, -1)]
    final = max(finals, key=lambda each: round(_evidence(sums_by(each, counts))[1], 9))
    counts, bin_of = sums_by(final, counts), np.full(len(filled), final.max() + 1)
    bin_of[filled] = final[group]
    if not column.levels and filled[:-1].any():  # A range without rows belongs to the bin before it.
        bin_of[:-1] = bin_of[np.maximum.accumulate(np.where(filled[:-1], np.arange(len(filled) - 1), filled.argmax()))]
    weights, value = _evidence(counts)
    parts = {}
    for at in range(bin_of.max() + 1):
        cells, has_missing = np.flatnonzero(bin_of[:-1] == at).tolist(), bool(bin_of[-1] == at)
        spans = [(cell, cell) for cell in cells] if column.levels or not cells else [(cells[0], cells[-1])]
        ranges = tuple((float(edges[first]), float(edges[last + 1])) for first, last in spans)
        labels = [column.levels[cell] for cell in cells] if column.levels else [*itertools.starmap(_label, ranges)]
        label = ", ".join([*labels, *["(missing)"] * has_missing])
        parts[label] = Part(column=column.name, ranges=ranges, missing=has_missing)
    extra = len(parts) - len(counts)
    return Bins(parts, np.pad(counts, ((0, extra), (0, 0))), np.pad(weights, (0, extra)), value, bin_of[slots])


def _label(low: float, high: float) -> str:
    """Write a range. One that begins just above a round number is written with that number."""

    def end(value: float, at: str, after: str) -> str:
        before = math.nextafter(value, -math.inf)
        return (
            f"{after} {before:.15g}" if len(repr(before)) + 5 < len(repr(value)) or not before else f"{at} {value:.15g}"
        )

    ends = [end(low, ">=", ">")] * (low > -ENDLESS) + [end(high, "<", "<=")] * (high < ENDLESS)
    return " and ".join(ends) or "any number"


def _evidence(counts: Array) -> tuple[Array, float]:
    """Return the bins' weights and the information value. A bin that lacks a class gets half a row of each."""
    shares = np.where(counts.all(1, keepdims=True), counts, counts + 0.5) / counts.sum(0)
    weights = np.log(shares[:, 0] / shares[:, 1])
    return weights, math.fsum((shares[:, 0] - shares[:, 1]) * weights)


def _monotone(counts: Array, sign: int) -> Sequence[int]:
    """Return each bin's group after neighbors have joined whose rates are out of order. Integers decide."""
    groups: list[list[int]] = []
    for good, bad in counts.tolist():
        groups.append([good, bad, 1])
        while len(groups) > 1:
            (g0, b0, n0), (g1, b1, n1) = groups[-2:]
            if sign * (b1 * g0 - b0 * g1) > 0 and min(g0, b0, g1, b1) > 0:
                break
            groups[-2:] = [[g0 + g1, b0 + b1, n0 + n1]]
    return [at for at, (*_, size) in enumerate(groups) for _ in range(size)]
