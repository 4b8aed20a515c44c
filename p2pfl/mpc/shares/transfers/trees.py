"""Expands a few oblivious transfers into many, by correlated trees. This is step 4 of those in `__init__.py`.

The two parties are the *offerer* and the *chooser*. All values are *blocks* of 128 bits, stored as a last array axis of
two halves. The offerer has one secret block Δ. In a *transfer*, the offerer has a block q, and the chooser has a secret
bit a, its *flag*, and the block t = q ⊕ aΔ. The lowest bit is 1 in Δ and 0 in q, so the lowest bit of t is the flag.

A binary tree uses up one transfer for each level, its *seed*. It gives 2^height new transfers, its leaves, of which
exactly one has the flag 1 (Guo, Yang, Wang, Zhang, Xie, Zhang and Liu 2023, "Half-tree"):

- The offerer's root is Δ. The root's left child is a new random block, and that of any other node x is the hash H(x).
  The right child is x ⊕ the left one. For each level the offerer sends the xor of all left children and the seed's q.
- The chooser rebuilds the tree from this message and its seeds. It gets the offerer's nodes, except for one on each
  level, the *marked* node, for which it gets the offerer's ⊕ Δ. So its root, which is marked, is 0. The flag of each
  seed decides which child of the marked node is marked next. The offerer does not know the flags.

Many trees grow side by side, in an array [node, tree, 2]. On a level of `width` nodes, the left child of node j takes
the place j, and the right child the place `width` + j.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.transfers.blocks import HALF, clear_lowest_bits, flags_of, with_lowest_bits_set
from p2pfl.mpc.shares.transfers.hashing import Hash


class OffererTrees(NamedTuple):
    """The offerer's secret `leaves` q [2^height, trees, 2], and its `message` [height, trees, 2]."""

    leaves: Array
    message: Array


def offerer_trees(hashed: Hash, delta: Array, first_children: Array, seeds: Array) -> OffererTrees:
    """Return the offerer's side of a group of trees.

    Args:
        hashed: H, under a key that serves only this group.
        delta: Δ [2].
        first_children: the left child of each root: new secret blocks [trees, 2].
        seeds: the offerer's blocks q [height, trees, 2] of transfers that are used for nothing else.
    """
    height, trees, _ = seeds.shape
    nodes = np.empty((2**height, trees, 2), HALF)
    message = np.empty(seeds.shape, HALF)
    nodes[0] = delta
    for level in range(height):
        width = 2**level
        left = first_children[np.newaxis] if level == 0 else hashed(nodes[:width])
        message[level] = np.bitwise_xor.reduce(left) ^ seeds[level]
        _replace_by_children(nodes, left)
    clear_lowest_bits(nodes)
    return OffererTrees(nodes, message)


def chooser_leaves(hashed: Hash, message: Array, seeds: Array) -> Array:
    """Return the chooser's leaves t [2^height, trees, 2] of a group of trees.

    Args:
        hashed: the offerer's H.
        message: the offerer's, [height, trees, 2].
        seeds: the chooser's blocks t [height, trees, 2] of the same transfers as the offerer's seeds.
    """
    height, trees, _ = seeds.shape
    nodes = np.empty((2**height, trees, 2), HALF)
    each_tree = np.arange(trees)
    marked = np.zeros(trees, np.intp)  # for each tree, the place of the marked node on the present level
    nodes[0] = 0
    for level in range(height):
        width = 2**level
        left = np.zeros((1, trees, 2), HALF) if level == 0 else hashed(nodes[:width])
        # Hashing gave the offerer's left children, except below the marked node. The message ⊕ t is the xor of all the
        # offerer's left children, ⊕ aΔ. Xoring the known ones out of it leaves the missing child ⊕ aΔ.
        left[marked, each_tree] = 0
        left[marked, each_tree] = message[level] ^ seeds[level] ^ np.bitwise_xor.reduce(left)
        _replace_by_children(nodes, left)
        # If a is 1, the left child differs from the offerer's by Δ, and is marked. In the right child, parent ⊕ left,
        # the two Δ cancel. If a is 0, the left child is the offerer's, and the right one inherits its parent's Δ.
        marked = np.where(flags_of(seeds[level]), marked, width + marked)
    # Put the flags into the lowest bits. The offerer clears all of its own, so marked leaves still differ by Δ.
    clear_lowest_bits(nodes)
    nodes[marked, each_tree] = with_lowest_bits_set(nodes[marked, each_tree])
    return nodes


def _replace_by_children(nodes: Array, left: Array) -> None:
    """Replace the level at the start of `nodes` by the next, whose left children are `left` [width, trees, 2]."""
    width = len(left)
    np.bitwise_xor(nodes[:width], left, out=nodes[width : 2 * width])
    nodes[:width] = left
