"""Aggregation rules that look at each coordinate by itself, and ignore its extreme values.

A peer combines m vectors of P values each, whose weights sum to 1. They come as [..., m, P], so axis -2 runs over the
vectors. "..." stands for any leading dimensions, with which a rule works for many peers at once.
"""

from dataclasses import dataclass

import numpy as np

from p2pfl.lab.theory.rules.rule import TOLERANCE, Floats, Pool, Weights, first_where, verify_share


@dataclass(frozen=True)
class CoordinateMedian(Pool):
    """The weighted median of each coordinate. Tolerates attackers with less than half of the weight.

    If the weight splits exactly in half between two neighboring values, the result is their mean.
    """

    name = "median"
    source = "Yin, Chen, Ramchandran, Bartlett 2018, arXiv 1803.01498"

    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Return the weighted median of each coordinate."""
        values, value_weights = _sorted(vectors, weights)
        cumulative = value_weights.cumsum(-2)
        half = cumulative[..., -1:, :] / 2
        # The first values that reach half of the weight, and that exceed it. Usually they are the same.
        low = first_where(cumulative >= half - TOLERANCE, values, axis=-2)
        high = first_where(cumulative > half + TOLERANCE, values, axis=-2)
        median: Floats = low + (high - low) / 2  # (low + high) / 2 could overflow.
        return median


@dataclass(frozen=True)
class MedianOfGroups(CoordinateMedian):
    """The median of each coordinate over the averages of all groups, each of them a masked sum.

    Every group announces its average, so all peers know them. The caller passes these averages as the vectors.
    Tolerates attackers in less than half of the groups.
    """

    name = "group-median"
    source = "Chen, Su, Xu 2017, arXiv 1705.05491 (medians of means), by coordinate"
    needs_individual_updates = False


@dataclass(frozen=True)
class TrimmedMean(Pool):
    """The mean of each coordinate without its lowest and highest values. Tolerates `share` of the weight in attackers.

    Attributes:
        share: the fraction of the weight that is removed on each side. A value may be removed in part. The default is a
            guess.
    """

    share: float = 0.2

    name = "trimmed-mean"
    source = "Yin, Chen, Ramchandran, Bartlett 2018, arXiv 1803.01498, with weights"

    def __post_init__(self) -> None:
        verify_share(self.share)

    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Return the trimmed mean of each coordinate."""
        values, value_weights = _sorted(vectors, weights)
        # Laid end to end, the weights of the sorted values fill the interval from 0 to 1. Each value keeps the part of
        # its weight that lies between share and 1 - share.
        ends = value_weights.cumsum(-2)
        starts = ends - value_weights
        kept = np.minimum(ends, 1.0 - self.share) - np.maximum(starts, self.share)
        # Rounding must not leave a tiny weight on a removed value, which may be huge.
        kept = np.where(kept > TOLERANCE, kept, 0.0)
        kept /= kept.sum(-2, keepdims=True)
        mean: Floats = np.einsum("...mp,...mp->...p", kept.astype(vectors.dtype), np.where(kept > 0, values, 0))
        return mean


def _sorted(vectors: Floats, weights: Weights) -> tuple[Floats, Weights]:
    """Return the values of each coordinate in ascending order, and their weights, both [..., m, P]."""
    order = np.argsort(vectors, axis=-2, kind="stable")
    value_weights = np.broadcast_to(weights[..., None], vectors.shape)
    return np.take_along_axis(vectors, order, -2), np.take_along_axis(value_weights, order, -2)
