"""Rounds the factors of a gradient to integers, bounds the norm of their product, and sums such products exactly.

Each operation here either works value by value, takes a maximum, or adds integers whose absolute values sum to less
than 2^53. So in float64 an example's result is the same among any others, and empty places need not be computed.
That needs a device with `arithmetic.has_exact_products`.

With slopes G and inputs A, the squared norm of G'A is the sum of all values of (GG') * (AA'). Scaling G by c and
rounding it again gives (cG + E)'A, whose norm is at most c |G'A| + |E| |A|. The last term is the `slack`.
"""

import math

from torch import Tensor

from p2pfl.learning.dp_sgd.arithmetic import zeroed
from p2pfl.learning.dp_sgd.factors import Factors

MAX_CANCELLATION = 2**7
"""A product counts as at least |G| |A| over this. So the products of 2^9 clipped examples stay below 2^53."""
_INPUT_NORM = 2**18
_SLOPE_NORM = 2**26
_COARSER = 2.0**-38
"""Takes the squared norm from at most 2^88 to at most 2^50."""


class IntegerFactors:
    """The factors of the examples at some places.

    Attributes:
        squares: no less than the squared norms of their products, in the unit of the gradients, float64 [examples];
            not finite if a factor is not.
        slack: how far `scaled` can move a product beyond its scaled norm, in its integers.
    """

    def __init__(self, factors: Factors, rows: Tensor) -> None:
        _, positions, outputs = factors.slopes.shape
        features = factors.unfold(factors.inputs[:1]).shape[2]
        self._slopes, slope_units = _rounded(factors.slopes.index_select(0, rows), _SLOPE_NORM, positions * outputs)
        inputs, input_units = _rounded(factors.inputs.index_select(0, rows), _INPUT_NORM, positions * features)
        self._inputs = factors.unfold(inputs).contiguous()  # Windows of one image could be views that overlap.
        self._units = slope_units * input_units
        of_slopes, of_inputs = map(_gram, (self._slopes, self._inputs))
        # Rounding the products moves their sum by less than the 1 that is added.
        squares = ((of_slopes * of_inputs).mul_(_COARSER).ceil_().sum((1, 2)) + 1) / _COARSER
        least = _trace(of_slopes) * _trace(of_inputs) / MAX_CANCELLATION**2
        self.squares = squares.maximum(least) * self._units.square()
        self.slack = math.sqrt(positions * outputs) / 2 * _INPUT_NORM

    def scaled(self, scales: Tensor, is_dropped: Tensor | None) -> tuple[Tensor, Tensor]:
        """Return integers, [all positions, outputs] and [all positions, features], given a scale for each example.

        Their product is the sum of the scaled gradients, without the dropped ones. Call it only once.
        """
        slopes = self._slopes.mul_((scales * self._units)[:, None, None]).round_()
        return zeroed(slopes, is_dropped).flatten(0, 1), zeroed(self._inputs, is_dropped).flatten(0, 1)


def _gram(factor: Tensor) -> Tensor:
    """Return [n, positions, positions]. A product of matrices is slow for the single position of a table's row."""
    return factor.square().sum(2, keepdim=True) if factor.shape[1] == 1 else factor @ factor.mT


def _trace(matrices: Tensor) -> Tensor:
    return matrices.diagonal(0, 1, 2).sum(1)


def _rounded(values: Tensor, norm: int, size: int) -> tuple[Tensor, Tensor]:
    """Return [n, ...] as integers of which `size` have at most this norm, and what 1 stands for in each example."""
    flat = values.reshape(len(values), -1)
    units = flat.abs().amax(1, keepdim=True).double() / math.isqrt(norm**2 // size)
    return flat.double().div_(units.clamp(min=1e-100)).round_().view(values.shape), units[:, 0]
