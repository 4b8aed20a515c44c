"""A trained model of gradient-boosted trees: its predictions, and its file in XGBoost's JSON format.

As in XGBoost, a row's *margin* is the sum of the values of the leaves that it reaches, before any logistic or softmax
function. A *place* is an index: of a node in its tree's list, or of a column.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array
from p2pfl.studies.boosting.splits import Split

NO_CHILD = -1
NO_PARENT = 2**31 - 1
"""What XGBoost's files have as the children of a leaf, and as the parent of the root."""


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

    def divide(self, split: Split, cuts: Array | int, left: int) -> None:
        """Turn this leaf into `split`, and record its gain. See `split_at` for `cuts` and `left`."""
        missing_left = bool(split.goes_left[-1])  # The last bin is that of missing values.
        self.split_at(split.column, split.bin, cuts, left, missing_left=missing_left)
        self.gain = split.gain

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


@dataclass(frozen=True)
class Forest:
    """A model of boosted trees.

    Attributes:
        names: the names of the columns.
        categories: for each column, whether it holds the positions of levels.
        classes: the number of classes; 0 if the target is a number. With more than two, a row has one margin for each
            class, and tree i adds to the margin i modulo `classes`.
        base: the prediction without trees, as a float32: a number, or the probability of the second of two classes.
            With more classes it is 0, because XGBoost before 3.1 has room for one value only. Each class's first tree
            then includes the starting margin of that class.
    """

    names: tuple[str, ...]
    categories: tuple[bool, ...]
    classes: int
    base: float
    trees: list[list[Node]]

    @property
    def width(self) -> int:
        """The number of margins of a row."""
        return self.classes if self.classes > 2 else 1

    @property
    def start(self) -> float:
        """The margin without trees."""
        return float(np.log(self.base / (1 - self.base))) if self.classes == 2 else self.base

    def margins(self, x: Array, *, visits_all: bool = False) -> Array:
        """Return float64 [rows, width]: numbers, log odds, or logits.

        `x` is [rows, columns], NaN where missing. For `visits_all`, see `paths`.
        """
        columns = np.ascontiguousarray(x.T, np.float32)
        out = np.full((self.width, len(x)), self.start)
        for number, tree in enumerate(self.trees):
            out[number % self.width] += outputs(tree, columns, self.categories, visits_all=visits_all)
        return out.T

    def effects(self, x: Array) -> Array:
        """Return by how much each column moves each margin from its mean, as [rows, columns, width].

        A split's column gets the change of the expected output on the row's path: XGBoost's `approx_contribs`.
        """
        columns = np.ascontiguousarray(x.T, np.float32)
        out = np.zeros((self.width, len(self.names), len(x)))
        for number, tree in enumerate(self.trees):
            changes = _changes_of_mean(tree)
            for place, column, rows in paths(tree, columns, self.categories):
                out[number % self.width, column, rows] += changes[place]
        return out.T

    def gains(self) -> Array:
        """Return each column's share of the gain of all splits."""
        sums = np.zeros(len(self.names))
        for tree in self.trees:
            for node in tree:
                sums[node.column] += node.gain
        return sums / (sums.sum() or 1.0)

    def to_xgboost(self, attributes: dict[str, str] | None = None) -> dict[str, Any]:
        """Return the model for `json.dump`. XGBoost keeps `attributes`, and does nothing with them."""
        objective: dict[str, Any]
        num_class = str(self.classes) if self.classes > 2 else "0"  # XGBoost counts classes only for the softmax.
        if self.classes > 2:
            objective = {"name": "multi:softprob", "softmax_multiclass_param": {"num_class": num_class}}
        elif self.classes:
            objective = {"name": "binary:logistic", "reg_loss_param": {}}
        else:
            objective = {"name": "reg:squarederror", "reg_loss_param": {}}
        model = {
            "gbtree_model_param": {"num_trees": str(len(self.trees)), "num_parallel_tree": "1"},
            "trees": [self._tree(number, tree) for number, tree in enumerate(self.trees)],
            "tree_info": [number % self.width for number in range(len(self.trees))],
        }
        # XGBoost 2.1 silently takes 0.5 for a number with more than nine digits.
        score = f"{float(np.float32(self.base)):.8E}"
        sizes = {"base_score": score, "num_class": num_class, "num_feature": str(len(self.names)), "num_target": "1"}
        learner = {
            "attributes": attributes or {},
            "feature_names": list(self.names),
            "feature_types": ["c" if each else "float" for each in self.categories],
            "gradient_booster": {"name": "gbtree", "model": model},
            "learner_model_param": sizes,
            "objective": objective,
        }
        return {"version": [2, 0, 0], "learner": learner}

    def _tree(self, number: int, tree: list[Node]) -> dict[str, Any]:
        """Return a tree as XGBoost stores it: one list for each attribute, with an entry for each node."""
        splits_category = [not node.is_leaf and self.categories[node.column] for node in tree]
        category_nodes = [at for at in range(len(tree)) if splits_category[at]]
        parents = {child: at for at, node in enumerate(tree) for child in node.children}
        sizes = {"num_nodes": len(tree), "num_feature": len(self.names), "num_deleted": 0, "size_leaf_vector": 1}
        return {
            "id": number,
            "tree_param": {key: str(value) for key, value in sizes.items()},
            "left_children": [node.left for node in tree],
            "right_children": [NO_CHILD if node.is_leaf else node.left + 1 for node in tree],
            "parents": [parents.get(at, NO_PARENT) for at in range(len(tree))],
            "split_indices": [node.column for node in tree],
            "split_conditions": [float(node.value if node.is_leaf else node.cut) for node in tree],
            "split_type": [int(each) for each in splits_category],
            "default_left": [int(node.missing_left) for node in tree],
            "base_weights": [float(node.value) for node in tree],
            "loss_changes": [float(node.gain) for node in tree],
            "sum_hessian": [float(node.hessian) for node in tree],
            "categories": [int(tree[at].cut) for at in category_nodes],  # The levels that go right.
            "categories_nodes": category_nodes,
            "categories_segments": list(range(len(category_nodes))),
            "categories_sizes": [1] * len(category_nodes),
        }

    @classmethod
    def from_xgboost(cls, document: Any) -> "Forest":
        """Return the model that `to_xgboost` has written.

        Raises:
            InvalidConfig: the document is something else. Other models of XGBoost may have splits that ours lack.
        """
        # Reading anything else may fail in many ways, which all mean the same to the user.
        with suppress(KeyError, IndexError, TypeError, ValueError, OverflowError):
            learner = document["learner"]
            forest = cls._from_learner(learner)
            # Writing the model again must give the same document. So it has no feature that was ignored in reading.
            if forest._is_valid() and forest.to_xgboost(learner["attributes"]) == document:
                return forest
        raise InvalidConfig("the trees are damaged, or were not written by p2pfl; use the file as p2pfl saved it")

    @classmethod
    def _from_learner(cls, learner: Any) -> "Forest":
        """Read the part "learner" of XGBoost's document, without checking it."""
        sizes = learner["learner_model_param"]
        classes = int(sizes["num_class"])
        if not classes and learner["objective"]["name"] == "binary:logistic":
            classes = 2
        return cls(
            names=tuple(map(str, learner["feature_names"])),
            categories=tuple(kind == "c" for kind in learner["feature_types"]),
            classes=classes,
            base=float(np.float32(sizes["base_score"])),
            trees=[_read_tree(tree) for tree in learner["gradient_booster"]["model"]["trees"]],
        )

    def _is_valid(self) -> bool:
        """Return whether a model that was read from a file can predict."""
        if len(self.categories) != len(self.names):
            return False
        if self.classes == 2 and not 0 < self.base < 1:
            return False
        return all(_is_tree(tree, len(self.names)) for tree in self.trees)


def _read_tree(tree: Any) -> list[Node]:
    """Return the nodes of a tree that `Forest._tree` has written."""
    return [
        Node(
            value=float(tree["base_weights"][at]),
            hessian=float(tree["sum_hessian"][at]),
            left=int(left),
            column=int(tree["split_indices"][at]),
            cut=float(tree["split_conditions"][at]),
            missing_left=bool(tree["default_left"][at]),
            gain=float(tree["loss_changes"][at]),
        )
        for at, left in enumerate(tree["left_children"])
    ]


def _changes_of_mean(tree: list[Node]) -> list[float]:
    """Return for each node by how much the expected output there differs from that at its parent."""
    means = [node.value for node in tree]
    changes = [0.0] * len(tree)
    for at in reversed(range(len(tree))):  # Children come after their parent, and so are done first.
        node = tree[at]
        if not node.is_leaf:
            children = node.children
            means[at] = sum(means[child] * tree[child].hessian for child in children) / (node.hessian or 1.0)
            for child in children:
                changes[child] = means[child] - means[at]
    return changes


def _is_tree(tree: list[Node], columns: int) -> bool:
    """Return whether each node but the root is the child of exactly one earlier node, so that every path ends."""
    for at, node in enumerate(tree):
        if node.left != NO_CHILD and node.left <= at:
            return False
        if not 0 <= node.column < columns:
            return False
    children = sorted(child for node in tree for child in node.children)
    return bool(tree) and children == list(range(1, len(tree)))
