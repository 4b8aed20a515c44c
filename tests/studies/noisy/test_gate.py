"""The gate of noisy studies: the length of one person's part, the account, and the journal."""

import math
import os

import numpy as np
import pytest

from p2pfl.core.errors import OutOfTurn, RoundFailed
from p2pfl.core.privacy import delta_of, rho_for
from p2pfl.crypto.suite import suite
from p2pfl.mpc.study import NoAnswer, SumRequest
from p2pfl.studies import Crosstab
from p2pfl.studies.noisy.crosstab import NoisyCrosstab
from p2pfl.studies.noisy.gate import Gate
from p2pfl.studies.noisy.study import NOBODY
from p2pfl.studies.rows import Column, category

HOSTILE = [0.0, 1e-320, 0.3, 1.0, -7.0, 1e18, -1e154, 1e300, math.inf, -math.inf, math.nan]


class Silent(Gate):
    def _noise(self, count):
        return np.zeros(count, np.int64)


def gate_for(rows, kind=Gate, journal=None, **more):
    takes_part = np.ones(rows, bool) if isinstance(rows, int) else np.array(rows)
    journal = {} if journal is None else journal
    return kind(
        rho_for(1), 4, 1, takes_part, suite=suite("aes"), entropy=os.urandom, journal=journal.setdefault, **more
    )


def alone(sums):
    """Return the result of a sum whose total is this member's words, and those words."""
    words = next(sums).values
    with pytest.raises(StopIteration) as end:
        sums.send(words)
    return end.value.value, words.astype(np.int64)


SHAPES = {
    "vectors": lambda gate, rows: gate.vectors("x", gate.left, rows, 2.0),
    "squares": lambda gate, rows: gate.squares("x", gate.left, rows, 2.0),
    "counts": lambda gate, rows: gate.counts("x", gate.left, list(rows.T), [2, 2, 2]),
    "values": lambda gate, rows: gate.counts("x", gate.left, list(rows.T), [2, 2, 2], [rows] * 3, 2.0),
}


@pytest.mark.parametrize("epsilon", [0.1, 1, 3, 8, 10])
def test_rho_is_the_largest_of_six_digits(epsilon):
    rho = rho_for(epsilon)
    last_digit = 10.0 ** (math.floor(math.log10(rho)) - 5)
    assert rho == float(f"{rho:.6g}")
    assert delta_of(rho, epsilon) <= 1e-5 < delta_of(rho + last_digit, epsilon)


@pytest.mark.parametrize("shape", SHAPES)
def test_any_row_adds_its_own_part_and_no_more_than_the_allowance(shape):
    rows = np.r_[np.random.default_rng(0).choice(HOSTILE, (60, 3)), [[1.9, 1.9, 1.9]]]
    parts = [alone(SHAPES[shape](gate_for(1, Silent), row[None]))[1] for row in rows]
    longest = max(sum(int(word) ** 2 for word in part.ravel()) for part in parts)
    assert 0.99 * gate_for(1).allowance < longest <= gate_for(1).allowance
    assert np.array_equal(alone(SHAPES[shape](gate_for(len(rows), Silent), rows))[1], sum(parts))


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("takes_part", [[], [False, False]])
def test_rows_that_take_no_part_add_nothing(shape, takes_part):
    assert not alone(SHAPES[shape](gate_for(takes_part, Silent), np.ones((len(takes_part), 3))))[1].any()


def test_totals_are_in_the_unit_of_the_rows():
    rows = np.array([[1, 0, -1], [0, 0, 1], [0, 8, 0.0]])
    cut = np.array([[1, 0, -1], [0, 0, 1], [0, 2, 0.0]])
    totals = {name: alone(shape(gate_for(3, Silent), rows))[0].value for name, shape in SHAPES.items()}
    assert totals["vectors"] == pytest.approx(cut.sum(0), abs=1e-5)
    assert totals["squares"] == pytest.approx(cut.T @ cut, abs=1e-2)
    assert np.array_equal(totals["counts"], [[2, 1], [2, 0], [1, 1]])
    assert totals["values"][0] == pytest.approx(np.array([cut[1] + cut[2], cut[0]]), abs=1e-5)


@pytest.mark.parametrize("share", [0.41, 0.0, -1.0, 1e-15, math.nan, math.inf])
def test_a_share_beyond_the_rest_or_without_use_is_refused(share):
    gate = gate_for(1)
    alone(gate.vectors("x", 0.6, np.ones((1, 1)), 1.0))
    with pytest.raises(NoAnswer):
        next(gate.vectors("x", share, np.ones((1, 1)), 1.0))


@pytest.mark.parametrize("bound", [0.0, -1.0, math.nan, math.inf])
def test_a_bound_from_false_totals_is_refused(bound):
    with pytest.raises(NoAnswer):
        next(gate_for(1).vectors("x", 0.5, np.ones((1, 1)), bound))


def two_sums(gate, rows, first_total=5):
    sums = gate.vectors("x", 0.5, rows, 1.0)
    first = next(sums).values
    with pytest.raises(StopIteration):
        sums.send(np.full(first.shape, first_total, np.uint64))
    return [first.tolist(), next(gate.vectors("y", 0.4, rows, 1.0)).values.tolist()]


def test_a_later_start_sends_the_same_words_also_for_other_rows():
    journal = {}
    first = two_sums(gate_for(2, journal=journal), np.ones((2, 3)))
    assert two_sums(gate_for(5, journal=journal), np.zeros((5, 3))) == first


def test_a_later_start_with_another_total_or_charter_sends_nothing():
    journal = {}
    two_sums(gate_for(2, journal=journal), np.ones((2, 3)))
    with pytest.raises(RoundFailed, match="other totals"):
        two_sums(gate_for(2, journal=journal), np.ones((2, 3)), first_total=6)
    with pytest.raises(RoundFailed, match="other totals"):
        two_sums(gate_for(2, journal=journal, charter=b"other"), np.ones((2, 3)))


@pytest.mark.parametrize("damage", [lambda kept: b"", lambda kept: kept[:-8], lambda kept: kept[:-8] + bytes(8)])
def test_a_damaged_journal_sends_nothing(damage):
    journal = {}
    two_sums(gate_for(2, journal=journal), np.ones((2, 3)))
    journal[0] = damage(journal[0])
    with pytest.raises(RoundFailed, match="damaged"):
        two_sums(gate_for(2, journal=journal), np.ones((2, 3)))


def test_a_person_gives_the_first_row_that_meets_the_filter_and_has_all_values():
    codes = category(["1", "2"])
    rows = {
        "a": Column("a", np.array([1, 1, 1, 1, 1, 1, 1.0]), codes),
        "b": Column("b", np.array([0, np.nan, 0, 0, 0, 0, 0]), codes),
        "c": Column("c", np.array([0, 1, 1, 1, 1, 2, 1.0]), codes),  # The last but one has a value that is not listed.
    }
    study = NoisyCrosstab(Crosstab(columns=["a", "b"], where="c > 1", epsilon=1))
    persons = np.array([7, 7, 7, 7, NOBODY, 3, 3])
    assert np.flatnonzero(study.takes_part(rows, persons)).tolist() == [2, 6]
    assert np.flatnonzero(study.takes_part(rows, None)).tolist() == [2, 3, 4, 6]


def test_a_sum_past_the_gate_is_not_sent():
    class SideDoor(NoisyCrosstab):
        def compute(self, gate, rows):
            yield SumRequest("rows", np.array([len(rows)]))

    with pytest.raises(OutOfTurn, match="without noise"):
        next(SideDoor(Crosstab(columns=["a", "b"], epsilon=1)).run(gate_for(0), {}))
