"""Divides a user's table into a file for each peer and a test file, for `p2pfl demo --data FILE --target COLUMN`.

Peers must agree on a table's *terms*: the kind of each column, its range or its categories, and the target. Here these
are *drafted*, which means proposed from the whole table, as `p2pfl charter new` does it.
"""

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
"""The customary share of each class's rows that goes into the test file."""


@dataclass(frozen=True)
class OwnTables:
    """The parts of a table.

    Attributes:
        terms: the drafted terms.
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
    """Draft the terms of a table, and write a part of its rows for each peer and for tests.

    Args:
        source: the table.
        target: its column to predict.
        folder: where the parts go; it is made.
        peers: the number of peers.
        alpha: the Dirichlet concentration; the smaller it is, the more the peers' shares of the classes differ. For a
            numeric target, the four ranges between its quartiles serve as classes.
        seed: of the division.
        options: how to read the table.

    Raises:
        InvalidConfig: the table cannot be read, has cells that break the drafted terms, or has too few rows.
    """
    draft = draft_table(source, target, options, stays_here=True)  # Nobody else sees it, so it may list rare classes.
    checked = check_table(source, draft.terms, options)
    if checked.targets is None:  # The check has found faults.
        more = len(checked.faults) - 1
        others = f" (and {more} more; `p2pfl charter new` and `p2pfl data check` list them)" if more else ""
        raise InvalidConfig(f"{checked.faults[0]}{others}")
    has_classes = draft.terms.target.classes is not None
    strata = checked.targets.astype(np.int64) if has_classes else _quarters(checked.targets)
    is_test = _test_rows(strata, seed)
    if not is_test.any():
        raise InvalidConfig(f"{source}: has too few rows to set some aside for tests; take a larger table")
    training_rows = np.flatnonzero(~is_test)
    rows_by_peer = [training_rows[part] for part in dirichlet(strata[training_rows], peers, alpha, seed)]
    table = _plain_table(read_columns(source, {*draft.terms.columns, target}, options), draft.terms)
    folder.mkdir(parents=True, exist_ok=True)
    shares = tuple(_write(folder / f"peer-{number}.parquet", table, rows) for number, rows in enumerate(rows_by_peer))
    test = _write(folder / "test.parquet", table, np.flatnonzero(is_test))
    return OwnTables(draft.terms, shares, test, draft.review)


def _quarters(targets: NDArray[Any]) -> NDArray[np.int64]:
    """Return 0 for the smallest quarter of the targets, and so on up to 3 for the largest; int64 [rows]."""
    ranks = np.argsort(np.argsort(targets, kind="stable"))
    return ranks * 4 // len(targets)


def _test_rows(strata: NDArray[np.int64], seed: int) -> NDArray[np.bool_]:
    """Return which rows are for tests: a random `TEST_FRACTION` of each stratum.

    That is at least one row, unless the stratum has no other to train on.
    """
    random = np.random.RandomState(seed)
    is_test = np.zeros(len(strata), np.bool_)
    for stratum in np.unique(strata):
        rows = random.permutation(np.flatnonzero(strata == stratum))
        if len(rows) > 1:
            is_test[rows[: max(1, round(TEST_FRACTION * len(rows)))]] = True
    return is_test


def _plain_table(columns: Columns, terms: TableTerms) -> Any:
    """Return the columns as an Arrow table, with numbers already parsed.

    A text such as "1.234" is read in the light of its whole column, so a peer with only some rows might misread it.
    """
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load

    cells = {}
    for name, column in {**terms.columns, terms.target.column: target_column(terms.target)}.items():
        if column.kind == "number":
            cells[name] = pa.array(read_column(columns, name, column).column.values, from_pandas=True)
        else:
            text = columns.text(name)  # Its `codes` are indices into its `values`, or -1 for a missing value.
            codes = pa.array(text.codes, mask=text.codes < 0)
            cells[name] = pa.DictionaryArray.from_arrays(codes, pa.array(text.values, pa.string())).cast(pa.string())
    return pa.table(cells)


def _write(path: Path, table: Any, rows: NDArray[np.int64]) -> Path:
    import pyarrow.parquet as pq  # noqa: PLC0415 - takes a while to load

    pq.write_table(table.take(rows), path)
    return path
