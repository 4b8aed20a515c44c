"""Rows become columns, also across the ends of chunks."""

import pytest

from p2pfl.tables.files import row_collector
from p2pfl.tables.files.row_collector import CHUNK_ROWS, RowCollector


def collected(rows):
    collector = RowCollector(3, [2, 0])
    for row in range(rows):
        collector.add([f"a{row}", f"b{row}", f"c{row}"])
    return collector.columns()


@pytest.mark.parametrize("rows", [0, 1, CHUNK_ROWS, 2 * CHUNK_ROWS + 1])
def test_each_cell_stays_in_its_row_and_column(rows):
    columns = {place: column.to_pylist() for place, column in collected(rows).items()}
    assert columns == {0: [f"a{row}" for row in range(rows)], 2: [f"c{row}" for row in range(rows)]}


def test_a_wide_table_has_shorter_chunks_of_whole_rows(monkeypatch):
    monkeypatch.setattr(row_collector, "MAX_CHUNK_CELLS", 5)
    assert [chunk.to_pylist() for chunk in collected(3)[2].chunks] == [["c0", "c1"], ["c2"]]
