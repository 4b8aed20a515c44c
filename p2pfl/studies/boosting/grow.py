"""Grows trees from histograms that are summed over members, with one sum for each level.

Gradients are integers. So the model depends neither on the order of the rows, nor on who has them.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.core.study import Array, SumRequest, Sums
from p2pfl.studies.boosting.bins import Binned
from p2pfl.studies.boosting.forest import Node
from p2pfl.studies.boosting.splits import FREE, Bounds, Rules, best_split, weight


class _Leaf(NamedTuple):
    """A leaf that may still be split: its tree's class, its own rows, and its pooled sums."""

    kind: int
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

    def leaf(kind: int, rows: Array, total: Array, bounds: Bounds) -> _Leaf:
        trees[kind].append(Node(rate * float(weight(total, rules, bounds)), float(total[1] / rules.unit)))
        return _Leaf(kind, trees[kind][-1], rows, total, bounds)

    everybody = np.arange(slopes.shape[1], dtype=np.int32)
    leaves = [leaf(kind, everybody, each[: data.layout.starts[1]].sum(0), FREE) for kind, each in enumerate(roots)]
    histograms: Sequence[Array] = [*roots]
    for level in range(depth):
        children: list[_Leaf] = []
        parents = []
        for (kind, node, rows, total, bounds), histogram in zip(leaves, histograms, strict=True):
            if (split := best_split(data.layout, histogram, rules, bounds)) is None:
                margins[kind][rows] += node.value
                continue
            node.divide(split, data.cuts[split.column], len(trees[kind]))
            bins = data.by_column[split.column] if rows is everybody else data.by_column[split.column].take(rows)
            is_cut = not split.goes_left[-1] and not isinstance(data.cuts[split.column], int)
            is_left = bins <= split.bin if is_cut else split.goes_left.take(bins)  # Comparing is faster.
            left = leaf(kind, rows.compress(is_left), split.left, split.bounds[0])
            right = leaf(kind, rows.compress(~is_left), total - split.left, split.bounds[1])
            children += (left, right) if left.total[2] <= right.total[2] else (right, left)
            parents.append(histogram)
        leaves = children
        if not leaves or level + 1 == depth:
            break
        # Only the child with fewer rows over all members is summed. The other is its parent less this one.
        sums = yield SumRequest(
            "level", np.stack([data.histogram(each.rows, slopes[each.kind]) for each in leaves[::2]])
        )
        histograms = [each for part, whole in zip(sums, parents, strict=True) for each in (part, whole - part)]
    for kind, node, rows, *_ in leaves:
        margins[kind][rows] += node.value
    return trees
