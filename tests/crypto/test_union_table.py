"""The table of a survey gives the exact union or an error, and its total has no count of holders."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scipy import stats

from p2pfl.core.errors import Malformed
from p2pfl.crypto import union_table
from p2pfl.crypto.union_table import PRIME, WIDTH, Unreadable, cells_for, filled, most_steps, union_in
from p2pfl.gossip.exact_sum.words import LARGEST_COUNT

SALT = bytes(32)
CELLS = 48


def secret(number):
    return number.to_bytes(32)


def total_of(sets, cells=CELLS, salt=SALT):
    return sum(filled(items, salt, cells, secret(member)) for member, items in enumerate(sets))


def test_items_of_every_length_come_back():
    sets = [{b"", b"\0", b"\1", b"a\0\0"}, {b"x" * length for length in (23, 24, 25, 48, 803)}, set()]
    assert union_in(total_of(sets, cells_for(256)), SALT) == set().union(*sets)


def test_an_overflow_gives_an_error_and_not_the_items_that_it_could_read():
    with pytest.raises(Unreadable):
        union_in(total_of([{b"%d" % number for number in range(CELLS)}]), SALT)


def test_the_numbers_fit_the_exact_sum():
    assert filled({b"a"}, SALT, cells_for(4096), secret(1)).max() < LARGEST_COUNT


def test_the_same_secret_gives_the_same_table_and_another_secret_other_multipliers():
    items = {b"a", b"b"}
    first, again, other = (filled(items, SALT, CELLS, secret(number)) for number in (1, 1, 2))
    np.testing.assert_array_equal(first, again)
    assert union_in(first - other, SALT) == items, "this is what a redrawn table would give away"


def test_totals_with_one_holder_and_with_two_do_not_differ_statistically():
    items, cells, draws = {b"a", b"b", b"c"}, 16, 400

    def totals(holders, first_secret):
        sets = [items] * holders + [set()] * (3 - holders)
        numbers = iter(range(first_secret, first_secret + 3 * draws))
        return np.array([sum(filled(each, SALT, cells, secret(next(numbers))) for each in sets) for _ in range(draws)])

    one, two = totals(1, 0), totals(2, 10_000)
    in_use = (one % PRIME).any(axis=0)
    np.testing.assert_array_equal(in_use, (two % PRIME).any(axis=0))
    cell = np.flatnonzero(in_use[:, 0])[0]
    views = {
        "multiplier": lambda total: total[:, cell, 0] % PRIME,
        "check": lambda total: total[:, cell, -1] % PRIME,
        "size": lambda total: total[:, in_use].ravel(),
        "carries": lambda total: total[:, in_use].ravel() // PRIME,
    }
    for name, view in views.items():
        assert stats.ks_2samp(view(one), view(two), method="asymp").pvalue > 0.001, name


@pytest.fixture
def steps(monkeypatch):
    """Count the decoder's looks at a cell, and end it at the stated bound."""
    single_entry, counted = union_table._single_entry, []

    def counting(rest, cell, salt):
        counted.append(cell)
        assert len(counted) <= most_steps(len(rest))
        return single_entry(rest, cell, salt)

    monkeypatch.setattr(union_table, "_single_entry", counting)
    return counted


def test_an_entry_in_only_one_of_its_cells_does_not_make_the_decoder_loop(steps):
    total = total_of([{b"a"}]) % PRIME
    total[np.flatnonzero(total[:, 0])[1:]] = 0
    with pytest.raises(Malformed, match="twice"):
        union_in(total, SALT)
    assert steps


def test_a_value_that_lacks_a_piece_is_refused(monkeypatch):
    entries_of = union_table._entries_of
    with monkeypatch.context() as patched:
        patched.setattr(union_table, "_entries_of", lambda *arguments: entries_of(*arguments)[1:])
        total = total_of([{b"x" * 30}])
    with pytest.raises(Malformed, match="do not fit their hash"):
        union_in(total, SALT)


WORD = st.integers(-(2**63), 2**63 - 1)
CELL = st.integers(0, CELLS - 1)
DAMAGE = st.one_of(
    st.tuples(st.just("number"), CELL, st.integers(0, WIDTH - 1), WORD),
    st.tuples(st.sampled_from(["copy", "scale", "clear"]), CELL, CELL, st.integers(0, PRIME)),
)


@given(st.sets(st.binary(max_size=60), max_size=12), st.lists(DAMAGE, min_size=1, max_size=6))
def test_a_damaged_total_gives_an_error_within_the_bound_and_never_an_item_of_nobody(items, damages):
    total = total_of([items]) % PRIME
    for kind, cell, other, number in damages:
        if kind == "number":
            total[cell, other] = number
        else:
            total[cell] = {"copy": total[other], "scale": total[cell] % PRIME * number, "clear": 0}[kind]
    single_entry, looks = union_table._single_entry, iter(range(most_steps(CELLS)))
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(union_table, "_single_entry", lambda *arguments: (next(looks), single_entry(*arguments))[1])
        try:
            read = union_in(total, SALT)
        except Malformed:
            return
    assert read <= items  # Whoever clears all four cells of an entry has removed it.
