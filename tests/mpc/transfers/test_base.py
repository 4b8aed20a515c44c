import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from p2pfl.core.errors import Malformed
from p2pfl.crypto.curves import curve_of
from p2pfl.mpc.shares.streams import Stream
from p2pfl.mpc.shares.transfers.base import BaseChooser, answer_to
from tests.mpc.transfers.pairs import suite_named

SALT = bytes(32)
BITS = np.array([0, 1, 1, 0], np.uint8)


@pytest.fixture(params=["aes", "sm4", "gm"])
def ciphers(request):
    return suite_named(request.param)


def secrets(ciphers, number):
    return Stream(ciphers, bytes([number]) * 32)


def test_the_offerer_gets_the_key_that_its_bit_names_and_all_keys_differ(ciphers):
    chooser = BaseChooser(ciphers, SALT, secrets(ciphers, 1))
    answer = answer_to(chooser.point, BITS, ciphers, SALT, secrets(ciphers, 2))
    pairs = chooser.key_pairs(answer.points)
    assert answer.keys == [pair[bit] for pair, bit in zip(pairs, BITS, strict=True)]
    assert len({key for pair in pairs for key in pair}) == 2 * len(BITS)


def test_the_points_and_keys_are_those_of_the_formulas_with_another_library():
    aes = suite_named("aes")
    order = curve_of("aes").order

    def times_g(scalar):
        key = ec.derive_private_key(scalar % order, ec.SECP256K1()).public_key()
        return key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)

    def scalars(stream):
        while True:
            yield 1 + int.from_bytes(stream.draw((48,)).tobytes()) % (order - 1)

    chooser = BaseChooser(aes, SALT, secrets(aes, 1))
    answer = answer_to(chooser.point, BITS, aes, SALT, secrets(aes, 2))
    r = next(scalars(secrets(aes, 1)))
    assert chooser.point == times_g(r)
    for i, (bit, s) in enumerate(zip(BITS.tolist(), scalars(secrets(aes, 2)), strict=False), start=1):
        assert answer.points[i - 1] == times_g(s + bit * r)
        info = b"p2pfl/base-transfer/1" + bytes([i]) + times_g(r) + times_g(s + bit * r)
        assert answer.keys[i - 1] == aes.hkdf(times_g(r * s), SALT, info, 32)


def test_a_repeated_point_gives_no_key_twice(ciphers):
    chooser = BaseChooser(ciphers, SALT, secrets(ciphers, 1))
    first, second = chooser.key_pairs([curve_of(ciphers.name).generator] * 2)
    assert len({*first, *second}) == 4


def test_both_sides_refuse_what_is_no_uncompressed_point_of_the_curve(ciphers):
    chooser = BaseChooser(ciphers, SALT, secrets(ciphers, 1))
    good = curve_of(ciphers.name).generator
    off_the_curve = good[:-1] + bytes([good[-1] ^ 1])
    hybrid = bytes([6 + good[-1] % 2]) + good[1:]
    compressed = bytes([2 + good[-1] % 2]) + good[1:33]
    for point in (off_the_curve, hybrid, compressed, bytes(65), b"\x04" + bytes(64), b"\x04" + b"\xff" * 64):
        with pytest.raises(Malformed, match="not on the curve"):
            answer_to(point, BITS, ciphers, SALT, secrets(ciphers, 2))
        with pytest.raises(Malformed, match="not on the curve"):
            chooser.key_pairs([good, point])


def test_the_chooser_refuses_its_own_point(ciphers):
    chooser = BaseChooser(ciphers, SALT, secrets(ciphers, 1))
    with pytest.raises(Malformed, match="infinity"):
        chooser.key_pairs([chooser.point])
