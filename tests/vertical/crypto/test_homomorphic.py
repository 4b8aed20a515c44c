import functools
import os

import numpy as np
import pytest
import scipy.sparse

from p2pfl.core.errors import Malformed
from p2pfl.crypto.suite import suite
from p2pfl.vertical.crypto.homomorphic import paillier, polynomials
from p2pfl.vertical.crypto.homomorphic.noise import FLOOD_TERMS, FLOOD_UNITS, Noise
from p2pfl.vertical.crypto.homomorphic.ring_lwe import KEY_WORDS, MatrixHolder, N, VectorHolder

SALT = bytes(32)


def sides(matrix, limbs=3, name="aes", seed=0):
    entropy = np.random.default_rng(seed).bytes
    partner = MatrixHolder(suite(name), SALT, matrix, entropy)
    hint = np.concatenate([work() for work in partner.hint(limbs)], 1)
    return partner, hint, VectorHolder(suite(name), SALT, matrix.shape[1], entropy)


def number(limbs):
    return sum(limb.astype(object) << 32 * k for k, limb in enumerate(limbs))


def centered(x):
    return (x + 2**95) % 2**96 - 2**95


def times(polynomial, secret):
    """The ring's product by the schoolbook's method, as Python's integers."""
    full = [np.convolve(limb.astype(np.int64), secret.astype(np.int64)) for limb in polynomial]
    return number([each[:N] - np.append(each[N:], 0) for each in full])


@pytest.mark.parametrize(("rows", "name"), [(1, "aes"), (N, "sm4"), (N + 1, "aes"), (33 * N + 5, "aes")])
@pytest.mark.parametrize("is_sparse", [False, True])
def test_products_are_right(rows, name, is_sparse):
    rng = np.random.default_rng(1)
    matrix, vectors = rng.integers(-100, 100, (17 if rows < 2 * N else 2, rows)), rng.integers(-999, 999, (2, rows))
    for limbs, most in ((3, 65), (1, 130)):
        partner, hint, holder = sides(scipy.sparse.csc_array(matrix) if is_sparse else matrix, limbs, name)
        secrets, queries = map(np.array, zip(*(holder.encrypt(each.astype(float)) for each in vectors), strict=True))
        wrong = holder.decrypt(hint, secrets, partner.answer(queries)) - matrix @ vectors.T
        assert (np.abs(wrong) <= most + 2 * np.linalg.norm(matrix, axis=1)[:, None]).all()


def test_the_product_agrees_with_pythons_integers_and_has_the_stated_noise():
    rng = np.random.default_rng(2)
    matrix, vector = rng.integers(-100, 100, (8, N)), rng.uniform(-999, 999, N)
    partner, hint, holder = sides(matrix)
    secret, query = holder.encrypt(vector)
    a = polynomials.public_polynomials(suite("aes"), SALT, N)
    b0, pad = number(query[:KEY_WORDS].reshape(3, N)), times(a[:, 1], secret)
    assert 3.1 < centered(b0 - times(a[:, 0], secret)).astype(float).std() < 3.4
    assert np.abs(np.bincount(secret + 1) / N - 1 / 3).max() < 0.03

    rounded = centered((query[KEY_WORDS:].astype(object) << 64) - pad).astype(float) / 2**64  # v + d
    assert np.abs(rounded - vector).max() <= 0.5 + 1e-6
    result = holder.decrypt_for_partner(hint, secret[None], partner.answer(query[None]))[:, 0]
    assert np.abs(result - matrix @ rounded).max() < 65

    exact = partner._r.astype(object) @ times(a[:, 0], secret) + matrix.astype(object) @ pad
    noise = centered(exact - number(hint) @ secret.astype(object)).astype(float)  # The hint's error times s.
    assert 50 < noise.std() < 400


def test_the_floods_are_centered_and_hide_the_stated_noise_to_40_bits():
    random = Noise(suite("aes"), np.random.default_rng(3).bytes)
    floods = random.flooded(np.zeros((3, 100_000), np.int64)).view(np.int32)
    assert abs(floods.mean()) < 0.1
    assert floods.std() == pytest.approx(FLOOD_UNITS * np.sqrt(FLOOD_TERMS / 12), rel=0.01)

    # The same distribution on a coarser grid: the Hellinger distance of a shift by one point.
    points = 1000
    chances = functools.reduce(np.convolve, [np.full(points, 1 / points)] * FLOOD_TERMS)
    per_width = points * np.linalg.norm(np.diff(np.sqrt(np.pad(chances, 1))))
    for deviation, results in ((2**8, 2**40), (2**18, 2**17)):
        assert per_width * deviation * np.sqrt(results) / (FLOOD_UNITS * 2.0**64) < 2**-40


def test_each_query_answer_and_decryption_draws_anew():
    partner, hint, holder = sides(np.ones((64, 5), int))
    (secret, query), (other, second) = holder.encrypt(np.zeros(5)), holder.encrypt(np.zeros(5))
    assert (secret != other).mean() > 0.6
    assert (query != second).all()
    answer = partner.answer(query[None])
    assert (answer != partner.answer(query[None])).any()
    assert (holder.decrypt(hint, secret[None], answer) != holder.decrypt(hint, secret[None], answer)).any()


def test_the_hint_of_an_empty_matrix_looks_random():
    _, hint, _ = sides(np.zeros((2, 5), int))
    assert abs(np.bitwise_count(hint).mean() - 16) < 0.1
    assert (hint[:, 0] != hint[:, 1]).all()


def test_unsafe_uses_are_refused():
    partner, hint, holder = sides(np.ones((2, 5), int), limbs=1)
    secret, query = holder.encrypt(np.zeros(5))
    with pytest.raises(ValueError, match="hint of 96 bits"):
        holder.decrypt_for_partner(hint, secret[None], partner.answer(query[None]))
    with pytest.raises(ValueError, match="made once"):
        partner.hint(3)[0]()
    with pytest.raises(ValueError, match="longer than"):
        sides(np.full((1, 5), 30_000))
    with pytest.raises(ValueError, match="no number"):
        holder.encrypt(np.full(5, np.nan))
    with pytest.raises(ArithmeticError, match="not exact"):
        polynomials.inverse_transform(polynomials.transform(np.full(N, 0.3)))


def test_paillier_gives_the_exact_product_and_checks_what_it_gets():
    pytest.importorskip("tno.mpc.encryption_schemes.paillier")
    matrix, vector = np.array([[3, -2, 0, 3], [0, 0, 0, 0]]), np.array([5.2, -7, 11, -1000])
    holder = paillier.VectorHolder(1024, os.urandom)
    partner = paillier.MatrixHolder(holder.modulus, 1024, os.urandom)
    assert holder.encrypt(vector[:1]) != holder.encrypt(vector[:1])
    ciphertexts = partner.read(holder.encrypt(vector))
    masks, answers = zip(*(partner.answer(row, ciphertexts) for row in matrix), strict=True)
    values = holder.decrypt_for_partner(b"".join(answers))
    assert partner.unmasked(list(masks), values).tolist() == [-2971, 0]
    assert int.from_bytes(values[128:]).bit_length() > 900  # The label holder sees the mask, and not the 0.
    n = int.from_bytes(holder.modulus)
    assert int.from_bytes(answers[1]) % n != 1  # A ciphertext without randomness would be 1 + m n.
    assert not paillier.library().Paillier._instances

    for bad in (bytes(256), n.to_bytes(256), b"\xff" * 256, b"\x01"):
        with pytest.raises(Malformed, match="unit modulo"):
            partner.read(bad)
    with pytest.raises(Malformed, match="2048 bits"):
        paillier.MatrixHolder(holder.modulus, 2048, os.urandom)
    with pytest.raises(Malformed, match="do not belong"):
        partner.unmasked(list(masks), values[::-1])
