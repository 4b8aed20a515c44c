import numpy as np
import pytest

from p2pfl.core.errors import OutOfTurn
from p2pfl.mpc.shares.gates import And, Scale, Transfer
from p2pfl.mpc.shares.transfers import Transfers
from p2pfl.mpc.shares.transfers.blocks import flags_of
from tests.mpc.shares.network import run_exchanges, run_on_shares
from tests.mpc.transfers import plain
from tests.mpc.transfers.pairs import SMALL, new_members, refill, started_members, use_small_batches

PER_BATCH = SMALL.outputs - SMALL.seeds


def assert_matching(chooser, offerer, count, size):
    flags, pads = chooser.chosen(count, size)
    zero, one = offerer.offered(count, size)
    assert pads.shape == (count, size)
    assert (pads == np.where(flags[:, None], one, zero)).all()


@pytest.fixture
def members(monkeypatch):
    use_small_batches(monkeypatch)
    return started_members()


@pytest.mark.parametrize(
    ("name", "transcript"),
    [
        ("aes", "f179ebabf83fcc19"),
        pytest.param("sm4", "923acaa3c38c3a07", marks=pytest.mark.long),
        pytest.param("gm", "b4d5d084b513cbe7", marks=pytest.mark.long),
    ],
)
def test_equal_entropy_replays_the_messages_of_512_transfers(name, transcript):
    """The digests come from this code. They change only with the protocol, and then members of two releases differ."""
    messages = []
    first, second = started_members(name, see=lambda sender, receiver, message: messages.append(message))
    refill([first, second], 512, 0, see=lambda sender, receiver, message: messages.append(message))
    assert_matching(first, second, 512, 32)
    assert [len(message) for message in messages] == [65, 65, 8255, 8255, 1383284, 1383284, 345600]
    assert plain.digest(b"".join(messages)) == transcript


def test_pads_of_any_size_match_in_both_directions_across_batches(members):
    first, second = members
    for count, size in [(0, 4), (0, 40), (1, 1), (9000, 16), (3, 17), (2 * PER_BATCH, 2), (70, 4099)]:
        refill(members, count, count // 2)
        assert_matching(first, second, count, size)
        assert_matching(second, first, count // 2, size)


def test_a_refill_sends_only_the_batches_that_are_lacking(members):
    def batches_sent(*counts):
        sent = {}
        refill(members, *counts, see=lambda sender, receiver, message: sent.update({sender: len(message)}))
        return {sender: size / (16 * SMALL.trees * SMALL.height) for sender, size in sent.items()}

    assert batches_sent(0, 0) == {}
    assert batches_sent(1, 0) == {1: 1}
    assert batches_sent(PER_BATCH, 0) == {}
    assert batches_sent(PER_BATCH + 1, 2 * PER_BATCH) == {1: 1, 0: 2}


def test_no_transfer_serves_twice_and_an_empty_stock_refuses(members):
    first, second = members
    refill(members, 1, 1)
    pads = [first.chosen(count, 16)[1] for count in (1, 8192, PER_BATCH - 8193)]
    assert len(np.unique(np.concatenate(pads).view("V16"))) == PER_BATCH
    with pytest.raises(OutOfTurn, match="0 are in stock"):
        first.chosen(1, 16)
    with pytest.raises(OutOfTurn, match="refill"):
        second.offered(PER_BATCH + 1, 16)


def test_the_messages_show_neither_the_flags_nor_delta(monkeypatch):
    use_small_batches(monkeypatch)
    sent = []
    members = started_members(see=lambda sender, receiver, message: sender or sent.append(message))
    flags = flags_of(members[0]._chooser.stock.seeds)
    refill(members, 0, 1, see=lambda sender, receiver, message: sent.append(message))
    _, _, rows, sums = (np.frombuffer(message, np.uint8) for message in sent)
    row_bits = np.unpackbits(rows.reshape(127, -1), axis=1, count=len(flags), bitorder="little")
    assert np.abs((row_bits == flags).mean(axis=1) - 0.5).max() < 0.01
    assert np.abs(np.unpackbits(sums.reshape(-1, 16), axis=1).mean(axis=0) - 0.5).max() < 0.07
    assert len(np.unique(sums.view("V16"))) == len(sums) // 16


def test_the_secrets_come_from_own_entropy_and_not_from_the_pair(monkeypatch):
    use_small_batches(monkeypatch)

    def secrets_of_first(seed):
        """Only the first member's entropy differs. Return its Δ, its flags, and its first children."""
        first, second = new_members()
        first = Transfers(first._pair, np.random.default_rng(seed).bytes)
        run_exchanges([first.start(), second.start()])
        offerer = first._offerer
        seeds = offerer.stock.tree_seeds()
        first_children = (offerer.make_batch() ^ seeds)[:, 0]
        return offerer._delta, np.packbits(flags_of(first._chooser.stock.seeds)), first_children

    for one, other in zip(secrets_of_first(1), secrets_of_first(2), strict=True):
        assert (one != other).mean() > 0.95


def test_two_holders_multiply_without_a_dealer(monkeypatch):
    use_small_batches(monkeypatch)
    draw = np.random.default_rng(0)
    x = draw.integers(0, 256, (2, 1500), np.uint8)
    y = draw.integers(0, 256, (2, 128, 1500), np.uint8)
    flags = draw.integers(0, 2, 99, np.uint8)
    words = draw.integers(0, 2**16, (99, 11), np.uint16)

    def circuit(place):
        return (yield [And(x[place], y[place]), Scale(0, 1, flags, words), Transfer(1, 0, flags, 20)])

    (z0, scaled0, offered), (z1, scaled1, chosen) = run_on_shares([circuit(0), circuit(1)])
    assert (z0 ^ z1 == (x[0] ^ x[1]) & (y[0] ^ y[1])).all()
    assert (scaled0 + scaled1 == flags[:, None] * words).all()
    assert (chosen == offered[flags, np.arange(99)]).all()
