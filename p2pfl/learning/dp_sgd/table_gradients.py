"""Sums the clipped gradients of a table's rows in integers, for training with differential privacy (DP-SGD).

Each row's gradient is shortened to at most the length `clip`, so that noise on the sum can hide any one row. This file
does that for version 3 of the task `tabular`, whose model is a chain of linear layers with ReLU between them. A layer's
*error* is the derivative of a row's loss by the layer's outputs. `_forward` finds each layer's inputs, and `_backward`
its errors.

In a linear layer, a row's gradient is the outer product of the layer's error and its input. So its length follows from
the two lengths, and the sum over rows is one product of matrices: no gradient of a single row is ever written out.

**No bit of a row's gradient depends on another row.** In floating point, a product of matrices rounds differently with
the number of rows and a row's place among them. A member that steers the model could magnify that, until one row more
changes the gradients of all others. So every sum here is over integers below 2^53, which float64 adds exactly in any
order, and all other arithmetic is of the kind that IEEE 754 rounds in one way: + - * / and the square root.

A *row* is always one of the table. Arrays are [k, n], with k values for each of n rows, because numpy is faster along
their long side. So a row of the table is a column of an array.
"""

import math
from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from p2pfl.crypto.masking.gaussian import Integers
from p2pfl.learning.dp_sgd.noisy_sum import SAFE_LENGTH
from p2pfl.learning.examples import Examples
from p2pfl.learning.tasks.tabular_2 import ERROR_WEIGHT, TargetScaling

Floats = NDArray[np.float64]

USUAL_ERROR = 2.0
"""Errors of a numeric target up to so many standard deviations keep their proportions; only larger ones are clipped.

Clipping pulls predictions from the mean to the median: on four skewed real targets by 0.14 deviations, and with this
rule by 0.03. A larger value lowers R^2."""
_LARGEST = 2.0**18
"""The largest integer in either matrix of a product. Under the limits of `p2pfl.core.table_terms`, fewer than 2^15
values of a row are not 0 in any layer, so sums of products stay below 2^51."""
_MAX_ROWS = 1 << 12
"""The most rows at a time. Each adds at most 2^36 to a value of the sum, which so stays below 2^48."""
_MAX_VALUES = 1 << 22
"""The most values of one layer at a time: 32 MiB. A guess at what fits into memory beside everything else."""
_EXP_STEPS = 4096
"""Logits are rounded to 1 / `_EXP_STEPS`."""
_EXP_RANGE = 24
"""A logit that is so far below the largest has the probability 0."""
_TINY = 1e-300


class Rounded(NamedTuple):
    """Numbers as `whole` * `unit`: integers up to `_LARGEST` in float64 [k, n], and a unit for each column, [n]."""

    whole: Floats
    unit: Floats

    @classmethod
    def by_column(cls, values: Floats) -> Rounded:
        """Round each column of `values`, [k, n], by itself."""
        unit = np.maximum(np.abs(values).max(0), _TINY) / _LARGEST
        whole = values / unit
        return cls(np.rint(whole, out=whole), unit)

    def squared_lengths(self) -> Floats:
        """Return the squared length of each column, [n]."""
        return _sums_of_squares(self.whole) * self.unit * self.unit

    def times(self, matrix: Floats) -> Floats:
        """Return `matrix` @ these numbers, [m, n], for a matrix [m, k] that depends on no row."""
        unit = max(float(np.abs(matrix).max()), _TINY) / _LARGEST
        product = _product(np.rint(matrix / unit), self.whole)
        product *= self.unit * unit
        return product


class Input(NamedTuple):
    """What a layer gets.

    Attributes:
        values: its inputs, followed by a 1 for the bias, [k + 1, n].
        squared_lengths: of the columns of `values`, [n].
        is_active: which units of the layer before are on, bool [k, n]; unused for the first layer.
    """

    values: Rounded
    squared_lengths: Floats
    is_active: NDArray[np.bool_]


class TableGradients:
    """Sums the clipped gradients of a table's rows, on the CPU. A row that is not finite counts as zero.

    With classes, a row's gradient is first scaled by clip / max(clip, the longest gradient that any class would give
    this row). Clipping alone would shorten the rows of a rare class most, and so make that class rarer still. With
    a numeric target, the gradient of an error of `USUAL_ERROR` takes the place of the longest.

    Args:
        model: a model of `p2pfl.learning.tasks.tabular_3.Tabular3`, scaled by the terms.
        examples: the training examples.
        clip: the largest L2 norm of a row's gradient.

    Attributes:
        fault: why a row last counted as zero, for the operator; empty if none has.
    """

    device = torch.device("cpu")
    """Where the sum is."""

    def __init__(self, model: nn.Module, examples: Examples, clip: float) -> None:
        self._scaling = nn.Sequential(model.get_submodule("scaling"), model.get_submodule("gain"))
        self._layers = [layer for layer in model.modules() if isinstance(layer, nn.Linear)]
        self._target = next((part for part in model.children() if isinstance(part, TargetScaling)), None)
        self._examples = examples
        self._clip = clip
        widest = max(max(layer.weight.shape) for layer in self._layers)
        self._batch_size = max(1, min(_MAX_ROWS, _MAX_VALUES // widest))
        self.fault = ""

    def sum(self, chosen: Tensor) -> Integers:
        """Return the sum over the rows at these indices, int64 [size], in units of which the clip has 2^36.

        The values are in the order of the model's parameters.
        """
        weights = [_with_bias(layer) for layer in self._layers]
        totals = [np.zeros(weight.shape, np.int64) for weight in weights]
        if not len(chosen):
            self._work_in_vain(weights)
        for start in range(0, len(chosen), self._batch_size):
            rows, targets = self._examples.take(chosen[start : start + self._batch_size])
            with np.errstate(all="ignore"):
                sums = self._sums_by_layer(weights, self._scaling(rows).numpy().T, targets.numpy())
            for total, part in zip(totals, sums, strict=True):
                np.add(total, part.astype(np.int64), out=total)
        parameters = []
        for total in totals:
            parameters += [total[:, :-1].ravel(), total[:, -1]]  # the weight, and the bias
        return np.concatenate(parameters)

    def _work_in_vain(self, weights: Sequence[Floats]) -> None:
        """Compute the gradient of a row of zeros, and drop it. Else a step's time would show that it has no row."""
        fault = self.fault
        row = torch.zeros(1, self._layers[0].in_features)
        with np.errstate(all="ignore"):
            self._sums_by_layer(weights, self._scaling(row).numpy().T, np.zeros(1, np.int64))
        self.fault = fault

    def _sums_by_layer(
        self, weights: Sequence[Floats], rows: NDArray[np.float32], targets: NDArray[Any]
    ) -> list[Floats]:
        """Return the sum for each of `weights`, in its shape, given scaled inputs [width, n] and targets [n]."""
        inputs, outputs = _forward(weights, rows)
        if self._target is None:  # The target has classes.
            probabilities = _softmax(outputs)
            last_error = _class_errors(probabilities, targets)
            squared_longest = _longest_squares(weights, inputs, probabilities)
        else:  # The target is a number. Its loss is ERROR_WEIGHT times the squared error, in standard deviations.
            mean, deviation = map(float, self._target.standards())
            last_error = 2 * ERROR_WEIGHT * (outputs - (targets.astype(np.float64) - mean) / deviation)
            usual_error = np.full_like(outputs, 2 * ERROR_WEIGHT * USUAL_ERROR)
            squared_longest = _squared_gradients(_backward(weights, inputs, usual_error), inputs)
        errors = _backward(weights, inputs, last_error)
        lengths = np.sqrt(np.maximum(squared_longest, _squared_gradients(errors, inputs)))
        return self._clipped_sums(errors, inputs, np.maximum(lengths, self._clip))

    def _clipped_sums(self, errors: Sequence[Rounded], inputs: Sequence[Input], divisors: Floats) -> list[Floats]:
        """Return each layer's sum of gradients in integers.

        Each row's gradient is multiplied by almost `SAFE_LENGTH`, which is just below the clip in the units of the sum,
        and divided by the row's entry in `divisors`, [n], which is at least the gradient's length.
        """
        layers = range(len(inputs))
        whole_inputs = [each.values.whole for each in inputs]
        input_squares = [_sums_of_squares(whole) for whole in whole_inputs]

        # The inputs stay the integers that they are. All units, and the clipping, go into the errors, which are then
        # rounded again. Rounding k errors makes them longer by at most sqrt(k) / 2, and the layer's gradient by that
        # times the length of its input. The margin leaves room for this in all layers.
        margin = sum(np.sqrt(len(errors[layer].whole) * input_squares[layer]) for layer in layers)
        factors = (SAFE_LENGTH - margin) / divisors
        whole_errors = [
            np.rint(errors[layer].whole * (errors[layer].unit * inputs[layer].values.unit * factors))
            for layer in layers
        ]

        # Check the result, so that no row that counts is longer than the clip.
        squared_lengths = sum(_sums_of_squares(whole_errors[layer]) * input_squares[layer] for layer in layers)
        is_unusable = ~np.less_equal(squared_lengths, SAFE_LENGTH**2)  # true for nan
        if is_unusable.any():
            self.fault = "the gradient is not finite"
            for whole in (*whole_errors, *whole_inputs):
                whole[:, is_unusable] = 0
        return [_product(whole_errors[layer], whole_inputs[layer].T) for layer in layers]


def _forward(weights: Sequence[Floats], rows: NDArray[np.float32]) -> tuple[list[Input], Floats]:
    """Return the input of each layer, and the outputs of the last, [outputs, n]."""
    inputs: list[Input] = []
    outputs: NDArray[np.floating] = rows
    for weight in weights:
        extended = np.ones((len(outputs) + 1, outputs.shape[1]))
        is_first_layer = not inputs
        extended[:-1] = outputs if is_first_layer else np.maximum(outputs, 0)  # The last 1 is for the bias.
        values = Rounded.by_column(extended)
        inputs.append(Input(values, values.squared_lengths(), outputs > 0))
        outputs = values.times(weight)
    return inputs, np.asarray(outputs, np.float64)


def _backward(weights: Sequence[Floats], inputs: Sequence[Input], last_error: Floats) -> list[Rounded]:
    """Return the derivatives of each row's loss by the outputs of each layer, given those of the last, [k, n]."""
    error = Rounded.by_column(last_error)
    errors = [error]
    for layer in reversed(range(1, len(weights))):  # From each layer's error follows that of the layer before it.
        without_bias = weights[layer][:, :-1]
        error = Rounded.by_column(error.times(without_bias.T) * inputs[layer].is_active)
        errors.insert(0, error)
    return errors


def _squared_gradients(errors: Sequence[Rounded], inputs: Sequence[Input]) -> Floats:
    """Return the squared length of each row's gradient in these layers, [n]."""
    squares = [error.squared_lengths() * each.squared_lengths for error, each in zip(errors, inputs, strict=True)]
    return sum(squares[1:], squares[0])


def _longest_squares(weights: Sequence[Floats], inputs: Sequence[Input], probabilities: Floats) -> Floats:
    """Return the squared length of the longest gradient that any class would give each row, [n]."""
    if len(probabilities) == 2:
        # With the probabilities (p0, p1), the last layer's error is (-p1, p1) for class 0, and (p0, -p0) for class 1.
        # Its sign does not change the length, so the larger probability gives the longer gradient.
        larger = probabilities.max(0)
        return _squared_gradients(_backward(weights, inputs, np.stack([larger, -larger])), inputs)
    squares = _squares_in_last_two_layers(weights, inputs, probabilities)
    if len(weights) <= 2:
        return np.asarray(squares.max(0))
    # Deeper layers would need a backward pass for each class. Take the class that is longest in the last two instead.
    errors = _backward(weights, inputs, _class_errors(probabilities, squares.argmax(0)))
    return _squared_gradients(errors, inputs)


def _squares_in_last_two_layers(weights: Sequence[Floats], inputs: Sequence[Input], probabilities: Floats) -> Floats:
    """Return the squared length of each row's gradient in the last two layers, if it had each class, [classes, n].

    Let p be the row's probabilities, and e_c the unit vector of the class c. Let W be the last layer's weights, W'
    their transpose, and W_c those for the class c. The last layer's error is p - e_c, and that of the layer before
    it is W'p - W_c where a unit is on. Expanding their squares gives all classes at once.
    """
    rounded = Rounded.by_column(probabilities)
    # For each class, [classes, n]: |p - e_c|^2 = |p|^2 - 2 p_c + 1.
    squares: Floats = (rounded.squared_lengths() - 2 * probabilities + 1) * inputs[-1].squared_lengths
    if len(weights) == 1:
        return squares
    last = weights[-1][:, :-1]  # W, without the bias
    is_active = inputs[-1].is_active
    common = Rounded.by_column(rounded.times(last.T) * is_active)  # W'p, the same for all classes
    active = Rounded.by_column(is_active.astype(np.float64))
    # |W'p - W_c|^2 = |W'p|^2 - 2 W_c W'p + |W_c|^2, over the units that are on.
    of_hidden = common.squared_lengths() - 2 * common.times(last) + active.times(last * last)
    squares += of_hidden * inputs[-2].squared_lengths
    return squares


def _class_errors(probabilities: Floats, classes: Integers) -> Floats:
    """Return the derivatives of the cross entropy by the logits, [classes, n], if the rows have these classes, [n]."""
    errors = probabilities.copy()
    errors[classes, np.arange(len(classes))] -= 1
    return errors


def _softmax(logits: Floats) -> Floats:
    """Return the probabilities for logits [classes, n]; nan for a row whose logits are not finite.

    A library's `exp` may round differently at the end of an array, so this looks it up.
    """
    gaps = np.rint((logits.max(0) - logits) * _EXP_STEPS)
    shares = _exponentials()[np.fmin(gaps, _EXP_RANGE * _EXP_STEPS).astype(np.int64)]  # `fmin` drops nan
    return np.where(np.isfinite(logits).all(0), shares / shares.sum(0), math.nan)


@cache
def _exponentials() -> Floats:
    """Return 2^32 exp(-k / `_EXP_STEPS`) as integers, for k from 0 to the end of `_EXP_RANGE`."""
    return np.rint(2.0**32 * np.exp(-np.arange(_EXP_RANGE * _EXP_STEPS + 1) / _EXP_STEPS))


def _with_bias(layer: nn.Linear) -> Floats:
    """Return a layer's weights with its bias as a last column, [outputs, inputs + 1]."""
    return torch.cat([layer.weight.detach(), layer.bias.detach()[:, None]], 1).cpu().double().numpy()


def _sums_of_squares(whole: Floats) -> Floats:
    sums: Floats = np.einsum("kn,kn->n", whole, whole)
    return sums


def _product(left: Floats, right: Floats) -> Floats:
    # By torch, whose number of threads the member has set.
    return (torch.from_numpy(left) @ torch.from_numpy(right)).numpy()
