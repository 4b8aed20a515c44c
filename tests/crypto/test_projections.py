"""Random projections add up like the vectors do, and show how long these are."""

import numpy as np

from p2pfl.crypto.masking.checksums import words_of
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.projections import PROJECTIONS, Words, length, project
from p2pfl.crypto.masking.sum_header import HEADER_BYTES
from p2pfl.crypto.suite import suite

LAYOUT = Layout(100_000, 3, 32)


def projected(vector: np.ndarray, key: int = 0, times: int = 1) -> Words:
    total: Words = np.zeros(PROJECTIONS, np.uint32)
    for index in range(LAYOUT.chunks):
        place = LAYOUT.chunk(index)
        chunk = np.zeros(place.size, np.uint8)
        chunk[HEADER_BYTES:] = vector[place.first : place.first + place.count].astype("<i4").view(np.uint8)
        total += project(suite("aes"), LAYOUT, index, bytes([key]) * 32, [(times, words_of(chunk))])
    return total


def test_projections_add_up() -> None:
    random = np.random.default_rng(0)
    one, other = random.integers(-1000, 1000, (2, LAYOUT.values))
    assert (projected(one) + projected(other) == projected(one + other)).all()
    assert (projected(one) - projected(other) == projected(one) + projected(other, times=-1)).all()
    assert (projected(one) != projected(one, key=1)).any()


def test_a_projection_shows_the_length() -> None:
    random = np.random.default_rng(0)
    spread = random.normal(0, 1000, LAYOUT.values).astype(int)
    single = np.zeros(LAYOUT.values, int)
    single[777] = 10**6
    column = np.zeros(LAYOUT.values, int)
    column[5 : 512 * 50 : 512] = random.integers(-(10**5), 10**5, 50)
    for vector in (spread, single, column):
        ratios = [length(projected(vector, key)) / np.linalg.norm(vector) for key in range(12)]
        assert min(ratios) > 0.4 and max(ratios) < 1.75


def test_a_vector_that_overflows_the_words_does_not_look_short() -> None:
    for far in (2**30, 2**31 - 1, -(2**31)):
        assert length(projected(np.full(LAYOUT.values, far))) > 2**20
