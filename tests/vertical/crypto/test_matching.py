import hashlib
import os

import numpy as np
import pytest

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.crypto.sm2 import curve
from p2pfl.crypto.suite import suite
from p2pfl.vertical.crypto.matching import Key, names
from p2pfl.vertical.crypto.tag_table import read_table, shares_of_zero, write_table

IDS = [b"%d" % each for each in range(8)]


@pytest.fixture(params=["aes", "sm4", "gm"])
def new_key(request):
    if request.param == "gm":
        pytest.importorskip("fastecdsa")
    return lambda salt=bytes(32): Key.new(suite(request.param), salt, os.urandom)


def test_blind_tags_are_the_partners_tags(new_key):
    holder, partner = new_key(), new_key()
    tags = partner.tags(IDS, 6)
    assert (holder.unblind(partner.evaluate(holder.blind(IDS)), 6) == tags).all()
    assert len(np.unique(tags)) == 8 * 10
    assert not np.isin(names(tags), names(new_key().tags(IDS, 1))).any()


def test_tags_depend_on_the_salt():
    first, second = (Key(suite("aes"), salt * 32, bytes(48)).tags(IDS, 1) for salt in (b"a", b"b"))
    assert (first != second).all()


def test_the_suite_gm_computes_on_sm2_with_sm3():
    pytest.importorskip("fastecdsa")
    gm, sm2 = suite("gm"), curve()
    key = Key(gm, bytes(32), (6).to_bytes(48))
    points = [b"\x04" + point.x.to_bytes(32) + point.y.to_bytes(32) for point in (sm2.G, sm2.G * 7)]
    assert key.evaluate(points[0]) == points[1]
    assert key.unblind(points[1], 1)[0, :4].tobytes() == gm.hash(b"p2pfl/tag/1\0\0" + points[0])


def test_what_is_no_point_is_refused(new_key):
    key = new_key()
    good = key.blind(IDS[:1])
    for bad in (bytes(65), b"\x04" + bytes(64), b"\x02" + good[1:], good[:-1] + bytes([good[-1] ^ 1]), good[:33]):
        with pytest.raises(Malformed, match="not on the curve"):
            key.evaluate(bad)
        with pytest.raises(Malformed, match="not on the curve"):
            key.unblind(bad, 1)


def test_the_bound_functions_multiply_as_coincurves_classes_do():
    point = pytest.importorskip("coincurve.keys").PrivateKey().public_key
    product = Key(suite("aes"), bytes(32), (6).to_bytes(48)).evaluate(point.format(compressed=False))
    assert product == point.multiply(b"\x07").format(compressed=False)


@pytest.mark.parametrize("ids", [0, 1, 100_000])
def test_a_table_gives_values_to_its_tags_only_and_looks_random(ids):
    rng = np.random.default_rng(0)
    tags, others = (rng.integers(0, 2**64, (size, 6), np.uint64) for size in (ids, 1000))
    values = np.full((ids, 2), 5, np.uint64)
    written = write_table(suite("aes"), tags, values, rng.bytes)
    assert (read_table(written, tags) == values).all()
    assert abs(np.bitwise_count(read_table(written, others)).mean() - 32) < 0.4
    assert abs(np.bitwise_count(written).mean() - 32) < 0.05


def test_a_table_without_a_solution_is_an_error():
    with pytest.raises(RoundFailed, match="no solution"):
        write_table(suite("aes"), np.ones((2, 5), np.uint64), np.zeros((2, 1), np.uint64), os.urandom)


def test_shares_cancel_only_if_all_partners_add_theirs():
    ab, ac, bc = (os.urandom(32) for _ in range(3))
    a, b, c = (shares_of_zero(suite("sm4"), keys, IDS) for keys in ([ab, ac], [ab, bc], [ac, bc]))
    assert not (a ^ b ^ c).any()
    assert len(np.unique([a, b, c])) == 24


@pytest.mark.parametrize(
    ("name", "digest"), [("aes", "4417c2b2919c861f"), ("sm4", "49fb3684fafaf8e6"), ("gm", "005ae943799e03ae")]
)
def test_points_and_tags_are_those_of_release_0_2(name, digest):
    if name == "gm":
        pytest.importorskip("fastecdsa")
    key = Key(suite(name), bytes(32), bytes(range(48)))
    assert hashlib.sha256(key.blind(IDS) + key.tags(IDS, 5).tobytes()).hexdigest().startswith(digest)
