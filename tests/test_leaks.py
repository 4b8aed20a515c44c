"""The known ways of rebuilding rows work without noise and guards, and find no row under the default."""

import pytest

from benchmarks.leaks import TABLES, TERMS, leaks_of

pytestmark = pytest.mark.long
SHORT = {"rounds": 30}
CASES = [("single units", SHORT | {"batch_size": 8}), ("traps", SHORT), ("twins", SHORT)]
"""With the usual batch, a member that follows the protocol gets no row in some trainings."""


def rows_rebuilt(terms, way, training):
    make, target = TABLES["credits"]
    leak = leaks_of(make(), {"target": target, **TERMS[terms], "training": training}, 3, 0, [way])[way]
    assert not leak.control
    return leak.rows


@pytest.mark.parametrize(("way", "training"), CASES)
def test_each_way_rebuilds_rows_without_noise_and_guards_and_none_under_the_default(way, training):
    assert rows_rebuilt("unguarded", way, training) > 0
    assert rows_rebuilt("default", way, training) == 0


def test_the_guards_stop_traps():
    assert rows_rebuilt("guards", "traps", SHORT) == 0
