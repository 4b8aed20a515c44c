"""Turns cells that are Python objects, from workbooks and databases, into columns of Arrow."""

import datetime
import decimal
from collections.abc import Sequence
from typing import Any

from p2pfl.tables.arrow import text_array

STORED = "e+0000"
"""Follows a fraction that was stored as a number, in a column with text. So 1.234 is never taken for 1234."""
_NUMBERS = {int, float, decimal.Decimal, type(None)}
_EXACT = 2**53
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
    """Return cells as an Arrow array of numbers, or of text if any cell is none; an empty one is "" or None."""
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    if {type(cell) for cell in cells if cell != ""} <= _NUMBERS and not any(map(_is_long, cells)):
        return pa.array([None if cell is None or cell == "" else float(cell) for cell in cells], pa.float64())
    return text_array([_among_texts(cell) for cell in cells])


def _is_long(cell: Any) -> bool:
    """Return whether a whole number would lose digits as a float, as the keys of databases do."""
    is_exact = type(cell) is int or (type(cell) is decimal.Decimal and cell.is_finite())
    return is_exact and abs(cell) > _EXACT


def _among_texts(cell: Any) -> str:
    """Return a cell for a column of text."""
    if type(cell) not in {float, decimal.Decimal} or _is_long(cell):
        return cell_text(cell)
    text = cell_text(float(cell))
    return text + STORED if "." in text and "e" not in text else text


def joined(parts: list[Any]) -> Any:
    """Return the parts of a column as one: text, if any part is."""
    import pyarrow as pa  # noqa: PLC0415

    if len({part.type for part in parts}) > 1:
        texts = ([_among_texts(cell) for cell in part.to_pylist()] for part in parts)
        return pa.chunked_array([pa.array(cells, pa.string()) for cells in texts])
    return pa.chunked_array(parts, None if parts else pa.string())
