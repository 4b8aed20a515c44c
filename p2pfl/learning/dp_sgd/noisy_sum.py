"""Adds the noise of DP-SGD to a sum of gradients, in integers. The *clip* is the largest L2 norm of one gradient.

The rounding errors of a sum in floating point depend on all its terms, and the low bits of noise in floating point can
show what it was added to (Mironov 2012, "On significance of the least significant bits for differential privacy"). So
each example's clipped gradient is a vector of integers, the sum is exact, and the noise is a discrete Gaussian.
"""

import math
from typing import TYPE_CHECKING

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.privacy import MAX_ROUNDING
from p2pfl.core.terms import ExampleTerms
from p2pfl.crypto.masking.gaussian import Integers

if TYPE_CHECKING:
    from torch import Tensor

CLIP_UNITS = 2**36
"""Gradients are scaled so that the clip becomes this integer. Then the sum of 2^27 examples fits into int64."""
SAFE_LENGTH = CLIP_UNITS * (1 - 1e-6)
"""The limit that callers put on a scaled gradient's norm. Its margin covers the error of computing that in float64."""
DEVIATION = 2.0**24
"""The standard deviation of the noise, in its own, coarser units."""


def add_noise[Whole: (Integers, Tensor)](total: Whole, noise: Whole, terms: ExampleTerms) -> float:
    """Give a sum noise of at least `terms.noise` times the clip, in place. Return what 1 then stands for.

    The sum is divided by a whole number m and rounded down, which gives the units of the noise. If one example moves
    the sum by `CLIP_UNITS` at most, it moves the quotient by less than `CLIP_UNITS` / m + sqrt(size), because rounding
    adds less than 1 to each difference. m is so large that this is at most `DEVIATION` / `terms.noise`.

    Args:
        total: the sum of the examples' gradients, int64 [size], where `CLIP_UNITS` stands for `terms.clip`.
        noise: new values of a discrete Gaussian with the deviation `DEVIATION`, [size], on the same device.
        terms: the terms of the noise; `verify_rounding` must accept them.
    """
    allowed_move = DEVIATION / terms.noise
    rounding_move = math.sqrt(len(total))
    divisor = math.floor(CLIP_UNITS / (allowed_move - rounding_move)) + 1  # m
    total //= divisor
    total += noise
    return divisor * terms.clip / CLIP_UNITS


def verify_rounding(noise: float, clip: float, size: int) -> None:
    """Check that rounding is small beside the clip, for a gradient with this many values.

    Raises:
        InvalidConfig: rounding would take too much of the clip.
    """
    # In the units of the noise, the clip is DEVIATION / noise, and rounding to the nearest moves by sqrt(size) / 2.
    share = noise / DEVIATION * math.sqrt(size) / 2
    if share > MAX_ROUNDING:
        raise InvalidConfig(
            f"privacy.examples: noise of {noise:g} times the clip of {clip:g} is too much for {size} values: rounding "
            f"would take {share:.0%} of the clip; lower noise"
        )
