"""Reads a member's table for a vertical job, in which members have different columns about the same people.

The *label holder* is the member with the *target*, the column to predict; the others are its *partners*. Members find
their common people by an *id*, which is in one column or several, and which all members clean in the same way.
`read_people` decides how each column is read, reads the file, and returns its usable rows as `People`.

`VerticalTerms` are the job's settings, the same for all members, and `Choices` are this member's own. `ColumnTerms` say
how one column is read: as a number with a range, or as a category with levels. They are *drafted*, or guessed, here.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.crypto.draws import Array
from p2pfl.studies.boosting.bins import MAX_BINS
from p2pfl.tables.draft import draft_terms
from p2pfl.tables.matching import folded
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions
from p2pfl.tables.stops import verify_settled, without_allowed
from p2pfl.tables.table import Table, read_table
from p2pfl.vertical.rows.labels import LARGEST, Labels, further_columns, labels_of
from p2pfl.vertical.rows.table_ids import refuse_merged_ids, table_ids
from p2pfl.vertical.terms import MAX_IDS, Choices, VerticalTerms

MAX_COLUMNS = 1000
"""The most columns that one member may bring to a model. That is half of `inputs.MAX_INPUTS`."""


@dataclass(frozen=True)
class People:
    """The rows of a member that have an id. Only a label holder may have several rows for one id.

    Attributes:
        ids: distinct, cleaned and sorted.
        id_of_row: int [rows], each row's place in `ids`.
        x: float64 [columns, rows], NaN if missing. A category holds the positions of its levels.
        columns: how the columns of `x` are read.
        y: float64 [rows], the target: a number, or 0 and 1 for `classes`. None at a partner.
        classes: the names of the target's two classes; empty if it is a number.
        written: the cells of the id columns as the file has them, by column and row.
        shape: what other members are told about the form of the ids, such as "11 digits: 98 %".
        notes: lines for this member's operator.
        weights: float64 [rows], the label holder's sample weights; None without `--weights`.
        is_late: bool [rows], whether a row is from the date of `--held-out-from` on; None without that option.
        forms: for each column of the id, the share of its cells that have each form, such as "11 digits".
        placeholders: ids of the table that stand for "not known". Their rows are left out.
        choices: what the member has chosen for the job.
    """

    ids: Sequence[bytes]
    id_of_row: Array
    x: Array
    columns: Mapping[str, ColumnTerms] = field(default_factory=dict)
    y: Array | None = None
    classes: tuple[str, ...] = ()
    written: Mapping[str, Sequence[str]] = field(default_factory=dict)
    shape: str = "unknown"
    notes: tuple[str, ...] = ()
    weights: Array | None = None
    is_late: Array | None = None
    forms: tuple[Mapping[str, float], ...] = ()
    placeholders: frozenset[bytes] = frozenset()
    choices: Choices = field(default_factory=Choices)

    @property
    def warnings(self) -> list[str]:
        """Those of the `notes` that must stand out: codes that are only a guess."""
        return [note for note in self.notes if isinstance(note, Note) and note.kind == "code"]

    @property
    def stops(self) -> list[Note]:
        """Those of the `notes` for which a member's check refuses the table, such as -9999 among its numbers."""
        return [note for note in self.notes if isinstance(note, Note) and note.stops]

    def rows_of(self, places: Array) -> tuple[Array, Array]:
        """Return the rows of some ids, ordered as these are; and for each of those rows, its id's index in `places`.

        `places` are indices into `ids`. With `id_of_row` [0, 1, 0], the places [1, 0] give [1, 0, 2] and [0, 1, 1].
        """
        position_of_id = np.full(len(self.ids), -1)  # -1 for ids that are not among `places`.
        position_of_id[places] = np.arange(len(places))
        position_of_row = position_of_id[self.id_of_row]
        rows = np.flatnonzero(position_of_row >= 0)
        rows = rows[np.argsort(position_of_row[rows], kind="stable")]
        return rows, position_of_row[rows]


def levels_of(columns: Mapping[str, ColumnTerms]) -> list[int]:
    """Return each column's number of levels, including the one for all other values if it has that; 0 for a number."""
    return [len(each.values) + bool(each.other) if each.values else 0 for each in columns.values()]


def numbers_of(table: Table, columns: Mapping[str, ColumnTerms]) -> Array:
    """Return columns as in `People.x`."""
    x = np.empty((len(columns), len(table)))
    for place, name in enumerate(columns):
        column = table[name]
        values = column.values if column.levels else column.clipped()
        x[place] = np.where(column.missing, np.nan, values)
    return x


def read_people(
    path: Path, terms: VerticalTerms, choices: Choices, *, is_holder: bool, options: ReadOptions = NO_OPTIONS
) -> People:
    """Read what a member brings to a job.

    Raises:
        InvalidConfig: the file does not suit the job.
    """
    _verify_choices(terms, choices, is_holder=is_holder)
    target = terms.target if is_holder else None
    weights_and_dates = further_columns(path, terms, options) if is_holder else {}
    needs_columns = terms.has_target  # A job without a target only counts or matches ids.
    columns, notes = _drafted_columns(path, choices, target, weights_and_dates, options) if needs_columns else ({}, [])
    table = read_table(path, columns | weights_and_dates, options, texts=choices.id, compact=True)
    notes = without_allowed(notes, options)
    verify_settled(path, [*(note for note in notes if note.column in columns), *table.notes], options)

    labels = None
    if target is not None:
        labels = labels_of(path, table, terms, options)
        del columns[target]
    if terms.has_trees:
        _verify_levels_for_trees(path, columns)
    _verify_scorecard_choices(path, terms, choices, columns)
    # A partner gives one score for each person, and could not choose among several rows.
    refuses_duplicates = needs_columns and not is_holder
    people = by_person(
        path, table, columns, terms, labels, notes, refuses_duplicates=refuses_duplicates, options=options
    )
    return replace(people, choices=choices)


def _verify_choices(terms: VerticalTerms, choices: Choices, *, is_holder: bool) -> None:
    """Refuse a wrong number of id columns, and choices that do not apply to this job or this member."""
    if len(set(choices.id)) != terms.id_parts:
        what = "the column of ids" if terms.id_parts == 1 else f"the {terms.id_parts} columns of an id, each"
        raise InvalidConfig(f"name {what} with --id", settings=("id",))
    if choices.columns and not terms.has_target:
        raise InvalidConfig(
            f"columns: a {terms.action} reads only ids; leave it out",
            settings=("columns",),
            brief="does not apply to what this job does; leave it empty",
        )
    if choices.person and not (is_holder and terms.has_target):
        raise InvalidConfig(
            "person: only the label holder of a model chooses it; leave it out",
            settings=("person",),
            brief="does not apply to what this job does; leave it empty",
        )


def _verify_levels_for_trees(path: Path, columns: Mapping[str, ColumnTerms]) -> None:
    for name, levels in zip(columns, levels_of(columns), strict=True):
        if levels > MAX_BINS:
            raise InvalidConfig(
                f"column {name!r} has {levels:,} levels, and trees take {MAX_BINS}; merge some, or leave it out",
                column=name,
            ).at(path)


def _verify_scorecard_choices(path: Path, terms: VerticalTerms, choices: Choices, columns: Collection[str]) -> None:
    """Refuse choices for a scorecard, a model that is a table of points, if they would have no effect in this job."""
    if "reasons" in choices.consent and not terms.partner_reasons:
        raise InvalidConfig(
            "consent: the job has no --partner-reasons, so it names no column; leave reasons out", settings=("consent",)
        )
    if choices.not_monotone and not terms.monotone:
        raise InvalidConfig("not_monotone: the job has no --monotone, so all points may rise and fall; leave it out")
    for name in choices.not_monotone:
        if name not in columns:
            raise InvalidConfig(f"{path}: not_monotone: {name!r} is not among the model's columns; correct the name")


def by_person(
    path: Path,
    table: Table,
    columns: Mapping[str, ColumnTerms],
    terms: VerticalTerms,
    labels: Labels | None = None,
    notes: Sequence[str] = (),
    *,
    refuses_duplicates: bool,
    options: ReadOptions = NO_OPTIONS,
) -> People:
    """Return the rows of a table that have an id, a target if the member has one, and could be read.

    Args:
        path: the table's file, for messages.
        table: the rows, with the columns of ids as its texts.
        columns: those of its columns that a model may use.
        terms: the job's, which say how ids are cleaned.
        labels: those of the table's rows; None at a partner.
        notes: lines for the operator so far.
        refuses_duplicates: whether an id may occur only once.
        options: how the table was read.

    Raises:
        InvalidConfig: ids are damaged or merged by cleaning, there are none or too many, or one occurs twice although
            that is refused.
    """
    try:
        all_ids = table_ids(table.texts, terms, options)
    except InvalidConfig as error:
        raise InvalidConfig(str(error), settings=("id",)).at(path) from None
    row_ids = all_ids.by_row  # Each row's cleaned id, which is empty if the row has none.
    notes = [*notes, *map(_reading_note, table.notes), *all_ids.notes]
    has_id = row_ids.sizes() > 0
    all_texts = table.texts
    readable_rows = np.setdiff1d(np.flatnonzero(has_id), list(table.problems), assume_unique=True)
    if not has_id.all():
        notes.append(f"{(~has_id).sum():,} rows have no id, and are left out")
    is_usable = has_id.copy()
    if labels is not None:
        notes += labels.notes
        is_usable &= ~np.isnan(labels.y)
    is_usable[list(table.problems)] = False  # rows that could not be read
    rows = np.flatnonzero(is_usable)
    if not is_usable.all():
        table = table.take(rows)
        row_ids = row_ids.take(rows)

    # Sorted, so that all members have the common people in one order, which tells nothing about the order of a file.
    one_row_per_id, id_of_row = row_ids.distinct()
    ids = row_ids.take(one_row_per_id)
    if not 0 < len(ids) <= MAX_IDS:
        raise InvalidConfig(f"has {len(ids):,} usable ids; a job needs 1 to {MAX_IDS:,}", settings=("id",)).at(path)
    if len(ids) < len(readable_rows):  # A row without a target also shows how the table tells its ids apart.
        try:
            refuse_merged_ids(all_texts, all_ids.by_row, readable_rows, terms, options)
        except InvalidConfig as error:
            raise InvalidConfig(str(error), settings=("keep", "id")).at(path) from None
    if len(ids) < len(rows):
        duplicates = _duplicates_text(table, id_of_row, rows)
        if refuses_duplicates:
            raise InvalidConfig(
                f"{duplicates}; a partner needs one row for each person, so merge or remove them", settings=("id",)
            ).at(path)
        notes.append(f"{duplicates}; such rows count as one person")
    people = People(
        ids,
        id_of_row,
        numbers_of(table, columns),
        columns,
        written=table.texts,
        shape=all_ids.shape,
        notes=tuple(notes),
        forms=all_ids.forms,
        placeholders=all_ids.placeholders,
    )
    if labels is None:
        return people
    return replace(
        people,
        y=labels.y[rows],
        classes=labels.classes,
        weights=None if labels.weights is None else labels.weights[rows],
        is_late=None if labels.is_late is None else labels.is_late[rows],
    )


def without_charter(note: str) -> str:
    """Reword a note from `read_table`. In other jobs "the charter" describes the columns, but here the model does."""
    return note.replace("the charter", "the model")


def _reading_note(note: str) -> str:
    """Reword a note from `read_table`, and say where a range comes from: in a vertical job, nobody sets one."""
    if isinstance(note, Note) and note.kind == "clipped":
        return f"{note}; the range is drawn around the usual values of the training table"
    return without_charter(note)


def _duplicates_text(table: Table, id_of_row: Array, rows_in_file: Array) -> str:
    """Return how many ids occur more than once, with one example. It quotes ids, so it is never sent."""
    is_repeated = np.bincount(id_of_row) > 1
    example_id = is_repeated.argmax()
    first, second = np.flatnonzero(id_of_row == example_id)[:2].tolist()

    def as_written(row: int) -> str:
        return ", ".join(repr(cells[row]) for cells in table.texts.values())

    text = (
        f"{is_repeated.sum():,} ids occur more than once (duplicates), such as {as_written(first)} in rows "
        f"{rows_in_file[first] + 1} and {rows_in_file[second] + 1} below the header"
    )
    if as_written(first) != as_written(second):  # Cleaning has made them equal.
        text += f", there as {as_written(second)}"
    return text


def _drafted_columns(
    path: Path, choices: Choices, target: str | None, weights_and_dates: Collection[str], options: ReadOptions
) -> tuple[dict[str, ColumnTerms], list[Note]]:
    """Guess from the file how to read the model's inputs and the target. Return that by column, and notes on it."""
    ids = {folded(name) for name in choices.id}  # Names are compared in a normal form.
    if target is not None and folded(target) in ids:
        raise InvalidConfig(f"{target!r} cannot be both the id and the target", settings=("target",))
    not_for_model = ids | {folded(name) for name in weights_and_dates}
    drafted, notes = draft_terms([path], choices.columns or None, options, target)
    columns = {
        name: _widened(column, is_target=name == target)
        for name, column in drafted.items()
        if folded(name) not in not_for_model
    }
    inputs = len(columns) if target is None else len(columns) - 1
    # A label holder may bring only its target, but a partner without columns has nothing to add.
    if inputs > MAX_COLUMNS or (target is None and not inputs):
        raise InvalidConfig(
            f"has {inputs:,} usable columns beside the id; a model needs 1 to {MAX_COLUMNS:,}", settings=("columns",)
        ).at(path)
    return columns, [
        note for note in notes if _is_worth_telling(note) and folded(note.column or "") not in not_for_model
    ]


def _is_worth_telling(note: Note) -> bool:
    """Return whether a note of the draft says that a column is left out, or may be read wrongly."""
    is_about_column = note.column is not None  # Reading the table repeats the notes on the whole file.
    return is_about_column and (note.is_warning or note.kind in ("column_left_out", "maybe_no_key"))


def _widened(column: ColumnTerms, *, is_target: bool) -> ColumnTerms:
    """Return drafted terms that also take missing and new values, as people who are scored later may have."""
    changes: dict[str, object] = {"missing": "zero"}  # Empty cells are accepted; the default refuses them.
    if is_target:
        if column.kind == "number":
            changes |= {"low": -LARGEST, "high": LARGEST}
    elif column.kind == "number":
        changes["outside"] = "clip"  # A number beyond the range becomes its nearer end.
    else:
        changes["other"] = True  # All new values of a category share one further level.
    return column.model_copy(update=changes)
