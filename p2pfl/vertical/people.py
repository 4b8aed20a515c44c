"""A member's table by person: cleaned ids, columns, and the label holder's target."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.crypto.draws import Array
from p2pfl.studies.boosting.bins import MAX_BINS
from p2pfl.tables.draft import draft_terms
from p2pfl.tables.matching import folded
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions
from p2pfl.tables.table import Table, read_table
from p2pfl.vertical.ids import cleaned_column, joined, shape_of
from p2pfl.vertical.terms import MAX_IDS, Choices, VerticalTerms

MAX_COLUMNS = 1000


@dataclass(frozen=True)
class People:
    """The rows of a member that have an id. Only a label holder may have several rows for one person.

    Attributes:
        ids: distinct, cleaned and sorted.
        person: int [rows], each row's place in `ids`.
        x: float64 [columns, rows], NaN if missing. A category holds the positions of its levels.
        columns: how the columns of `x` are read.
        y: float64 [rows], the target: a number, or 0 and 1 for `classes`. None at a partner.
        written: the cells of the id columns as the file has them, by column and row.
        shape: see `shape_of`.
        notes: lines for the owner.
    """

    ids: list[bytes]
    person: Array
    x: Array
    columns: Mapping[str, ColumnTerms] = field(default_factory=dict)
    y: Array | None = None
    classes: tuple[str, ...] = ()
    written: Mapping[str, Sequence[str]] = field(default_factory=dict)
    shape: str = "unknown"
    notes: tuple[str, ...] = ()

    def rows_of(self, people: Array) -> tuple[Array, Array]:
        """Return the rows of `people` (places in `ids`) in that order, and each row's place in `people`."""
        places = np.full(len(self.ids), -1)
        places[people] = np.arange(len(people))
        rows = np.flatnonzero(places[self.person] >= 0)
        rows = rows[np.argsort(places[self.person[rows]], kind="stable")]
        return rows, places[self.person[rows]]


def levels_of(columns: Mapping[str, ColumnTerms]) -> list[int]:
    """Return each column's number of levels; 0 for a number."""
    return [len(each.values) + bool(each.other) if each.values else 0 for each in columns.values()]


def numbers_of(table: Table, columns: Mapping[str, ColumnTerms]) -> Array:
    """Return columns as in `People.x`."""
    x = np.empty((len(columns), len(table)))
    for out, name in zip(x, columns, strict=True):
        column = table[name]
        out[:] = np.where(column.missing, np.nan, column.values if column.levels else column.clipped())
    return x


def ids_of(path: Path, table: Table, keep: Sequence[str]) -> tuple[list[bytes], str]:
    """Return each row's id, empty if it has none, from the table's texts; and their shape.

    Raises:
        InvalidConfig: an id is damaged.
    """
    try:
        parts = [cleaned_column(name, cells, keep) for name, cells in table.texts.items()]
    except InvalidConfig as error:
        raise InvalidConfig(f"{path}: {error}") from None
    return [joined(each) for each in zip(*parts, strict=True)], " and ".join(map(shape_of, parts))


def read_people(
    path: Path, terms: VerticalTerms, choices: Choices, *, is_holder: bool, options: ReadOptions = NO_OPTIONS
) -> People:
    """Read what a member brings to a job.

    Raises:
        InvalidConfig: the file does not suit the job.
    """
    if len(set(choices.id)) != terms.id_parts:
        what = "the column of ids" if terms.id_parts == 1 else f"the {terms.id_parts} columns of an id, each"
        raise InvalidConfig(f"name {what} with --id")
    if choices.columns and not terms.has_model:
        raise InvalidConfig(f"columns: a {terms.action} reads only ids; leave it out")
    target = terms.target if is_holder else None
    columns, notes = _drafted(path, choices, target, options) if terms.has_model else ({}, [])
    table = read_table(path, columns, options, texts=choices.id)
    y: Array | None = None
    classes: tuple[str, ...] = ()
    if target is not None:
        y, classes = numbers_of(table, {target: columns.pop(target)})[0], table[target].levels
        if len(classes) > 2 and all(each.lstrip("-").replace(".", "", 1).isdecimal() for each in classes):
            y, classes = np.r_[np.array(classes, float), np.nan][table[target].values], ()
            notes.append(f"{target}: has more than two values, so the model predicts it as a number")
        if len(classes) > 2:
            raise InvalidConfig(f"{path}: the target {target!r} has {len(classes)} classes; it needs two, or numbers")
    for name, levels in zip(columns, levels_of(columns), strict=True):
        if terms.has_trees and levels > MAX_BINS:
            raise InvalidConfig(
                f"{path}: column {name!r} has {levels:,} levels, and trees take {MAX_BINS}; merge some, or leave it out"
            )
    is_single = terms.has_model and not is_holder
    return by_person(path, table, columns, terms.keep, y, classes, notes, is_single=is_single)


def by_person(
    path: Path,
    table: Table,
    columns: Mapping[str, ColumnTerms],
    keep: Sequence[str],
    y: Array | None = None,
    classes: tuple[str, ...] = (),
    notes: Sequence[str] = (),
    *,
    is_single: bool,
) -> People:
    """Return the rows of a table that have an id, a target if there is one, and no problem.

    Raises:
        InvalidConfig: ids are damaged, there are none or too many, or one occurs twice although `is_single`.
    """
    row_ids, shape = ids_of(path, table, keep)
    told, usable = [*notes, *table.notes], np.fromiter(map(bool, row_ids), bool, len(row_ids))
    if not usable.all():
        told.append(f"{(~usable).sum():,} rows have no id, and are left out")
    if y is not None and np.isnan(y).any():
        told.append(f"{np.isnan(y).sum():,} rows have no target, and are left out")
        usable &= ~np.isnan(y)
    usable[list(table.problems)] = False
    rows = np.flatnonzero(usable)
    if not usable.all():
        table, row_ids = table.take(rows), [row_ids[row] for row in rows.tolist()]
    ids = sorted(set(row_ids))
    if not 0 < len(ids) <= MAX_IDS:
        raise InvalidConfig(f"{path}: has {len(ids):,} usable ids; a job needs 1 to {MAX_IDS:,}")
    person = np.fromiter(map(dict(zip(ids, range(len(ids)), strict=True)).__getitem__, row_ids), np.int64, len(rows))
    if len(ids) < len(rows):
        repeated = np.bincount(person) > 1
        first, second = np.flatnonzero(person == repeated.argmax())[:2]
        one, other = (", ".join(repr(cells[row]) for cells in table.texts.values()) for row in (first, second))
        found = (
            f"{repeated.sum():,} ids occur more than once (duplicates), such as {one} in rows {rows[first] + 1} and "
            f"{rows[second] + 1} below the header{'' if one == other else f', there as {other}'}"
        )
        if is_single:
            raise InvalidConfig(f"{path}: {found}; a partner needs one row for each person, so merge or remove them")
        told.append(f"{found}; such rows count as one person")
    x = numbers_of(table, columns)
    return People(ids, person, x, columns, None if y is None else y[rows], classes, table.texts, shape, tuple(told))


def _drafted(
    path: Path, choices: Choices, target: str | None, options: ReadOptions
) -> tuple[dict[str, ColumnTerms], list[str]]:
    """Return terms that also take new values, as people who are scored later may have. Far numbers are clipped."""
    ids = {folded(name) for name in choices.id}
    if target is not None and folded(target) in ids:
        raise InvalidConfig(f"{target!r} cannot be both the id and the target")
    drafted, review = draft_terms([path], choices.columns or None, options, target)
    columns = {}
    for name, each in drafted.items():
        wider: dict[str, object] = {"outside": "clip"} if each.kind == "number" else {"other": True}
        if name == target:
            wider = {"low": -1e30, "high": 1e30} if each.kind == "number" else {}
        if folded(name) not in ids:
            columns[name] = each.model_copy(update={"missing": "zero", **wider})
    inputs = len(columns) - (target is not None)
    if inputs > MAX_COLUMNS or (target is None and not inputs):
        raise InvalidConfig(f"{path}: has {inputs:,} usable columns beside the id; a model needs 1 to {MAX_COLUMNS:,}")
    return columns, [line for line in review if ": left out" in line and folded(line.partition(": ")[0]) not in ids]
