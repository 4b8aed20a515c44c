"""Converts cells to numbers, levels and keys for the strict reader.

A cell's value follows from its own text and the declared options alone; a cell that stays ambiguous is missing. Each
distinct text is converted once, and one entry is appended for the nulls, whose code is -1.
"""

import math
import re
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.arrow import floats, is_numeric, undictionary
from p2pfl.tables.cells.dates import as_years, read_dates
from p2pfl.tables.cells.limits import limit_factors, without_signs
from p2pfl.tables.cells.numerals import NO, YES, is_coded
from p2pfl.tables.columns import TextColumn
from p2pfl.tables.kept_reading import NO_TEXT, cell_texts
from p2pfl.tables.matching import folded, same_texts
from p2pfl.tables.missing import ALL_MISSING, MISSING
from p2pfl.tables.read_options import ColumnOptions

NO_KEY = -1
"""What `keys_in` gives for a cell that names nobody."""
LONGEST_CELL = 1000
"""Texts are cut to so many characters. Comparing a longer one could take until the others give the job up."""
# No two parts of these patterns may compete for the same digits, as in `\d+\d*`. Backtracking through a long cell could
# otherwise take so long that the job fails.
_NUMBER = re.compile(r"[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?", re.ASCII)
_GROUPED = re.compile(r"[+-]?[1-9]\d{0,2}(?:,\d{3})+(?:\.\d*)?", re.ASCII)
_SWAPPED_MARKS = str.maketrans(".,", ",.")
_TRUTHS = {word: float(word in YES) for word in YES | NO if len(word) > 1 or not word.isascii()}
"""Yes and no as numbers. A single Latin letter could mean something else."""


def numbers_in(cells: Any, reading: ColumnOptions) -> NDArray[np.float64]:
    """Return a column of Arrow as float64 [rows]: finite, or NaN. A date becomes a year with a fraction."""
    cells = undictionary(cells)
    if is_numeric(cells):
        values = floats(cells)
        is_date = np.zeros(len(values), bool)
    else:
        values, is_date = _numbers_in_texts(cells, reading)
    values = np.where(np.isfinite(values) & ~is_coded(values, reading.missing), values, np.nan)
    if reading.notation == "date":  # Plain numbers are dates too, such as 20240702, or Excel's day number 45475.
        values = np.where(is_date, values, as_years(values))
    return np.asarray(values + 0.0)  # Adding 0 makes 0 of -0.


def _numbers_in_texts(cells: Any, reading: ColumnOptions) -> tuple[NDArray[np.float64], NDArray[np.bool_]]:
    """Return each row's number or date as float64 [rows], NaN if it has neither; and which rows have a date."""
    written, codes = cell_texts(cells)
    # Laboratories write `<0.2` for a value below what they can measure. `reading.limits` says which number that is.
    texts = without_signs(written, reading.limits).to_pylist()
    numbers = np.array([_number(text, reading) for text in texts], float) * limit_factors(written, reading.limits)

    # Texts that are no numbers may be dates.
    years = np.full(len(texts), np.nan)
    unread = [at for at in np.flatnonzero(np.isnan(numbers)) if texts[at] not in reading.missing]
    years[unread] = _years([texts[at] for at in unread], reading.dates)
    number_or_year = np.where(np.isnan(numbers), years, numbers)
    return np.append(number_or_year, np.nan)[codes], np.append(~np.isnan(years), False)[codes]


def _number(text: str, reading: ColumnOptions) -> float:
    if text in reading.missing:
        return math.nan
    if reading.notation in ("percent", "fraction") and text.endswith("%"):
        percent = _plain_number(text.removesuffix("%").rstrip(), reading)
        return percent if reading.notation == "percent" else percent / 100
    number = _plain_number(text, reading)
    return _TRUTHS.get(text.lower(), math.nan) if math.isnan(number) else number


def _plain_number(text: str, reading: ColumnOptions) -> float:
    """Return a number in digits. Thousands may be set apart only if the decimal mark is declared."""
    if reading.decimal == ",":
        text = text.translate(_SWAPPED_MARKS)
    if _NUMBER.fullmatch(text):
        return float(text)
    if reading.decimal and _GROUPED.fullmatch(text):
        return float(text.replace(",", ""))
    return math.nan


def _years(texts: Sequence[str], order: str | None) -> NDArray[np.float64]:
    """Return dates as years with a fraction, and NaN for other texts. `order` says whether day or month comes first.

    Without it, all dates of the form 05/11/2020 are NaN, even a clear one such as 25/11/2020. Reading only those would
    keep just the days after the 12th, and so bias the column.
    """
    dates = read_dates(texts)
    if order is None:
        return np.where(dates.needs_order, np.nan, dates.day_first)
    return dates.years(order)


def places_in(column: TextColumn, levels: Sequence[str], reading: ColumnOptions) -> NDArray[np.float64]:
    """Return each row's index in `levels`, float64 [rows]; `len(levels)` if its value is unlisted, NaN if missing."""
    place_of_level = {level: float(place) for place, level in enumerate(levels)}
    spelled_as_listed = same_texts(column.values, levels)
    missing_codes = {folded(code) for code in reading.missing}

    def place_of(text: str) -> float:
        if folded(text) in missing_codes:
            return math.nan
        unlisted = math.nan if text in ALL_MISSING else float(len(levels))
        return place_of_level.get(spelled_as_listed.get(text, text), unlisted)

    return np.array([*map(place_of, column.values), math.nan])[column.codes]  # A null's code selects the last.


def keys_in(column: TextColumn, reading: ColumnOptions) -> NDArray[np.int64]:
    """Return a number for each row's key, which identifies a person, as int64 [rows]. Equal trimmed texts share one.

    An empty key gives `NO_KEY`. So does one that has unreadable letters or was cut off, since two persons may share it.
    A study limits the rows of each key, so adding one person could then displace the other's row. That would change a
    sum by two rows, where the noise hides only one.
    """
    incomplete = [text for text in column.values if NO_TEXT in text or len(text) >= LONGEST_CELL]
    # Unlike levels, keys are not `folded`, nor are their missing codes: "x1" and "X1" may be two persons.
    number_of_key: dict[str, int] = dict.fromkeys((*MISSING, *reading.missing, *incomplete), NO_KEY)
    for text in column.values:
        if text not in number_of_key:
            number_of_key[text] = len(number_of_key)  # a number that no other key has
    numbers = [number_of_key[text] for text in column.values]
    return np.array([*numbers, NO_KEY], np.int64)[column.codes]
