"""Drafts terms that fit the tables of all members, with notes for a person to review.

All members see the terms, so their ranges and values come from summaries, which leave out rare values.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings, merged, validate
from p2pfl.core.table_terms import ColumnTerms, TableTerms, TargetTerms
from p2pfl.tables.arrow import text_array
from p2pfl.tables.cells.numerals import ANSWERS, NO, YES, read_numerals
from p2pfl.tables.columns import matched_names
from p2pfl.tables.faults import listed
from p2pfl.tables.input_layout import InputLayout
from p2pfl.tables.matching import folded
from p2pfl.tables.meanings import MIN_COUNT, distinct_spellings
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import NO_OPTIONS, ColumnOptions, ReadOptions, setting
from p2pfl.tables.reader import read_columns
from p2pfl.tables.summary import ColumnSummary, Described, TableSummary, describe_table
from p2pfl.tables.table import Column, read_each, target_column

MAX_DIFFERENT = 50.0
"""How many times as large one member's numbers may be as another's, before they are told to compare units. A guess: a
percent sign makes a factor of 100, and thousands one of 1000."""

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


class NoDraft(InvalidConfig):
    """The tables hold too little to draft the target, or any input. Terms that are written by hand would do."""

    def __init__(self, problem: str, *, advice: str = "", is_of_target: bool, file: str = "") -> None:
        super().__init__(
            f"{file}: {problem}" if file else problem,
            advice=advice,
            settings=("target",) if is_of_target else ("columns",),
            brief=f"{problem}; {advice}",
        )
        self.is_of_target = is_of_target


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
    members = [_Member(file, each.summary) for file, each in tables.items()]
    drafted_target, target_note = _draft_target(members, target)
    drafted_inputs, input_notes = _input_terms(members, target)
    notes = [*input_notes, *_reading_notes(tables)]
    first_file = members[0].file
    if not drafted_inputs:
        reasons = "; ".join(notes) or "it has none but the target"
        advice = "add a column, or more rows"
        raise NoDraft(f"no column can be an input; {reasons}", advice=advice, is_of_target=False, file=first_file)
    terms = validate(TableTerms, {"target": drafted_target, "columns": drafted_inputs}, first_file)
    review = [target_note, *notes]
    if (width := InputLayout.of(terms).width) > MANY_INPUTS:
        terms = terms.model_copy(update={"hidden": ()})
        advice = "task.table.hidden adds layers, which need many more rows"
        review.append(Note("review", f"{width:,} inputs: the model is linear; {advice}"))
    return TableDraft(terms, tuple(review))


def draft_table(
    path: Path,
    target: str,
    options: ReadOptions = NO_OPTIONS,
    *,
    stays_here: bool = False,
    person: str | None = None,
    without: Sequence[str] = (),
) -> TableDraft:
    """Propose terms from a single table. With `stays_here`, no other member sees them, so they list rare classes.

    The column `person` is no input: the terms would list its ids as the values of a category. Nor are the columns
    in `without`.

    Raises:
        InvalidConfig: see `describe_table` and `draft_columns`.
    """
    described = describe_table(path, target, options, stays_here=stays_here)
    names = list(described.summary.columns)
    left_out = [*without, person] if person else list(without)
    spellings = dict(zip(names, matched_names(names, left_out or None), strict=True))
    columns = {name: column for name, column in described.summary.columns.items() if spellings[name] not in left_out}
    summary = described.summary.model_copy(update={"columns": columns})
    return draft_columns({str(path): Described(summary, described.notes)}, target)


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
    drafted_inputs, review = _input_terms(members, target)
    for name in names or ():
        if name != target and name not in drafted_inputs:
            _refuse_column(name, members, review)
    terms = {name: validate(ColumnTerms, column, f"column {name!r}") for name, column in drafted_inputs.items()}
    if target is not None:
        drafted_target, target_note = _draft_target(members, target)
        terms[target] = target_column(validate(TargetTerms, drafted_target, f"target {target!r}"))
        review.insert(0, target_note)
    return terms, (*review, *_reading_notes(tables))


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
            raise InvalidConfig(f"there is no column {name!r}; the columns are {names}", column=name).at(self.file)
        if column.kind == "unused":
            raise InvalidConfig(f"column {name!r} {column.why}", column=name).at(self.file)
        return column

    def find(self, name: str) -> ColumnSummary | None:
        """Return the summary of a column, whose name may differ in letter case only."""
        if name in self.summary.columns:
            return self.summary.columns[name]
        same = [spelling for spelling in self.summary.columns if folded(spelling) == folded(name)]
        return self.summary.columns[same[0]] if len(same) == 1 else None


def _draft_target(members: Sequence[_Member], target: str) -> tuple[dict[str, Any], Note]:
    """Return the terms of the target, and a note on them. Raises if a member lacks the column."""
    for member in members:
        if (column := member.find(target)) and column.kind == "unused":
            problem = f"column {target!r} {column.why}"
            raise NoDraft(problem, advice="correct it, or choose another target", is_of_target=True, file=member.file)
    summaries = [member.needed(target) for member in members]
    terms, remark = _target_terms(summaries, target)
    return terms, Note("target", remark, target)


def _reading_notes(tables: Mapping[str, Described]) -> list[Note]:
    return [note for table in tables.values() for note in table.notes]


def _refuse_column(name: str, members: Sequence[_Member], review: Sequence[Note]) -> NoReturn:
    """Raise the error that says why a column could not be drafted."""
    for member in members:
        member.needed(name)  # This raises a more exact error if the column is missing or unusable in one file.
    raise InvalidConfig(next(note for note in review if note.column == name), column=name)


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


# One column's terms, from all members' summaries. They are dicts with the keys of `ColumnTerms` or `TargetTerms`.


class _Input(NamedTuple):
    """The terms of a column that becomes an input of the model, and remarks to review."""

    terms: dict[str, Any]
    remarks: list[str]


class _LeftOut(NamedTuple):
    """Why a column cannot be an input."""

    reason: str


def _input_terms(members: Sequence[_Member], target: str | None) -> tuple[dict[str, dict[str, Any]], list[Note]]:
    """Return the terms of all columns but the target that all members have, and what to review."""
    names, review = _column_names(members, target)
    proposed: dict[str, dict[str, Any]] = {}
    for name in names:
        match _input(name, members):
            case _LeftOut(reason):
                review.append(Note("column_left_out", f"left out: {reason}", name))
            case _Input(terms, remarks):
                proposed[name] = terms
                review += [Note("review", remark, name) for remark in remarks]
    return proposed, review


def _column_names(members: Sequence[_Member], target: str | None) -> tuple[list[str], list[Note]]:
    """Return the names of all members' columns but the target, and a note on each name that clashes with another.

    Names that differ only in letter case are one column, which keeps the first spelling.
    """
    clashes: list[Note] = []
    first_spellings = {} if target is None else {folded(target): target}
    for member in members:
        for name in member.summary.columns:
            first = first_spellings.setdefault(folded(name), name)
            has_both_spellings = first != name and first in member.summary.columns
            if has_both_spellings:
                clashes.append(Note("column_left_out", f"left out: {member.file} also has {first!r}; rename one", name))
    return [name for name in first_spellings.values() if name != target], clashes


def _input(name: str, members: Sequence[_Member]) -> _Input | _LeftOut:
    """Return the terms of a column, or why the members' tables cannot share it."""
    columns = {}
    for member in members:
        column = member.find(name)
        if column is None:
            return _LeftOut(f"{member.file} does not have it")
        if column.kind == "unused":
            where = f" ({member.file})" if len(members) > 1 else ""
            return _LeftOut(f"it {column.why}{where}")
        columns[member.file] = column
    summaries = list(columns.values())
    has_empty_cells = any(column.missing for column in summaries)
    missing_terms = {"missing": "zero" if has_empty_cells else "refuse", **_missing_codes(summaries)}
    if all(column.kind == "number" for column in summaries) or _is_flag(summaries):
        return _Input({"kind": "number", **_range(summaries), **missing_terms}, _unit_warnings(columns))
    # Some member has a category. A column of numbers can join it only if its summary lists its values.
    files_without_values = [file for file, column in columns.items() if not column.values]
    if files_without_values:
        return _LeftOut(f"it holds numbers in {files_without_values[0]}, and text in others")
    values, remarks = _united_values(summaries)
    terms: dict[str, Any] = {"kind": "category", "values": sorted(values), **missing_terms}
    if any(column.rare for column in summaries):
        terms |= {"other": True}
        remarks.append("values in few rows count as other; add those that all members use")
    return _Input(terms, remarks)


def _target_terms(summaries: Sequence[ColumnSummary], name: str) -> tuple[dict[str, Any], str]:
    """Return the terms of the target, as a number or with classes, and a remark to review."""
    are_numbers = all(column.kind == "number" for column in summaries)
    if are_numbers and not _are_class_numbers(summaries):
        return {"column": name, **_range(summaries), **_missing_codes(summaries)}, "the target, a number"
    if not all(column.values for column in summaries):
        raise InvalidConfig(f"target {name!r} is a number in some files, and text in others; write all alike")
    return _class_terms(summaries, name, are_numbers=are_numbers)


def _are_class_numbers(summaries: Sequence[ColumnSummary]) -> bool:
    """Return whether a numeric target stands for classes: it is 0 or 1, or has so few values that all are listed."""
    if all(_are_yes_and_no(column.values) for column in summaries):
        return True
    return all(column.values and not column.rare for column in summaries)


def _class_terms(summaries: Sequence[ColumnSummary], name: str, *, are_numbers: bool) -> tuple[dict[str, Any], str]:
    """Return the terms of a target with classes, and a remark to review."""
    values, remarks = _united_values(summaries)
    if len(values) < 2:
        what = f"target {name!r} has {len(values)} value in {'this file' if len(summaries) == 1 else 'these files'}"
        advice = f"list them in {setting(name, 'values', '[...]')}"
        if any(column.rare for column in summaries):
            advice = f"describe the tables with --target {name}, which tells both of two classes"
        raise NoDraft(f"{what}; it needs two classes or more", advice=advice, is_of_target=True)
    classes = sorted(values)
    classes.sort(key=lambda value: value.casefold() in YES)  # Yes comes after no, so that it is class 1.
    if are_numbers:
        classes.sort(key=_number_in)
    description = f"the target, {len(classes)} classes"
    if len(classes) == 2:
        description += f"; AUC and KS rank class 1, {classes[1]!r}; swap the classes if it should be the other one"
    return {"column": name, "classes": classes, **_missing_codes(summaries)}, "; ".join([description, *remarks])


def _number_in(text: str) -> float:
    """Return the number that a text stands for, with a point as the decimal mark; 0 if it is no number."""
    by_decimal_mark = read_numerals(text_array([text])).values
    return float(np.nan_to_num(by_decimal_mark["."][0]))


def _missing_codes(summaries: Sequence[ColumnSummary]) -> dict[str, Any]:
    """Return the terms for missing codes that all members have. One member's code may be another's value."""
    codes = [code for code in summaries[0].codes if all(code in column.codes for column in summaries)]
    return {"missing_codes": codes} if codes else {}


def _range(summaries: Iterable[ColumnSummary]) -> dict[str, Any]:
    """Return the terms for a range that holds the numbers of all members, but for a few that are far away."""
    numbers = [column for column in summaries if column.kind == "number"]
    low, high = min(column.low or 0.0 for column in numbers), max(column.high or 0.0 for column in numbers)
    # Outliers are clipped, not refused: members that join later will have a few, too. The exception is a column that
    # has only 0 and 1 so far, in which a 2 would be an error.
    is_zero_or_one = (low, high) == (0, 1)
    clips = not is_zero_or_one or any(column.beyond for column in numbers)
    notation = next((column.notation for column in numbers if column.notation), None)
    currency = next((column.currency for column in numbers if column.currency), None)
    return {"low": low, "high": high, "outside": "clip" if clips else None, "notation": notation, "currency": currency}


def _are_yes_and_no(values: Sequence[str]) -> bool:
    return bool(values) and all(value.casefold() in ANSWERS for value in values)


def _is_flag(summaries: Sequence[ColumnSummary]) -> bool:
    """Return whether some member has the column as 0 and 1, and all who have it as text have only yes and no.

    The column is then a number, and yes and no are read as 1 and 0.
    """
    has_zero_one = any(column.kind == "number" and (column.low, column.high) == (0.0, 1.0) for column in summaries)
    return has_zero_one and all(column.kind == "number" or _are_yes_and_no(column.values) for column in summaries)


def _unit_warnings(columns: Mapping[str, ColumnSummary]) -> list[str]:
    """Return a remark if the members' numbers differ so much that their units probably do."""
    sizes = {member: column.size for member, column in columns.items() if column.size}
    if len(sizes) < 2:
        return []
    least, most = min(sizes, key=sizes.__getitem__), max(sizes, key=sizes.__getitem__)
    factor = sizes[most] / sizes[least]
    if factor < MAX_DIFFERENT:
        return []
    return [f"numbers in {most} are about {factor:,.0f} times as large as in {least}; agree on one unit"]


def _united_values(summaries: Sequence[ColumnSummary]) -> tuple[list[str], list[str]]:
    """Return the union of the members' values, with one spelling for each; and remarks on what was merged.

    If all values mean yes or no, such as "Y", "ja" and "0", only two are left. Otherwise values are merged if they are
    equal when folded.
    """
    values = [value for column in summaries for value in column.values]
    noes = [value for value in values if value.casefold() in NO | {"0"}]
    yeses = [value for value in values if value.casefold() in YES | {"1"}]
    is_yes_no_column = noes and yeses and _mean_yes_and_no(summaries)
    if not is_yes_no_column:
        return _first_spellings(values, _exact_values(summaries))
    remarks = []
    # Members may well use different words. A remark is only needed if one table has several for the same answer.
    if any(len(column.values) > 2 for column in summaries):
        for spellings in (noes, yeses):
            different = tuple(dict.fromkeys(spellings))
            if len(different) > 1:
                remarks.append(f"{listed(different)} are one value")
    return [noes[0], yeses[0]], remarks


def _mean_yes_and_no(summaries: Sequence[ColumnSummary]) -> bool:
    """Return whether all values are ways to say yes or no.

    If there is only one table, and it has only single letters such as F, N and T, these may be codes for other things.
    """
    if not all(_are_yes_and_no(column.values) and not column.exact for column in summaries):
        return False
    return len(summaries) > 1 or any(len(value) > 1 for value in summaries[0].values)


def _exact_values(summaries: Sequence[ColumnSummary]) -> set[str]:
    """Return the values whose exact spelling counts: those that a member declared so, and codes such as AA and Aa."""
    exact = {value for column in summaries for value in column.exact}
    for column in summaries:
        exact |= distinct_spellings(dict.fromkeys(column.values, MIN_COUNT), ColumnOptions())
    letters = {value.casefold() for value in exact}
    return exact | {value for column in summaries for value in column.values if value.casefold() in letters}


def _first_spellings(values: Sequence[str], exact: set[str]) -> tuple[list[str], list[str]]:
    """Return the first spelling of each value, and a remark on each other spelling."""
    spellings: dict[str, str] = {}
    remarks = []
    for value in values:
        key = f" {value}" if value in exact else folded(value)  # The space keeps exact values apart from folded ones.
        first = spellings.setdefault(key, value)
        if first != value:
            how = "letter case" if value.casefold() == first.casefold() else "notation"
            advice = "reading.columns.NAME.values keeps them apart"
            remarks.append(f"{value!r} and {first!r} differ in {how} only, and are one value; {advice}")
    return list(spellings.values()), remarks
