"""Shortcuts for the most usual cells. Each gives a cell the value that `numerals.py` or `dates.py` would give it.

So a cell's neighbors decide only how fast it is read.
"""

import re
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.arrow import flags, floats, matches, trimmed

_EXPONENT = r"(?:[eE][+-]?\d{1,2})?"
_PLAIN = {
    None: r"^-?\d{1,30}$",
    ".": rf"^-?(?:\d{{1,30}}(?:\.\d+)?{_EXPONENT}|[1-9]\d{{0,2}}(?:,\d{{3}}){{1,9}}(?:\.\d+)?)$",
    ",": rf"^-?(?:\d{{1,30}}(?:,\d+)?{_EXPONENT}|[1-9]\d{{0,2}}(?:\.\d{{3}}){{1,9}}(?:,\d+)?)$",
}
"""By decimal mark, the numbers that have nothing around them: -12, 1234.5, 1e-05 and 1,234.5."""
_TIMESTAMP = (
    r"^(?:\d{4}-\d\d-\d\d|\d\d\.\d\d\.\d{4}|\d\d/\d\d/\d{4})"
    r"[T ]\d\d:\d\d(?::\d\d(?:\.\d+)?)?(?:Z|[+-]\d\d(?::?\d\d)?)?$"
)
_DATE_LENGTH = 10
_PROBED_CELLS = 16
_COMMA_TO_POINT = bytes.maketrans(b",", b".")


def plain_numbers(texts: Any, mark: str | None) -> tuple[NDArray[np.float64], NDArray[np.bool_]]:
    """Return the plain numbers in a column of texts with this decimal mark, or nan; and which cells are empty."""
    values = np.empty(len(texts))
    is_empty = np.empty(len(texts), np.bool_)
    start = 0
    for chunk in filter(len, texts.chunks):
        rows = slice(start, start + len(chunk))
        values[rows], is_empty[rows] = _of_chunk(chunk, mark)
        start = rows.stop
    return values, is_empty


def has_character(texts: Any, character: str) -> bool:
    """Return whether any text of a column has a character of ASCII."""
    return any(character.encode() in _content(chunk)[0] for chunk in texts.chunks if len(chunk))


def without_times(texts: Any) -> Any:
    """Cut the time of day off timestamps. Then a million of them are a few thousand different texts."""
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables
    import pyarrow.compute as pc  # noqa: PLC0415

    if not has_character(texts, ":"):
        return texts
    is_timestamp = pc.match_substring_regex(texts, _TIMESTAMP)
    as_bytes = texts.cast(pa.large_binary())  # Other cells may be no valid UTF-8.
    dates = pc.binary_slice(as_bytes, 0, _DATE_LENGTH)
    if not pc.all(is_timestamp).as_py():
        dates = pc.if_else(is_timestamp, dates, as_bytes)
    return dates.cast(pa.large_string(), safe=False)


def _content(texts: Any) -> tuple[bytes, NDArray[Any]]:
    """Return the bytes of an Arrow array's texts, one after another, and where each begins: int [texts + 1]."""
    _, offsets, letters = texts.buffers()
    kind = np.int32 if texts.type == "string" else np.int64
    starts = np.frombuffer(offsets, kind, texts.offset + len(texts) + 1)[texts.offset :]
    return bytes(memoryview(letters or b"")[starts[0] : starts[-1]]), starts - starts[0]


def _of_chunk(texts: Any, mark: str | None) -> tuple[NDArray[np.float64], NDArray[np.bool_]]:
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.compute as pc  # noqa: PLC0415

    letters, starts = _content(texts)
    is_empty = starts[1:] == starts[:-1]
    if texts.null_count:
        is_empty |= flags(texts.is_null())
    probes = texts.slice(0, _PROBED_CELLS).cast(pa.large_binary()).to_pylist()
    if all(probe and re.search(rb"\d[-/:]|\.\d\d\.", probe) for probe in probes):  # Dates would only waste time here.
        return np.full(len(texts), np.nan), is_empty
    if not letters.translate(None, b"0123456789-" + (mark or "").encode()):
        with suppress(pa.ArrowInvalid):  # such as a dash for a missing value
            return _cast(texts, letters, starts, ~is_empty), is_empty
    if b" " in letters:
        texts = trimmed(texts)
    is_plain = matches(texts, _PLAIN[mark])
    thousands = "." if mark == "," else ","
    if thousands.encode() in letters:
        texts = pc.replace_substring(texts, thousands, "")
    return _cast(texts, *_content(texts), is_plain), is_empty


def _cast(texts: Any, letters: bytes, starts: NDArray[Any], is_number: NDArray[np.bool_]) -> NDArray[np.float64]:
    """Convert the texts that are numbers, with either decimal mark. Arrow sees the others as nulls."""
    import pyarrow as pa  # noqa: PLC0415

    with_points = letters.translate(_COMMA_TO_POINT) if b"," in letters else letters
    buffers = [pa.py_buffer(each) for each in (np.packbits(is_number, bitorder="little"), starts, with_points)]
    return floats(pa.Array.from_buffers(texts.type, len(texts), buffers))
