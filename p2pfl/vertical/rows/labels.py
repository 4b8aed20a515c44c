"""Reads the label holder's columns that are no inputs: the target, the sample weights, and the dates of a time split.

In a vertical job, members have different columns about the same people, and the *label holder* is the one with the
target. With `--held-out-from COLUMN=DATE`, it trains on the rows before that date, and measures on the others. A job
may also compute only the *information value* of each column: how well it separates the target's two classes.

`people.read_people` reads these columns with the inputs, and calls `labels_of`. Messages quote cells, so only the owner
of the file may see them.
"""

from dataclasses import dataclass
from datetime import date
from pathlib import Path

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.core.text import counted
from p2pfl.crypto.draws import Array
from p2pfl.tables.cells.dates import FIRST_YEAR, LAST_YEAR, read_dates
from p2pfl.tables.cells.numerals import YES
from p2pfl.tables.faults import listed
from p2pfl.tables.matching import folded
from p2pfl.tables.read_options import ReadOptions, setting
from p2pfl.tables.reader import read_columns
from p2pfl.tables.summary import MAX_CLASSES
from p2pfl.tables.table import Column, Table
from p2pfl.vertical.terms import MIN_CLASS_PEOPLE, VerticalTerms

LARGEST = 1e30
"""The range of a target or weight: wide enough to clip no real one, and within a float32."""
STRAY_ROWS, STRAY_SHARE = 10, 0.01
"""A target's values other than its two commonest look like typing errors if they are in fewer than this number, or
this share, of the rows. A guess."""

# How the table's reader is to read these columns.
_WEIGHTS = ColumnTerms(kind="number", low=-LARGEST, high=LARGEST, missing="zero")
_DATES = ColumnTerms(kind="number", low=1000.0, high=10_000.0, missing="zero", notation="date")
"""The reader gives a date as a year with a fraction, such as 2024.5."""
_MONTHS = ColumnTerms(kind="number", low=FIRST_YEAR * 100.0, high=LAST_YEAR * 100.0, missing="zero", notation="plain")
"""Months that are written like 202407, which the reader does not take for dates."""


@dataclass(frozen=True)
class Labels:
    """What the label holder knows of each row of its file, beside the inputs. All arrays are [rows].

    Attributes:
        y: the target: a number, or 0 and 1 for `classes`. NaN in rows that are left out.
        classes: the two classes, of which the second is predicted; empty for a number.
        weights: the sample weights; None without `--weights`.
        is_late: whether the row is from the date of `--held-out-from` on; None without that option.
        notes: lines for the owner.
    """

    y: Array
    classes: tuple[str, ...]
    weights: Array | None
    is_late: Array | None
    notes: tuple[str, ...]


def further_columns(path: Path, terms: VerticalTerms, options: ReadOptions) -> dict[str, ColumnTerms]:
    """Return how the columns of weights and of dates are read, if the job has them.

    Raises:
        InvalidConfig: the column of dates holds other things.
    """
    columns = {}
    if terms.weights is not None:
        columns[terms.weights] = _WEIGHTS
    if terms.time_split is not None:
        columns[terms.time_split.column] = _terms_of_dates(path, terms.time_split.column, options)
    return columns


def _terms_of_dates(path: Path, name: str, options: ReadOptions) -> ColumnTerms:
    """Return `_DATES` for a column of dates or years, and `_MONTHS` for one of months."""
    file = read_columns(path, {name}, options).named_as([name])
    if name not in file.names or name in file.twice:  # Reading the table reports a missing or repeated column.
        return _DATES
    column = file.numbers(name)
    is_ambiguous = column.doubt is not None  # A cell such as 1.234 has two readings.
    if column.notation == "date" or is_ambiguous:
        return _DATES
    numbers = column.values[~column.empty]
    years = range(FIRST_YEAR, LAST_YEAR)
    if np.isin(numbers, years).all():
        return _DATES
    is_month = np.isin(numbers // 100, years) & np.isin(numbers % 100, range(1, 13))  # as YYYYMM
    if is_month.all():
        return _MONTHS
    as_dates = setting(name, "notation", '"date"')
    raise InvalidConfig(
        f"{name!r} holds no dates; give --held-out-from another column, or set {as_dates}", settings=("held_out_from",)
    ).at(path)


def labels_of(path: Path, table: Table, terms: VerticalTerms, options: ReadOptions) -> Labels:
    """Return the labels of a table that has the target and `further_columns`.

    Raises:
        InvalidConfig: one of these columns does not suit its role.
    """
    y, classes, notes = _checked_target(path, table, terms, options)

    # For each reason to leave rows out, the rows that it applies to.
    lacking = {"no target": np.isnan(y)}
    weights = None
    if terms.weights is not None:
        weights = _weights(path, terms.weights, table[terms.weights])
        lacking["no weight, or the weight 0"] = np.isnan(weights) | (weights == 0)
    is_late = None
    if (split := terms.time_split) is not None:
        dates = table[split.column]
        is_late = _is_late(dates, split.day)
        lacking[f"no date in {split.column!r}"] = dates.missing
        _verify_time_split(path, split.column, split.day, is_late, dates)

    for what, is_lacking in lacking.items():
        if is_lacking.any():
            notes.append(f"{is_lacking.sum():,} rows have {what}, and are left out")
            y = np.where(is_lacking, np.nan, y)
    if _is_for_information_values(terms):
        _verify_class_sizes(path, y, classes)
    return Labels(y, classes, weights, is_late, tuple(notes))


def _is_for_information_values(terms: VerticalTerms) -> bool:
    return terms.action == "value"


def _checked_target(
    path: Path, table: Table, terms: VerticalTerms, options: ReadOptions
) -> tuple[Array, tuple[str, ...], list[str]]:
    """Return `Labels.y` and `Labels.classes` with the class of `--positive` second, and notes for the owner."""
    target = str(terms.target)
    y, classes = _target(path, target, table[target], is_number=options.of(target).kind == "number")
    if _is_for_information_values(terms) and not classes:
        raise InvalidConfig(
            f"the target {target!r} is a number, and information values need two classes; add a column that "
            "says whether it exceeds a limit, and name that with --target",
            settings=("target",),
        ).at(path)
    notes: list[str] = []
    if not classes and len(np.unique(y)) <= MAX_CLASSES:
        notes.append(f"{target}: has few values, and the model predicts it as a number")
    if terms.positive is not None:
        if _place_of_positive(path, terms, classes) == 0:  # The predicted class must be the second, so swap them.
            y = 1 - y
            classes = classes[::-1]
    elif classes and not _is_for_information_values(terms) and folded(classes[1]) not in YES | {"1"}:
        # Information values are the same for either class. Points, reasons and lifts are not.
        raise InvalidConfig(
            f"the target {target!r} has the classes {listed(classes)}, and a model must know the event, such "
            "as the bad one; name it with --positive",
            settings=("positive",),
        ).at(path)
    return y, classes, notes


def _verify_time_split(path: Path, name: str, day: date, is_late: Array, dates: Column) -> None:
    """Refuse a split that leaves no rows on one of its sides."""
    dated_rows = (~dates.missing).sum()
    if not 0 < is_late.sum() < dated_rows:
        which = "before" if is_late.any() else "on or after"
        raise InvalidConfig(
            f"no {name!r} is {which} {day}; give --held-out-from another date", settings=("held_out_from",)
        ).at(path)


def _verify_class_sizes(path: Path, y: Array, classes: tuple[str, ...]) -> None:
    """Refuse a table with a class that is too small for information values.

    Matching ids can only make the classes smaller, so this tells the holder before any partner has to approve.
    """
    for label, name in enumerate(classes):
        if (rows := int((y == label).sum())) < MIN_CLASS_PEOPLE:
            raise InvalidConfig(
                f"has {counted(rows, 'row')} of the class {name!r}, and information values need "
                f"{MIN_CLASS_PEOPLE} people, or they could show single ones; bring more",
                settings=("target",),
            ).at(path)


def _is_late(dates: Column, day: date) -> Array:
    """Return whether each row's date is `day` or later. A month or a year stands for its first day."""
    if dates.terms == _MONTHS:
        first_days = dates.values * 100 + 1  # 202407 becomes 20240701.
        return np.asarray(first_days >= int(day.strftime("%Y%m%d")))
    # Convert `day` to a year with a fraction, as the column's dates were. `order` has no effect on an ISO date.
    (day_as_year,) = read_dates([day.isoformat()]).years(order="day-first")
    return np.asarray(dates.values >= day_as_year)


def _target(path: Path, name: str, column: Column, *, is_number: bool) -> tuple[Array, tuple[str, ...]]:
    """Return each row's target, NaN if it has none, and the two classes, or none if the target is a number.

    The reader gives the column either as numbers, or as a category: then `levels` has its distinct texts, and `values`
    each row's index among them. Two distinct values are classes, unless the owner has declared a number (`is_number`).
    """
    if len(column.levels) == 2:
        return np.where(column.missing, np.nan, column.values), column.levels
    y = _numbers_of_levels(path, name, column) if column.levels else column.clipped()
    if is_number:
        return y, ()
    values, counts = np.unique(y[~np.isnan(y)], return_counts=True)
    if len(values) == 2:  # The reader takes a column of 0 and 1 for numbers if one of the two is rare.
        return np.where(np.isnan(y), np.nan, y == values[1]), _as_texts(values)
    if len(values) > 2:
        _refuse_stray_values(path, name, values, counts)
    return y, ()


def _numbers_of_levels(path: Path, name: str, column: Column) -> Array:
    """Convert a target that was read as a category, with levels such as "1", "2", "3", to numbers; NaN if missing."""
    codes: Array = column.values
    are_numerals = all(level.removeprefix("-").replace(".", "", 1).isdecimal() for level in column.levels)
    if not are_numerals:
        rows_of_level = np.bincount(codes[~column.missing], minlength=len(column.levels))
        rarest = column.levels[rows_of_level.argmin()]
        raise InvalidConfig(
            f"the target {name!r} has {len(column.levels)} classes ({listed(column.levels)}); it needs two, or "
            f"numbers. Merge some, or leave rows out with {setting(name, 'missing', f'[{rarest!r}]')}",
            settings=("target",),
        ).at(path)
    numbers: Array = np.where(column.missing, np.nan, np.array(column.levels, float)[codes])
    return numbers


def _refuse_stray_values(path: Path, name: str, values: Array, counts: Array) -> None:
    """Refuse a target that has two classes but for a few rows. These alone would turn it into a number."""
    by_frequency = np.argsort(-counts, kind="stable")
    usual, stray = by_frequency[:2], by_frequency[2:]
    stray_rows = int(counts[stray].sum())
    are_few = stray_rows < max(STRAY_ROWS, STRAY_SHARE * counts.sum())
    if are_few and stray_rows < counts[usual].min():
        first, second = _as_texts(np.sort(values[usual]))
        strays = ", ".join(_as_texts(values[stray[:MAX_CLASSES]]))
        leave_out = setting(name, "missing", f"[{strays}]")
        as_number = setting(name, "kind", '"number"')
        raise InvalidConfig(
            f"the target {name!r} is {first} or {second}, but {strays} in {counted(stray_rows, 'row')}; "
            f"correct that, leave such rows out with {leave_out}, or predict a number with {as_number}",
            settings=("target",),
        ).at(path)


def _as_texts(numbers: Array) -> tuple[str, ...]:
    return tuple(f"{number:.15g}" for number in numbers)


def _place_of_positive(path: Path, terms: VerticalTerms, classes: tuple[str, ...]) -> int:
    """Return the place in `classes` of the class that `--positive` names."""
    if not classes:
        raise InvalidConfig(
            f"the target {terms.target!r} is a number, and has no classes; leave --positive out", settings=("positive",)
        ).at(path)
    if terms.positive in classes:
        return classes.index(terms.positive)
    for place, name in enumerate(classes):
        if folded(name) == folded(str(terms.positive)):
            return place
    raise InvalidConfig(
        f"the target {terms.target!r} has no class {terms.positive!r}; give --positive one of {listed(classes)}",
        settings=("positive",),
    ).at(path)


def _weights(path: Path, name: str, column: Column) -> Array:
    """Return each row's sample weight, NaN if it has none."""
    weights = column.clipped()
    if (is_negative := weights < 0).any():
        raise InvalidConfig(
            f"the weights {name!r} are negative in {counted(int(is_negative.sum()), 'row')}, first in row "
            f"{is_negative.argmax() + 1} below the header; correct them",
            settings=("weights",),
        ).at(path)
    if not (weights > 0).any():
        raise InvalidConfig(
            f"no weight in {name!r} is above 0; give --weights another column", settings=("weights",)
        ).at(path)
    return weights
