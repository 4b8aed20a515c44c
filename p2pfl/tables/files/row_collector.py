"""Collects rows of texts into Arrow's columns, which take far less memory than Python's texts."""

from collections.abc import Sequence
from typing import Any

from p2pfl.tables.arrow import text_array

CHUNK_ROWS = 1_000
"""Rows that are held as Python objects at once. With many more, their cells no longer fit the processor's cache."""
MAX_CHUNK_CELLS = 1_000_000
"""Bounds the memory of these rows in a wide table."""


class RowCollector:
    """Takes rows of `width` cells, one by one, and keeps the columns at `places`."""

    def __init__(self, width: int, places: Sequence[int]) -> None:
        """Begin without rows."""
        self._width = width
        self._chunk_cells = min(CHUNK_ROWS * width, MAX_CHUNK_CELLS)
        self._waiting: list[str] = []  # the cells of the latest rows, row after row
        self._chunks_by_place: dict[int, list[Any]] = {place: [] for place in places}

    def add(self, cells: Sequence[str]) -> None:
        """Append a row, which must have `width` cells."""
        self._waiting += cells
        if len(self._waiting) >= self._chunk_cells:
            self._store_waiting()

    def columns(self) -> dict[int, Any]:
        """Return the kept columns by their place, as chunked arrays of Arrow."""
        import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

        self._store_waiting()
        return {place: pa.chunked_array(chunks) for place, chunks in self._chunks_by_place.items()}

    def _store_waiting(self) -> None:
        for place, chunks in self._chunks_by_place.items():
            chunks.append(text_array(self._waiting[place :: self._width]))
        self._waiting.clear()
