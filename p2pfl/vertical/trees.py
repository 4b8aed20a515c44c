"""Gradient-boosted trees on one member's own columns, as XGBoost grows them from histograms, without encryption.

In a vertical job, members have different columns about the same people. The one with the labels grows these trees
before the joint ones (`joint_trees/`). The training functions are `Script`s: generators that yield slow computations as
`Work`, and get back the list of their results.

A row's *margin* is the trees' output so far: log odds for two classes, else the predicted number. `Sample.levels` has
each column's number of levels if it is a category, and 0 if it is a number.
"""

import numpy as np

from p2pfl.core.trees.forest import Forest
from p2pfl.core.trees.nodes import Node
from p2pfl.crypto.draws import Array
from p2pfl.mpc.runtime.script import Script, Work, computed
from p2pfl.studies.boosting.bins import Binned, cuts_of
from p2pfl.studies.boosting.splits import UNIT, Rules, best_split, weight
from p2pfl.vertical.newton import predictions_of
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.side import Side
from p2pfl.vertical.terms import VerticalTerms
from p2pfl.vertical.tree_models import Trees

PATIENCE = 20
"""Training ends after this many trees without a lower loss on the held-out rows."""
BINS = 63
"""The bins of a numeric column; missing values get one more. Half as many cost 0.004 of AUC on a table of hormones."""
RULES = Rules(leaf_rows=0, unit=1, least_gain=1e-3)
"""A leaf needs a least sum of hessians, and no least number of rows. The least gain keeps out rounding errors."""
MAX_DERIVATIVE = 2**36 - 1
"""`Binned.histogram` sums integers up to this, so derivatives are multiplied by `UNIT` and rounded. Only a row with
65,000 times the mean sample weight reaches the limit."""
GRADIENT, HESSIAN = 0, 1
"""Places on the last axis of derivatives and histograms. A histogram has a third place, for the number of rows."""


def train_alone(side: Side, sample: Sample, names: list[str]) -> Script[Trees]:
    """Return at least one tree on the columns of `sample`, which have these `names`."""
    own_trees = yield from computed(OwnTrees, side.terms, sample, names)
    return (yield from own_trees.grow(side.terms.trees))


class OwnTrees:
    """Trees on the columns of a `sample`, which have these `names`. More can be grown later."""

    def __init__(self, terms: VerticalTerms, sample: Sample, names: list[str]) -> None:
        self._sample = sample
        self.names = names
        self._booster = _Booster(terms, sample)
        self._trees: list[list[Node]] = []
        self._losses = [np.inf]  # At index k, the held-out loss of the first k trees. Infinity rules out k = 0.

    def grow(self, count: int) -> Script[Trees]:
        """Grow so many more trees, unless the held-out loss has stopped falling, and return the `best_model`."""
        for done in range(count):
            trees_since_best = len(self._trees) - np.argmin(self._losses)
            if trees_since_best >= PATIENCE:
                break
            (tree,) = yield Work([self._booster.next_tree], "training alone", done, count)
            self._trees.append(tree)
            self._losses.append(self._booster.held_out_loss())
        return self.best_model()

    def best_model(self) -> Trees:
        """Return the trees up to the lowest held-out loss."""
        return _model(self._sample, self.names, self._trees[: np.argmin(self._losses)])


def constant_model(sample: Sample, names: list[str]) -> Trees:
    """Return the model without a tree, which predicts the mean target in training."""
    return _model(sample, names, [])


def _model(sample: Sample, names: list[str], trees: list[list[Node]]) -> Trees:
    categories = [bool(level_count) for level_count in sample.levels]
    if not names:  # The constant column that `_binned` adds.
        names, categories = ["none"], [False]
    classes = 2 if sample.is_logistic else 0
    return Trees(xgboost=Forest(tuple(names), tuple(categories), classes, _mean_target(sample), trees).to_xgboost())


def _mean_target(sample: Sample) -> float:
    mean = np.average(sample.y[sample.training], weights=sample.weights[sample.training])
    return float(np.float32(mean))  # XGBoost's file holds a float32.


def _binned(sample: Sample) -> Binned:
    """Return all rows in bins that follow from the training rows. Without columns, a constant one stands in."""
    if not sample.levels:
        return Binned([np.zeros(len(sample.id_of_row))], [1])
    # `Binned` takes the number of levels for a category, and the cuts for a number.
    cuts = [
        level_count or cuts_of(values[sample.training], BINS)
        for values, level_count in zip(sample.x, sample.levels, strict=True)
    ]
    return Binned(list(sample.x), cuts)


class _Booster:
    """Grows one tree after the other. Held-out rows go down the trees with the others, and have derivatives of 0.

    A tree is a list of nodes, and a node's *place* is its index there. `node_rows` has each node's rows at the same
    place. A node's histogram is [bins, 3]: for the bins of all columns, the sums over its rows in that bin.
    """

    def __init__(self, terms: VerticalTerms, sample: Sample) -> None:
        self._terms = terms
        self._sample = sample
        self._bins = _binned(sample)
        mean = _mean_target(sample)
        if sample.is_logistic:
            self._target_unit = 1.0
            self._y = sample.y
            self._margins = np.full(len(sample.y), np.log(mean / (1 - mean)))
        else:  # A number is standardized, so that the rules mean the same in any unit.
            self._target_unit = float(sample.y[sample.training].std())
            self._y = (sample.y - mean) / self._target_unit
            self._margins = np.zeros(len(sample.y))
        self._derivatives = np.zeros((len(sample.y), 2), np.int64)  # Of the loss, times `UNIT`.

    def held_out_loss(self) -> float:
        """Return the weighted sum of the held-out rows' losses, under the trees so far."""
        margins, y = self._margins[self._sample.held_out], self._y[self._sample.held_out]
        by_row = np.logaddexp(0, margins) - y * margins if self._sample.is_logistic else (margins - y) ** 2
        return float(by_row @ self._sample.weights[self._sample.held_out])

    def next_tree(self) -> list[Node]:
        """Grow one tree, a layer of nodes at a time, and add its leaves to the margins."""
        self._set_derivatives()
        node_rows = [np.arange(len(self._y), dtype=np.int32)]
        tree = [self._leaf(node_rows[0])]
        layer = {0: self._histogram(node_rows[0])}  # The histograms of the nodes that may be split next.
        for depth in range(1, self._terms.depth + 1):
            parents = self._split(layer, tree, node_rows)
            if depth < self._terms.depth:
                layer = self._children_histograms(parents, tree, node_rows)

        for node, rows in zip(tree, node_rows, strict=True):
            if node.is_leaf:
                self._margins[rows] += node.value
            node.value *= self._target_unit  # undoes the standardizing
        return tree

    def _set_derivatives(self) -> None:
        rows = self._sample.training
        predictions = predictions_of(self._margins[rows], self._sample.is_logistic)
        hessians = predictions * (1 - predictions) if self._sample.is_logistic else 1
        factors = self._sample.weights[rows] * UNIT
        self._derivatives[rows, GRADIENT] = np.rint((predictions - self._y[rows]) * factors)
        self._derivatives[rows, HESSIAN] = np.rint(hessians * factors)
        np.clip(self._derivatives, -MAX_DERIVATIVE, MAX_DERIVATIVE, out=self._derivatives)

    def _leaf(self, rows: Array) -> Node:
        # The sums of the rows' gradients and hessians, divided by `UNIT`, as one matrix product.
        sums = self._derivatives.take(rows, 0).T @ np.full(len(rows), 1 / UNIT)
        best_output = float(weight(sums, RULES))
        return Node(value=self._terms.rate * best_output, hessian=float(sums[HESSIAN]))

    def _histogram(self, rows: Array) -> Array:
        return np.asarray(self._bins.histogram(rows, self._derivatives) / UNIT)

    def _split(self, layer: dict[int, Array], tree: list[Node], node_rows: list[Array]) -> dict[int, Array]:
        """Split each node of a layer that gains by it, and return the histograms of these nodes.

        Their children are appended to `tree`, and the children's rows to `node_rows`.
        """
        parents = {}
        for place, histogram in layer.items():
            split = best_split(self._bins.layout, histogram, RULES)
            if split is None:
                continue
            parents[place] = histogram
            rows = node_rows[place]
            bin_of_row = self._bins.by_column[split.column].take(rows)
            is_left = split.goes_left[bin_of_row]
            cuts = self._bins.cuts[split.column]
            missing_left = bool(split.goes_left[-1])  # The last bin is that of missing values.
            tree[place].split_at(split.column, split.bin, cuts, len(tree), missing_left=missing_left)
            tree[place].gain = split.gain
            for child_rows in (rows[is_left], rows[~is_left]):
                node_rows.append(child_rows)
                tree.append(self._leaf(child_rows))
        return parents

    def _children_histograms(
        self, parents: dict[int, Array], tree: list[Node], node_rows: list[Array]
    ) -> dict[int, Array]:
        """Return the histograms of the next layer. The larger child's is its parent's less the smaller child's."""
        layer = {}
        for place, parent in parents.items():
            left = tree[place].left
            right = left + 1
            smaller, larger = sorted((left, right), key=lambda child: len(node_rows[child]))
            layer[smaller] = self._histogram(node_rows[smaller])
            layer[larger] = parent - layer[smaller]
        return layer
