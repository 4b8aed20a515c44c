"""Runs random oblivious transfers between this member and one other. `p2pfl.mpc.shares.sources` uses them up.

In one transfer, the *offerer* gets two random pads. The *chooser* gets a random bit, its *flag*, and only the pad that
the flag selects. Transfers run in two *directions*: in one this member is the offerer, in the other the chooser. The
directions share no secret and no key, but their messages travel together.

Transfers on an elliptic curve are slow. So `start` makes only 127 of these *base transfers*, and extends them to the
first *seeds*. `refill` then makes *batches*: each expands seeds into many more transfers, and keeps some of these as
the seeds of the next batch. The rest goes into a stock, from which `chosen` and `offered` take.

Both members make the same calls in the same order. Nothing here does I/O: a method that returns `Exchanges` is a
generator. It yields a `Post` with what it sends and expects, and goes on once the caller has exchanged these messages.
"""

import math

import numpy as np

from p2pfl.crypto.curves import POINT_BYTES
from p2pfl.crypto.draws import Array, Entropy
from p2pfl.mpc.shares.bits import unpack
from p2pfl.mpc.shares.post import Exchanges, Post
from p2pfl.mpc.shares.streams import Pair, Stream
from p2pfl.mpc.shares.transfers.base import BASE_TRANSFERS, BaseChooser, answer_to
from p2pfl.mpc.shares.transfers.blocks import BLOCK_BITS, HALF, with_lowest_bits_set
from p2pfl.mpc.shares.transfers.seeds import chooser_seeds, offerer_seeds
from p2pfl.mpc.shares.transfers.sides import Chooser, HashKeys, Offerer, Stock
from p2pfl.mpc.shares.transfers.sizes import SIZES

_SALT_BYTES = 32


class Transfers:
    """Random oblivious transfers with the other member of `pair`, in both directions.

    Args:
        pair: has the numbers of this member (`place`) and of the other (`peer`), and gives the keys that both know. It
            must be new, and serve no other `Transfers`.
        entropy: gives this member's secrets. It is called only here, so equal entropy replays all messages.
    """

    _offerer: Offerer
    _chooser: Chooser

    def __init__(self, pair: Pair, entropy: Entropy) -> None:
        self._pair = pair
        self._offerer_secrets = Stream(pair.suite, entropy(pair.suite.key_bytes))
        self._chooser_secrets = Stream(pair.suite, entropy(pair.suite.key_bytes))

    def start(self) -> Exchanges[None]:
        """Make the base transfers and the first seeds of both directions, in three exchanges.

        Raises:
            Malformed: the other member sent a point that is not on the curve, or that leads to infinity.
        """
        pair = self._pair
        suite = pair.suite
        # The offerer's secret Δ has 128 bits, stored as two halves. The lowest bit is always 1. Each of the other 127
        # selects one of the two keys of a base transfer.
        delta = with_lowest_bits_set(self._offerer_secrets.draw((2,), HALF))
        delta_bits = unpack(delta.view(np.uint8), BLOCK_BITS)[1:]

        # In the base transfers the roles are swapped: the chooser gets both keys, and the offerer selects one.
        # 1. As the chooser, open the base transfers with one random point of the curve (`base.py`).
        base = BaseChooser(suite, self._salt(offerer=pair.peer), self._chooser_secrets)
        their_point = yield from self._swap(np.frombuffer(base.point, np.uint8))

        # 2. As the offerer, answer with a point for each bit of Δ. That gives the offerer the keys that Δ selects.
        salt = self._salt(offerer=pair.place)
        answer = answer_to(their_point.tobytes(), delta_bits, suite, salt, self._offerer_secrets)
        points = np.frombuffer(b"".join(answer.points), np.uint8).reshape(BASE_TRANSFERS, POINT_BYTES)
        their_answers = yield from self._swap(points)

        # 3. As the chooser, derive both keys of each base transfer, and the seeds from these (`seeds.py`). Send the
        # seeds' flags, masked with each pair of keys.
        key_pairs = base.key_pairs([point.tobytes() for point in their_answers])
        seeds_as_chooser, masked_flags = chooser_seeds(suite, key_pairs, self._chooser_secrets, SIZES.seeds)
        their_masked_flags = yield from self._swap(masked_flags)

        # As the offerer, derive the matching seeds. Each equals the chooser's, xor Δ if its flag is 1.
        seeds_as_offerer = offerer_seeds(suite, answer.keys, delta_bits, their_masked_flags, SIZES.seeds)
        keys_as_offerer = self._hash_keys(offerer=pair.place)
        self._offerer = Offerer(suite, SIZES, keys_as_offerer, seeds_as_offerer, delta, self._offerer_secrets)
        self._chooser = Chooser(suite, SIZES, self._hash_keys(offerer=pair.peer), seeds_as_chooser)

    def refill(self, chosen: int, offered: int) -> Exchanges[None]:
        """Make the fewest batches after which so many transfers can be taken. That needs one exchange, or none.

        Args:
            chosen: the transfers that this member will take as the chooser; the other member's `offered`.
            offered: those that it will take as the offerer; the other member's `chosen`.
        """
        batches_to_choose = _batches_lacking(self._chooser.stock, chosen)
        batches_to_offer = _batches_lacking(self._offerer.stock, offered)
        if batches_to_choose == 0 and batches_to_offer == 0:
            return
        post = Post()
        for _ in range(batches_to_offer):
            post.send(self._pair.peer, self._offerer.make_batch())
        messages = [post.expect(self._pair.peer, SIZES.message_shape, HALF) for _ in range(batches_to_choose)]
        yield post
        for message in messages:
            self._chooser.make_batch(message)

    def chosen(self, count: int, size: int) -> tuple[Array, Array]:
        """Return the random flags, uint8 [count], and their pads, uint8 [count, size], of the next transfers.

        Raises:
            OutOfTurn: `refill` has not provided so many.
        """
        return self._chooser.take(count, size)

    def offered(self, count: int, size: int) -> tuple[Array, Array]:
        """Return the pads for the flag 0 and for the flag 1, each uint8 [count, size], of the next transfers.

        Raises:
            OutOfTurn: `refill` has not provided so many.
        """
        return self._offerer.take(count, size)

    def _swap(self, message: Array) -> Exchanges[Array]:
        """Send bytes, and return those that the other member sends at the same time, which have the same shape."""
        post = Post()
        post.send(self._pair.peer, message)
        received = post.expect(self._pair.peer, message.shape)
        yield post
        return received

    def _salt(self, offerer: int) -> bytes:
        """Return the salt of the base transfers, for the direction whose offerer has this number."""
        return self._pair.stream("transfers/base", offerer).draw((_SALT_BYTES,)).tobytes()

    def _hash_keys(self, offerer: int) -> HashKeys:
        """Return the keys of the three hashes that a batch uses, for the direction whose offerer has this number."""
        stream = self._pair.stream("transfers/hashes", offerer)
        trees, pads, growth = stream.draw((3, self._pair.suite.key_bytes))
        return HashKeys(trees.tobytes(), pads.tobytes(), growth.tobytes())


def _batches_lacking(stock: Stock, needed: int) -> int:
    lacking = max(0, needed - stock.count)
    gain_per_batch = SIZES.outputs - SIZES.seeds  # The other outputs become the next batch's seeds.
    return math.ceil(lacking / gain_per_batch)
