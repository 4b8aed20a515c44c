"""A column's different cells, however the column is cut into chunks."""

import numpy as np
import pyarrow as pa
import pytest

from p2pfl.tables.arrow import distinct


@pytest.mark.parametrize(
    ("chunks", "values", "positions"),
    [
        ([["b", None], [], ["a", "b"], ["c"]], ["b", "a", "c"], [0, -1, 1, 0, 2]),
        ([[None], [None]], [], [-1, -1]),
        ([[]], [], []),
        ([], [], []),
    ],
)
def test_positions_hold_across_chunks(chunks, values, positions):
    different, codes = distinct(pa.chunked_array(chunks, pa.string()))
    assert (different.to_pylist(), codes.tolist()) == (values, positions)


def test_chunks_may_bring_dictionaries_of_their_own():
    chunks = [pa.array(texts).dictionary_encode() for texts in (["a", "b"], ["b", "c"])]
    different, codes = distinct(pa.chunked_array(chunks))
    assert different.take(codes).to_pylist() == ["a", "b", "b", "c"]


@pytest.mark.skipif(not hasattr(pa.MemoryPool, "total_bytes_allocated"), reason="this Arrow counts no allocations")
@pytest.mark.parametrize("cell_type", [pa.string(), pa.float64()], ids=str)
def test_the_work_does_not_grow_with_the_chunks(cell_type):
    numbers = np.append(np.arange(9_999), np.nan)
    pool = pa.default_memory_pool()

    def allocated(chunks):
        column = pa.chunked_array(np.split(numbers, chunks)).cast(cell_type)
        before = pool.total_bytes_allocated()
        distinct(column)
        return pool.total_bytes_allocated() - before

    assert allocated(200) < 1.5 * allocated(2)
