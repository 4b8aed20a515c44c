"""Encodes an update as words with noise, for member-level differential privacy.

With `clip` as the largest L2 norm of an update, the words w that a member then masks are:

    q = round(f * update / step)                        with f <= 1 such that the L2 norm of q is at most clip / step
    w = clip_to_ring(round(base / step) + q) + noise

Privacy rests on a bound on how far a member's data can move w. The limit on the norm holds for q, after rounding,
because that is what is summed. The base needs no protection, since anyone who sees the sum knows it or can compute it
from earlier sums. It is rounded separately, and clipping to the ring's range never enlarges a difference. So an update
changes w by at most q, whatever the base is.

Rounding adds at most sqrt(values) / 2 to the norm, so f leaves room for that. If the norm is still too large, an error
is raised and nothing is sent. Kairouz, Liu and Steinke (2021, arXiv 2102.06387) round at random instead, and repeat
until the norm fits; that is for words that are as coarse as the update itself.
"""

import math

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig, LocalError, RoundFailed
from p2pfl.core.privacy import MAX_ROUNDING, MIN_DEVIATION, Noise
from p2pfl.crypto.masking.gaussian import Gaussian
from p2pfl.crypto.masking.ring import Floats, Ring
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE

_BLOCK = 1 << 16
"""Values that are processed at a time, so that no float64 copy of a whole model is made."""
_FLOAT_MARGIN = 1e-9
"""The relative error of a sum of squares in float64 is smaller than this."""


def verify_room(ring: Ring, noise: Noise, values: int) -> None:
    """Check that the ring's resolution is high enough for updates of so many values and for their noise.

    Raises:
        InvalidConfig: the resolution is too low.
    """
    largest_norm = noise.clip / ring.step  # All three are in units of a word.
    deviation = noise.deviation / ring.step
    rounding_error = math.sqrt(values) / 2
    if rounding_error > MAX_ROUNDING * largest_norm or deviation < MIN_DEVIATION:
        raise InvalidConfig(
            f"words of {ring.bits} bits are too coarse for updates of norm {noise.clip:g} in {values} values, "
            f"with noise of {noise.deviation:.3g} each: one unit is {ring.step:.3g}"
        )


def private_words(
    ring: Ring, values: Floats, base: Floats, noise: Noise, stream: Gaussian, *, with_base: bool
) -> NDArray[np.int32]:
    """Return a member's words, with noise. They overwrite `values` if that array is writable.

    Args:
        ring: the encoding of the sum, with room for the noise.
        values: the member's model, float32 [n].
        base: the public base, float32 [n]. The update is values - base.
        noise: the deviation of the noise, and the largest norm of an update.
        stream: a new stream of noise.
        with_base: True to sum whole models, False to sum updates.

    Returns:
        int32 [n].

    Raises:
        RoundFailed: a value is NaN or infinite.
        InvalidConfig: the ring's resolution is too low; see `verify_room`.
        LocalError: the stream has another deviation, or the update exceeds its bound. Then nothing may be sent.
    """
    verify_room(ring, noise, values.size)
    if not math.isclose(stream.deviation, noise.deviation / ring.step, rel_tol=_FLOAT_MARGIN):
        raise LocalError("the stream's deviation does not match the noise")
    if ring.largest + stream.largest > ring.largest_noisy:
        raise LocalError("the ring has no room for this noise")
    bound = noise.clip / ring.step
    factor = _factor(values, base, ring.step, bound)
    words = values.view(np.int32) if values.flags.writeable else np.empty(values.size, np.int32)
    base_words = np.zeros(min(_BLOCK, values.size), np.float32)
    squared_norm = 0.0
    for begin in range(0, values.size, _BLOCK):
        part = slice(begin, begin + _BLOCK)
        update = np.subtract(values[part], base[part], dtype=np.float64)
        update *= factor
        np.rint(update, out=update)
        squared_norm += float(np.square(update).sum())
        if with_base:
            ring.round_into(base[part], weight=WEIGHT_ONE, out=base_words[: update.size])  # round(base / step)
            update += base_words[: update.size]
        np.clip(update, -ring.largest, ring.largest, out=update)
        words[part] = update.astype(np.int64) + stream.take(update.size)
    if squared_norm > bound * bound:
        raise LocalError("the rounded update exceeds its bound; nothing of it was sent")
    return words


def _factor(values: Floats, base: Floats, step: float, bound: float) -> float:
    """Return f / step, which scales the update to units of a word so that its rounded norm is at most `bound`."""
    norm = _norm(values, base)
    if not math.isfinite(norm):
        raise RoundFailed("the vector to be averaged has NaN or infinity: training diverged; nothing of it was sent")
    if norm == 0:
        return 1.0 / step
    bound_before_rounding = bound * (1.0 - _FLOAT_MARGIN) - math.sqrt(values.size) / 2
    return min(1.0 / step, bound_before_rounding / norm)


def _norm(values: Floats, base: Floats) -> float:
    """Return the L2 norm of values - base."""
    blocks = range(0, values.size, _BLOCK)
    parts = (np.subtract(values[at : at + _BLOCK], base[at : at + _BLOCK], dtype=np.float64) for at in blocks)
    with np.errstate(invalid="ignore"):
        return math.sqrt(sum(float(np.square(part).sum()) for part in parts))
