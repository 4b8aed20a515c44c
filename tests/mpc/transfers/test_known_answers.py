"""The transfers give the bytes of their specification. Right answers and random-looking messages would prove little."""

import numpy as np
import pytest

from p2pfl.crypto.suite import suite
from p2pfl.mpc.shares.streams import Stream
from p2pfl.mpc.shares.transfers.blocks import HALF, clear_lowest_bits, with_lowest_bits_set
from p2pfl.mpc.shares.transfers.pads import Pads
from p2pfl.mpc.shares.transfers.sides import HashKeys, Offerer
from p2pfl.mpc.shares.transfers.sizes import SIZES, Sizes
from tests.mpc.transfers import plain, wrong_builds

EARLIER_SIZES = Sizes(trees=850, height=10)
"""No job uses these. Their answers were fixed before this code was written."""
KNOWN_ANSWERS = {
    ("aes", SIZES): ("0e9fe995ded594e0", "61c33e743cd9885a", "01afa275b9a436a2"),
    ("sm4", SIZES): ("19e34aae8713714a", "5d1502398c8a370a", "de5a135b730e1063"),
    ("aes", EARLIER_SIZES): ("d75eb735241a17b5", "c32930eaae58fb24", "827ff63b9a6f46be"),
    ("sm4", EARLIER_SIZES): ("d6952cce21623403", "418eb043e06c5559", "00cd91629b5723b8"),
}


def given_offerer(name, sizes):
    """Return an offerer with the inputs of `plain.py`."""
    ciphers = suite(name)
    keys = [bytes([number]) * ciphers.key_bytes for number in range(6)]
    given = Stream(ciphers, keys[plain.GIVEN])
    delta = with_lowest_bits_set(given.draw((2,), HALF))
    seeds = given.draw((sizes.seeds, 2), HALF).copy()
    clear_lowest_bits(seeds)
    hash_keys = HashKeys(keys[plain.TREE_KEYS], keys[plain.PAD_KEYS], keys[plain.GROWTH_KEYS])
    return Offerer(ciphers, sizes, hash_keys, seeds, delta, Stream(ciphers, keys[plain.FIRST_CHILDREN]))


def answers(name, sizes):
    offerer = given_offerer(name, sizes)
    message = offerer.make_batch()
    outputs = np.concatenate([offerer.stock.seeds, *offerer.stock._outputs])
    pads, _ = offerer.take(offerer.stock.count, 16)
    return tuple(plain.digest(each.tobytes()) for each in (message, outputs, pads))


@pytest.mark.parametrize(
    ("name", "cipher", "sizes"),
    [
        ("aes", "aes", SIZES),
        ("aes", "aes", EARLIER_SIZES),
        pytest.param("sm4", "sm4", SIZES, marks=pytest.mark.long),
        pytest.param("sm4", "sm4", EARLIER_SIZES, marks=pytest.mark.long),
        pytest.param("gm", "sm4", SIZES, marks=pytest.mark.long),
    ],
)
def test_a_batch_gives_the_known_answers(name, cipher, sizes):
    if name == "gm":
        pytest.importorskip("fastecdsa")
    assert answers(name, sizes) == KNOWN_ANSWERS[cipher, sizes]


@pytest.mark.parametrize("wrong_build", [wrong_builds.no_sigma, wrong_builds.no_trees, wrong_builds.one_key])
def test_a_wrong_build_misses_the_known_answers(wrong_build, monkeypatch):
    wrong_build(monkeypatch)
    _, outputs, pads = answers("aes", SIZES)
    _, known_outputs, known_pads = KNOWN_ANSWERS["aes", SIZES]
    assert outputs != known_outputs
    assert pads != known_pads


@pytest.mark.parametrize("name", ["aes", "sm4"])
def test_short_and_grown_pads_equal_those_in_plain_integers(name):
    ciphers = suite(name)
    pads = Pads(ciphers, *(bytes([number]) * ciphers.key_bytes for number in (plain.PAD_KEYS, plain.GROWTH_KEYS)))
    reference = plain.PlainOfferer(name, trees=0, height=0)
    for count, size in [(5, 1), (3000, 33), (6000, 16), (100, 17)]:  # Both keys change on the way.
        outputs = reference.seeds[:count]
        made = pads.of(np.frombuffer(plain.joined(outputs), HALF).reshape(count, 2), size)
        assert made.tobytes() == b"".join(reference.pad(output, size) for output in outputs)


@pytest.mark.long
@pytest.mark.parametrize("name", ["aes", "sm4"])
def test_two_batches_and_their_pads_equal_those_in_plain_integers(name):
    sizes = Sizes(trees=150, height=9)  # 9,914 outputs of a batch are left for pads.
    offerer = given_offerer(name, sizes)
    reference = plain.PlainOfferer(name, sizes.trees, sizes.height)
    outputs = []
    for _ in range(2):
        message, batch = reference.batch()
        assert offerer.make_batch().tobytes() == plain.joined(message)
        outputs += batch[sizes.seeds :]
    unused = iter(outputs)
    # These cross the end of a batch, and changes of both keys.
    for count, size in [(5, 1), (3000, 33), (7000, 16), (100, 17), (7000, 3)]:
        pads, _ = offerer.take(count, size)
        assert pads.tobytes() == b"".join(reference.pad(next(unused), size) for _ in range(count))


@pytest.mark.long
def test_the_plain_integers_give_the_known_answers():
    assert plain.known_answers("aes", SIZES.trees, SIZES.height) == KNOWN_ANSWERS["aes", SIZES]
