"""The primitives at the edges of their inputs, against libraries that do not compute them for us."""

import hashlib

import gmalg
import pytest
from Crypto.Hash import SHA256
from Crypto.Protocol.KDF import HKDF
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from p2pfl.core.errors import BadTag, Malformed
from p2pfl.crypto.agreement import X25519
from p2pfl.crypto.providers import TAG_BYTES, Cipher
from p2pfl.crypto.suite import suite
from tests.crypto.cipher_tools import both_providers, seal, unseal
from tests.crypto.noise_xx import aes_gcm

LENGTHS = (0, 1, 15, 16, 17, 55, 56, 63, 64, 65, 255, 256, 257, 513)
"""Around the blocks of the ciphers, and the blocks and the padding of the hashes."""
P = 2**255 - 19
A = 486662
"""Curve25519 is v^2 = u^3 + A u^2 + u modulo P."""


def drawn(label, length):
    return hashlib.shake_128(f"{label} {length}".encode()).digest(length)


def each_bit_changed(data):
    return [(int.from_bytes(data) ^ 1 << bit).to_bytes(len(data)) for bit in range(8 * len(data))]


@both_providers
@pytest.mark.parametrize("nonce", [bytes(12), b"\xff" * 12, drawn("nonce", 12)], ids=bytes.hex)
def test_aes_256_gcm_seals_as_pycryptodome_does(provider, nonce):
    for length in LENGTHS:
        key, plaintext = drawn(length, 32), drawn("text", length)
        aead = provider.aead(Cipher.AES_256, key)
        for associated in (drawn("associated", each) for each in LENGTHS):
            expected = aes_gcm(key, nonce, associated, plaintext)
            assert seal(aead, nonce, plaintext, associated) == expected
            assert unseal(aead, nonce, expected, associated) == plaintext


@both_providers
def test_aes_256_gcm_refuses_each_change_and_leaves_no_plaintext(provider):
    key, nonce, associated = drawn("key", 32), drawn("nonce", 12), drawn("associated", 5)
    sealed = aes_gcm(key, nonce, associated, drawn("text", 17))
    ciphertext, tag = sealed[:-TAG_BYTES], int.from_bytes(sealed[-TAG_BYTES:])
    # Equal changes in several words cancel in a comparison that combines the words by XOR.
    tags = [0, 2**128 - 1, tag ^ 2**128 - 1, tag ^ 1 ^ 2**64, tag ^ 1 ^ 2**32]
    cases = [(nonce, ciphertext + each.to_bytes(TAG_BYTES), associated) for each in tags]
    cases += [(nonce, each, associated) for each in each_bit_changed(sealed)]
    cases += [(each, sealed, associated) for each in each_bit_changed(nonce)]
    cases += [(nonce, sealed, each) for each in each_bit_changed(associated)]
    aead = provider.aead(Cipher.AES_256, key)
    for case in cases:
        out = bytearray(b"\xff" * len(ciphertext))
        with pytest.raises(BadTag):
            aead.open_into(*case, memoryview(out))
        assert out == bytes(len(ciphertext))


def test_sm3_hashes_as_gmalg_does():
    for length in LENGTHS:
        expected = gmalg.SM3()
        expected.update(drawn("text", length))
        assert suite("sm4").hash(drawn("text", length)) == expected.value()


@pytest.mark.parametrize("size", [1, 31, 32, 33, 255 * 32])
def test_hkdf_sha256_derives_as_pycryptodome_does(size):
    for length in (0, 1, 32, 64, 65):
        for info in (b"", drawn("info", 80)):
            secret, salt = drawn("secret", 16 + length), drawn("salt", length)
            assert suite("aes").hkdf(secret, salt, info, size) == HKDF(secret, size, salt, SHA256, context=info)


@pytest.mark.parametrize("name", ["aes", "sm4"])
def test_hkdf_refuses_more_than_255_blocks(name):
    with pytest.raises(ValueError, match=r"larger than|too large"):
        suite(name).hkdf(drawn("secret", 32), b"", b"", 255 * 32 + 1)


def by_openssl(private, public):
    return X25519PrivateKey.from_private_bytes(private).exchange(X25519PublicKey.from_public_bytes(public))


def square_roots(square):
    candidate = pow(square, (P + 3) // 8, P)
    fourth_roots_of_one = [pow(2, (P - 1) // 4 * power, P) for power in range(4)]
    return [candidate * each % P for each in fourth_roots_of_one if (candidate * each) ** 2 % P == square % P]


def encodings(u):
    """Return all keys that stand for a coordinate: X25519 ignores the top bit, and reduces modulo P."""
    return [(each + top).to_bytes(32, "little") for each in range(u, 2**255, P) for top in (0, 2**255)]


def test_x25519_refuses_each_encoding_of_each_point_of_small_order():
    # 0 has order 2, and 1 and -1 have order 4. Doubling u gives 1 if w = u + 1/u solves w^2 - 4 = 4 (w + A).
    halves_of_w = [1 + root for root in square_roots(A + 2)]
    of_order_eight = [(half + root) % P for half in halves_of_w for root in square_roots(half**2 - 1)]
    keys = {key for u in (0, 1, P - 1, *of_order_eight) for key in encodings(u)}
    assert len(keys) == 14
    for public in keys:
        with pytest.raises(ValueError, match="shared key"):
            by_openssl(drawn(public, 32), public)
        with pytest.raises(Malformed, match="small order"):
            X25519().shared_secret(drawn(public, 32), public)


@pytest.mark.parametrize("private", [bytes(32), b"\xff" * 32, drawn("private", 32)], ids=["zeros", "ones", "drawn"])
def test_x25519_agrees_with_openssl_on_the_curve_on_its_twist_and_beyond_the_prime(private):
    points = [*range(2, 19), *range(P - 19, P - 1), *(2**bits - 1 for bits in range(2, 255, 7))]
    points += [int.from_bytes(drawn(number, 32)) % P for number in range(20)]
    is_on_curve = {bool(square_roots(u**3 + A * u**2 + u)) for u in points}
    assert is_on_curve == {True, False}
    for u in points:
        for public in encodings(u):
            assert X25519().shared_secret(private, public) == by_openssl(private, public)
