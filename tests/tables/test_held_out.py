"""Rows are held out by their own hash."""

import numpy as np
import pytest

from p2pfl.tables.held_out import held_out_by_hash

RANDOM = np.random.RandomState(0)
INPUTS, TARGETS = RANDOM.uniform(-1, 1, (2000, 3)).astype(np.float32), RANDOM.randint(2, size=2000)


def test_a_fifth_is_held_out_whatever_the_order_and_the_other_rows():
    is_held_out = held_out_by_hash(INPUTS, TARGETS)
    assert is_held_out.mean() == pytest.approx(0.2, abs=0.03)
    some = np.random.RandomState(1).permutation(2000)[:1500]
    assert (held_out_by_hash(INPUTS[some], TARGETS[some]) == is_held_out[some]).all()
    assert held_out_by_hash(INPUTS[:0], TARGETS[:0]).shape == (0,)


def test_equal_rows_take_turns_so_that_no_combination_is_lost():
    inputs = (INPUTS > 0).astype(np.float32)
    combinations = (inputs @ [1, 2, 4] + 8 * TARGETS).astype(int)
    held_out = np.bincount(combinations[held_out_by_hash(inputs, TARGETS)], minlength=16)
    assert np.abs(held_out - np.bincount(combinations) / 5).max() < 1
    for first in range(1, 30):
        fewer = np.bincount(combinations[first:][held_out_by_hash(inputs[first:], TARGETS[first:])], minlength=16)
        change = held_out - fewer
        assert change[combinations[first - 1]] in (0, 1), "one row more, at the top, adds itself to one side"
        assert np.abs(change).sum() == change[combinations[first - 1]]
        held_out = fewer


def test_the_sign_of_zero_is_no_difference():
    zeros, targets = np.zeros((5, 1), np.float32), np.zeros(5, np.float32)
    assert (held_out_by_hash(zeros, targets) == held_out_by_hash(-zeros, -targets)).all()
