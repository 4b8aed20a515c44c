"""Rows that a program gives in place of a file. `read_table` reads them as it reads a Parquet file with these cells."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.arrow import text_array
from p2pfl.tables.read_options import ReadOptions, key_of

Records = Sequence[Mapping[Any, Any]]
"""For each row, its values by the names of the columns."""
GIVEN_ROWS = Path("the given rows")
"""What messages call them, where they would name a file."""
_NUMERAL = re.compile(r"-?[0-9]+(\.[0-9]+)?([eE][+-]?[0-9]+)?")


def arrow_table_of(records: Records, terms: Mapping[str, ColumnTerms]) -> Any:
    """Return rows as an Arrow table of texts. A column of numbers that has plain numerals only is stored as float64."""
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    columns = {}
    for name in dict.fromkeys(name for record in records for name in record):
        texts = [_as_text(record.get(name)) for record in records]
        holds_numbers = name in terms and terms[name].kind == "number"
        if holds_numbers and all(text is None or _NUMERAL.fullmatch(text) for text in texts):
            columns[str(name)] = pa.array([None if text is None else float(text) for text in texts], pa.float64())
        else:
            columns[str(name)] = text_array(texts)
    return pa.table(columns)


def decimal_points(options: ReadOptions) -> list[str]:
    """Return answers for `with_answers`: programs write decimal points, whatever the member's own files have."""
    with_comma = [name for name, column in options.columns.items() if column.decimal == ","]
    return ["decimal=.", *(f"columns.{key_of(name)}.decimal=." for name in with_comma)]


def _as_text(value: object) -> str | None:
    """Return a value as a cell of a file would have it; None for whatever Python or pandas means by missing."""
    is_nan = isinstance(value, float | np.floating) and np.isnan(value)
    if value is None or is_nan or str(value) in ("<NA>", "NaT"):
        return None
    return str(value)
