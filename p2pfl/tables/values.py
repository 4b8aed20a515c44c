"""Converts Python objects from workbooks and databases to Arrow columns, batch by batch.

A column holds floats if all its cells are numbers, and else texts, which are parsed like those of a CSV file.
"""

import datetime
import decimal
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.arrow import as_text, distinct, text_array, type_errors, undictionary

STORED = "e+0000"
"""The suffix that marks a number with a decimal point when it is turned into text: 1.234 becomes "1.234e+0000".

The value stays the same, but the parser can no longer take the point for a separator of thousands.
"""
NO_TEXT = "\ufffd"
"""Stands for a cell that cannot be written as text."""
_NUMERIC_TYPES = {int, float, decimal.Decimal, type(None)}
_MAX_EXACT_FLOAT = 2**53
"""Up to here, a float holds each whole number."""


def cell_text(cell: Any) -> str:
    """Return a cell as in a CSV file: 3 for a whole number, and dates by ISO 8601."""
    if cell is None:
        return ""
    if isinstance(cell, bytes | bytearray | memoryview):
        return _bytes_text(bytes(cell))
    if isinstance(cell, float) and cell.is_integer():
        return str(int(cell))
    if isinstance(cell, datetime.datetime) and cell.time() == datetime.time():
        return str(cell.date())
    return str(cell)


def _bytes_text(cell: bytes) -> str:
    """Return 0 or 1 for a bit, as MySQL gives it; text that was stored without an encoding; else hexadecimal digits."""
    if cell in {b"\0", b"\1"}:
        return str(cell[0])
    text = cell.decode(errors="replace").rstrip("\0")
    return text if text.isprintable() and "\ufffd" not in text else f"0x{cell.hex()}"


def column_part(cells: Sequence[Any]) -> Any:
    """Return cells as an Arrow array of floats if floats can hold them all, else of texts.

    An empty cell is given as "" or None.
    """
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    types = {type(cell) for cell in cells if cell != ""}
    if types <= _NUMERIC_TYPES and not any(map(_exceeds_float, cells)):
        return pa.array([None if cell is None or cell == "" else float(cell) for cell in cells], pa.float64())
    return text_array([_marked_text(cell) for cell in cells])


def _exceeds_float(cell: Any) -> bool:
    """Return whether a whole number would lose digits as a float, as the keys of databases do."""
    is_exact = type(cell) is int or (type(cell) is decimal.Decimal and cell.is_finite())
    return is_exact and abs(cell) > _MAX_EXACT_FLOAT


def _marked_text(cell: Any) -> str:
    """Return `cell_text`, with the suffix `STORED` if the cell is a number such as 1.234."""
    if type(cell) not in {float, decimal.Decimal} or _exceeds_float(cell):
        return cell_text(cell)
    text = cell_text(float(cell))
    is_ambiguous = "." in text and "e" not in text
    return text + STORED if is_ambiguous else text


def joined(parts: list[Any]) -> Any:
    """Return the parts of a column as one: text, if any part is."""
    import pyarrow as pa  # noqa: PLC0415

    if len({part.type for part in parts}) > 1:
        texts = ([_marked_text(cell) for cell in part.to_pylist()] for part in parts)
        return pa.chunked_array([pa.array(cells, pa.string()) for cells in texts])
    return pa.chunked_array(parts, None if parts else pa.string())


def cell_texts(cells: Any) -> tuple[Any, NDArray[np.int64]]:
    """Return a column's different cells as an Arrow array of text, and each row's position in it; -1 for a null.

    A cell gets the same text whether the other cells are numbers or not, but for the suffix `STORED`.
    """
    import pyarrow as pa  # noqa: PLC0415

    cells = undictionary(cells)
    try:
        values, codes = distinct(cells)
    except type_errors():  # lists and the like
        return text_array([NO_TEXT]), np.zeros(len(cells), np.int64)
    if pa.types.is_float64(values.type):
        return text_array([cell_text(value) for value in values.to_pylist()]), codes
    return _texts(values), codes


def _texts(values: Any) -> Any:
    """Return cells as text, with `NO_TEXT` for each that Arrow cannot convert. Bisection finds these cells."""
    import pyarrow as pa  # noqa: PLC0415

    # `as_text` writes 3.0 as 3 only if all values are whole numbers, so one cell would affect the others.
    if pa.types.is_floating(values.type):
        return values.cast(pa.string())
    try:
        texts = as_text(values)
        texts.validate(full=True)
    except type_errors():
        if len(values) <= 1:
            return text_array([NO_TEXT]).slice(0, len(values))
        half = len(values) // 2
        return pa.concat_arrays([_texts(values.slice(0, half)), _texts(values.slice(half))])
    return texts
