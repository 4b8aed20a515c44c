"""A member's table as a study sees it: `Rows` maps names to a `Column` of float64 each.

A *study* is a statistic over all members' tables, such as a regression. A categorical column has *levels*: the values
that the study lists, and then `OTHER`. Its cells hold the index of their level. Below the class `Column` stand checks
of a member's rows, and `held_out`, which chooses the rows on which a model is tested.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.mpc.study import Array

OTHER = "(other)"
"""The last level of each category, for values that the study does not list."""
SMALLEST = 1e-22
LARGEST = 1e30
"""The range of a column's largest value. Its square must fit into sums, which have 256 bits before the binary point and
256 after it."""
NUMBER = ColumnTerms(kind="number", low=-LARGEST, high=LARGEST, missing="zero")
EVENTS = frozenset({"1", "yes", "y", "true", "t", "bad", "dead", "died", "ja", "oui", "是"})
"""Values of an outcome that count as the event, unless the user names one with `positive`."""
OUTCOME = ("event", "target")
"""The settings that can name the outcome of a study."""


def category(levels: Iterable[str]) -> ColumnTerms:
    """Return the terms of a category with these levels, and `OTHER`."""
    return ColumnTerms(kind="category", values=tuple(levels), other=True, missing="zero")


def numeral(text: str) -> float:
    """Return the number that a level stands for; NaN if it is none."""
    try:
        number = float(text)
    except ValueError:
        return math.nan
    return number if math.isfinite(number) else math.nan


def first_few(levels: Sequence[str], most: int) -> str:
    """Return levels for a message, with an ellipsis for all but the first `most`."""
    listed = ", ".join(levels[:most])
    return f"{listed}, ..." if len(levels) > most else listed


@dataclass(frozen=True)
class Column:
    """A column: float64 [rows], NaN where missing. A category holds positions in `levels`."""

    name: str
    values: Array
    terms: ColumnTerms = NUMBER

    @property
    def levels(self) -> tuple[str, ...]:
        """The values of a category, and `OTHER`; empty for a number."""
        return (*self.terms.values, OTHER) if self.terms.values else ()

    @property
    def listed_levels(self) -> tuple[str, ...]:
        """The values of a category without `OTHER`."""
        return self.levels[:-1]

    def counts(self) -> Array:
        """Return the rows of each level."""
        return np.bincount(self.present().astype(int), minlength=len(self.levels))

    def unlisted_rows(self) -> int:
        """Return the rows of a category that have the level `OTHER`."""
        return int(self.counts()[-1])

    def present(self) -> Array:
        """Return the values that are not missing."""
        return np.asarray(self.values[~np.isnan(self.values)])

    def recoded(self, by_level: Sequence[float]) -> Array:
        """Return for each row of a category its level's entry in `by_level`; NaN stays.

        Raises:
            InvalidConfig: the column holds numbers. Used as indices, only large ones would fail, and the failure would
                tell the study's proposer that such a row exists.
        """
        if not self.levels:
            raise InvalidConfig(
                f"column {self.name!r} must be a category here; list its values with --levels", column=self.name
            )
        entries = np.array([*by_level, math.nan], float)
        positions = np.nan_to_num(self.values, nan=-1).astype(int)  # A missing value takes the last entry.
        return np.asarray(entries[positions])

    def numbers(self) -> Array:
        """Return the numbers, also of a category whose levels are numerals.

        Raises:
            InvalidConfig: the category has other levels.
        """
        if not self.levels:
            return self.values
        if any(math.isnan(numeral(level)) for level in self.listed_levels):
            raise InvalidConfig(f"column {self.name!r} must hold numbers here, but it holds text", column=self.name)
        self.verify_listed()
        return self.recoded([numeral(level) for level in self.levels])

    def without_unlisted(self) -> Column:
        """Return the column with `OTHER` as missing. `numbers` and `labels` then accept all its rows."""
        if not self.levels:
            return self
        return replace(self, values=np.where(self.values == len(self.listed_levels), np.nan, self.values))

    def verify_listed(self) -> None:
        """Check that no row has a value that the study does not list."""
        if self.unlisted_rows():
            raise InvalidConfig(
                f"column {self.name!r} has values that the study does not list; give all with --levels",
                settings=("levels",),
                column=self.name,
            )

    def event(self, positive: str) -> str:
        """Return the level of an outcome that counts as the event: `positive`, or the one that says yes.

        Raises:
            InvalidConfig: there is no such level, or no way to tell.
        """
        levels = self.listed_levels
        if positive:
            event = positive if levels.count(positive) == 1 else None
            problem = f"has no value {positive!r}"
        else:
            event = _obvious_event(levels)
            problem = "is not 0 or 1, or no or yes"
        if event is not None:
            return event
        advice = "name the event with --positive"
        # Three levels may mean 0/1 at one member and 1/2 at another. Then any --positive would give a wrong answer.
        if len(levels) > 2:
            advice = f"check that all members code it alike, then {advice}"
        listed = first_few(levels, 5)
        settings = ("positive",) if positive else OUTCOME
        raise InvalidConfig(
            f"outcome {self.name!r} {problem}: the members' tables have {listed}; {advice}",
            settings=settings,
            column=self.name,
        )

    def labels(self, positive: str) -> Array:
        """Return 1 for each row with the `event`, and 0 for the others."""
        self.verify_listed()
        return np.asarray(self.values == self.levels.index(self.event(positive)), float)

    def classes(self, positive: str) -> tuple[str, str]:
        """Return names for the `labels` 0 and 1."""
        event = self.event(positive)
        others = [each for each in self.listed_levels if each != event]
        return others[0] if len(others) == 1 else f"not {event}", event


def _obvious_event(levels: Sequence[str]) -> str | None:
    """Return the one level that says yes, such as "1" or "died", among at most two; None if that is not clear."""
    events = [level for level in levels if level.casefold() in EVENTS]
    codes = [numeral(level) for level in levels if not math.isnan(numeral(level))]
    has_other_code = any(code not in (0, 1) for code in codes)  # Of the codes 1 and 2, either may be the event.
    if len(events) != 1 or len(levels) > 2 or has_other_code:
        return None
    return events[0]


Rows = Mapping[str, Column]
"""Columns of equal length by name; at least one."""


def count(rows: Rows) -> int:
    """Return the number of rows."""
    return len(next(iter(rows.values())).values)


def take(rows: Rows, chosen: Array) -> Rows:
    """Return the rows where `chosen` is true."""
    return rows if chosen.all() else {name: replace(each, values=each.values[chosen]) for name, each in rows.items()}


def verify_rows(is_wrong: Array, what: str, advice: str, *, settings: tuple[str, ...] = (), column: str = "") -> None:
    """Raise if any of this member's rows is wrong. The error counts them, and is not sent to other members."""
    if wrong := int(is_wrong.sum()):
        noun = "rows" if wrong > 1 else "row"
        raise InvalidConfig(f"{what} in {wrong:,} {noun}; {advice}", settings=settings, column=column)


def verify_size(name: str, values: Array, *, column: str = "") -> None:
    """Check that the squares of a column fit the fixed-point numbers in which members add them up."""
    largest = float(np.nanmax(np.abs(values), initial=0))
    if largest and not SMALLEST <= largest <= LARGEST:
        raise InvalidConfig(
            f"{name} has values of about {largest:.0e}; choose a unit that gives 1e-22 to 1e30", column=column
        )


def mixed(words: Array) -> Array:
    """Return a hash of each uint64, by the last step of SplitMix64. It is not cryptographic."""
    words = (words ^ (words >> 30)) * np.uint64(0xBF58476D1CE4E5B9)
    words = (words ^ (words >> 27)) * np.uint64(0x94D049BB133111EB)
    return np.asarray(words ^ (words >> 31))


def bits_of(values: Array) -> Array:
    """Return the bits of float64 values as uint64. Both 0 and -0 give the same bits, and so do all NaNs."""
    return np.where(np.isnan(values), np.inf, values + 0.0).view(np.uint64)


def held_out(columns: Sequence[Array], share: float) -> Array:
    """Return which rows are held out for testing, about `share` of all, as bool [rows].

    A hash of each row's values decides, and no random draw. So it does not matter which member has a row.
    """
    keys = np.zeros(len(columns[0]), np.uint64)
    for values in columns:
        keys = mixed(keys + bits_of(values) + np.uint64(0x9E3779B97F4A7C15))  # the increment of SplitMix64
    # Equal rows have equal keys, so all copies of a row would be held out together. Add 0, 1, 2, ... to their keys.
    order = np.argsort(keys, kind="stable")
    ordered = keys[order]
    earlier_copies = np.arange(len(keys)) - np.searchsorted(ordered, ordered)
    keys[order] += earlier_copies.astype(np.uint64)
    draws = mixed(keys) >> 11  # uniform below 2^53, and so exact as floats
    return np.asarray(draws < share * 2**53)
