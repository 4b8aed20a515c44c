"""Checks a member's rows against a study: the same in a dry run, before an approval, and when the study runs.

Warnings on rows stay with the member. Notes on levels follow from the signed terms, and so are part of the answer.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

import numpy as np

from p2pfl.mpc.study import Array
from p2pfl.studies.answer import Caution
from p2pfl.studies.expressions.filters import AllOf, Comparison, Condition, columns_in, matches
from p2pfl.studies.rows import Column, Rows, count, first_few
from p2pfl.tables.advice import are_synonyms
from p2pfl.tables.notes import Note
from p2pfl.tables.special_codes import code_warning

MAX_LOST = 0.25
"""The share of its rows that a member may lose to missing values without a warning. A guess."""
SHOWN_LEVELS = 20


def row_warnings(rows: Rows, required: Collection[str]) -> list[Note]:
    """Return warnings of lost rows, empty columns and odd codes. A row is lost if it lacks a `required` column."""
    if not rows or not count(rows):
        return []
    warnings = list(_lost_rows({name: np.isnan(rows[name].values) for name in required if name in rows}))
    for name, column in rows.items():
        present = column.present()
        if not len(present):
            warnings.append(Note("unreadable", "no row has a value here, so the answer is of the others alone", name))
        elif not column.levels and (warning := code_warning(name, present, are_dates=column.terms.notation == "date")):
            warnings.append(warning.about(name))
    return warnings


def _lost_rows(is_missing: Mapping[str, Array]) -> Iterator[Note]:
    if not is_missing:
        return
    is_lost = np.logical_or.reduce(list(is_missing.values()))
    if is_lost.mean() > MAX_LOST:
        worst = max(is_missing, key=lambda name: is_missing[name].sum())
        problem = f"{is_lost.sum():,} of {len(is_lost):,} rows are left out, most often for lack of this value"
        yield Note("row_left_out", f"{problem}; fill it in, or leave the column out of the study", worst)


def event_notes(outcome: Column, event: str, competing: Collection[str]) -> list[str]:
    """Return a warning if several values count as no event: one may be a member's word for the event."""
    others = [level for level in outcome.listed_levels if level != event and level not in competing]
    if event not in outcome.listed_levels or len(others) < 2:
        return []
    counted = f"These values of {outcome.name} count as no event: {first_few(others, SHOWN_LEVELS)}"
    return [Caution(f"{counted}; check that none means {event}, or a missing value.")]


def filter_notes(condition: Condition, rows: Rows) -> list[str]:
    """Return on which side of a filter the values of each category fall; as a warning if it parts synonyms."""
    notes: list[str] = []
    for name in dict.fromkeys(columns_in(condition)):
        levels = rows[name].listed_levels
        if len(levels) <= 2:  # The filter itself says all.
            continue
        can_match = _can_match(condition, replace(rows[name], values=np.arange(len(levels), dtype=float)))
        kept = [level for level, is_kept in zip(levels, can_match, strict=True) if is_kept]
        left = [level for level in levels if level not in kept]
        if not kept or not left:
            continue
        text = f"The filter keeps {name} = {first_few(kept, SHOWN_LEVELS)}, and not {first_few(left, SHOWN_LEVELS)}"
        parts_synonyms = any(are_synonyms(one, other) for one in kept for other in left)
        notes.append(Caution(f"{text}; check that all tables code it alike.") if parts_synonyms else f"{text}.")
    return notes


def _can_match(condition: Condition, column: Column) -> Array:
    """Return for each value of a column whether a row with it can meet the condition, bool [values]."""
    if not isinstance(condition, Comparison):
        parts = np.array([_can_match(part, column) for part in condition.parts])
        return np.asarray(parts.all(0) if isinstance(condition, AllOf) else parts.any(0))
    if condition.column != column.name:
        return np.ones(len(column.values), bool)
    return matches(condition, {column.name: column})
