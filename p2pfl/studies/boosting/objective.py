"""The loss function of gradient-boosted trees: squared error for a numeric target, and log loss for classes.

The study "trees" first calls `pooled_objective`, in which all members find the target's mean and scale together. Each
member then keeps the `Predictions` for its own rows, and gets from them the gradients for the next tree.

A *margin* is the raw score that the trees give a row. What it means depends on `classes`:

    classes   the target is     margins of a row   prediction
    0         a number          1                  the margin itself
    2         a class of two    1                  its sigmoid, the probability of the second class
    more      a class           one per class      their softmax

Members add up gradients in masked sums of integers, so these are fixed-point numbers, in which `UNIT` stands for 1. To
keep them in range, the target and the weights are divided by powers of two, which causes no rounding.

A function that returns `Sums[T]` is a generator that all members run in step. It yields this member's numbers, gets
back their *pooled* sum over all members, and finally returns a T.
"""

import math
from dataclasses import dataclass

import numpy as np

from p2pfl.core.trees.nodes import Node
from p2pfl.mpc.small_cells import small_cells
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, SumRequest, Sums
from p2pfl.studies.algebra import ROUNDING
from p2pfl.studies.boosting.splits import UNIT
from p2pfl.studies.disclosure import LOWER_MIN_ROWS
from p2pfl.studies.sums import total_of

LARGEST_SLOPE = 2.0**35
"""Fixed-point gradients are clipped here: at an error of 30,000 standard deviations, or 30,000 mean weights."""
LARGEST_LOSS = 2.0**50
"""A row's fixed-point loss is clipped here: at the square of such an error."""
LOWEST_MARGIN = -60
"""Keeps `exp` finite."""
LEAST_PROBABILITY = 1e-15
"""Keeps the log loss of a certain, wrong prediction finite."""
LEAST_COUNTED_WEIGHT = 1 / 16
"""A row with less than this share of the mean weight does not help to hide the other rows of a weighted sum."""


@dataclass(frozen=True)
class Predictions:
    """A member's rows with the margins that the trees so far give them.

    Attributes:
        classes: the number of classes; 0 if the target is a number.
        truth: float64 [margins, rows]: what should be predicted: the scaled number; or 1 for the row's class, else 0.
        weights: [rows], in fixed point: a row of about the mean weight has `UNIT`.
        margins: float64 [margins, rows]. Whoever grows a tree adds its outputs.
    """

    classes: int
    truth: Array
    weights: Array
    margins: Array

    def _means(self) -> Array:
        """Return the predicted numbers or probabilities, [margins, rows]."""
        if not self.classes:
            return self.margins
        if self.classes == 2:
            return np.asarray(1 / (1 + np.exp(-self.margins.clip(LOWEST_MARGIN))))
        odds = np.exp(self.margins - self.margins.max(0))
        return np.asarray(odds / odds.sum(0))

    def slopes(self) -> Array:
        """Return the gradients and hessians, int64 [margins, rows, 2]."""
        means = self._means()
        hessians: Array | float
        if not self.classes:
            hessians = 1.0
        elif self.classes == 2:
            hessians = means * (1 - means)
        else:
            hessians = means * (1 - means) * 2  # as in XGBoost
        slopes = np.empty((*self.margins.shape, 2), np.int64)
        slopes[..., 0] = np.rint(((means - self.truth) * self.weights).clip(-LARGEST_SLOPE, LARGEST_SLOPE))
        slopes[..., 1] = np.ceil(np.minimum(hessians * self.weights, LARGEST_SLOPE))
        return slopes

    def loss(self) -> int:
        """Return the weighted sum of the log losses or of the squared errors, in fixed point."""
        means = self._means()
        if not self.classes:
            losses = (means - self.truth)[0] ** 2
        elif self.classes == 2:
            of_true_class = np.abs(1 - self.truth[0] - means[0])  # p where the truth is 1, and else 1 - p
            losses = -np.log(of_true_class.clip(LEAST_PROBABILITY))
        else:
            of_true_class = (means * self.truth).sum(0)
            losses = -np.log(of_true_class.clip(LEAST_PROBABILITY))
        return int(np.rint(np.minimum(losses * self.weights, LARGEST_LOSS)).astype(np.int64).sum())


@dataclass(frozen=True)
class Objective:
    """What all members know of the target before the first tree.

    Attributes:
        classes: the number of classes; 0 if the target is a number.
        rows: the pooled numbers of training and of held-out rows.
        total_weights: the pooled weights of training and of held-out rows, [2].
        weight_scale: a power of two near the mean weight, by which weights are divided.
        base: the prediction without trees, as the model file stores it: about the mean of a number, or the share of the
            second of two classes. The file has room for one value only, so with more classes it is 0.
        first_margins: the margins with which every row begins, [margins].
        target_scale: a power of two near the deviation of a number, by which it is divided.
    """

    classes: int
    rows: list[int]
    total_weights: Array
    weight_scale: float
    base: float
    first_margins: Array
    target_scale: float = 1.0

    def first_predictions(self, y: Array, weights: Array) -> Predictions:
        """Return the predictions without trees for rows with these targets (numbers, or positions of classes)."""
        if not self.classes:
            truth = (y[None] - self.base) / self.target_scale
        elif self.classes == 2:
            truth = y[None] == 1
        else:
            truth = y == np.arange(self.classes)[:, None]
        margins = np.repeat(self.first_margins[:, None], len(y), 1)
        return Predictions(self.classes, truth.astype(float), weights * (UNIT / self.weight_scale), margins)

    def mean_loss(self, total: float, weight: float) -> float:
        """Return the log loss or the RMSE, given the `Predictions.loss` of some rows and the sum of their weights."""
        mean = float(total / UNIT * self.weight_scale / weight)
        return mean if self.classes else math.sqrt(mean) * self.target_scale

    def in_target_units(self, trees: list[list[Node]]) -> list[list[Node]]:
        """Undo the scaling in the trees, and return them."""
        for number, tree in enumerate(trees):
            # With more than two classes, `base` cannot hold the first margins. Each goes into its class's first tree.
            carries_first_margin = self.classes > 2 and number < self.classes
            shift = float(self.first_margins[number]) if carries_first_margin else 0.0
            for node in tree:
                node.value = node.value * self.target_scale + shift
                node.hessian *= self.weight_scale
                node.gain *= self.weight_scale * self.target_scale**2
        return trees


def pooled_objective(
    member: StudyMember, target: str, y: Array, weights: Array, is_held_out: Array, classes: int
) -> Sums[Objective]:
    """Return the objective for all members' rows.

    Args:
        member: this member.
        target: the name of the target column, for messages.
        y: this member's numbers, or positions of classes; float64 [rows].
        weights: [rows].
        is_held_out: which rows are held out.
        classes: the number of classes; 0 if the target is a number.

    Raises:
        NoAnswer: the target is constant, or too few rows have a weight.
    """
    # The counts and sums here are pairs: first for the training rows, then for the held-out rows.
    local_rows = np.bincount(is_held_out, minlength=2)
    local_weights = np.bincount(is_held_out, weights, 2)
    # All members see the weighted sums below, and the loss. If a few rows had nearly all the weight, these would reveal
    # their values. That is tested twice: against each member's own mean weight, and then against the pooled one.
    yield from _verify_enough_rows(member, weights, is_held_out, local_weights / local_rows.clip(1))
    rows = (yield SumRequest("rows", local_rows)).tolist()
    total_weights = yield from total_of("weights", local_weights)
    training_rows, held_rows = rows
    training_weight, held_weight = total_weights
    if not training_weight or (held_rows and not held_weight):
        raise NoAnswer("no training or no held-out row has a weight above 0; use more rows")
    yield from _verify_enough_rows(member, weights, is_held_out, total_weights / np.maximum(rows, 1))
    weight_scale = _power_of_two_near(training_weight / training_rows)
    y, weights = y[~is_held_out], weights[~is_held_out]

    if not classes:
        base, target_scale = yield from _base_and_scale(target, y, weights, training_weight)
        return Objective(classes, rows, total_weights, weight_scale, base, np.zeros(1), target_scale)
    shares = yield from _class_shares(target, y, weights / weight_scale, classes)
    if classes == 2:
        log_odds = np.log(shares[1:] / (1 - shares[1:]))
        return Objective(classes, rows, total_weights, weight_scale, float(shares[1]), log_odds)
    return Objective(classes, rows, total_weights, weight_scale, 0.0, _as_float32(np.log(shares)))


def _verify_enough_rows(member: StudyMember, weights: Array, is_held_out: Array, mean_weights: Array) -> Sums[None]:
    """Raise `NoAnswer` if too few training rows, or too few held-out rows, have a weight that is not negligible.

    `mean_weights` [2] are those of the training and of the held-out rows. `small_cells` tests whether a pooled count is
    below the study's minimum, without revealing it.
    """
    is_counted = weights > LEAST_COUNTED_WEIGHT * mean_weights[is_held_out.astype(int)]
    has_few_training, has_few_held = yield from small_cells(member, np.bincount(is_held_out[is_counted], minlength=2))
    if has_few_training:
        raise NoAnswer(f"too few training rows carry the weight; use more rows or other --weights, or {LOWER_MIN_ROWS}")
    if has_few_held:
        raise NoAnswer(f"too few held-out rows carry the weight; raise --held-out, or {LOWER_MIN_ROWS}")


def _class_shares(target: str, y: Array, weights: Array, classes: int) -> Sums[Array]:
    """Return each class's pooled share of the weights."""
    units = np.rint(weights * UNIT).astype(np.int64)
    sums = yield SumRequest("classes", np.array([units[y == each].sum() for each in range(classes)]))
    if np.count_nonzero(sums) < 2:
        raise _constant_target(target)
    # Half a row more in each class, and the clip, keep every share away from 0 and 1 in float32.
    shares = (sums / UNIT + 0.5) / (sums.sum() / UNIT + 1)
    return _as_float32(shares.clip(1e-7, 1 - 1e-7))


def _base_and_scale(target: str, y: Array, weights: Array, total_weight: float) -> Sums[tuple[float, float]]:
    """Return about the pooled mean of a number, and a power of two near its deviation."""
    total = yield from total_of("mean", weights @ y)
    mean = float(total / total_weight)
    squares = yield from total_of("squares", weights @ (y - mean) ** 2)
    deviation = math.sqrt(squares / total_weight)
    if deviation <= ROUNDING * abs(mean):
        raise _constant_target(target)
    scale = _power_of_two_near(deviation)
    # The last bits of a pooled mean are random. Rounding to 1/1024 of the scale keeps them out of the model.
    base = float(np.float32(round(mean / scale * 1024) / 1024 * scale))
    return base, scale


def _constant_target(target: str) -> NoAnswer:
    return NoAnswer(f"the target {target!r} is the same in all rows; widen --where, or name another --target")


def _as_float32(values: Array) -> Array:
    """Return values rounded as XGBoost stores them, in float64."""
    return values.astype(np.float32).astype(float)


def _power_of_two_near(size: float) -> float:
    """Return a power of two near `size`."""
    # This is the largest power of two up to 1.4 * size. Without that factor, about sqrt(2), a rounding error in a size
    # of 1 would decide the result: 0.9999 would give 0.5, and 1.0001 would give 1.
    _, exponent = math.frexp(1.4 * size)
    return 2.0 ** (exponent - 1)
