"""The known ways of rebuilding rows work without noise and guards, and find no row under the default."""

import pytest

from benchmarks.leaks import TABLES, TERMS, leaks_of


def rows_by_way(terms, rounds):
    make, target = TABLES["credits"]
    proposal = {"target": target, **TERMS[terms], "training": {"rounds": rounds}}
    leaks = leaks_of(make()[:1500], proposal, members=3, seed=0)
    assert not any(leak.control for leak in leaks.values())
    return {way: leak.rows for way, leak in leaks.items()}


@pytest.mark.long
def test_single_units_traps_and_twins_rebuild_rows_without_noise_and_guards():
    assert min(rows_by_way("unguarded", 60).values()) > 0


@pytest.mark.long
def test_the_guards_stop_single_units_and_traps():
    rows = rows_by_way("guards", 30)
    assert rows["single units"] == rows["traps"] == 0


@pytest.mark.long
def test_no_way_rebuilds_a_row_under_the_default():
    assert not any(rows_by_way("default", 60).values())
