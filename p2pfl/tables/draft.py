"""Proposes the table of a charter from the members' tables, or from summaries of them.

The proposal leaves the member with the draft of the charter. So it contains no more than a summary, and a person should
read it first.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings, merged, validate
from p2pfl.core.table_terms import ColumnTerms, TableTerms, TargetTerms
from p2pfl.tables.arrow import text_array
from p2pfl.tables.columns import read_columns
from p2pfl.tables.faults import listed
from p2pfl.tables.input_layout import InputLayout
from p2pfl.tables.matching import folded
from p2pfl.tables.notes import Note
from p2pfl.tables.numerals import ANSWERS, NO, YES, read_numerals
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions
from p2pfl.tables.summary import MIN_COUNT, ColumnSummary, Described, TableSummary, describe_table
from p2pfl.tables.table import Column, read_each, target_column

MAX_DIFFERENT = 50.0
"""How many times as large one member's numbers may be as another's, before they are told to compare units. A guess: a
percent sign makes a factor of 100, and thousands one of 1000."""
MANY_INPUTS = 500
"""With more inputs, a draft has a linear model. A guess: hidden layers then need more rows than members have."""
STEPS, BATCH = 4, 256
"""Local steps in a round, and their rows. So 60 rounds suffice for the tables of `benchmarks/real_tables.py`."""
_APART = "reading.columns.NAME.values keeps them apart"
TAIL = 0.1
"""The share of an input's numbers at each end that do not widen its deviation. A long tail would squeeze all other rows
together, and the few steps of a training with noise could not tell them apart. On the thyroid table of
`benchmarks/real_tables.py`, that cost 0.07 AUC with the seeds 100 to 102; up to 0.25 did no better on average."""
PATIENCE = 30
"""Rounds without a lower held-out loss, after which training ends. Waiting costs little, because the best model stays.
Measured on members' held-out rows of six tables: with 10, the noise of the steps ends training up to 0.02 AUC early."""


@dataclass(frozen=True)
class TableDraft:
    """The proposed terms, and what their author should review, one line each."""

    terms: TableTerms
    review: tuple[Note, ...]


def training_for(terms: TableTerms) -> dict[str, Any]:
    """Return the settings of `[training]` that suit a table."""
    del terms  # The task scales its steps to the table.
    return {"patience": PATIENCE, "local_steps": STEPS, "batch_size": BATCH}


def with_scales(table: Mapping[str, Any], path: Path | None, options: ReadOptions = NO_OPTIONS) -> dict[str, Any]:
    """Return a table's terms with `scaling = "charter"`, which needs no sum over the members' rows.

    Each number without a mean and a deviation gets those of the drafter's table, rounded, since all members see them.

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
        file = read_columns(path, set(unscaled), options).named_as(unscaled)
        for read in read_each(file, unscaled, lambda read: read):
            # The loss counts a target's errors in deviations, and its large ones must not all be clipped.
            scales[read.name] = _rounded_scale(read.column, 0.0 if read.name == target.column else TAIL)
    target_scale = scales.pop(target.column, {})
    return merged({"target": target_scale, "columns": scales}, table) | {"scaling": "charter"}


class _Columns(Settings):
    columns: dict[str, ColumnTerms]


def _scale_of_range(terms: ColumnTerms) -> dict[str, float]:
    low, high = terms.low or 0.0, terms.high or 0.0
    return {"mean": (low + high) / 2, "deviation": (high - low) / 4}


def _rounded_scale(column: Column, tail: float) -> dict[str, float]:
    """Return a number's deviation to one digit, and its mean to a quarter of that.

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
        deviation, mean = _scale_of_range(column.terms)["deviation"], usual
    else:
        deviation, mean = float(numbers.std()), float(numbers.mean())
    deviation = float(f"{deviation:.0e}") or _scale_of_range(column.terms)["deviation"]
    step = deviation / 4
    return {"mean": float(f"{round(mean / step) * step:.12g}"), "deviation": deviation}


def draft_table(path: Path, target: str, options: ReadOptions = NO_OPTIONS, *, stays_here: bool = False) -> TableDraft:
    """Propose terms from a single table. With `stays_here`, as for a rehearsal, they list rare classes, too.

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
    members = [_Member(file, each.summary) for file, each in tables.items()]
    proposed, review = _inputs(members, target)
    for name in names or ():
        if name != target and name not in proposed:
            for member in members:
                member.needed(name)  # Its refusal is the more exact one, if a single file is the reason.
            raise InvalidConfig(next(note for note in review if note.column == name))
    terms = {name: validate(ColumnTerms, column, f"column {name!r}") for name, column in proposed.items()}
    if target is not None:
        drafted, remark = _target([member.needed(target) for member in members], target)
        terms[target] = target_column(validate(TargetTerms, drafted, f"target {target!r}"))
        review.insert(0, Note("target", remark, target))
    return terms, (*review, *(note for each in tables.values() for note in each.notes))


def draft_columns(tables: Mapping[str, Described], target: str) -> TableDraft:
    """Propose terms that fit the tables of all members: the columns that all have, with wide ranges and common values.

    Args:
        tables: what is spelling of each member's table, by the name of its file.
        target: the column to predict.

    Raises:
        InvalidConfig: a table does not have the target, or no column can be an input.
    """
    members = [_Member(file, each.summary) for file, each in tables.items()]
    target_terms, remark = _target([member.needed(target) for member in members], target)
    proposed, lines = _inputs(members, target)
    review = [Note("target", remark, target), *lines, *(note for each in tables.values() for note in each.notes)]
    if not proposed:
        raise InvalidConfig(
            f"{members[0].file}: no column can be an input; {'; '.join(review[1:]) or 'it has none but the target'}"
        )
    terms = validate(TableTerms, {"target": target_terms, "columns": proposed}, members[0].file)
    if (width := InputLayout.of(terms).width) > MANY_INPUTS:
        terms = terms.model_copy(update={"hidden": ()})
        advice = "task.table.hidden adds layers, which need many more rows"
        review.append(Note("review", f"{width:,} inputs: the model is linear; {advice}"))
    return TableDraft(terms, tuple(review))


@dataclass(frozen=True)
class _Member:
    """The file that a member's summary came from, and the summary."""

    file: str
    summary: TableSummary

    def needed(self, name: str) -> ColumnSummary:
        """Return the summary of a column that must be there.

        Raises:
            InvalidConfig: there is none, or it cannot be used.
        """
        column = self.find(name)
        if column is None:
            names = ", ".join(list(self.summary.columns)[:20])
            raise InvalidConfig(f"{self.file}: there is no column {name!r}; the columns are {names}")
        if column.kind == "unused":
            raise InvalidConfig(f"{self.file}: column {name!r} {column.why}")
        return column

    def find(self, name: str) -> ColumnSummary | None:
        """Return the summary of a column, whose name may differ in letter case only."""
        if name in self.summary.columns:
            return self.summary.columns[name]
        same = [spelling for spelling in self.summary.columns if folded(spelling) == folded(name)]
        return self.summary.columns[same[0]] if len(same) == 1 else None


def _inputs(members: Sequence[_Member], target: str | None) -> tuple[dict[str, dict[str, Any]], list[Note]]:
    """Return the terms of all columns but the target that all members have, and what to review."""
    review: list[Note] = []
    proposed: dict[str, dict[str, Any]] = {}
    names = {} if target is None else {folded(target): target}
    for member in members:
        for name in member.summary.columns:
            spelling = names.setdefault(folded(name), name)
            if spelling != name and spelling in member.summary.columns:
                review.append(
                    Note("column_left_out", f"left out: {member.file} also has {spelling!r}; rename one", name)
                )
    for name in (name for name in names.values() if name != target):
        column, lines = _input(name, members)
        if column is None:
            review += [Note("column_left_out", f"left out: {line}", name) for line in lines]
        else:
            proposed[name] = column
            review += [Note("review", line, name) for line in lines]
    return proposed, review


def _input(name: str, members: Sequence[_Member]) -> tuple[dict[str, Any] | None, list[str]]:
    """Return the terms of a column that all members have, and what to review; or None, and why it is no input."""
    columns = {}
    for member in members:
        column = member.find(name)
        if column is None:
            return None, [f"{member.file} does not have it"]
        if column.kind == "unused":
            where = f" ({member.file})" if len(members) > 1 else ""
            return None, [f"it {column.why}{where}"]
        columns[member.file] = column
    summaries = list(columns.values())
    missing = {"missing": "zero" if any(column.missing for column in summaries) else "refuse", **_codes(summaries)}
    are_flags = all(column.kind == "number" or _are_answers(column.values) for column in summaries)
    if all(column.kind == "number" for column in summaries) or (are_flags and _has_flags(summaries)):
        return {"kind": "number", **_range(summaries), **missing}, _compared(columns)
    if odd := [each for each, column in columns.items() if not column.values]:
        return None, [f"it holds numbers in {odd[0]}, and text in others"]
    values, lines = _united(summaries)
    terms: dict[str, Any] = {"kind": "category", "values": sorted(values), **missing}
    if any(column.rare for column in summaries):
        terms |= {"other": True}
        lines.append("values in few rows count as other; add those that all members use")
    return terms, lines


def _target(summaries: Sequence[ColumnSummary], name: str) -> tuple[dict[str, Any], str]:
    """Return the terms of the target, as a number or with classes, and a line for review."""
    are_numbers = all(column.kind == "number" for column in summaries)
    has_rare = any(column.rare for column in summaries) and not all(_are_answers(column.values) for column in summaries)
    if are_numbers and (has_rare or not all(column.values for column in summaries)):
        return {"column": name, **_range(summaries), **_codes(summaries)}, "the target, a number"
    if not all(column.values for column in summaries):
        raise InvalidConfig(f"target {name!r} is a number in some files, and text in others; write all alike")
    values, lines = _united(summaries)
    if len(values) < 2:
        what = f"target {name!r} has {len(values)} value in {'this file' if len(summaries) == 1 else 'these files'}"
        hint = ""
        if any(column.rare for column in summaries):
            hint = f"; describe the tables with --target {name}, which tells both of two classes"
        raise InvalidConfig(f"{what}; it needs two classes or more{hint}")
    classes = sorted(values, key=lambda value: (_size_of(value) if are_numbers else 0, value.casefold() in YES, value))
    remark = f"the target, {len(classes)} classes"
    if len(classes) == 2:
        remark += f"; AUC and KS rank class 1, {classes[1]!r}; swap the classes if it should be the other one"
    return {"column": name, "classes": classes, **_codes(summaries)}, "; ".join([remark, *lines])


def _size_of(text: str) -> float:
    """Return a number in any notation, to order classes by."""
    return float(np.nan_to_num(read_numerals(text_array([text])).values["."][0]))


def _codes(summaries: Sequence[ColumnSummary]) -> dict[str, Any]:
    """Return the terms for missing codes that all members have. One member's code may be another's value."""
    codes = [code for code in summaries[0].codes if all(code in column.codes for column in summaries)]
    return {"missing_codes": codes} if codes else {}


def _range(summaries: Iterable[ColumnSummary]) -> dict[str, Any]:
    """Return the terms for a range that holds the numbers of all members, but for a few that are far away."""
    numbers = [column for column in summaries if column.kind == "number"]
    low, high = min(column.low or 0.0 for column in numbers), max(column.high or 0.0 for column in numbers)
    # Members whose tables the draft has not seen have a few such numbers, too. But a flag of 2 is an error.
    clips = (low, high) != (0, 1) or any(column.beyond for column in numbers)
    notation = next((column.notation for column in numbers if column.notation), None)
    return {"low": low, "high": high, "outside": "clip" if clips else None, "notation": notation}


def _are_answers(values: Sequence[str]) -> bool:
    return bool(values) and all(value.casefold() in ANSWERS for value in values)


def _has_flags(summaries: Iterable[ColumnSummary]) -> bool:
    """Return whether some members write a flag as 1 and 0, so that those who write yes and no can be read alike."""
    return any(column.kind == "number" and (column.low, column.high) == (0.0, 1.0) for column in summaries)


def _compared(columns: Mapping[str, ColumnSummary]) -> list[str]:
    """Return a line if the members' numbers differ so much that their units probably do."""
    sizes = {member: column.size for member, column in columns.items() if column.size}
    if len(sizes) < 2:
        return []
    least, most = min(sizes, key=sizes.__getitem__), max(sizes, key=sizes.__getitem__)
    factor = sizes[most] / sizes[least]
    if factor < MAX_DIFFERENT:
        return []
    return [f"numbers in {most} are about {factor:,.0f} times as large as in {least}; agree on one unit"]


def _united(summaries: Sequence[ColumnSummary]) -> tuple[list[str], list[str]]:
    """Return the values of all members, each once, although they may write it differently; and what to review."""
    remarks: list[str] = []
    # In a single table, letters alone may be codes: F, N and T.
    has_words = any(len(value) > 1 for value in summaries[0].values)
    are_yes_and_no = all(_are_answers(column.values) and not column.exact for column in summaries)
    if are_yes_and_no and (len(summaries) > 1 or has_words):
        # The spellings of no, and those of yes. The first of each stands for all.
        words = [
            [value for column in summaries for value in column.values if value.casefold() in each]
            for each in (NO | {"0"}, YES | {"1"})
        ]
        if all(words):
            if any(len(column.values) > 2 for column in summaries):
                remarks = [
                    f"{listed(tuple(dict.fromkeys(each)))} are one value" for each in words if len(set(each)) > 1
                ]
            return [each[0] for each in words], remarks
    exact = {value for column in summaries for value in column.exact}
    first_values = summaries[0].values
    if len(first_values) > 1 and len({folded(value) for value in first_values}) == 1:  # AA, Aa and aa
        exact.update(first_values)
    united: dict[str, str] = {}
    for value in (value for column in summaries for value in column.values):
        key = f" {value}" if value in exact else folded(value)  # The space keeps exact values apart from folded ones.
        spelling = united.setdefault(key, value)
        if spelling != value and value not in united.values():
            how = "letter case" if value.casefold() == spelling.casefold() else "notation"
            remarks.append(f"{value!r} and {spelling!r} differ in {how} only, and are one value; {_APART}")
    return list(united.values()), remarks
