"""The study "iv": weights of evidence and information values. `scorecards/binning.py` finds the bins.

Credit scoring ranks columns by their information value (IV). A bin's weight of evidence (WoE) compares its share of
the rows without the event with its share of those with it, and the IV is a weighted sum of a column's WoE.

A *small cell* is a count of so few rows that it would expose them. Its bin is joined with another one, and if that
loses too much, the IV is hidden. Methods that return `Sums` are generators, which yield to sum over all members.
"""

from collections.abc import Mapping
from typing import Annotated

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import StudyMember, Sums
from p2pfl.studies.answer import HIDDEN, Answer, Caution, Cell, Table
from p2pfl.studies.column_names import MAX_COLUMNS, Name, Names, Needs, Positive
from p2pfl.studies.disclosure import LOWER_MIN_ROWS
from p2pfl.studies.models.additive import Finite
from p2pfl.studies.plots import Plot, Series
from p2pfl.studies.rows import Rows
from p2pfl.studies.scorecards.binning import Binning, binnings_of
from p2pfl.studies.scorecards.evidence import DIGITS
from p2pfl.studies.study import Study

Cuts = Annotated[tuple[Finite, ...], Field(min_length=1, max_length=100, strict=False)]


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
    not_monotone: Annotated[Names | None, Field(description="Numbers whose rate of events may rise and fall.")] = None

    def needs(self) -> Needs:
        """Return the columns, which may have missing values, and the target as a binary outcome."""
        if self.target in self.columns:
            raise InvalidConfig(f"{self.target!r} is the target; remove it from --columns", settings=("columns",))
        if self.columns and (unknown := sorted(set(self.cuts) - set(self.columns))):
            raise InvalidConfig(f"--cuts: {unknown[0]!r} is not among the study's columns; correct the name")
        if self.columns and (unknown := sorted(set(self.not_monotone or ()) - set(self.columns))):
            raise InvalidConfig(
                f"--not-monotone: {unknown[0]!r} is not among the study's columns; correct the name",
                settings=("not_monotone",),
                brief=f"{unknown[0]!r} is not among the study's columns; correct the name",
            )
        return Needs(self.columns, complete=(self.target,), outcomes=(self.target,))

    def subject(self) -> str:
        """Return the name of the target."""
        return f"Information values for {self.target}"

    def expressions(self) -> tuple[str, ...]:
        """Return the expressions of any study, and the cuts. A proposer could aim these at single rows."""
        expressions = list(super().expressions())
        for name, cuts in self.cuts.items():
            listed = ",".join(f"{cut:.15g}" for cut in cuts)
            expressions.append(f"{name}={listed}")
        return tuple(expressions)

    def check(self, rows: Rows) -> None:
        """Check the coding of the target, and that only numbers have cuts."""
        rows[self.target].labels(self.positive)
        if categories := [name for name in self.cuts if rows[name].levels]:
            raise InvalidConfig(f"--cuts: column {categories[0]!r} is a category; remove its cuts")

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return each column's information value and bins."""
        binnings = yield from self.binnings(member, rows)
        return self.answer_of(member, rows, binnings)

    def binnings(self, member: StudyMember, rows: Rows) -> Sums[dict[str, Binning]]:
        """Return the bins of each column, those with the highest information value first."""
        labels = rows[self.target].labels(self.positive).astype(int)
        columns = [rows[name] for name in self.columns]
        binnings = yield from binnings_of(
            member, columns, self.target, labels, self.cuts, self.bins, self.not_monotone or ()
        )
        ranked = sorted(binnings, key=lambda name: -round(binnings[name].information_value, DIGITS))
        return {name: binnings[name] for name in ranked}

    def answer_of(self, member: StudyMember, rows: Rows, binnings: Mapping[str, Binning]) -> Answer:
        """Return the tables and the plot of the bins."""
        values = []
        lines: list[list[Cell]] = []
        stability: list[list[Cell]] = []
        series = []
        for name, binning in binnings.items():
            bins = binning.filled_bins()
            values.append([name, HIDDEN if binning.is_hidden else binning.information_value, len(bins)])
            if binning.is_hidden and len(bins) == 1:  # Its only bin would read as a column without any evidence.
                lines.append([name, bins[0].label, HIDDEN, HIDDEN, HIDDEN, HIDDEN])
                stability.append([member.name, name, HIDDEN])
                continue
            lines += [[name, each.label, each.rows, each.events, each.events / each.rows, each.weight] for each in bins]
            stability.append([member.name, name, _stability_index(binning)])
            series.append(Series(name, [each.weight for each in bins], names=[each.label for each in bins]))
        tables = [
            Table("values", "Information values", ["column", "IV", "bins"], values),
            Table("bins", "Bins", ["column", "bin", "rows", "events", "rate", "WoE"], lines),
            Table(
                "stability", "Own rows against all", ["member", "column", "PSI"], stability, is_shown=False, is_own=True
            ),
        ]
        event = f"{self.target} = {rows[self.target].event(self.positive)}"
        notes = [
            f"The event is {event}; WoE is ln(share of the others / share of the events).",
            *_notes_on_losses(binnings),
        ]
        return Answer(tables, notes, [Plot("evidence", "Weights of evidence", "bars", "WoE", "", series)])


def _notes_on_losses(binnings: Mapping[str, Binning]) -> list[str]:
    """Return which columns have lost information, by small cells or by monotone bins."""
    notes: list[str] = []
    if hidden := ", ".join(name for name, each in binnings.items() if each.is_hidden):
        notes.append(
            Caution(
                f"The information value of {hidden} is hidden, and may be high: it rests on a small cell. "
                f"To see it, {LOWER_MIN_ROWS}."
            )
        )
    if joined := ", ".join(name for name, each in binnings.items() if each.has_joined and not each.is_hidden):
        notes.append(
            f"In {joined}, small cells have joined others by rates from rounded counts, which lowers the IV. "
            "A cell of very few rows counts as average. "
            "With rare events, a small level of high risk can even join a safe bin."
        )
    for name, each in binnings.items():
        if each.free_value is not None:  # the IV before the bins were made monotone, if that is clearly higher
            notes.append(
                Caution(
                    f"The rate of events rises and falls with {name}, so monotone bins lose information. "
                    f"With --not-monotone {name} its IV is {each.free_value:.3f}."
                )
            )
    return notes


def _stability_index(binning: Binning) -> float | None:
    """Return the population stability index (PSI) of this member's rows against all rows; None if it has none."""
    if not len(binning.bin_of_row):
        return None
    bins = binning.filled_bins()
    # Half a row in each bin keeps the logarithm finite.
    own = np.bincount(binning.bin_of_row, minlength=len(bins)) + 0.5
    pooled = np.array([each.rows for each in bins]) + 0.5
    own_shares, pooled_shares = own / own.sum(), pooled / pooled.sum()
    return float((own_shares - pooled_shares) @ np.log(own_shares / pooled_shares))
