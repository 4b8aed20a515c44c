"""Allocating and scanning large arrays."""

import numpy as np
import pytest

from p2pfl.core.arrays import HUGE_PAGE, empty_bytes, extremes


@pytest.mark.parametrize("size", [0, 17, 4 * HUGE_PAGE - 1, 4 * HUGE_PAGE, 25_000_016])
def test_memory_has_its_size_and_begins_with_a_huge_page_if_it_is_large(size: int) -> None:
    found = empty_bytes(size)
    assert found.shape == (size,)
    assert found.flags.writeable
    assert size < 4 * HUGE_PAGE or found.ctypes.data % HUGE_PAGE == 0


@pytest.mark.parametrize("place", [0, 65_535, 65_536, 199_999])
@pytest.mark.parametrize(("value", "expected"), [(-3, [-3, 1]), (np.inf, [0, np.inf]), (np.nan, [np.nan, np.nan])])
def test_an_extreme_is_found_in_any_block(place: int, value: float, expected: list[float]) -> None:
    values = np.ones(200_000, np.float32)
    values[place] = value
    np.testing.assert_array_equal(extremes(values), np.array(expected, np.float32), strict=True)


def test_the_extremes_of_nothing_are_zero() -> None:
    assert extremes(np.empty(0, np.int32)).tolist() == [0, 0]
