"""Sessions keep their transfers between requests, and no transfer serves twice, whatever fails."""

import copy
from contextlib import suppress

import numpy as np
import pytest
import trio
import trio.testing

from p2pfl.core.errors import Malformed, TransportError
from p2pfl.crypto.suite import suite
from p2pfl.mpc.shares import engine
from p2pfl.mpc.shares.circuits import open_words
from p2pfl.mpc.shares.gates import Scale, Send, result_of
from p2pfl.vertical.job.lookups import PIECE
from p2pfl.vertical.job.sessions import MAX_IDLE, Sessions
from tests.trio_tools import trio_test
from tests.vertical.trained_pair import Pipe


class Stocks:
    """Stands in for oblivious transfers, which are dear. It lists the sessions, and each transfer that is taken."""

    def __init__(self):
        self.sessions, self.taken = set(), []

    def __call__(self, pair, _):
        self.sessions.add(pair._salt)
        return _Stock(self, pair)


class _Stock:
    def __init__(self, stocks, pair):
        self.stocks, self.name, self.next = stocks, (pair._salt, pair.place), 0

    def start(self):
        yield from ()

    def refill(self, *_):
        yield from ()

    def offered(self, count, size):
        self.stocks.taken.append((*self.name, self.next))
        self.next += 1
        return np.random.default_rng([*self.name[0], self.next]).integers(256, size=(2, count, size), dtype=np.uint8)

    def chosen(self, count, size):
        return np.zeros(count, np.uint8), self.offered(count, size)[0]


@pytest.fixture
def stocks(monkeypatch):
    stocks = Stocks()
    monkeypatch.setattr(engine, "Transfers", stocks)
    yield stocks
    assert len(set(stocks.taken)) == len(stocks.taken)


def sessions(run="01"):
    return Sessions(suite("aes"), run * 32)


def product():
    """A circuit that takes one transfer, and opens 7."""
    shares = yield from result_of(Scale(0, 1, np.ones(1, np.uint8), np.full((1, 1), 7, np.uint32)))
    opened = yield from open_words("product", shares, readers=(0,))
    return None if opened is None else opened.item()


class Breaking(Pipe):
    """Loses the message after so many writes, and ends the stream."""

    writes = -1

    async def write(self, data):
        self.writes -= 1
        if self.writes == -1:
            await self.stream.aclose()
        with suppress(trio.ClosedResourceError):
            await super().write(data)

    async def read_into(self, view):
        with suppress(trio.ClosedResourceError):
            return await super().read_into(view)
        return False


async def request(holder, partner, circuit=product, writes=(-1, -1), streams=trio.testing.memory_stream_pair):
    """Return the label holder's result; None if the stream broke."""
    near, far = (Breaking(stream, "peer") for stream in streams())
    near.writes, far.writes = writes

    async def follow():
        with suppress(TransportError, Malformed):
            await partner.follow(far, circuit())
        await far.stream.aclose()

    result = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(follow)
        with suppress(TransportError):
            result = await holder.lead(near, circuit())
        await near.stream.aclose()
    return result


@trio_test
async def test_a_session_outlasts_its_stream(stocks):
    holder, partner = sessions(), sessions()
    assert [await request(holder, partner) for _ in range(3)] == [7] * 3
    assert len(stocks.sessions) == 1


@trio_test
async def test_a_restart_of_either_member_begins_a_new_session(stocks):
    holder, partner = sessions(), sessions()
    results = [await request(*members) for members in [(holder, partner), (holder, sessions()), (sessions(), partner)]]
    assert results == [7] * 3
    assert len(stocks.sessions) == 3


@pytest.mark.parametrize("writes", [(0, -1), (1, -1), (-1, 0), (-1, 1), (-1, 2)])
@trio_test
async def test_whichever_message_is_lost_the_next_request_has_a_new_session(stocks, writes):
    holder, partner = sessions(), sessions()
    await request(holder, partner)
    assert await request(holder, partner, writes=writes) is None
    assert await request(holder, partner) == 7
    assert len(stocks.sessions) == 2


@trio_test
async def test_a_timeout_ends_the_session(stocks):
    holder, partner = sessions(), sessions()
    await request(holder, partner)
    scope = trio.CancelScope()

    def late():
        yield from product()
        scope.cancel()
        return (yield from product())

    with scope:
        await request(holder, partner, late)
    assert scope.cancelled_caught
    assert await request(holder, partner) == 7
    assert len(stocks.sessions) == 2


@trio_test
async def test_a_copy_of_a_used_session_is_not_resumed(stocks):
    """A process that forks has such a copy."""
    holder, forked, partner = sessions(), sessions(), sessions()
    await request(holder, partner)
    forked._idle = {chain: copy.copy(each) for chain, each in holder._idle.items()}
    assert [await request(each, partner) for each in (holder, forked, holder)] == [7] * 3
    assert len(stocks.sessions) == 2


@trio_test
async def test_requests_at_once_have_sessions_of_their_own_and_few_are_kept(stocks):
    holder, partner = sessions(), sessions()
    await request(holder, partner)
    results = []

    async def one():
        results.append(await request(holder, partner))

    async with trio.open_nursery() as nursery:
        for _ in range(2 * MAX_IDLE):
            nursery.start_soon(one)
    assert results == [7] * 2 * MAX_IDLE
    assert len(stocks.sessions) == 2 * MAX_IDLE
    assert len(partner._idle) == len(holder._idle) == MAX_IDLE


@trio_test
async def test_parts_of_two_attempts_take_no_transfer(stocks):
    assert await request(sessions("01"), sessions("02")) is None
    assert not stocks.taken


@pytest.mark.usefixtures("stocks")
@trio_test
async def test_large_messages_in_both_directions_do_not_block_each_other():
    words = np.arange(PIECE // 2, dtype=np.uint32)

    def swaps():
        for _ in range(2):
            _, received = yield [Send("words", 0, 1, words), Send("words", 1, 0, words)]
        return received

    received = await request(sessions(), sessions(), swaps, streams=trio.testing.lockstep_stream_pair)
    assert np.array_equal(received, words)
