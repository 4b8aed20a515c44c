"""The two sides of random oblivious transfers between two members, after their set-up.

In one transfer, the *offerer* gets two random byte strings, the *pads*. The *chooser* gets a random bit, its *flag*,
and the one pad that the flag selects. The offerer does not learn the flag, nor the chooser the other pad.

Behind each transfer, each side holds a *block* of 128 bits, stored as two halves: an array's last axis has length 2.
The offerer has q, and one secret block Δ for all transfers. The chooser has its flag a, and t = q ⊕ aΔ. The offerer's
pads are the hashes of q and of q ⊕ Δ. The chooser's pad is the hash of t, which equals one of these two.

Blocks are made in *batches*. A batch stretches a few blocks, its *seeds*, into many, its *outputs* (Yang et al. 2020):

1. The *tree seeds* are expanded by hashing into binary trees, in groups of `GROUP_TREES` trees. For this, the offerer
   sends the chooser one message. The leaves of the trees are blocks whose flags are nearly all 0 (`trees.py`).
2. Each leaf is xored with some of the other seeds, the *secret seeds*, which makes the flags random (`outputs.py`).
3. The first outputs are the seeds of the next batch. The others wait in a `Stock` until they are hashed to pads.

Both sides must make the same batches and take the same pads, in the same order. `protocol.py` sees to that, and sends
the messages.
"""

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import OutOfTurn
from p2pfl.crypto.draws import Array
from p2pfl.crypto.suite import Suite
from p2pfl.mpc.shares.streams import Stream
from p2pfl.mpc.shares.transfers.blocks import HALF, PIECE, flags_of
from p2pfl.mpc.shares.transfers.hashing import Hash
from p2pfl.mpc.shares.transfers.outputs import add_secret_seeds
from p2pfl.mpc.shares.transfers.pads import Pads
from p2pfl.mpc.shares.transfers.sizes import GROUP_TREES, SECRET_SEEDS, Sizes
from p2pfl.mpc.shares.transfers.trees import chooser_leaves, offerer_trees


class HashKeys(NamedTuple):
    """Three keys that offerer and chooser share. Each gives a keystream, from which a keyed hash draws fresh keys.

    Attributes:
        trees: for the hash that expands trees.
        pads: for the hash that turns an output into a pad.
        growth: for the hash that stretches a pad, if it must be longer than one block.
    """

    trees: bytes
    pads: bytes
    growth: bytes


class Stock:
    """One side's unused blocks. Each is used only once: as a seed of a batch, or for pads.

    Attributes:
        seeds: the seeds of the next batch, [`Sizes.seeds`, 2]: first the secret seeds, then the tree seeds.
        count: how many outputs are left for pads.
    """

    def __init__(self, suite: Suite, sizes: Sizes, seeds: Array) -> None:
        self._suite = suite
        self._sizes = sizes
        self._outputs: deque[Array] = deque()
        self.seeds = seeds
        self.count = 0

    def tree_seeds(self) -> Array:
        """Return the tree seeds of the next batch, by group of trees. The offerer's message has the same shape."""
        return self.seeds[SECRET_SEEDS:].reshape(self._sizes.message_shape)

    def add_batch(self, leaves: Array) -> None:
        """Turn the leaves [group, leaf, tree, 2] into outputs, in place, and store them: steps 2 and 3 of a batch."""
        outputs = leaves.reshape(self._sizes.outputs, 2)
        add_secret_seeds(self._suite.name, outputs, self.seeds[:SECRET_SEEDS])
        self.seeds = outputs[: self._sizes.seeds].copy()
        for_pads = outputs[self._sizes.seeds :]
        self._outputs.append(for_pads)
        self.count += len(for_pads)

    def take(self, count: int) -> Iterator[tuple[slice, Array]]:
        """Remove the oldest `count` outputs. Yield them piece by piece.

        Yields:
            Which of the rows 0 to `count` - 1 a piece is, as a slice; and its outputs, [at most `PIECE`, 2].

        Raises:
            OutOfTurn: fewer than `count` outputs are left.
        """
        if count > self.count:
            raise OutOfTurn(f"{count} transfers are needed, but {self.count} are in stock; refill it first")
        start = 0
        while start < count:
            oldest = self._outputs.popleft()
            length = min(count - start, len(oldest), PIECE)
            if length < len(oldest):
                self._outputs.appendleft(oldest[length:])
            self.count -= length
            yield slice(start, start + length), oldest[:length]
            start += length


class Offerer:
    """The member that has Δ and the blocks q.

    Args:
        seeds: q [`Sizes.seeds`, 2].
        delta: Δ [2].
        secrets: a random stream that only this member knows. Each tree starts from a block of it.
    """

    def __init__(self, suite: Suite, sizes: Sizes, keys: HashKeys, seeds: Array, delta: Array, secrets: Stream) -> None:
        self._suite = suite
        self._sizes = sizes
        self._delta = delta
        self._deltas = np.tile(delta, (PIECE, 1))  # numpy xors equal shapes much faster than it repeats one block.
        self._secrets = secrets
        self._tree_keys = Stream(suite, keys.trees)
        # Two equal hashers, so that the pads for both flags are made with the same keys as the chooser's.
        self._zero_pads = Pads(suite, keys.pads, keys.growth)
        self._one_pads = Pads(suite, keys.pads, keys.growth)
        self.stock = Stock(suite, sizes, seeds)

    def make_batch(self) -> Array:
        """Add a batch to the stock, and return the message for the chooser, of `Sizes.message_shape`."""
        leaves = _room_for_leaves(self._sizes)
        message = np.empty(self._sizes.message_shape, HALF)
        for group, seeds in enumerate(self.stock.tree_seeds()):
            hashed = Hash(self._suite, self._tree_keys)
            first_children = self._secrets.draw((GROUP_TREES, 2), HALF)
            leaves[group], message[group] = offerer_trees(hashed, self._delta, first_children, seeds)
        self.stock.add_batch(leaves)
        return message

    def take(self, count: int, size: int) -> tuple[Array, Array]:
        """Return the pads for the flag 0 and for the flag 1 of the next `count` transfers, each uint8 [count, size]."""
        zero = np.empty((count, size), np.uint8)
        one = np.empty((count, size), np.uint8)
        for rows, outputs in self.stock.take(count):
            _copy_pads(zero[rows], self._zero_pads.of(outputs, size))
            _copy_pads(one[rows], self._one_pads.of(outputs ^ self._deltas[: len(outputs)], size))
        return zero, one


class Chooser:
    """The member that has the blocks t, and with them the flags.

    Args:
        seeds: t [`Sizes.seeds`, 2].
    """

    def __init__(self, suite: Suite, sizes: Sizes, keys: HashKeys, seeds: Array) -> None:
        self._suite = suite
        self._sizes = sizes
        self._tree_keys = Stream(suite, keys.trees)
        self._pads = Pads(suite, keys.pads, keys.growth)
        self.stock = Stock(suite, sizes, seeds)

    def make_batch(self, message: Array) -> None:
        """Add the batch to the stock for which the offerer sent `message`."""
        leaves = _room_for_leaves(self._sizes)
        for group, seeds in enumerate(self.stock.tree_seeds()):
            hashed = Hash(self._suite, self._tree_keys)
            leaves[group] = chooser_leaves(hashed, message[group], seeds)
        self.stock.add_batch(leaves)

    def take(self, count: int, size: int) -> tuple[Array, Array]:
        """Return the flags, uint8 [count], and the pads, uint8 [count, size], of the next `count` transfers."""
        flags = np.empty(count, np.uint8)
        pads = np.empty((count, size), np.uint8)
        for rows, outputs in self.stock.take(count):
            flags[rows] = flags_of(outputs)
            _copy_pads(pads[rows], self._pads.of(outputs, size))
        return flags, pads


def _copy_pads(target: Array, pads: Array) -> None:
    """Copy uint8 [n, size]. numpy copies short rows ten times as fast if it takes each for one item."""
    whole_pad = np.dtype((np.void, pads.shape[1]))
    if pads.size:
        target.view(whole_pad)[:] = pads.view(whole_pad)


def _room_for_leaves(sizes: Sizes) -> Array:
    """Return new memory for the leaves of a batch: [group, leaf, tree of the group, half]."""
    return np.empty((sizes.trees // GROUP_TREES, 2**sizes.height, GROUP_TREES, 2), HALF)
