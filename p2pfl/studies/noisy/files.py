"""Reads a member's file for a noisy study, one with differential privacy. That happens at two times.

1. `draft_noisy`, when a member proposes the study. Other members see the draft, so it uses only the file's header, and
   no row. A column is a category if people have listed its values, in `--levels` or under `reading` in the member's
   settings. All other columns are numbers. `verify_own_rows` may then keep the member from proposing it.
2. `read_noisy`, with the training's reader: a row's values follow from that row, the terms and the dialect.
"""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, NoReturn

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.mpc.study import Array
from p2pfl.studies.expressions.filters import matches, parse_filter
from p2pfl.studies.levels import Schema, listing
from p2pfl.studies.noisy.catalog import noisy_of
from p2pfl.studies.rows import NUMBER, Column, Rows, take
from p2pfl.studies.study import Study
from p2pfl.studies.table_check import row_warnings
from p2pfl.tables.answers import DP_LEAD, FileDialect
from p2pfl.tables.arrow import text_array
from p2pfl.tables.columns import Columns, columns_of, matched_names
from p2pfl.tables.declared import declares_line_breaks
from p2pfl.tables.expressions import sources_of
from p2pfl.tables.faults import QUOTED_LENGTH, quoted
from p2pfl.tables.guess import misfit_warnings
from p2pfl.tables.kept_reading import GUESS_AGAIN, header_names, shown_texts
from p2pfl.tables.matching import folded
from p2pfl.tables.notes import Note, merged
from p2pfl.tables.persons import NO_KEY, person_ids
from p2pfl.tables.read_options import ReadOptions, setting
from p2pfl.tables.shape_faults import name_faults
from p2pfl.tables.tally import ColumnTally
from p2pfl.tables.translate import answers_about, read_by_row, translated_column, with_derived_cells
from p2pfl.tables.translate_numbers import NOT_A_NUMBER

MIN_LOST_ROWS, MAX_LOST_SHARE = 10, 0.01
"""Text in fewer of the proposer's rows than this number, or this share, passes for typing errors. A guess."""


class NoisyRows(NamedTuple):
    """A member's table as a noisy study reads it.

    Attributes:
        rows: all readable rows.
        persons: int64 [rows], equal for the rows of one person; None if each row is a person.
        notes: how cells were read, and what was lost. They depend on the rows, so only the own operator gets them.
    """

    rows: Rows
    persons: Array | None
    notes: list[Note]


def draft_noisy(study: Study, paths: Sequence[Path], options: ReadOptions) -> tuple[Study, Schema]:
    """Return the study with its columns filled in, and its schema: the type of each column that it reads.

    Raises:
        InvalidConfig: the study is not offered with noise, a header lacks a column, or the terms do not fit.
    """
    noisy_of(study)  # Raises if this kind of study is not offered with noise.
    # Without noise, columns that the user has not named would now be chosen by looking at the rows.
    study = study.completed(_refuse_to_choose_columns)
    names = study.all_needs().names()
    if unused := sorted(set(study.levels) - set(names)):
        raise InvalidConfig(
            f"--levels: the study does not read a column {unused[0]!r}; correct the name",
            settings=("levels",),
            brief=f"the study does not read a column {unused[0]!r}; correct the name",
        )
    for path in paths:
        verify_header(path, names, options)
    _verify_categories_listed(study, options)
    schema = {name: _column_terms(study, name, options) for name in names}
    noisy_of(study).verify_terms(schema)
    return study, schema


def _refuse_to_choose_columns() -> NoReturn:
    raise InvalidConfig(
        "a study with noise cannot choose its columns by the rows; name them with --columns", settings=("columns",)
    )


def _verify_categories_listed(study: Study, options: ReadOptions) -> None:
    """Raise `InvalidConfig` that names all columns which must be categories, and whose values nobody has listed."""
    needs = study.all_needs()
    unlisted = [name for name in needs.names() if not study.levels.get(name, options.of(name).values)]
    categories = [name for name in unlisted if name in needs.categories or options.of(name).kind == "category"]
    if not categories:
        return
    names = ", ".join(map(repr, categories))
    lists = " --levels ".join(f"{name}=A,B" for name in categories)
    message = f"a study with noise cannot take the values of {names} from the rows; list them with --levels {lists}"
    # Only the rows could tell which of the other columns hold text.
    if others := ", ".join(name for name in unlisted if name not in categories):
        message += f"; do the same for each of these that is a category: {others}"
    raise InvalidConfig(message, settings=("levels",))


def verify_own_rows(path: Path, schema: Schema, options: ReadOptions) -> None:
    """Refuse to propose a study that would lose a category, and still be charged to each member's budget.

    Only the proposer calls this, before anything is signed or sent. It is stricter than the check of an approval.

    Raises:
        InvalidConfig: a column of numbers often has text.
    """
    dialect, _ = _untied(answers_about(path, options, DP_LEAD))
    columns, _ = read_by_row(path, list(schema), dialect, options)
    for name, terms in schema.items():
        if terms.values or "unreadable" in options.of(name).allow:
            continue
        tally = ColumnTally()
        translated_column(columns, name, terms, dialect, is_target=False, tally=tally)
        lost = next((rows for misfit, rows in tally.misfits.items() if misfit.problem == NOT_A_NUMBER), None)
        if lost and lost.count >= max(MIN_LOST_ROWS, MAX_LOST_SHARE * tally.rows):
            example = columns.cell_texts(name)[int(columns.numbers_of_rows.searchsorted(lost.first))]
            as_missing = setting(name, "missing", json.dumps([example[:QUOTED_LENGTH]], ensure_ascii=False))
            raise InvalidConfig(
                f"column {name!r} has text such as {quoted(example)} in {lost}, which a study with noise would "
                f"lose; list a category's values with --levels {name}=A,B, or set {as_missing}",
                settings=("levels",),
            ).at(path)


def _column_terms(study: Study, name: str, options: ReadOptions) -> ColumnTerms:
    """Return a column's type: a category with the values that people have listed, or else a number."""
    declared = options.of(name)
    if levels := study.levels.get(name, declared.values):
        return listing(name, levels)
    return NUMBER.model_copy(update={"notation": declared.notation})


def verify_header(path: Path, wanted: Sequence[str], options: ReadOptions) -> None:
    """Check all that could keep `read_noisy` from reading these columns. With a kept dialect, no row is looked at.

    Raises:
        InvalidConfig: a column is absent or cannot be derived, or the options tie rows together.
    """
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    dialect = answers_about(path, options, DP_LEAD)
    if options.skip:  # Removing one person shifts the rows below, so the same numbers would skip other people.
        raise InvalidConfig(
            "a study with noise cannot skip rows by their number; remove them, and reading.skip", settings=("dataset",)
        ).at(path)
    # Joining lines would let one change how others are read. Taken singly, one person's text could pass for many.
    if dialect.text is not None and declares_line_breaks(options):
        raise InvalidConfig(
            "a study with noise cannot read cells with line breaks; export Parquet, or remove them and "
            "set reading.line_breaks = false",
            settings=("dataset",),
        ).at(path)
    sources = sources_of(wanted, options.derive)
    names = matched_names(header_names(path, dialect), sources)
    if fault := next(name_faults(names, sources), None):
        is_stored = dialect.stamp is not None
        advice = f"{fault.advice} ({GUESS_AGAIN})" if is_stored else fault.advice
        raise InvalidConfig(fault.problem, advice=advice, column=fault.column).at(path)
    # Deriving the columns of a table without rows raises the errors of their formulas.
    no_cells = pa.table({str(names.index(name)): text_array([]) for name in sources})
    with_derived_cells(replace(columns_of(names, no_cells), options=options), wanted, dialect)


def read_noisy(study: Study, path: Path, schema: Schema, options: ReadOptions, person: str | None) -> NoisyRows:
    """Return all rows of a file, and whose they are, so that each person can be limited to one row.

    Args:
        study: the study that reads the file.
        path: the file.
        schema: the type of each column to read.
        options: the member's settings under `reading`. Without a kept dialect, one is guessed, as in a dry run.
        person: the column that says whose row it is; None if each row is a person.

    Raises:
        InvalidConfig: see `verify_header`; or the file as a whole is damaged. No line or cell is a reason.
    """
    kept = answers_about(path, options, DP_LEAD)
    wanted = [*schema, person] if person else [*schema]
    verify_header(path, wanted, options.model_copy(update={"kept": {str(path): kept}}))
    dialect, untied_notes = _untied(kept)
    columns, file_notes = read_by_row(path, wanted, dialect, options)
    target = getattr(study, "target", "")  # Only some kinds of study have this setting.
    outcomes = (*study.needs().outcome_names(), target)
    rows = {}
    column_notes = []
    for name, terms in schema.items():
        read, notes = translated_column(columns, name, _with_own_codes(columns, name, terms), dialect, is_target=False)
        column = Column(name, np.where(read.missing, np.nan, read.values), terms)
        # A value that is not listed counts as missing in an outcome, and as "(other)" in any other column.
        rows[name] = column.without_unlisted() if name in outcomes else column
        column_notes += notes
    is_asked_for = matches(parse_filter(study.where), rows, is_strict=False)
    column_notes += row_warnings(take(rows, is_asked_for), study.all_needs().complete)
    persons = person_ids(columns, person).codes if person else None
    if persons is not None and (persons == NO_KEY).any():
        column_notes.append(
            Note("row_left_out", f"no id in {columns.where(persons == NO_KEY)}, which is left out", person)
        )
    return NoisyRows(
        rows, persons, [*misfit_warnings(path, kept, options), *untied_notes, *file_notes, *merged(column_notes)]
    )


def _untied(dialect: FileDialect) -> tuple[FileDialect, list[Note]]:
    """Return a dialect without the guesses that join or skip lines, and warnings. A refusal would show rows."""
    text, sheet = dialect.text, dialect.sheet
    problems = []
    if text is not None and text.line_breaks:
        text = text.model_copy(update={"line_breaks": False})
        problems.append(
            "cells have line breaks, and a DP study reads each line by itself; remove them, or export Parquet"
        )
    if sheet is not None and sheet.merged:
        sheet = sheet.model_copy(update={"merged": False})
        problems.append("in a DP study, a merged cell counts only for its first row; fill in the others")
    if dialect.no_rows:
        problems.append("a DP study reads a line of totals, units or remarks as a row; remove it")
    # Without a stamp, the reader does not take these changes for changes of the file.
    untied = dialect.model_copy(update={"text": text, "sheet": sheet, "no_rows": (), "stamp": None})
    return untied, [Note("misfit", problem) for problem in problems]


def _with_own_codes(columns: Columns, name: str, terms: ColumnTerms) -> ColumnTerms:
    """Return a category's terms with each spelling of the member's codes for a missing value, such as 99.0 for 99."""
    codes = {folded(code) for code in columns.options.of(name).missing}
    if not terms.values or not codes:
        return terms
    texts, _ = shown_texts(columns.cells(name))
    spellings = [text for text in texts if folded(text) in codes]
    return terms.model_copy(update={"missing_codes": (*(terms.missing_codes or ()), *spellings)})
