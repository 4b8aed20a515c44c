"""Grows trees from histograms that are summed over members, with one sum for each level.

Gradients are integers. So the model depends neither on the order of the rows, nor on who has them.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.core.study import Array, SumRequest, Sums
from p2pfl.studies.boosting.bins import Binned
from p2pfl.studies.boosting.forest import Node
from p2pfl.studies.boosting.splits import FREE, Bounds, Rules, Split, best_split, weight

_HESSIANS, _ROWS = 1, 2
"""Places in a leaf's `total`, after the gradients."""


class _Leaf(NamedTuple):
    """A leaf that may still be split.

    Attributes:
        tree: the place of its tree, which is that of its class.
        node: its entry in that tree.
        rows: the places of this member's rows in it.
        total: the pooled sums of gradients, hessians and ones, int64 [3].
        bounds: of its weight.
    """

    tree: int
    node: Node
    rows: Array
    total: Array
    bounds: Bounds


def grow(
    data: Binned, slopes: Array, roots: Array, rules: Rules, depth: int, rate: float, margins: Array
) -> Sums[list[list[Node]]]:
    """Return one tree for each class, and add their outputs to `margins`.

    Args:
        data: this member's rows.
        slopes: their gradients and hessians, int64 [classes, rows, 2].
        roots: the pooled histogram of each class, int64 [classes, bins, 3].
        rules: of splits.
        depth: the most splits on a path.
        rate: the learning rate.
        margins: float64 [classes, rows].
    """
    trees: list[list[Node]] = [[] for _ in roots]

    def add_leaf(tree: int, rows: Array, total: Array, bounds: Bounds) -> _Leaf:
        node = Node(rate * float(weight(total, rules, bounds)), float(total[_HESSIANS] / rules.unit))
        trees[tree].append(node)
        return _Leaf(tree, node, rows, total, bounds)

    def add_children(parent: _Leaf, split: Split) -> tuple[_Leaf, _Leaf]:
        """Split a leaf, and return its children: first the one with fewer rows over all members."""
        parent.node.divide(split, data.cuts[split.column], len(trees[parent.tree]))
        bins = data.by_column[split.column]
        if parent.rows is not everybody:
            bins = bins.take(parent.rows)
        is_category = isinstance(data.cuts[split.column], int)
        is_missing_left = split.goes_left[-1]
        is_threshold = not is_missing_left and not is_category
        is_left = bins <= split.bin if is_threshold else split.goes_left.take(bins)  # Comparing is faster.
        left_bounds, right_bounds = split.bounds
        left = add_leaf(parent.tree, parent.rows.compress(is_left), split.left, left_bounds)
        right = add_leaf(parent.tree, parent.rows.compress(~is_left), parent.total - split.left, right_bounds)
        return (left, right) if left.total[_ROWS] <= right.total[_ROWS] else (right, left)

    everybody = np.arange(slopes.shape[1], dtype=np.int32)
    first_column = slice(data.layout.starts[1])  # Each row is in one of its bins, so these add up to the total.
    # `leaves` are those of the current level in all trees, and `histograms` has the pooled one of each.
    leaves = [add_leaf(tree, everybody, root[first_column].sum(0), FREE) for tree, root in enumerate(roots)]
    histograms: list[Array] = [*roots]
    for level in range(depth):
        children: list[_Leaf] = []
        of_parents = []
        for leaf, histogram in zip(leaves, histograms, strict=True):
            split = best_split(data.layout, histogram, rules, leaf.bounds)
            if split is None:
                margins[leaf.tree][leaf.rows] += leaf.node.value
            else:
                children += add_children(leaf, split)
                of_parents.append(histogram)
        leaves = children
        if not leaves or level + 1 == depth:
            break
        # Only the child with fewer rows over all members is summed. The other is its parent less this one.
        smaller_children = leaves[::2]
        own_histograms = [data.histogram(child.rows, slopes[child.tree]) for child in smaller_children]
        of_smaller = yield SumRequest("level", np.stack(own_histograms))
        histograms = []
        for smaller, parent in zip(of_smaller, of_parents, strict=True):
            histograms += [smaller, parent - smaller]
    for leaf in leaves:
        margins[leaf.tree][leaf.rows] += leaf.node.value
    return trees
