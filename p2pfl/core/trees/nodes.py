"""One decision tree as a list of nodes, and the way of rows through it. `forest.py` puts many trees together.

A row's *margin* is the sum of the values of the leaves that it reaches in all trees, before any logistic or softmax
function. A *place* is an index: of a node in its tree's list, or of a column.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]
NO_CHILD = -1
"""The place of a leaf's children, as in XGBoost's files."""


@dataclass
class Node:
    """A node of a tree. A tree is a list of nodes in which the root is first, and children come after their parent.

    Attributes:
        value: what the node adds to the margin if it is a leaf, with the learning rate.
        hessian: the sum of its rows' hessians, which SHAP values need.
        left: the place of the left child, or `NO_CHILD` in a leaf. The right child follows it.
        column: the place of the column that is split.
        cut: numbers with float32(x) < cut go left. For a category, the position of the one level that goes right.
        missing_left: whether rows without a value go left.
        gain: by how much the split has lowered the loss.
    """

    value: float
    hessian: float
    left: int = NO_CHILD
    column: int = 0
    cut: float = 0.0
    missing_left: bool = False
    gain: float = 0.0

    @property
    def is_leaf(self) -> bool:
        """Whether the node has no children."""
        return self.left < 0

    @property
    def children(self) -> tuple[int, ...]:
        """The places of the left and the right child; none for a leaf."""
        return () if self.is_leaf else (self.left, self.left + 1)

    def split_at(self, column: int, at: int, cuts: Array | int, left: int, *, missing_left: bool) -> None:
        """Turn this leaf into a split. The caller adds the two children to the tree.

        Args:
            column: the place of the column that is split.
            at: for a numeric column, the last bin that goes left. For a category, the one level that goes right.
            cuts: for a numeric column, the array of the borders between its bins. For a category, an int: the number of
                its levels.
            left: the place that the left child will have.
            missing_left: whether rows without a value go left.
        """
        self.left = left
        self.column = column
        self.missing_left = missing_left
        if isinstance(cuts, int):
            self.cut = at
        else:  # After the last bin, only missing values go right.
            self.cut = float(cuts[at] if at < len(cuts) else np.finfo(np.float32).max)


def paths(
    tree: list[Node], columns: Array, categories: tuple[bool, ...], *, visits_all: bool = False
) -> Iterator[tuple[int, int, Array]]:
    """Send rows down a tree. Yield for each node its place, the column that its parent splits, and the rows' indices.

    Args:
        tree: the tree. Its root has no parent, and is yielded with the column 0.
        columns: float32 [columns, rows], NaN where missing.
        categories: for each column, whether it is a category.
        visits_all: also descend into branches that no row reaches, so that the time does not reveal which are empty.
    """
    waiting = [(0, 0, np.arange(columns.shape[1]))]
    while waiting:
        place, parent_column, rows = waiting.pop()
        yield place, parent_column, rows
        node = tree[place]
        if not node.is_leaf and (visits_all or len(rows)):
            values = columns[node.column].take(rows)
            is_left = values != node.cut if categories[node.column] else values < np.float32(node.cut)
            is_left[np.isnan(values)] = node.missing_left
            waiting += [(node.left, node.column, rows[is_left]), (node.left + 1, node.column, rows[~is_left])]


def outputs(tree: list[Node], columns: Array, categories: tuple[bool, ...], *, visits_all: bool = False) -> Array:
    """Return the value of each row's leaf, for float32 `columns` [columns, rows] with NaN where missing."""
    out = np.empty(columns.shape[1])
    for place, _, rows in paths(tree, columns, categories, visits_all=visits_all):
        if tree[place].is_leaf:
            out[rows] = tree[place].value
    return out
