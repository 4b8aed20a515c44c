"""Boosted trees at the label holder: on its own columns, and with partners on theirs, too.

The result is an ordinary model on the label holder's columns and on nameless yes/no columns. Leaves are exact, because
they come from the label holder's own numbers. Only the choice of cuts uses decrypted histograms.
"""

from dataclasses import replace
from functools import partial

import numpy as np
from scipy.special import expit

from p2pfl.crypto.draws import Array
from p2pfl.gossip.vertical.script import Script, Work, computed
from p2pfl.studies.boosting.bins import Layout
from p2pfl.studies.boosting.forest import Forest, Node
from p2pfl.studies.boosting.splits import UNIT, Rules, Split, best_split, weight
from p2pfl.vertical.models import Trees
from p2pfl.vertical.regression import Joint
from p2pfl.vertical.sample import Sample
from p2pfl.vertical.side import Side
from p2pfl.vertical.terms import MAX_QUESTIONS, VerticalTerms
from p2pfl.vertical.tree_partners import Cut, Partners, binned

PATIENCE = 20
"""Trees without a lower held-out loss, after which training ends. The best number of trees stays."""
RULES = Rules(leaf_rows=0, unit=1, least_gain=1e-3)
NOISE = 200 / 2**30
"""Of a vector's absolute sum. The decrypted sum of an empty bin is below that, also after subtractions."""


class _Booster:
    """Grows trees. Held-out rows go down the trees with the others, and have gradients of 0."""

    def __init__(self, terms: VerticalTerms, sample: Sample, partners: Partners | None) -> None:
        self._terms, self._sample, self._partners, self._bins = terms, sample, partners, binned(sample)
        own = self._bins.layout
        self._own_columns, self._own_bins = len(own.starts) - 1, int(own.starts[-1])
        sizes, categories = np.diff(own.starts).tolist(), own.is_category[own.starts[:-1]].tolist()
        self._layout = Layout(sizes + partners.sizes, categories + partners.categories) if partners else own
        self._asked = np.zeros(self._layout.starts[-1], bool)
        self._allowed = np.ones(self._layout.starts[-1], bool)
        y = sample.y[sample.training]
        self.base = float(np.float32(y.mean()))
        # A number is standardized, so that the rules mean the same in any unit.
        self._unit = 1.0 if sample.is_logistic else float(y.std())
        self._y = sample.y if sample.is_logistic else (sample.y - self.base) / self._unit
        self._margins = np.full(len(sample.y), np.log(self.base / (1 - self.base)) if sample.is_logistic else 0.0)
        self._slopes, self._noise = np.zeros((len(sample.y), 2), np.int64), np.zeros(3)
        self.cuts: list[Cut] = []
        """The partners' cuts so far. A node at the k-th has the column -1 - k."""

    def grow(self, text: str) -> Script[list[list[Node]]]:
        """Return the trees up to the one with the lowest held-out loss."""
        trees: list[list[Node]] = []
        losses: list[float] = []
        while len(trees) < self._terms.trees and (not trees or len(trees) - np.argmin(losses) <= PATIENCE):
            yield Work([self._set_slopes], text, len(trees) - 1, self._terms.trees)
            trees.append((yield from self._tree()))
            margins, y = self._margins[self._sample.held_out], self._y[self._sample.held_out]
            loss = np.logaddexp(0, margins) - y * margins if self._sample.is_logistic else (margins - y) ** 2
            losses.append(float(loss.sum()))
        return trees[: np.argmin(losses) + 1]

    def _set_slopes(self) -> None:
        rows = self._sample.training
        p = expit(self._margins[rows]) if self._sample.is_logistic else self._margins[rows]
        self._slopes[rows, 0] = np.rint((p - self._y[rows]) * UNIT)
        self._slopes[rows, 1] = np.rint(p * (1 - p) * UNIT) if self._sample.is_logistic else UNIT
        self._noise[:2] = NOISE * np.abs(self._slopes).sum(0) / UNIT

    def _tree(self) -> Script[list[Node]]:
        rows = [np.arange(len(self._y), dtype=np.int32)]
        tree, level = [self._leaf(rows[0])], [0]
        histograms = dict(zip(level, (yield from self._histograms(rows)), strict=True))
        for depth in range(self._terms.depth, 0, -1):
            splits = yield from computed(self._splits, {place: histograms[place] for place in level})
            if self._partners is not None:
                yield from self._partners.ask([cut for each in splits.values() if (cut := self._cut_of(each))])
            yield from computed(self._divide, splits, tree, rows)
            if depth == 1 or not splits:
                break
            # Only the smaller child is summed; the other is the parent less this one.
            pairs = [sorted((tree[at].left, tree[at].left + 1), key=lambda child: len(rows[child])) for at in splits]
            found = yield from self._histograms([rows[small] for small, _ in pairs])
            for parent, (small, large), histogram in zip(splits, pairs, found, strict=True):
                histograms[small], histograms[large] = histogram, histograms[parent] - histogram
            level = [child for pair in pairs for child in pair]
        for node, its_rows in zip(tree, rows, strict=True):
            if node.left < 0:
                self._margins[its_rows] += node.value
            node.value *= self._unit
        return tree

    def _leaf(self, rows: Array) -> Node:
        sums = self._slopes.take(rows, 0).T @ np.full(len(rows), 1 / UNIT)
        return Node(self._terms.rate * float(weight(sums, RULES)), float(sums[1]))

    def _histograms(self, nodes: list[Array]) -> Script[list[Array]]:
        own = yield Work([partial(self._bins.histogram, rows, self._slopes) for rows in nodes])
        found = np.zeros((len(nodes), self._layout.starts[-1], 3))
        found[:, : self._own_bins] = np.array(own) / UNIT
        if self._partners is not None:
            sums = yield from self._partners.sums([partial(self._vector, rows, k) for rows in nodes for k in (0, 1)])
            found[:, self._own_bins :, :2] = sums.reshape(len(sums), len(nodes), 2).transpose(1, 0, 2)
        return list(found)

    def _vector(self, rows: Array, kind: int) -> Array:
        sample = self._sample
        sums = np.bincount(sample.person[rows], self._slopes[rows, kind], sample.training_people)
        return sums[: sample.training_people] / UNIT

    def _splits(self, histograms: dict[int, Array]) -> dict[int, Split]:
        splits = {}
        for place, histogram in histograms.items():
            theirs = histogram[self._own_bins :]
            theirs[np.abs(theirs) < self._noise] = 0  # Or noise would choose where missing values go.
            if (split := best_split(self._layout, histogram, RULES, allowed=self._allowed)) is None:
                continue
            splits[place] = split
            if split.column >= self._own_columns:
                bins = slice(*self._layout.starts[split.column : split.column + 2])
                self._asked[bins][split.bin] = True
                if self._asked[bins].sum() == MAX_QUESTIONS:
                    self._allowed[bins] = self._asked[bins]
        return splits

    def _cut_of(self, split: Split) -> Cut | None:
        column = split.column - self._own_columns
        return (column, split.bin, not split.goes_left[-1]) if column >= 0 else None

    def _divide(self, splits: dict[int, Split], tree: list[Node], rows: list[Array]) -> None:
        for place, split in splits.items():
            if self._partners is not None and (cut := self._cut_of(split)):
                self.cuts += [cut] * (cut not in self.cuts)
                is_left = ~self._partners.answers[cut][self._sample.person[rows[place]]]
                tree[place] = replace(
                    tree[place], left=len(tree), column=-1 - self.cuts.index(cut), cut=0.5, gain=split.gain
                )
            else:
                is_left = split.goes_left[self._bins.by_column[split.column].take(rows[place])]
                tree[place].divide(split, self._bins.cuts[split.column], len(tree))
            rows += [rows[place][is_left], rows[place][~is_left]]
            tree += [self._leaf(each) for each in rows[-2:]]


def _model(sample: Sample, names: list[str], base: float, trees: list[list[Node]]) -> Trees:
    names = names or ["none"]
    categories = tuple(map(bool, sample.levels)) + (False,) * (len(names) - len(sample.levels))
    return Trees(xgboost=Forest(tuple(names), categories, 2 * sample.is_logistic, base, trees).to_xgboost())


def train_alone(side: Side, sample: Sample, names: list[str], text: str = "training alone") -> Script[Trees]:
    """Return trees on the columns of `sample`."""
    booster = yield from computed(_Booster, side.terms, sample, None)
    return _model(sample, names, booster.base, (yield from booster.grow(text)))


def lead(side: Side, sample: Sample, names: list[str]) -> Script[Joint]:
    """Train as the label holder, whose columns have these `names`."""
    partners = Partners(side, sample)
    yield from partners.begin()
    booster = yield from computed(_Booster, side.terms, sample, partners)
    trees = yield from booster.grow("growing trees")
    nodes = [node for tree in trees for node in tree if node.column < 0]
    used = sorted({booster.cuts[-1 - node.column] for node in nodes})
    for node in nodes:
        node.column = len(names) + used.index(booster.cuts[-1 - node.column])
    yield from partners.ask(used, is_last=True)

    def answers(cuts: list[Cut]) -> Array:
        return np.array([partners.answers[cut][sample.person] for cut in cuts], bool).reshape(len(cuts), len(sample.y))

    its = {name: [cut for cut in used if partners.columns[cut[0]][0] == name] for name in side.partners}
    without = {}
    for name in side.partners if len(side.partners) > 1 else ():
        theirs = answers([cut for cut in used if cut not in its[name]])
        rest = replace(sample, x=np.vstack([sample.x, theirs]), levels=sample.levels + [0] * len(theirs))
        model = yield from train_alone(side, rest, list(map(str, range(len(rest.x)))), f"measuring what {name} adds")
        without[name] = yield from computed(model.of, rest.x[:, rest.held_out])
    nameless = [f"{name} #{number + 1}" for name, cuts in its.items() for number in range(len(cuts))]
    given = {name: answers(cuts)[:, sample.held_out] for name, cuts in its.items()}
    return Joint(_model(sample, names + nameless, booster.base, trees), given, without)
