"""Encodes each row by itself as a model's inputs and target, from the terms and the stored dialect.

DP noise hides what a row adds to a result, but not what it does to the reading of others. So a bad line or cell is
never an error: it is left out or read as missing, with a note. Notes depend on all rows, and stay with the member.

Users' copies of the released task `tabular` import this module, so it must not move.
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms, Notation, TableTerms
from p2pfl.core.text import counted
from p2pfl.tables.answers import ColumnFormat, FileDialect
from p2pfl.tables.arrow import text_array
from p2pfl.tables.categories import MISSING_CODE, UNKNOWN_CODE, codes_of_rows, unknown_text, with_label_advice
from p2pfl.tables.cells.labels import category_labels
from p2pfl.tables.cells.numerals import read_numerals
from p2pfl.tables.check import targets_of
from p2pfl.tables.columns import Columns, TextColumn, matched_names
from p2pfl.tables.declared import declared_dialect
from p2pfl.tables.derived import with_derived_by_row, written_as
from p2pfl.tables.expressions import sources_of
from p2pfl.tables.faults import listed, rows_text
from p2pfl.tables.guess import guess_answers, misfit_warnings
from p2pfl.tables.input_layout import InputLayout, encode, places_of
from p2pfl.tables.kept_reading import GUESS_AGAIN, header_names, read_kept, shown_texts
from p2pfl.tables.notes import Note, merged
from p2pfl.tables.profile import ColumnProfile, profile_of
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.reading_context import current_options, remember_file
from p2pfl.tables.shape_faults import name_faults
from p2pfl.tables.table import Column, own_terms, target_column
from p2pfl.tables.translate_numbers import LARGEST, translate_numbers


@dataclass(frozen=True)
class TranslatedTable:
    """The rows that have a usable target, in the order of the file; perhaps none.

    Attributes:
        inputs: float32 [rows, width] as `InputLayout` describes; all finite.
        targets: class numbers, int64 [rows], or the target's values, float32 [rows].
        notes: how cells were read, and warnings of what did not fit. For the member's own operator only.
        profiles: what the model learns from each column, the target last. Their warnings are among the notes.
        unread: the columns that the terms do not name.
    """

    inputs: NDArray[np.float32]
    targets: NDArray[np.int64] | NDArray[np.float32]
    notes: tuple[Note, ...]
    profiles: tuple[ColumnProfile, ...]
    unread: tuple[str, ...]


def encode_rows(
    path: Path,
    terms: TableTerms,
    options: ReadOptions | None = None,
    *,
    clips_target: bool = True,
    with_inputs: bool = True,
) -> TranslatedTable:
    """Return the inputs and targets of the rows of a file.

    No value is refused, even where the terms ask for that:

    * A number outside its range becomes the nearer end of the range.
    * An unknown value of a category becomes "other" if the terms have that, and is missing otherwise.
    * A cell that cannot be read is missing. If the model has no input that marks missing cells, a number is replaced
      by the terms' mean or else by the middle of the range, and a category has none of its inputs set.

    Args:
        path: the table.
        terms: the job's columns.
        options: the member's settings for reading, with its kept answers. Inside `Task.data`, None means those of the
            member's `[data]` section. If no answers about this file are kept, they are guessed now from many rows,
            which is not allowed in a job with other members.
        clips_target: whether a target beyond its range is returned as the nearer end.
        with_inputs: if false, the inputs have no columns. They take more memory than all the rest.

    Raises:
        InvalidConfig: the file as a whole cannot be read, or its header lacks a column.
    """
    options = options or current_options()
    answers = answers_about(path, options)
    wanted = [*terms.columns, terms.target.column]
    columns, file_notes = read_by_row(path, wanted, answers, options)

    # The target comes first, because rows without a usable one are left out.
    target_terms = target_column(terms.target)
    all_targets, column_notes = translated_column(columns, terms.target.column, target_terms, answers, is_target=True)
    is_used = ~all_targets.missing
    row_notes = _notes_on_unused_rows(columns, is_used, wanted)
    target = Column(all_targets.terms, all_targets.values[is_used], all_targets.missing[is_used])
    if not is_used.all():
        columns = replace(
            columns, table=columns.table.filter(is_used), numbers_of_rows=columns.numbers_of_rows[is_used]
        )

    width = InputLayout.of(terms).width if with_inputs else 0
    inputs = np.zeros((width, len(columns)), np.float32).T  # filled column by column
    profiles = []
    for name, input_positions in places_of(terms).items():
        column, cell_notes = translated_column(columns, name, terms.columns[name], answers, is_target=False)
        if with_inputs:
            encode(_imputed(column), inputs, input_positions)
        column_notes += [*cell_notes, *_notes_on_imputation(columns, name, column)]
        profiles.append(profile_of(name, column, options.derive, is_target=False))
    profiles.append(profile_of(terms.target.column, target, options.derive, is_target=True))

    notes = [*file_notes, *row_notes, *merged(column_notes)]
    if len(columns):
        notes += [warning for profile in profiles for warning in profile.warnings]
    remarks = [note for note in notes if not note.is_warning]
    warnings = [note for note in notes if note.is_warning]
    remember_file(path.name, remarks, warnings)  # to be shown to the operator later
    read = {*wanted, *sources_of(wanted, options.derive)}
    unread = tuple(name for name in columns.names if name not in read)
    targets = targets_of(target, clips=clips_target)
    return TranslatedTable(np.ascontiguousarray(inputs), targets, tuple(notes), tuple(profiles), unread)


translate_table = encode_rows
"""The name that the task `tabular` imports, so that users' copies of that file load under older releases too."""


def read_by_row(
    path: Path, wanted: list[str], answers: FileDialect, options: ReadOptions
) -> tuple[Columns, list[Note]]:
    """Return the cells of the wanted columns, and notes about the file as a whole."""
    sources = sources_of(wanted, options.derive)
    columns = read_kept(path, answers, frozenset(sources), options)
    if fault := next(name_faults(columns.names, sources), None):
        raise InvalidConfig(f"{path}: {fault.problem}", advice=f"{fault.advice} ({GUESS_AGAIN})")
    notes = [*misfit_warnings(path, answers, options), *columns.notes]
    if columns.ragged:
        problem = f"cells do not fit the header in {rows_text(columns.ragged)}, which is left out"
        notes.append(Note("row_left_out", f"{problem}; correct it, or {GUESS_AGAIN}"))
    try:
        columns, source_notes = with_derived_cells(columns, wanted, answers)
    except InvalidConfig as error:
        raise InvalidConfig(f"{path}: {error}") from error
    return columns, [*notes, *merged(source_notes)]


def with_derived_cells(columns: Columns, wanted: Collection[str], answers: FileDialect) -> tuple[Columns, list[Note]]:
    """Return the columns with the derived ones among the wanted, and notes on how their sources were read."""
    notes: list[Note] = []
    as_written = replace(columns, options=columns.options.model_copy(update={"derive": {}}))

    def numbers(name: str) -> NDArray[np.float64]:
        # No terms describe a source, so it has no range, and 12% is 0.12 as in a draft.
        notation: Notation | None = "fraction" if _kept_answers(name, answers).percent else None
        terms = ColumnTerms(kind="number", low=-LARGEST, high=LARGEST, notation=notation)
        column, cell_notes = translated_column(as_written, name, terms, answers, is_target=False)
        notes.extend(cell_notes)
        return np.asarray(column.values, np.float64)

    return with_derived_by_row(columns, wanted, numbers), notes


def absent_columns(path: Path, wanted: Collection[str], options: ReadOptions | None = None) -> tuple[str, ...]:
    """Return the wanted columns that a file does not have exactly once.

    With kept answers in `options`, no row is looked at. So the result may be told to a member who proposes a job.

    Raises:
        InvalidConfig: the file cannot be opened.
    """
    names = header_names(path, answers_about(path, options or current_options()))
    counts = Counter(matched_names(names, wanted))
    return tuple(name for name in wanted if counts[name] != 1)


def answers_about(path: Path, options: ReadOptions, lead: int = 1) -> FileDialect:
    """Return a file's kept dialect; else the declared one if the options forbid a guess; else a guess with `lead`."""
    if str(path) in options.kept:
        return options.kept[str(path)]
    return guess_answers(path, options, lead) if options.guess else declared_dialect(path, options)


def _column_answers(columns: Columns, name: str, answers: FileDialect) -> ColumnFormat:
    """Return a column's decimal mark and order of dates. What the member has declared overrides the kept answers."""
    options = columns.options
    source = written_as(name, options.derive)
    column = ColumnFormat() if source is None else _kept_answers(source, answers)
    declared = options.of(name)
    if declared.currency:  # The grammar knows that EUR is the same as its sign.
        names = read_numerals(text_array([f"1 {declared.currency}"])).currencies
        column = column.model_copy(update={"currency": next(iter(names), declared.currency)})
    decimal = declared.decimal or options.decimal or column.decimal or answers.decimal
    return column.model_copy(update={"decimal": decimal, "dates": declared.dates or options.dates or column.dates})


def _kept_answers(name: str, answers: FileDialect) -> ColumnFormat:
    """Return the kept answers about a column, whose name the file may write in another letter case; or empty ones."""
    spellings = matched_names(list(answers.columns), [name])  # the file's names, with "AGE" respelled as "age"
    for spelling, column_answers in zip(spellings, answers.columns.values(), strict=True):
        if spelling == name:
            return column_answers
    return ColumnFormat()


def translated_column(
    columns: Columns, name: str, terms: ColumnTerms, answers: FileDialect, *, is_target: bool
) -> tuple[Column, list[Note]]:
    """Return the values of a column, and notes about it. A cell that does not fit the terms is missing."""
    member_terms = own_terms(name, terms, columns.options)  # with this member's notation and codes for missing values
    if terms.kind == "number":
        values, notes = translate_numbers(columns, name, member_terms, _column_answers(columns, name, answers))
        return Column(terms, values, np.isnan(values)), [note.about(name) for note in notes]
    texts, codes = shown_texts(columns.cells(name))  # Row i has the text `texts[codes[i]]`.
    labels = category_labels(columns.labels_of(name), terms.values or ())  # Statistics files may label their codes.
    text = _without_repeats([labels.get(each, each) for each in texts], codes)
    # For each row, the index of its value in the terms; or `MISSING_CODE` or `UNKNOWN_CODE`, which are negative.
    indices, notes = codes_of_rows(columns, text, member_terms)
    is_unknown = indices == UNKNOWN_CODE
    if is_unknown.any():
        effect = "cannot be a target" if is_target else "is read as missing"
        problem = f"{unknown_text(columns, text, is_unknown)} {effect}; the terms have {listed(terms.values or ())}"
        notes.append(Note("other", problem))
    notes = with_label_advice(notes, name, text, indices, terms, columns.options.derive)
    column = Column(terms, indices.clip(min=MISSING_CODE), missing=indices < 0)
    return column, [note.about(name) for note in notes]


def _without_repeats(texts: list[str], codes: NDArray[np.int64]) -> TextColumn:
    """Return the column whose row i holds `texts[codes[i]]`, with one code for each distinct text.

    Texts can repeat once spaces are stripped and labels applied. `MISSING_CODE` stays as it is.
    """
    code_of_text: dict[str, int] = {}
    new_code_of_old = np.array([code_of_text.setdefault(text, len(code_of_text)) for text in texts], np.int64)
    has_text = codes != MISSING_CODE
    new_codes = np.full(len(codes), MISSING_CODE, np.int64)
    new_codes[has_text] = new_code_of_old[codes[has_text]]
    return TextColumn(tuple(code_of_text), new_codes)


def _has_missing_input(terms: ColumnTerms) -> bool:
    """Return whether the model has an input that marks a column's missing cells, which it then reads as zero."""
    return terms.missing == "zero"


def _imputed(column: Column) -> Column:
    """Return numbers with the terms' mean in place of missing ones, if the model has no input that marks these."""
    terms = column.terms
    if terms.mean is None or _has_missing_input(terms):
        return column
    return Column(terms, np.where(column.missing, terms.mean, column.values), column.missing)


def _notes_on_imputation(columns: Columns, name: str, column: Column) -> list[Note]:
    """Return a note if the column has missing cells that the model cannot tell from real values."""
    if _has_missing_input(column.terms) or not column.missing.any():
        return []
    stand_in = "a number in the middle" if column.terms.kind == "number" else "none of the values"
    problem = f"missing in {columns.where(column.missing)}, for which the model has no input; it sees {stand_in}"
    return [Note("unreadable", problem, name)]


def _notes_on_unused_rows(columns: Columns, is_used: NDArray[np.bool_], wanted: list[str]) -> list[Note]:
    """Return notes on the rows without a usable target. Blank lines and repeated headers get a milder note."""
    unused = np.flatnonzero(~is_used)
    is_empty = np.ones(len(unused), np.bool_)  # for each unused row, whether it is blank or repeats the header
    for name in wanted:
        texts, codes = shown_texts(columns.cells(name).take(unused))
        blank_or_header = [code for code, text in enumerate(texts) if text in {"", name}]
        is_empty &= np.isin(codes, [MISSING_CODE, *blank_or_header])
    numbers = columns.numbers_of_rows[unused]
    notes = []
    if is_empty.any():
        notes.append(Note("no_row", f"nothing or the header is in {rows_text(numbers[is_empty])}, which is left out"))
    if not is_empty.all():
        problem = f"no usable target in {rows_text(numbers[~is_empty])}"
        notes.append(Note("row_left_out", f"{problem}; the model learns from {counted(int(is_used.sum()), 'row')}"))
    elif not is_used.any():  # The file has only empty rows, or none.
        notes.append(Note("row_left_out", f"has no rows; {GUESS_AGAIN}"))
    return notes
