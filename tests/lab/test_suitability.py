"""The dense engine keeps only parameters for each peer, so it must notice other values that training changes."""

import math

import pytest

from p2pfl.lab.dense.suitability import _are_same


@pytest.mark.parametrize(
    ("old", "new", "is_same"), [(math.nan, math.nan, True), (math.nan, 0.5, False), (0.5, math.nan, False)]
)
def test_a_number_that_begins_as_nan_changes_when_it_is_set(old, new, is_same):
    assert _are_same(old, new) is is_same
