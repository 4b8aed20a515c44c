"""Describes a member's table to the other members, so that all can agree on columns before anybody joins.

A summary is sent to the others, so it must not show single rows. Each range, value, size and share in it comes from at
least `MIN_COUNT` rows. Where there are fewer rows, it only says that they exist, and never what they hold.

This file decides whether a column holds numbers or a category; `number_summary.py` and `category_summary.py` go on from
there. The member can make that decision itself, in the settings `reading` (`ReadOptions`). Two terms are used:

* A *foreign* cell is one that is not empty and has no usable number: a text, or an absurdly large number.
* A *limit* is a foreign cell such as `<0.2`, by which a laboratory says that a value is beyond what it can measure.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings
from p2pfl.core.table_terms import LONGEST_TEXT, MAX_COLUMNS
from p2pfl.tables.category_summary import summarize_category
from p2pfl.tables.column_summary import (
    MANY_VALUES,
    MAX_CLASSES,
    MIN_COUNT,
    ColumnSummary,
    ShortText,
    Summarized,
    hint,
    unused,
)
from p2pfl.tables.columns import Columns, NoText, TextColumn
from p2pfl.tables.faults import UnclearReading
from p2pfl.tables.header import looks_like_data
from p2pfl.tables.identifiers import is_key, names_codes
from p2pfl.tables.limits import advice_on_limits, are_limits
from p2pfl.tables.matching import folded
from p2pfl.tables.notes import Note
from p2pfl.tables.number_reader import NumberColumn
from p2pfl.tables.number_summary import summarize_numbers
from p2pfl.tables.read_options import NO_OPTIONS, ColumnOptions, ReadOptions
from p2pfl.tables.reader import read_columns

__all__ = ["MAX_CLASSES", "MAX_FOREIGN", "MIN_COUNT", "ColumnSummary", "Described", "TableSummary", "describe_table"]

MAX_FOREIGN = 0.1
"""The share of cells in a column of numbers that may hold something else. A guess at typing errors."""
HEAD = 100
"""How many rows and columns are looked at to decide whether a file has a header."""
LARGEST = 1e27
"""Larger numbers count as errors: a range around them would not fit into the members' agreement, the charter."""


class TableSummary(Settings):
    """What the other members learn about a table: its columns by name."""

    summary: Literal[1]
    columns: Annotated[dict[ShortText, ColumnSummary], Field(min_length=1, max_length=MAX_COLUMNS)]


@dataclass(frozen=True)
class Described:
    """A summary for the other members, and notes for the table's owner only: how it was read, and what is odd."""

    summary: TableSummary
    notes: tuple[Note, ...] = ()


def describe_table(
    path: Path,
    target: str | None = None,
    options: ReadOptions = NO_OPTIONS,
    names: Sequence[str] | None = None,
    *,
    stays_here: bool = False,
) -> Described:
    """Summarize the columns of a file, or those in `names`.

    `target` is the column that a model is to predict. If it has two classes, the summary names both even if one is
    rare. Set `stays_here` if the summary is sent to nobody, as in a rehearsal. It then names all classes of the target.

    Raises:
        InvalidConfig: the file cannot be read, has no rows, or leaves a choice of how to read it.
    """
    requested_names = names or ([target] if target else [])
    columns = read_columns(path, names, options).named_as(requested_names)
    _verify_table(path, columns, names)
    notes = [note.after(path.name) for note in columns.notes]
    summaries: dict[str, ColumnSummary] = {}
    for name in dict.fromkeys(names or columns.names):
        if not 0 < len(name) <= LONGEST_TEXT or not name.isprintable():
            label = name if name.isprintable() else ascii(name)
            label = label or f"column {columns.names.index(name) + 1}"
            notes.append(Note("column_left_out", "left out: its name is empty, too long or cannot be printed", label))
            continue
        try:
            column, column_notes = _summarize(columns, name, is_target=name == target, stays_here=stays_here)
        except UnclearReading as error:
            advice = f"{error.advice}; then add --config FOLDER, or use --read"
            raise InvalidConfig(f"{path}: column {name!r}: {error.problem}", advice=advice) from error
        except NoText as error:
            column, column_notes = unused(f"cannot be read: {error.holds}; {error.advice}")
        if column.kind != "unused":
            column = column.model_copy(update={"codes": options.of(name).missing})  # codes for missing values, as -99
        summaries[name] = column
        notes += [note.about(name) for note in column_notes]
    if not 0 < len(summaries) <= MAX_COLUMNS:
        raise InvalidConfig(f"{path}: has {len(summaries):,} columns with a name; a table needs 1 to {MAX_COLUMNS:,}")
    return Described(TableSummary(summary=1, columns=summaries), tuple(notes))


def _verify_table(path: Path, columns: Columns, names: Sequence[str] | None) -> None:
    """Check that a file has whole rows and a header, and that the columns in `names` exist.

    Without `names`, the columns for which the member has set options must exist.
    """
    options = columns.options
    if columns.ragged:
        row = columns.ragged[0]
        raise InvalidConfig(
            f"{path}: row {row} has more or fewer cells than the header; correct it, quote its cells, "
            f"or set reading.skip = [{row}]"
        )
    if not len(columns):
        raise InvalidConfig(f"{path}: has no rows below the header")
    if options.header is None and names is None and _lacks_header(columns):
        what = "its first row looks like data, and not like the names of columns"
        raise InvalidConfig(f"{path}: {what}; add a header, or set reading.header to the number of its line")
    in_file = set(map(folded, columns.names))
    if unknown := [name for name in options.columns if folded(name) not in in_file and names is None]:
        raise InvalidConfig(f"{path}: reading.columns names {unknown[0]!r}, and there is no such column; correct it")
    for name in names or ():
        if name not in columns.names:
            raise InvalidConfig(f"{path}: there is no column {name!r}; the columns are {', '.join(columns.names[:20])}")


def _lacks_header(columns: Columns) -> bool:
    """Return whether the first row seems to be data. A summary would then show that person's values as column names."""
    names = [name for name in columns.names if name]
    starts_counting = names[:3] in (["0", "1", "2"], ["1", "2", "3"])
    if starts_counting:
        last_number = int(names[0]) + len(names) - 1
        if names[-1] == str(last_number):  # The header numbers the columns, as pandas does if they have no names.
            return False
    cells_below = {name: columns.head(name, HEAD) for name in names[:HEAD]}
    if any(looks_like_data(name, cells) for name, cells in cells_below.items()):
        return True
    # In data, many values of the first row occur again further down in their column. Real names hardly ever do.
    names_among_cells = sum(name in cells for name, cells in cells_below.items())
    return names_among_cells >= max(2, len(cells_below) / 2)


def _summarize(columns: Columns, name: str, *, is_target: bool, stays_here: bool) -> Summarized:
    """Summarize a column as the kind that the member has declared, or else as the kind that its cells suggest.

    Raises:
        NoText: the cells are neither text nor numbers.
        UnclearReading: the cells can be read in several ways, and the member must choose one in `reading`.
    """
    declared_kind = _declared_kind(columns.options.of(name))
    if name in columns.twice:
        return unused("occurs twice; rename one")
    if declared_kind == "ignore":
        return unused("is to be ignored")
    if declared_kind == "category":
        return summarize_category(columns, name, is_target=is_target, stays_here=stays_here)

    number = columns.numbers(name)
    if (doubt := number.doubt) is not None:  # Some cells have two readings, as the date 01/02/2020 has.
        if doubt.setting is None:  # No setting could choose between them.
            return unused(f"cannot be read: {columns.problem_of(doubt)}; {doubt.advice}")
        raise UnclearReading(columns.problem_of(doubt), advice=doubt.advice, setting=doubt.setting)
    if number.empty.all():
        return unused("is empty")

    is_usable = np.abs(number.values) <= LARGEST  # False for text and for empty cells, whose value is nan
    foreign = ~is_usable & ~number.empty
    if foreign.any():
        text = columns.text(name)
        only_limits = bool(are_limits(columns.cells(name))[foreign].all())
        if declared_kind is None and _is_category(text, number, foreign, only_limits=only_limits, is_target=is_target):
            return summarize_category(columns, name, is_target=is_target, stays_here=stays_here)
        # The column holds numbers. Its foreign cells are reported, and then count as empty.
        note = _note_on_foreign_cells(name, columns.where(foreign), only_limits=only_limits)
        number = replace(number, empty=number.empty | foreign, notes=(note, *number.notes))

    if declared_kind is not None or number.notation == "date":
        return summarize_numbers(columns, name, number, is_target=is_target)
    return _summarize_undeclared_numbers(columns, name, number, is_target=is_target, stays_here=stays_here)


def _summarize_undeclared_numbers(
    columns: Columns, name: str, number: NumberColumn, *, is_target: bool, stays_here: bool
) -> Summarized:
    """Guess whether numbers are the rows' ids, codes of a category, or amounts, and summarize them as that.

    For the first two, a `hint` tells the member which setting overrides the guess.
    """
    present = number.values[~number.empty]
    if not is_target and is_key(name, present):
        override = hint("if it is no key", name, key="kind", value='"number"', kind="maybe_no_key")
        return unused("looks like a key", [override])
    if _are_codes(name, present, columns.padded(name)):
        summary, notes = summarize_category(columns, name, is_target=is_target, stays_here=stays_here)
        override = hint("its numbers count as codes; if not", name, key="kind", value='"number"')
        return Summarized(summary, [*notes, override])
    return summarize_numbers(columns, name, number, is_target=is_target)


def _declared_kind(declared: ColumnOptions) -> str | None:
    """Return the kind that the member has set for a column, or that follows from the column's other options."""
    if declared.kind is not None:
        return declared.kind
    if declared.notation is not None or declared.limits is not None:
        return "number"
    return "category" if declared.values else None


def _note_on_foreign_cells(name: str, rows: str, *, only_limits: bool) -> Note:
    if only_limits:
        return Note("unreadable", f"not a number in {rows}; {advice_on_limits(name)}", setting="limits")
    return Note("unreadable", f"not a number in {rows}; correct it, or leave the cell empty")


def _are_codes(name: str, present: NDArray[np.float64], padded_share: float) -> bool:
    """Return whether a column's numbers are codes, such as postal codes, and not amounts.

    Codes are whole numbers. The column's name suggests them, or its leading zeros do; `padded_share` is the share of
    cells with these. Mainframes pad amounts with zeros, too, but amounts have many different values.
    """
    if not names_codes(name):  # Then only leading zeros can suggest codes.
        are_padded_amounts = padded_share > 0.5 and len(np.unique(present)) > MAX_CLASSES
        if not padded_share or are_padded_amounts:
            return False
    return bool((present == np.floor(present)).all())


def _is_category(
    text: TextColumn, number: NumberColumn, foreign: NDArray[np.bool_], *, only_limits: bool, is_target: bool
) -> bool:
    """Return whether a column with foreign cells is a category, and not numbers with some unreadable cells.

    Args:
        text: the column, read as text.
        number: the same column, read as numbers.
        foreign: which cells are foreign, bool [rows].
        only_limits: whether all foreign cells are limits.
        is_target: whether the column is the target.
    """
    usable_numbers = number.values[~number.empty & ~foreign]
    # Among measurements, "<0.2" is one more measurement. Among 0, 1, 2 and 3 children, ">3" is a class.
    if only_limits and _are_measurements(usable_numbers):
        return False
    if is_target and len(text.values) <= MAX_CLASSES:
        return True
    if foreign.sum() > MAX_FOREIGN * (~number.empty).sum():  # too many for typing errors
        return True
    has_frequent_text = np.bincount(text.codes[foreign]).max() >= MIN_COUNT
    return bool(has_frequent_text) and len(np.unique(usable_numbers)) <= MANY_VALUES


def _are_measurements(values: NDArray[np.float64]) -> bool:
    """Return whether numbers look measured: some have a fraction, or they have many different values."""
    return bool((values % 1).any()) or len(np.unique(values)) > MANY_VALUES
