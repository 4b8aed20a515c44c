"""A user's own table, divided among the peers of a demo as files of their own."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import TableTerms
from p2pfl.learning.partition import dirichlet
from p2pfl.tables.check import check_table
from p2pfl.tables.columns import Columns
from p2pfl.tables.draft import draft_table
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions
from p2pfl.tables.reader import read_columns
from p2pfl.tables.table import read_column, target_column

TEST_FRACTION = 0.2
"""Of each class's rows; held out from all peers. Customary."""


@dataclass(frozen=True)
class OwnTables:
    """The parts of a table.

    Attributes:
        terms: the columns that a charter gets for this table.
        shares: each peer's file.
        test: the file of the rows that nobody trains on.
        review: what `p2pfl charter new` would ask the table's owner to review, one line each.
    """

    terms: TableTerms
    shares: tuple[Path, ...]
    test: Path
    review: tuple[str, ...]


def divide_table(
    source: Path, target: str, folder: Path, peers: int, alpha: float, seed: int, options: ReadOptions = NO_OPTIONS
) -> OwnTables:
    """Draft the columns of a table, and write a part of its rows for each peer and for tests.

    Args:
        source: the table.
        target: its column to predict.
        folder: where the parts go; it is made.
        peers: the number of peers.
        alpha: how alike the peers' classes are: see `dirichlet`. The quarters of a number count as classes.
        seed: of the division.
        options: how to read the table.

    Raises:
        InvalidConfig: the table cannot be read, does not fit its own draft, or has too few rows.
    """
    draft = draft_table(source, target, options, stays_here=True)
    checked = check_table(source, draft.terms, options)
    if checked.targets is None:
        more = len(checked.faults) - 1
        others = f" (and {more} more; `p2pfl charter new` and `p2pfl data check` list them)" if more else ""
        raise InvalidConfig(f"{checked.faults[0]}{others}")
    has_classes = draft.terms.target.classes is not None
    strata = checked.targets.astype(np.int64) if has_classes else _quarters(checked.targets)
    held = _held_out(strata, seed)
    rest = np.flatnonzero(~held)
    parts = dirichlet(strata[rest], peers, alpha, seed)
    table = _plain_table(read_columns(source, {*draft.terms.columns, target}, options), draft.terms)
    folder.mkdir(parents=True, exist_ok=True)
    shares = tuple(_write(folder / f"peer-{number}.parquet", table, rest[part]) for number, part in enumerate(parts))
    return OwnTables(draft.terms, shares, _write(folder / "test.parquet", table, np.flatnonzero(held)), draft.review)


def _quarters(targets: NDArray[Any]) -> NDArray[np.int64]:
    """Return in which quarter of all targets each is, from 0, int64 [rows]."""
    return np.argsort(np.argsort(targets, kind="stable")) * 4 // len(targets)


def _held_out(strata: NDArray[np.int64], seed: int) -> NDArray[np.bool_]:
    random = np.random.RandomState(seed)
    held = np.zeros(len(strata), np.bool_)
    for stratum in np.unique(strata):
        rows = random.permutation(np.flatnonzero(strata == stratum))
        held[rows[: max(1, round(TEST_FRACTION * len(rows)))]] = True
    return held


def _plain_table(columns: Columns, terms: TableTerms) -> Any:
    """Return the columns as an Arrow table in which no cell has two readings: numbers are numbers."""
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load

    cells = {}
    for name, column in {**terms.columns, terms.target.column: target_column(terms.target)}.items():
        if column.kind == "number":
            cells[name] = pa.array(read_column(columns, name, column).column.values, from_pandas=True)
        else:
            text = columns.text(name)
            codes = pa.array(text.codes, mask=text.codes < 0)
            cells[name] = pa.DictionaryArray.from_arrays(codes, pa.array(text.values, pa.string())).cast(pa.string())
    return pa.table(cells)


def _write(path: Path, table: Any, rows: NDArray[np.int64]) -> Path:
    import pyarrow.parquet as pq  # noqa: PLC0415 - takes a while to load

    pq.write_table(table.take(rows), path)
    return path
