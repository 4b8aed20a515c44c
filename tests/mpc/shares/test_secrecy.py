"""What the members see. With all inputs 0, a message that lacks a mask shows it."""

import itertools
from collections import defaultdict
from functools import partialmethod

import numpy as np
import pytest

from p2pfl.core.errors import Malformed
from p2pfl.crypto.suite import suite
from p2pfl.mpc.shares import circuits
from p2pfl.mpc.shares.gates import And, Open, Pool, Roles, Scale, Transfer, result_of
from p2pfl.mpc.shares.streams import Pair, Stream
from p2pfl.mpc.study import SumRequest
from tests.mpc.shares.network import engines_for, run_exchanges, run_with_roles

SIZE = 4096
BYTES = np.zeros(SIZE, np.uint8)
FLAGS = np.zeros(8 * SIZE, np.uint8)
GATES = {
    "pool": Pool(BYTES),
    "ask": SumRequest("zeros", BYTES.view(np.int64)),
    "and": And(BYTES, BYTES[None]),
    "scale": Scale(0, 1, FLAGS, FLAGS[:, None]),
    "scale back": Scale(1, 0, FLAGS, FLAGS[:, None]),
    "transfer": Transfer(0, 1, FLAGS, 1),
    "open bits": Open("zeros", BYTES, are_bits=True),
    "open words": Open("zeros", BYTES, are_bits=False),
}
WITH_DEALER = [Roles(place, 4, 2, has_dealer=True) for place in range(4)]


def looks_random(message):
    """Return whether half of the bits are 1, within 6 deviations, in each piece of a message."""
    pieces = np.unpackbits(np.frombuffer(message, np.uint8)).reshape(-1, 8 * SIZE)
    return bool((abs(pieces.mean(1) - 0.5) < 3 / (8 * SIZE) ** 0.5).all())


def messages_of(gates, all_roles=WITH_DEALER, **options):
    """Return by sender and receiver the messages of these gates, one round each, without those of keys and refills."""
    messages = defaultdict(list)

    def circuit():
        for gate in gates:
            yield [gate]

    def see(sender, receiver, message):
        if len(message) % SIZE == 0:
            messages[sender, receiver].append(message)

    run_with_roles(all_roles, [circuit() for _ in all_roles], see=see, **options)
    return messages


@pytest.mark.parametrize("suite_name", ["aes", "sm4", "gm"])
def test_every_message_looks_random_and_no_mask_serves_twice(suite_name):
    gates = [*GATES.values()] * 2
    attempts = [messages_of(gates, suite_name=suite_name, seed=seed) for seed in (0, 1)]
    for link in attempts[0]:
        message = b"".join(itertools.chain(*(attempt[link] for attempt in attempts)))
        assert looks_random(message), link
        blocks = np.frombuffer(message, "V16")
        assert len(np.unique(blocks)) == len(blocks), link


def remove_masks(monkeypatch, is_removed):
    """Make a draw give zeros if `is_removed(places of the pair, number of the draw in its stream)`."""
    whole_stream = Pair.stream

    class Thinned:
        def __init__(self, pair, *arguments, **options):
            self._places = {pair.place, pair.peer}
            self._stream = whole_stream(pair, *arguments, **options)
            self._draws = itertools.count()

        def draw(self, shape, dtype=np.uint8):
            values = self._stream.draw(shape, dtype)
            return 0 * values if is_removed(self._places, next(self._draws)) else values

    monkeypatch.setattr(Pair, "stream", partialmethod(Thinned))


def bare_links(name):
    """Return the senders and receivers of a gate's messages that do not look random."""
    return {link for link, messages in messages_of([GATES[name]]).items() if not looks_random(b"".join(messages))}


@pytest.mark.parametrize(
    ("name", "pair", "draw", "bare"),
    [
        ("and", {0, 2}, 0, {(0, 1)}),  # a
        ("and", {0, 2}, 1, {(0, 1)}),  # b
        ("and", {0, 2}, 2, {(2, 1)}),  # c
        ("and", {1, 2}, 0, {(1, 0)}),
        ("and", {1, 2}, 1, {(1, 0)}),
        ("scale", {0, 2}, 0, {(0, 1)}),
        ("scale", {0, 2}, 1, {(2, 1)}),
        ("scale", {1, 2}, 0, {(1, 0)}),
        ("scale back", {0, 2}, 0, {(0, 1)}),
        ("scale back", {0, 2}, 1, {(2, 1)}),
        ("scale back", {1, 2}, 0, {(1, 0)}),
        ("transfer", {0, 2}, 0, {(0, 1)}),
        ("transfer", {0, 2}, 1, {(2, 1)}),
        ("open bits", {0, 1}, 0, {(0, 1), (0, 2), (0, 3), (1, 0), (1, 2), (1, 3)}),
        ("open words", {0, 1}, 0, {(0, 1), (0, 2), (0, 3), (1, 0), (1, 2), (1, 3)}),
    ],
)
def test_without_one_of_its_masks_a_message_is_bare(name, pair, draw, bare, monkeypatch):
    remove_masks(monkeypatch, lambda places, number: (places, number) == (pair, draw))
    assert bare_links(name) == bare


@pytest.mark.parametrize("name", ["pool", "ask"])
@pytest.mark.parametrize("pair", [*map(set, itertools.combinations(range(4), 2))], ids=str)
def test_the_mask_of_any_one_pair_hides_both_its_members(name, pair, monkeypatch):
    """So all other members together, the holders too, learn only the sum of these two."""
    senders = {sender for sender, _ in messages_of([GATES[name]])}
    remove_masks(monkeypatch, lambda places, _: places != pair)
    assert {sender for sender, _ in bare_links(name)} == senders - pair


@pytest.mark.long
@pytest.mark.parametrize("holders", [2, 3])
def test_without_a_dealer_every_message_looks_random_too(holders):
    messages = messages_of([*GATES.values()] * 2, [Roles(place, holders, holders) for place in range(holders)])
    assert len(messages[0, 1]) >= 2 * (len(GATES) - 1)
    for link, sent in messages.items():
        assert looks_random(b"".join(sent)), link
        blocks = np.frombuffer(b"".join(sent), "V16")
        assert len(np.unique(blocks)) == len(blocks), link


def test_the_dealer_gets_no_message_of_a_product():
    products = [gate for gate in GATES.values() if isinstance(gate, And | Scale | Transfer)]
    assert set(messages_of(products)) == {(0, 1), (1, 0), (2, 1)}


def test_no_opened_share_is_a_gates_result():
    shares = {}

    def circuit(roles):
        shares[roles.place] = yield from result_of(GATES["and"])
        return (yield from circuits.open_bits("product", shares[roles.place]))

    seen = {}
    results = run_with_roles(
        WITH_DEALER, [*map(circuit, WITH_DEALER)], see=lambda sender, to, message: seen.update({(sender, to): message})
    )
    assert not np.any(results)
    for holder in (0, 1):
        assert looks_random((np.frombuffer(seen[holder, 2], np.uint8) ^ shares[holder]).tobytes())


def test_an_opening_goes_only_to_its_readers():
    assert set(messages_of([Open("for the last", BYTES, are_bits=True, readers=(3,))])) == {(0, 3), (1, 3)}


@pytest.mark.parametrize("gate", [SumRequest("next", np.zeros(1, np.int64)), Pool(np.zeros(1, np.uint64))])
def test_members_that_were_told_different_values_have_masks_that_do_not_cancel(gate):
    def circuit(roles):
        opened = yield from circuits.open_words("first", np.zeros(1, np.uint8))
        assert not opened.any() or roles.place == 3
        result = yield from result_of(gate)
        return result if isinstance(gate, SumRequest) else (yield from circuits.open_words("sum", result))

    def lying(exchanges):
        for post in exchanges:
            if len(post.messages().get(3, b"")) == 1:
                post._sent[3] = [bytes([post.messages()[3][0] ^ 1])]
            yield post

    first, *others = [
        engine.run(circuit(roles)) for engine, roles in zip(engines_for(WITH_DEALER), WITH_DEALER, strict=True)
    ]
    _, second, *_ = run_exchanges([lying(first), *others])
    assert second.any()


def test_a_pair_has_one_keystream_for_each_use_and_direction():
    def pair(place, peer, salt=b"salt"):
        return Pair(suite("aes"), place, peer, bytes(32), salt)

    ours = pair(0, 1)
    first = ours.stream("use", 0).draw((16,)).tobytes()
    assert pair(1, 0).stream("use", 0).draw((16,)).tobytes() == first
    others = (
        ours.stream("use", 1),
        ours.stream("other", 0),
        pair(0, 2).stream("use", 0),
        pair(0, 1, b"").stream("use", 0),
    )
    assert len({first, *(stream.draw((16,)).tobytes() for stream in others)}) == 5
    with pytest.raises(ValueError, match="would serve twice"):
        ours.stream("use", 0)


def test_a_stream_gives_no_byte_twice():
    whole = Stream(suite("aes"), bytes(32)).draw((80,))
    stream = Stream(suite("aes"), bytes(32))
    np.testing.assert_equal(
        [stream.draw((size,)) for size in (3, 0, 17, 16)], [whole[:3], [], whole[16:33], whole[48:64]]
    )


@pytest.mark.parametrize("suite_name", ["aes", "gm"])
def test_a_key_that_is_no_point_is_refused(suite_name):
    exchanges = engines_for(WITH_DEALER, suite_name)[0].run(result_of(GATES["pool"]))
    post = next(exchanges)
    for sender, size in post.expected_sizes().items():
        post.deliver(sender, bytes(size))
    with pytest.raises(Malformed):
        next(exchanges)
