"""Makes the random numbers with which two members multiply secret-shared values (Beaver, Crypto 1991).

The two *holders*, 0 and 1, each have one share of every secret. Each multiplication in `products.py` uses up a random
product: one holder knows a random factor a, the other a random factor b, and their shares c0 and c1 add up to a·b. The
holder with a is called the *chooser*, because a is a bit that chooses 0 or b. The holder with b is the *offerer*.

A `Source` gives one holder its side of three kinds of such products:

    scales    b is a row of integers      c0 + c1 = a·b
    strings   b is a row of bytes         c0 ^ c1 = a·b
    ands      each holder has a and b     c0 ^ c1 = (a0 & b1) ^ (a1 & b0)

There are two sources. With `Dealt`, a third member helps, the `Dealer`. `Transferred` uses oblivious transfers instead.

In `scales` and `strings`, a bit takes a whole uint8, and is called a *flag*. In `ands`, eight bits are packed into each
byte. Each such bit is a *lane*, and an array of them a *plane*. There a is one plane, which multiplies all planes of b.

Nothing here does I/O. Messages are noted in a `Post`, which the caller then exchanges with the other members. Methods
that return `Exchanges` are generators that yield their own posts.
"""

import math
from typing import Any, Protocol

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.bits import bytes_for, pack, planes
from p2pfl.mpc.shares.post import Exchanges, Post
from p2pfl.mpc.shares.streams import Pair, Stream

Shape = tuple[int, ...]
SECOND_HOLDER = 1
"""The number of the holder that gets its c in a message from the dealer."""


class Source(Protocol):
    """One holder's supply of random products. Both holders make the same calls in the same order.

    The returned c may be an empty buffer that waits for a message. Read it only after `post` has been exchanged.
    """

    def start(self) -> Exchanges[None]:
        """Prepare the source, once."""

    def refill(self, chosen: int, offered: int) -> Exchanges[None]:
        """Prepare for the next calls, in which this holder needs `chosen` bits a, and the other holder `offered`."""

    def ands(self, post: Post, shape: Shape) -> tuple[Array, Array, Array]:
        """Return this holder's a, b and c as packed bits. b and c have the `shape` [planes, ...]; a is one plane."""

    def scales(self, post: Post, shape: Shape, dtype: np.dtype[Any], *, chooses: bool) -> tuple[Array, Array]:
        """Return this holder's factor and its c, which has the `shape` [n, k] and the `dtype`.

        The factor is the flags a [n] if this holder `chooses`, and else the integers b [n, k].
        """

    def strings(self, post: Post, shape: Shape, *, chooses: bool) -> tuple[Array, Array]:
        """Like `scales`, but b and c are bytes of the `shape` [n, size], and the shares are combined by xor."""


def _dealt_stream(pair: Pair, dealer: int) -> Stream:
    """Return the keystream that a holder and the dealer share: both draw the same random numbers from it."""
    return pair.stream("dealt", sender=dealer)


def _flags(stream: Stream, count: int) -> Array:
    return stream.draw((count,)) & np.uint8(1)


class Dealt:
    """A holder's `Source` if there is a dealer.

    The holder draws its factors from a keystream that it shares with the dealer. The first holder draws its c, too. The
    second holder's c must fit all of these, so the dealer computes and sends it.
    """

    def __init__(self, with_dealer: Pair) -> None:
        self._dealer = with_dealer.peer
        self._is_second = with_dealer.place == SECOND_HOLDER
        self._stream = _dealt_stream(with_dealer, self._dealer)

    def start(self) -> Exchanges[None]:
        """See `Source`. A keystream needs no exchange."""
        yield from ()

    def refill(self, chosen: int, offered: int) -> Exchanges[None]:  # noqa: ARG002
        """See `Source`. A keystream does not run out."""
        yield from ()

    def ands(self, post: Post, shape: Shape) -> tuple[Array, Array, Array]:
        """See `Source`."""
        a = self._stream.draw(shape[1:])
        b = self._stream.draw(shape)
        return a, b, self._product_share(post, shape, np.dtype(np.uint8))

    def scales(self, post: Post, shape: Shape, dtype: np.dtype[Any], *, chooses: bool) -> tuple[Array, Array]:
        """See `Source`."""
        factor = _flags(self._stream, shape[0]) if chooses else self._stream.draw(shape, dtype)
        return factor, self._product_share(post, shape, dtype)

    def strings(self, post: Post, shape: Shape, *, chooses: bool) -> tuple[Array, Array]:
        """See `Source`. A holder draws as for words of one byte; only the dealer computes differently."""
        return self.scales(post, shape, np.dtype(np.uint8), chooses=chooses)

    def _product_share(self, post: Post, shape: Shape, dtype: np.dtype[Any]) -> Array:
        if self._is_second:
            return post.expect(self._dealer, shape, dtype)
        return self._stream.draw(shape, dtype)


class Dealer:
    """The third member. It repeats the draws of both holders' `Dealt`, and sends the second the c that fits.

    That c is hidden by the first holder's, which the second does not know. The dealer knows every a and b, so it must
    never get the messages that the holders hide with them.
    """

    def __init__(self, with_first: Pair, with_second: Pair) -> None:
        self._streams = [_dealt_stream(pair, pair.place) for pair in (with_first, with_second)]

    def deal_ands(self, post: Post, shape: Shape) -> None:
        """Serve `Source.ands`."""
        first, second = self._streams
        a0, a1 = first.draw(shape[1:]), second.draw(shape[1:])
        b0, b1 = first.draw(shape), second.draw(shape)
        c0 = first.draw(shape)
        post.send(SECOND_HOLDER, (a0 & b1) ^ (a1 & b0) ^ c0)

    def deal_scales(self, post: Post, shape: Shape, dtype: np.dtype[Any], chooser: int) -> None:
        """Serve `Source.scales`."""
        product, c0 = self._product_and_first_share(shape, dtype, chooser)
        post.send(SECOND_HOLDER, product - c0)

    def deal_strings(self, post: Post, shape: Shape, chooser: int) -> None:
        """Serve `Source.strings`."""
        product, c0 = self._product_and_first_share(shape, np.dtype(np.uint8), chooser)
        post.send(SECOND_HOLDER, product ^ c0)

    def _product_and_first_share(self, shape: Shape, dtype: np.dtype[Any], chooser: int) -> tuple[Array, Array]:
        offerer = 1 - chooser
        a = _flags(self._streams[chooser], shape[0])
        b = self._streams[offerer].draw(shape, dtype)
        return a[:, None] * b, self._streams[0].draw(shape, dtype)


class RandomTransfers(Protocol):
    """One holder's oblivious transfers with one other, in both directions. None serves twice.

    In each, the offerer gets two random pads. The chooser gets a random flag, and the pad that the flag names.
    """

    def start(self) -> Exchanges[None]:
        """Make the first transfers, once."""

    def refill(self, chosen: int, offered: int) -> Exchanges[None]:
        """Have at least so many transfers in stock, as the chooser and as the offerer."""

    def chosen(self, count: int, size: int) -> tuple[Array, Array]:
        """Return flags [count], and their pads: uint8 [count, size]."""

    def offered(self, count: int, size: int) -> tuple[Array, Array]:
        """Return the pads for the flag 0, and those for the flag 1: each uint8 [count, size]."""


class Transferred:
    """A holder's `Source` without a dealer. Each bit a is the flag of one random transfer.

    The chooser's pad is p0 + a (p1 - p0). So the difference of the pads is b, and the chooser's pad and -p0 are shares
    of a b (Gilboa, Crypto 1999; for bits, Asharov, Lindell, Schneider and Zohner, CCS 2013).
    """

    def __init__(self, transfers: RandomTransfers) -> None:
        self._transfers = transfers

    def start(self) -> Exchanges[None]:
        """See `Source`."""
        return self._transfers.start()

    def refill(self, chosen: int, offered: int) -> Exchanges[None]:
        """See `Source`."""
        return self._transfers.refill(chosen, offered)

    def ands(self, post: Post, shape: Shape) -> tuple[Array, Array, Array]:
        """See `Source`. Each lane takes one `strings` product in each direction, with one bit for each plane."""
        width = shape[0]  # the number of planes
        lanes = 8 * math.prod(shape[1:])
        a, c_as_chooser = self.strings(post, (lanes, bytes_for(width)), chooses=True)
        b, c_as_offerer = self.strings(post, (lanes, bytes_for(width)), chooses=False)
        c = c_as_chooser ^ c_as_offerer
        # b and c have a row of bits for each lane. `planes` transposes them to a row for each plane.
        return pack(a).reshape(shape[1:]), planes(b, width).reshape(shape), planes(c, width).reshape(shape)

    def scales(self, post: Post, shape: Shape, dtype: np.dtype[Any], *, chooses: bool) -> tuple[Array, Array]:  # noqa: ARG002
        """See `Source`."""
        count, size = shape[0], shape[1] * dtype.itemsize
        if chooses:
            a, pads = self._transfers.chosen(count, size)
            return a, np.ascontiguousarray(pads).view(dtype)
        p0, p1 = (np.ascontiguousarray(pads).view(dtype) for pads in self._transfers.offered(count, size))
        return p1 - p0, -p0

    def strings(self, post: Post, shape: Shape, *, chooses: bool) -> tuple[Array, Array]:  # noqa: ARG002
        """See `Source`."""
        count, size = shape
        if chooses:
            return self._transfers.chosen(count, size)
        p0, p1 = self._transfers.offered(count, size)
        return p1 ^ p0, p0
