"""Shares of one entry of encrypted vectors."""

import numpy as np
import pytest

from p2pfl.crypto.suite import suite
from p2pfl.vertical.crypto.homomorphic.entries import ENTRY_BITS, ERROR_BITS, EntryReader, encrypt_entries, owner_shares
from p2pfl.vertical.crypto.homomorphic.ring_lwe import KEY_WORDS, MatrixHolder, N

AES, SALT, SIZE = suite("aes"), bytes(32), 3 * N + 5
PLACES = np.array([0, 1, N - 1, N, 2 * N + 77, SIZE - 1])


@pytest.mark.parametrize("vectors", [0, 1, 40])
def test_the_shares_add_up_to_the_entry_and_the_error_has_the_stated_size(vectors):
    random = np.random.default_rng(0)
    entries = random.integers(2**ENTRY_BITS, size=(len(PLACES), vectors))
    entries[:4] = np.array([0, 2**23 - 1, 2**23, 2**24 - 1])[:, None]
    secrets, keys, encrypted = encrypt_entries(AES, SALT, SIZE, PLACES, entries, random.bytes)
    hints, shares = EntryReader(AES, SALT, SIZE, keys, random.bytes).read(PLACES, encrypted)
    total = shares + owner_shares(hints, secrets)
    assert np.array_equal(total >> ERROR_BITS, entries)
    if vectors > 1:
        errors = total.astype(np.uint8) - 128.0
        assert 12 < np.sqrt(np.mean(errors**2)) < 18


def test_a_hint_is_that_of_the_encrypted_product_for_a_unit_vector():
    """Both draw r and then the error, so with constant entropy they must agree in each bit."""
    unit = np.zeros((1, SIZE), np.int8)
    unit[0, N + 9] = 1
    (piece,) = MatrixHolder(AES, SALT, unit, bytes).hint(1)
    reader = EntryReader(AES, SALT, SIZE, np.zeros((0, KEY_WORDS), np.uint32), bytes)
    hints, _ = reader.read(np.array([N + 9]), np.zeros((1, 0), np.uint32))
    assert np.array_equal(hints, piece()[0])


def test_hints_for_one_place_have_nothing_in_common():
    random = np.random.default_rng(0)
    reader = EntryReader(AES, SALT, SIZE, np.zeros((0, KEY_WORDS), np.uint32), random.bytes)
    first, second = reader.read(np.array([5, 5]), np.zeros((2, 0), np.uint32))[0]
    (third,) = reader.read(np.array([5]), np.zeros((1, 0), np.uint32))[0]
    for difference in (first - second, first - third):
        assert np.abs(difference.view(np.int32) / 2**31).mean() == pytest.approx(0.5, abs=0.03)
