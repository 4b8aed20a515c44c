"""Grows gradient-boosted trees on all members' rows. `training.py` calls `Growth.step` until it has enough trees.

For both sides of each split that a leaf tries, a member sums the gradients and the hessians of its own rows. G and H
are these sums over all members. They stay in secret shares: `best_splits` reveals only each leaf's best split, with
rough values of -G/H and H for its sides. A side must have at least `floor` rows, so that it shows no single row
(`floor.py`).

A *round* of boosting is one tree, or with more than two classes one for each. A row's *margin* is the sum of the trees'
outputs for it, again one for each class. Choosing splits costs about 60 network delays however many nodes take part, so
rounds overlap. Each *step* begins a round, deepens all growing rounds by one level with the current gradients, and ends
the oldest. A leaf that is not split gets a new value, and tries again.

In each step a member *draws* a secret half of its rows, and uses only these. So a leaf's value is no exact equation for
its rows' targets.

All sums are fixed-point integers. A member's own gradients and hessians, its *slopes*, count in 1 / `UNIT`. Its inputs
to `best_splits` count in the coarser `HESSIAN_UNIT` and `NUMBER_UNIT`, because each bit of a shared number costs time.
"""

import math
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from p2pfl.core.trees.nodes import Node
from p2pfl.mpc.shares.gates import Circuit, Roles
from p2pfl.mpc.study import Array, StudyMember
from p2pfl.studies.boosting.bins import Binned
from p2pfl.studies.boosting.candidates import NO_SPLIT, Candidate, Candidates
from p2pfl.studies.boosting.floor import counted_rows
from p2pfl.studies.boosting.hidden_splits import OwnSums, best_splits, size_of, step_of
from p2pfl.studies.boosting.objective import Objective, Predictions
from p2pfl.studies.boosting.splits import FREE, UNIT, Bounds

MOST_AT_ONCE = 1 << 16
"""The most splits that one call of `best_splits` compares. This bounds the memory of a step."""
DRAWN_SHARE = 0.5
"""The fraction of its rows that a member uses in a step."""
HESSIAN_UNIT = 2.0**-4
"""The resolution of H, and of G in a classification."""
NUMBER_UNIT = 2.0**-8
"""The resolution of G in a regression. It is finer, as residuals can become small beside the target's deviation."""
KEY_BYTES = 32

Round = list[list[Node]]
"""A tree for each margin of a row."""


@dataclass(frozen=True)
class GrowthRules:
    """The terms of growth.

    Attributes:
        rounds: the largest number of rounds.
        depth: the most splits on a path.
        rate: the learning rate.
        l2: the penalty on the values of leaves, in units of `Objective.weight_scale`.
        floor: the least number of rows in a leaf; `floor.py` says how they are counted.
    """

    rounds: int
    depth: int
    rate: float
    l2: float
    floor: int


class _Leaf(NamedTuple):
    """A leaf of a growing tree.

    Attributes:
        margin: the index of the margin to which its tree adds; with more than two classes, that of the class.
        tree: all nodes of that tree.
        node: its entry there. While the tree grows, the value is without the learning rate.
        rows: the indices of this member's rows in the leaf.
        bounds: the lowest and highest value that it may take, so that monotone columns stay monotone.
    """

    margin: int
    tree: list[Node]
    node: Node
    rows: Array
    bounds: Bounds


@dataclass
class _GrowingRound:
    """The trees of a round, and their leaves after so many `levels`."""

    trees: Round
    leaves: list[_Leaf] = field(default_factory=list)
    levels: int = 0


class _Choice(NamedTuple):
    """A leaf's best candidate, and for its left and right side the value and the sum of hessians."""

    candidate: int
    values: list[float]
    hessians: list[float]


class Growth:
    """One member's side of the growing trees.

    Args:
        member: gives the secret from which rows are drawn.
        roles: the member's part in the computation on shares.
        rules: see `GrowthRules`.
        objective: the public facts on the target, such as its classes and the pooled number of rows.
        training: the member's rows that have a weight. Each ended round is added to their margins.
        binned: the same rows in bins.
        candidates: the splits of these bins.
    """

    def __init__(
        self,
        member: StudyMember,
        roles: Roles,
        rules: GrowthRules,
        objective: Objective,
        training: Predictions,
        binned: Binned,
        candidates: Candidates,
    ) -> None:
        self._member = member
        self._roles = roles
        self._rules = rules
        self._training = training
        self._binned = binned
        self._candidates = candidates
        self._growing: list[_GrowingRound] = []  # the oldest first
        self.made_splits: set[Candidate] = set()
        self._steps = 0
        self._shifts_drawn = 0
        """How often `_public_shifts` was called. All members count alike, so this serves as a common seed."""

        self._gradient_unit = HESSIAN_UNIT if objective.classes else NUMBER_UNIT
        self._width = _bits_of_sums(objective, rules.l2, self._gradient_unit)
        self._largest_gradient = _largest_own_gradient(objective, training, roles.members, self._width)

    def rows_at_first_root(self) -> int:
        """Return this member's rows that count for the floor in the first root; of several classes, the fewest.

        Call it before the first step.
        """
        _, hessians = np.moveaxis(self._drawn_slopes(), -1, 0)  # [margins, rows]
        _, rows = hessians.shape
        return int(counted_rows(np.array(rows), hessians.sum(axis=1)).min())

    def step(self) -> Circuit[Round | None]:
        """Deepen all growing trees by one level, and return the round that ends with it; None if none does."""
        if self._steps < self._rules.rounds:
            self._growing.append(self._new_round())
        slopes = self._drawn_slopes()
        leaves = [leaf for growing in self._growing for leaf in growing.leaves]
        at_once = max(MOST_AT_ONCE // self._candidates.tried_per_node, 1)
        choices: list[_Choice] = []
        for start in range(0, len(leaves), at_once):
            choices += yield from self._choices(leaves[start : start + at_once], slopes)

        remaining_choices = iter(choices)  # in the order of `leaves`
        for growing in self._growing:
            growing.leaves = [new for leaf in growing.leaves for new in self._applied(leaf, next(remaining_choices))]
            growing.levels += 1
        self._steps += 1
        if self._growing[0].levels < self._rules.depth:
            return None
        return self._ended(self._growing.pop(0))

    def _new_round(self) -> _GrowingRound:
        margins, rows = self._training.margins.shape
        all_rows = np.arange(rows, dtype=np.int32)
        trees = [[Node(0.0, 0.0)] for _ in range(margins)]
        return _GrowingRound(trees, [_Leaf(margin, tree, tree[0], all_rows, FREE) for margin, tree in enumerate(trees)])

    def _drawn_slopes(self) -> Array:
        """Return int64 [margins, rows, gradient and hessian], with zeros for the rows that this step does not draw."""
        slopes = self._training.slopes()
        is_drawn = drawn_rows(self._member, self._steps, slopes.shape[1])
        slopes *= is_drawn[:, None]
        return slopes

    def _choices(self, leaves: list[_Leaf], slopes: Array) -> Circuit[list[_Choice]]:
        """Find the best split of each leaf together with the other members."""
        # Each leaf tries a random subset of the candidates; `tried` has their indices, [tried, leaves].
        tried = self._candidates.tried(self._public_shifts(len(leaves)))
        own = self._own_sums(leaves, slopes, tried)
        directions = self._candidates.directions[tried]
        winners = yield from best_splits(self._roles, own, directions, self._rules.floor, self._width)

        choices = []
        for at, leaf in enumerate(leaves):
            choice = _Choice(int(tried[winners.places[at], at]), [], [])
            for side in (0, 1):  # left and right
                # Only rough logarithms are revealed. `step_of` turns one into Newton's step -G/H, and `size_of` into H.
                newton_step = step_of(int(winners.step_octaves[side, at]), is_negative=winners.is_negative[side, at])
                choice.values.append(leaf.node.value + newton_step * self._gradient_unit / HESSIAN_UNIT)
                drawn_hessians = size_of(int(winners.size_half_octaves[side, at])) * HESSIAN_UNIT - self._rules.l2
                choice.hessians.append(max(drawn_hessians, HESSIAN_UNIT) / DRAWN_SHARE)
            choices.append(choice)
        return choices

    def _public_shifts(self, nodes: int) -> Array:
        """Return pseudo-random numbers [columns, nodes] that select the splits to try. All members get the same."""
        self._shifts_drawn += 1
        columns = len(self._binned.cuts)
        stream = self._member.expand(self._shifts_drawn.to_bytes(KEY_BYTES), 4 * columns * nodes)
        return np.frombuffer(stream, "<u4").reshape(columns, nodes)

    def _own_sums(self, leaves: list[_Leaf], slopes: Array, tried: Array) -> OwnSums:
        """Return this member's part of G, H and the number of rows, for both sides of each tried split."""
        # [gradients, hessians and rows; left and right; leaves; tried]
        sums = np.empty((3, 2, len(leaves), len(tried)), np.int64)
        for at, leaf in enumerate(leaves):  # One histogram at a time stays in the processor's cache.
            histogram = self._binned.histogram(leaf.rows, slopes[leaf.margin])
            left, right = self._candidates.sides(histogram, tried[:, at])
            sums[:, 0, at], sums[:, 1, at] = left.T, right.T
        gradients, hessians, rows = sums.swapaxes(2, 3)  # each [left and right, tried, leaves]
        penalty = self._rules.l2 if self._roles.place == 0 else 0.0  # Only one member adds it, so that H has it once.
        curvatures = hessians / UNIT + penalty
        # The margins do not include the leaf's present value v yet. With v, the sum of gradients is about G + H v.
        # Using that in place of G changes the gain of all the leaf's splits by the same amount, so the best stays the
        # same. And -G/H is then only a small correction to v, of which a rough logarithm is enough.
        at_own_value = gradients / UNIT + curvatures * np.array([leaf.node.value for leaf in leaves])
        in_units = np.rint(at_own_value / self._gradient_unit).clip(-self._largest_gradient, self._largest_gradient)
        return OwnSums(
            gradients=in_units.astype(np.int64),
            hessians=np.rint(curvatures / HESSIAN_UNIT).astype(np.int64),
            counts=counted_rows(rows, hessians),
        )

    def _applied(self, leaf: _Leaf, choice: _Choice) -> list[_Leaf]:
        """Return the leaf's two children, or the leaf itself, with their new values."""
        leaves = [leaf]
        if choice.candidate != NO_SPLIT:
            leaves = self._children(leaf, self._candidates.listed[choice.candidate])
        for side, new in enumerate(leaves):
            lowest, highest = new.bounds
            new.node.value = min(max(choice.values[side], lowest), highest)
            new.node.hessian = choice.hessians[side]
        return leaves

    def _children(self, leaf: _Leaf, split: Candidate) -> list[_Leaf]:
        """Turn a leaf into a split, and return its left and right child."""
        self.made_splits.add(split)
        cuts = self._binned.cuts[split.column]
        leaf.node.split_at(split.column, split.bin, cuts, len(leaf.tree), missing_left=split.missing_left)
        bins = self._binned.by_column[split.column].take(leaf.rows)
        if isinstance(cuts, int):  # A category, with so many levels. One level goes right, and the others go left.
            is_left = bins != split.bin
            missing_bin = cuts
        else:  # A number, with these thresholds between its bins.
            is_left = bins <= split.bin
            missing_bin = len(cuts) + 1
        is_left[bins == missing_bin] = split.missing_left

        # If the column must rise (1) or fall (-1), one child stays below the parent's value, and the other above it.
        lowest, highest = leaf.bounds
        lower, upper = (lowest, leaf.node.value), (leaf.node.value, highest)
        bounds_by_direction = {1: (lower, upper), -1: (upper, lower), 0: (leaf.bounds, leaf.bounds)}
        left_bounds, right_bounds = bounds_by_direction[split.direction]
        left = leaf._replace(node=Node(0.0, 0.0), rows=leaf.rows.compress(is_left), bounds=left_bounds)
        right = leaf._replace(node=Node(0.0, 0.0), rows=leaf.rows.compress(~is_left), bounds=right_bounds)
        leaf.tree.extend([left.node, right.node])
        return [left, right]

    def _ended(self, growing: _GrowingRound) -> Round:
        """Return a round's trees with the learning rate, and add them to the margins."""
        for tree in growing.trees:
            _describe_splits(tree)
            for node in tree:
                node.value *= self._rules.rate
        for leaf in growing.leaves:
            self._training.margins[leaf.margin][leaf.rows] += leaf.node.value
        return growing.trees


def _bits_of_sums(objective: Objective, l2: float, gradient_unit: float) -> int:
    """Return the width of the shared integers G and H, with the sign bit."""
    training_rows, _ = objective.rows
    largest_sum = math.ceil(2 * training_rows + l2)  # Scaled weights have a mean below 2, and so H is below this.
    return int(largest_sum / gradient_unit).bit_length() + 1


def _largest_own_gradient(objective: Objective, training: Predictions, members: int, width: int) -> int:
    """Return the limit to which this member clips its part of G, so that the sum of all parts fits into `width` bits.

    Half of the positive range is divided among the members by the weight of their rows, and the other half equally.
    """
    training_weight, _ = objective.total_weights
    own_weight = training.weights.sum() / UNIT * objective.weight_scale
    own_share = math.floor(1024 * own_weight / training_weight) / 1024  # rounded down, so all add up to at most 1
    half_range = 2 ** (width - 2)
    return int(half_range * (own_share + 1 / members)) - 1


def drawn_rows(member: StudyMember, step: int, rows: int) -> Array:
    """Return which of its rows a member uses in a step, counted from 0, as bool [rows].

    Its secret is stored with the job. So a restart draws the same rows. Other rows would reveal a second model,
    and two models show more of the rows than one.
    """
    key = member.expand(member.secret, KEY_BYTES * (step + 1))[-KEY_BYTES:]
    return np.frombuffer(member.expand(key, rows), np.uint8) < 256 * DRAWN_SHARE


def _describe_splits(tree: list[Node]) -> None:
    """Fill in each inner node's sum of hessians and its gain. These were never revealed, but follow from the leaves."""
    for node in reversed(tree):  # Children come after their parent, and so are done first.
        if node.left >= 0:  # A leaf has no child's index here.
            left, right = tree[node.left], tree[node.left + 1]
            node.hessian = left.hessian + right.hessian
            difference = left.value - right.value
            node.gain = left.hessian * right.hessian / node.hessian * difference * difference
