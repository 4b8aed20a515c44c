"""Helpers for Arrow columns. Each imports Arrow itself, which is slow to load and which few commands need."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray


def type_errors() -> tuple[type[Exception], ...]:
    """Return what Arrow raises for cells that it cannot convert. `ArrowException` would include a lack of memory."""
    import pyarrow as pa  # noqa: PLC0415

    return pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError


def flags(cells: Any) -> NDArray[np.bool_]:
    """Return truth values without nulls as an array of numpy."""
    return np.asarray(cells.to_numpy(zero_copy_only=False), np.bool_)


def floats(cells: Any) -> NDArray[np.float64]:
    """Return numbers of any type as float64; a null is nan."""
    import pyarrow as pa  # noqa: PLC0415

    return np.asarray(cells.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False), np.float64)


def matches(texts: Any, pattern: str) -> NDArray[np.bool_]:
    """Return which texts contain a regular expression of RE2; a null does not."""
    import pyarrow.compute as pc  # noqa: PLC0415

    return flags(pc.fill_null(pc.match_substring_regex(texts, pattern), False))


def is_text(cells: Any) -> bool:
    """Return whether a column's type is text."""
    import pyarrow as pa  # noqa: PLC0415

    return bool(pa.types.is_string(cells.type) or pa.types.is_large_string(cells.type))


def is_numeric(cells: Any) -> bool:
    """Return whether a column's type is one of numbers."""
    import pyarrow as pa  # noqa: PLC0415

    return bool(pa.types.is_integer(cells.type) or pa.types.is_floating(cells.type) or pa.types.is_decimal(cells.type))


def undictionary(cells: Any) -> Any:
    """Return cells without dictionary encoding, which pandas uses for categories."""
    import pyarrow as pa  # noqa: PLC0415

    return cells.cast(cells.type.value_type) if pa.types.is_dictionary(cells.type) else cells


def distinct(cells: Any) -> tuple[Any, NDArray[np.int64]]:
    """Return a column's different cells, and each row's position among them, int64 [rows]; -1 for a null."""
    import pyarrow as pa  # noqa: PLC0415

    cells = undictionary(cells)
    chunks = cells.dictionary_encode().chunks
    if not chunks:  # The column has no rows.
        return cells.combine_chunks(), np.empty(0, np.int64)
    # Arrow gives all chunks one dictionary. Unifying them would hash it again for each chunk, in quadratic time.
    positions = pa.concat_arrays([chunk.indices for chunk in chunks]).fill_null(-1)
    return chunks[0].dictionary, positions.to_numpy().astype(np.int64)


def text_array(texts: Sequence[str | None]) -> Any:
    """Return texts as an array of Arrow. Half a surrogate pair, which JSON can hold, becomes a question mark."""
    import pyarrow as pa  # noqa: PLC0415

    try:
        return pa.array(texts, pa.string())
    except UnicodeEncodeError:
        return pa.array([text and text.encode(errors="replace").decode() for text in texts], pa.string())


def as_text(cells: Any) -> Any:
    """Return cells as trimmed texts: "True" for true, "3" for the float 3.0, and null for NaN.

    Raises:
        ArrowException: the cells are lists or the like.
    """
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.compute as pc  # noqa: PLC0415

    if pa.types.is_boolean(cells.type):
        return pc.if_else(cells, "True", "False")
    if pa.types.is_floating(cells.type):
        values = floats(cells)
        present = values[~np.isnan(values)]
        cells = pc.if_else(pc.is_nan(cells), pa.scalar(None, cells.type), cells)
        if (np.abs(present) < 2**53).all() and (present == np.floor(present)).all():
            cells = cells.cast(pa.int64())
    return pc.utf8_trim_whitespace(cells.cast(pa.string()))


def trimmed(texts: Any) -> Any:
    """Return texts without spaces around them. Unlike `as_text`, it does not fail for bytes that are not UTF-8."""
    import pyarrow.compute as pc  # noqa: PLC0415

    return pc.ascii_trim(texts, " ")


def replaced(texts: Any, new_by_old: Mapping[str, str]) -> Any:
    """Return a column of texts, with each cell that is a key of `new_by_old` replaced by that key's value."""
    import pyarrow.compute as pc  # noqa: PLC0415

    if not new_by_old:
        return texts
    places = pc.index_in(texts, value_set=text_array(list(new_by_old)))
    return pc.coalesce(pc.take(text_array(list(new_by_old.values())), places), texts)
