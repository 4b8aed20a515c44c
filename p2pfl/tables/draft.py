"""Proposes the *terms* of a table: the columns that all members must have, with their types, ranges and categories.

The terms become part of the charter, the agreement that all members see. So they are drafted from a *summary* of each
table (`summary.py`), which leaves out rare values, and come with notes that a person should review first.

    draft_columns   the terms of a training, from the summaries of several members
    draft_table     the same from one file
    draft_terms     only the terms of single columns, from files, for studies and other jobs
    with_scales     adds the means and deviations by which a training standardizes numbers

`common_terms.py` finds the terms of each column. This file puts them together.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings, merged, validate
from p2pfl.core.table_terms import ColumnTerms, TableTerms, TargetTerms
from p2pfl.tables.common_terms import Member, input_terms, target_terms
from p2pfl.tables.input_layout import InputLayout
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions
from p2pfl.tables.reader import read_columns
from p2pfl.tables.summary import MIN_COUNT, Described, describe_table
from p2pfl.tables.table import Column, read_each, target_column

MANY_INPUTS = 500
"""With more inputs, a draft has a linear model. A guess: hidden layers then need more rows than members have."""
STEPS, BATCH = 4, 256
"""Local steps in a round, and their rows. So 60 rounds suffice for the tables of `benchmarks/real_tables.py`."""
TAIL = 0.1
"""The share of an input's numbers at each end that are clipped before its mean and deviation are computed. A long tail
would widen the deviation, so standardizing would squeeze all other rows together, and the few steps of a training with
noise could not tell them apart. On the thyroid table of `benchmarks/real_tables.py`, not clipping cost 0.07 AUC with
the seeds 100 to 102; shares of up to 0.25 did no better on average."""
PATIENCE = 30
"""Rounds without a lower held-out loss, after which training ends. Waiting costs little, because the best model stays.
Measured on members' held-out rows of six tables: with 10, the noise of the steps ends training up to 0.02 AUC early."""


@dataclass(frozen=True)
class TableDraft:
    """The proposed terms, and what their author should review, one line each."""

    terms: TableTerms
    review: tuple[Note, ...]


def draft_columns(tables: Mapping[str, Described], target: str) -> TableDraft:
    """Propose terms that fit the tables of all members: the columns that all have, with wide ranges and common values.

    Args:
        tables: the summary of each member's table, by the name of its file.
        target: the column to predict.

    Raises:
        InvalidConfig: a table does not have the target, or no column can be an input.
    """
    members = [Member(file, each.summary) for file, each in tables.items()]
    drafted_target, target_note = _draft_target(members, target)
    drafted_inputs, input_notes = input_terms(members, target)
    notes = [*input_notes, *_reading_notes(tables)]
    first_file = members[0].file
    if not drafted_inputs:
        reasons = "; ".join(notes) or "it has none but the target"
        raise InvalidConfig(f"{first_file}: no column can be an input; {reasons}")
    terms = validate(TableTerms, {"target": drafted_target, "columns": drafted_inputs}, first_file)
    review = [target_note, *notes]
    if (width := InputLayout.of(terms).width) > MANY_INPUTS:
        terms = terms.model_copy(update={"hidden": ()})
        advice = "task.table.hidden adds layers, which need many more rows"
        review.append(Note("review", f"{width:,} inputs: the model is linear; {advice}"))
    return TableDraft(terms, tuple(review))


def draft_table(path: Path, target: str, options: ReadOptions = NO_OPTIONS, *, stays_here: bool = False) -> TableDraft:
    """Propose terms from a single table. With `stays_here`, no other member sees them, so they list rare classes.

    Raises:
        InvalidConfig: see `describe_table` and `draft_columns`.
    """
    return draft_columns({str(path): describe_table(path, target, options, stays_here=stays_here)}, target)


def draft_terms(
    paths: Sequence[Path],
    names: Sequence[str] | None = None,
    options: ReadOptions = NO_OPTIONS,
    target: str | None = None,
) -> tuple[dict[str, ColumnTerms], tuple[Note, ...]]:
    """Propose terms for `read_table` that fit all these files; also return what to review, one line each.

    Args:
        paths: the tables.
        names: the columns; None for all that a model can use.
        options: how to read the files.
        target: a column whose classes are listed even if they are rare. It is a category, unless it has many numbers.

    Raises:
        InvalidConfig: a file cannot be read, or one of `names` is missing or cannot be used.
    """
    targets = [target] if target else []
    wanted = None if names is None else [*names, *targets]
    tables = {str(path): describe_table(path, target, options, wanted, stays_here=True) for path in paths}
    members = [Member(file, each.summary) for file, each in tables.items()]
    drafted_inputs, review = input_terms(members, target)
    for name in names or ():
        if name != target and name not in drafted_inputs:
            _refuse_column(name, members, review)
    terms = {name: validate(ColumnTerms, column, f"column {name!r}") for name, column in drafted_inputs.items()}
    if target is not None:
        drafted_target, target_note = _draft_target(members, target)
        terms[target] = target_column(validate(TargetTerms, drafted_target, f"target {target!r}"))
        review.insert(0, target_note)
    return terms, (*review, *_reading_notes(tables))


def _draft_target(members: Sequence[Member], target: str) -> tuple[dict[str, Any], Note]:
    """Return the terms of the target, and a note on them. Raises if a member lacks the column."""
    summaries = [member.needed(target) for member in members]
    terms, remark = target_terms(summaries, target)
    return terms, Note("target", remark, target)


def _reading_notes(tables: Mapping[str, Described]) -> list[Note]:
    return [note for table in tables.values() for note in table.notes]


def _refuse_column(name: str, members: Sequence[Member], review: Sequence[Note]) -> NoReturn:
    """Raise the error that says why a column could not be drafted."""
    for member in members:
        member.needed(name)  # This raises a more exact error if the column is missing or unusable in one file.
    raise InvalidConfig(next(note for note in review if note.column == name))


def training_for(terms: TableTerms) -> dict[str, Any]:
    """Return the settings of `[training]` that suit a table."""
    del terms  # The task scales its steps to the table.
    return {"patience": PATIENCE, "local_steps": STEPS, "batch_size": BATCH}


def with_scales(table: Mapping[str, Any], path: Path | None, options: ReadOptions = NO_OPTIONS) -> dict[str, Any]:
    """Return a table's terms with a fixed mean and deviation for each number (`scaling = "charter"`).

    The members then need not compute them together. A number that has none yet gets those of the drafter's table,
    rounded, since all members see them.

    Args:
        table: the keys of `TableTerms`.
        path: the drafter's table. Without one, the scales follow from the ranges, which costs accuracy.
        options: how to read it.

    Raises:
        InvalidConfig: the terms are wrong, or the file cannot be read.
    """
    target = validate(TargetTerms, table.get("target"), "task.table.target")
    columns = validate(_Columns, {"columns": table.get("columns")}, "task.table").columns
    unscaled = {name: terms for name, terms in columns.items() if terms.kind == "number" and terms.mean is None}
    if target.classes is None and target.mean is None:
        unscaled[target.column] = target_column(target)
    scales = {name: _scale_of_range(terms) for name, terms in unscaled.items()}
    if path is not None and unscaled:
        scales |= _scales_in_file(path, unscaled, target.column, options)
    target_scale = scales.pop(target.column, {})
    # What `table` already says wins over these scales.
    return merged({"target": target_scale, "columns": scales}, table) | {"scaling": "charter"}


class _Columns(Settings):
    columns: dict[str, ColumnTerms]


def _scales_in_file(
    path: Path, columns: Mapping[str, ColumnTerms], target: str, options: ReadOptions
) -> dict[str, dict[str, float]]:
    """Return the rounded mean and deviation of each of these columns that the file has, by name."""
    file = read_columns(path, set(columns), options).named_as(columns)
    scales = {}
    for read in read_each(file, columns, use=lambda unchanged: unchanged):
        # The target keeps its tails. Its errors are measured in deviations, so a narrow one would clip all large
        # errors.
        tail = 0.0 if read.name == target else TAIL
        scales[read.name] = _rounded_scale(read.column, tail)
    return scales


def _scale_of_range(terms: ColumnTerms) -> dict[str, float]:
    """Return a scale that needs no data: the middle of the column's range, and a quarter of its width."""
    low, high = terms.low or 0.0, terms.high or 0.0
    return {"mean": (low + high) / 2, "deviation": (high - low) / 4}


def _rounded_scale(column: Column, tail: float) -> dict[str, float]:
    """Return a column's deviation, rounded to one significant digit, and its mean, rounded in steps of deviation / 4.

    Args:
        column: the numbers.
        tail: the share of the numbers at each end that count as the nearest of the others (winsorizing).
    """
    numbers = column.clipped()
    numbers = numbers[np.isfinite(numbers)]
    if len(numbers) < MIN_COUNT:
        return _scale_of_range(column.terms)
    numbers = np.clip(numbers, *np.quantile(numbers, [tail, 1 - tail]))
    usual = float(np.median(numbers))
    if np.count_nonzero(numbers != usual) < MIN_COUNT:
        # Nearly all rows have one value. The deviation would be none, or tell what the few others hold.
        mean, deviation = usual, _scale_of_range(column.terms)["deviation"]
    else:
        mean, deviation = float(numbers.mean()), float(numbers.std())
    one_digit = float(f"{deviation:.0e}")
    deviation = one_digit or _scale_of_range(column.terms)["deviation"]
    step = deviation / 4
    rounded_mean = float(f"{round(mean / step) * step:.12g}")  # The format turns 0.30000000000000004 into 0.3.
    return {"mean": rounded_mean, "deviation": deviation}
