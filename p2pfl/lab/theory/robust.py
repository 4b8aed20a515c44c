"""Aggregation rules for the simulator that limit the influence of attackers' vectors, in place of the weighted mean.

In each round, a peer combines its own vector with those of its neighbors. Each vector has a weight, and the weights sum
to 1. A rule's option `share` is the fraction of this weight that may belong to attackers.

In shapes, a peer receives k vectors, so it has m = k + 1 with its own, and each has P values. "..." stands for any
leading dimensions, with which a rule works for many peers at once. In [..., m, P], axis -2 runs over the vectors.

Most rules compare single vectors. They cannot be used with masks, which reveal sums only; see `verify_masks`.

The rules stay in one file because they are short and best read side by side.
"""

import dataclasses
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, ClassVar, cast

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig

Floats = NDArray[np.floating[Any]]
Weights = NDArray[np.float64]

TOLERANCE = 1e-9
"""Weights below this are rounding errors: sums of weights are exact to 1e-15, and no peer has so small a weight."""


class Rule(ABC):
    """Combines a peer's own vector with the received ones.

    Attributes:
        name: the name in scenarios.
        source: the publication.
        needs_individual_updates: whether the rule compares vectors of single peers, which masks hide.
        centered: whether the peer's own vector has a special role. Otherwise all peers that receive the same vectors
            get the same result.
    """

    name: ClassVar[str]
    source: ClassVar[str]
    needs_individual_updates: ClassVar[bool] = True
    centered: ClassVar[bool] = False

    @abstractmethod
    def aggregate(self, own: Floats, received: Floats, weights: Weights) -> Floats:
        """Return the combined vector, [..., P].

        Args:
            own: the peer's own vector, [..., P].
            received: the other vectors, [..., k, P].
            weights: the weights of the other vectors, [..., k]. The peer's own vector gets the rest up to 1.
        """

    def verify(self, count: int) -> None:
        """Check that the rule works with this many vectors, the peer's own included.

        Raises:
            InvalidConfig: there are too few vectors.
        """
        del count


class Pool(Rule):
    """A rule that treats the peer's own vector like all others."""

    def aggregate(self, own: Floats, received: Floats, weights: Weights) -> Floats:
        """Return the combined vector; see `Rule`."""
        mine = 1.0 - weights.sum(-1, keepdims=True)
        return self.pool(
            np.concatenate([own[..., None, :], received], axis=-2), np.concatenate([mine, weights], axis=-1)
        )

    @abstractmethod
    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Combine vectors [..., m, P] with weights [..., m] that sum to 1 into [..., P], in the vectors' dtype."""


@dataclass(frozen=True)
class Mean(Pool):
    """The weighted mean. A single attacker can move it anywhere."""

    name = "none"
    source = "no defense"
    needs_individual_updates = False

    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Return the weighted mean."""
        return _weighed(vectors, weights)


@dataclass(frozen=True)
class SelfCenteredClipping(Rule):
    """The peer's own vector plus the weighted mean of the differences to the others, each clipped to a maximum length.

    An attacker of weight w can move the result by at most w times that length.

    Attributes:
        radius: the maximum length, as an L2 norm. With 0, each peer uses the smallest length that clips at most `share`
            of the weight. This is a guess: the paper's choice needs the variance among honest peers.
        share: the fraction of the weight that may belong to attackers. The default is a guess.
    """

    radius: float = 0.0
    share: float = 0.2

    name = "clipping"
    source = "He, Karimireddy, Jaggi 2022, arXiv 2202.01545 (ClippedGossip)"
    centered = True

    def __post_init__(self) -> None:
        if not 0.0 <= self.radius < float("inf"):
            raise InvalidConfig(f"radius is {self.radius}; it must be 0 or more")
        _verify_share(self.share)

    def aggregate(self, own: Floats, received: Floats, weights: Weights) -> Floats:
        """Return the combined vector; see `Rule`."""
        moves = received - own[..., None, :]
        lengths = _lengths(moves)
        radius = np.full(lengths.shape[:-1], self.radius) if self.radius else self._tight_radius(lengths, weights)
        divisors = np.where(lengths > 0, lengths, 1.0)
        clipping_factors = np.minimum(1.0, radius[..., None] / divisors)  # [..., k]
        return own + _weighed(moves, weights * clipping_factors)

    def _tight_radius(self, lengths: Weights, weights: Weights) -> Weights:
        """Return the smallest of the lengths [..., k] such that the longer ones weigh at most `share`, [...]."""
        order = np.argsort(lengths, axis=-1, kind="stable")
        ascending = np.take_along_axis(lengths, order, -1)
        weight_within = np.take_along_axis(weights, order, -1).cumsum(-1)  # [..., k]: of each length and all shorter
        total = weight_within[..., -1:]
        is_enough = (weight_within >= total - self.share - TOLERANCE) & (weight_within > 0)
        return _first_where(is_enough, ascending, axis=-1)


@dataclass(frozen=True)
class CoordinateMedian(Pool):
    """The weighted median of each coordinate. Tolerates attackers with less than half of the weight.

    If any value between two is a median, the result is their mean.
    """

    name = "median"
    source = "Yin, Chen, Ramchandran, Bartlett 2018, arXiv 1803.01498"

    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Return the weighted median of each coordinate."""
        values, value_weights = _sorted(vectors, weights)
        cumulative = value_weights.cumsum(-2)
        half = cumulative[..., -1:, :] / 2
        # The first values that reach half of the weight, and that exceed it. Usually they are the same.
        low = _first_where(cumulative >= half - TOLERANCE, values, axis=-2)
        high = _first_where(cumulative > half + TOLERANCE, values, axis=-2)
        median: Floats = low + (high - low) / 2  # (low + high) / 2 could overflow.
        return median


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
        _verify_share(self.share)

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


@dataclass(frozen=True)
class Krum(Pool):
    """The vector with the smallest sum of squared distances to its m - f - 2 nearest others among m vectors.

    f is `share` times m, rounded up. Weights are ignored.

    Attributes:
        share: the fraction of the vectors that may come from attackers. The default is a guess. m must be at least 2 f
            + 3.
    """

    share: float = 0.2

    name = "krum"
    source = "Blanchard, El Mhamdi, Guerraoui, Stainer 2017, arXiv 1703.02757"

    def __post_init__(self) -> None:
        _verify_share(self.share)

    def attackers(self, count: int) -> int:
        """Return f for this many vectors."""
        return int(np.ceil(self.share * count - TOLERANCE))

    def verify(self, count: int) -> None:
        """Check that there are at least 2 f + 3 vectors.

        Raises:
            InvalidConfig: there are fewer.
        """
        needed = 2 * self.attackers(count) + 3
        if count < needed:
            raise InvalidConfig(
                f"{self.name} with a share of {self.share:g} needs {needed} vectors, not {count}; lower the "
                "share, or let peers average with more others"
            )

    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Return the selected vector."""
        del weights
        best = self._order(vectors)[..., :1, None]  # [..., 1, 1]: one index, for all P values
        return np.take_along_axis(vectors, best, -2)[..., 0, :]

    def _order(self, vectors: Floats) -> NDArray[np.int64]:
        """Return the indices of the vectors by their sum of squared distances, from best to worst, [..., m]."""
        count = vectors.shape[-2]
        squared = np.empty((*vectors.shape[:-1], count))  # [..., m, m]: between each two vectors
        for other in range(count):
            moves = vectors - vectors[..., other : other + 1, :]
            squared[..., other] = _lengths(moves) ** 2
        # The smallest distance of each vector is that to itself, and is skipped.
        nearest = np.sort(squared, axis=-1)[..., 1 : 1 + self._trusted(count)]
        return np.argsort(nearest.sum(-1), axis=-1, kind="stable")

    def _trusted(self, count: int) -> int:
        """Return m - f - 2 for m vectors, but at least 1."""
        return max(1, count - self.attackers(count) - 2)


@dataclass(frozen=True)
class MultiKrum(Krum):
    """The weighted mean of the m - f - 2 vectors with the best scores of Krum."""

    name = "multi-krum"

    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Return the mean of the selected vectors."""
        chosen = self._order(vectors)[..., : self._trusted(vectors.shape[-2])]
        chosen_vectors = np.take_along_axis(vectors, chosen[..., None], -2)
        chosen_weights = np.take_along_axis(weights, chosen, -1)
        return _weighed(chosen_vectors, chosen_weights / chosen_weights.sum(-1, keepdims=True))


@dataclass(frozen=True)
class GeometricMedian(Pool):
    """The point with the smallest weighted sum of distances to the vectors. Tolerates less than half of the weight.

    It is computed with Weiszfeld's iteration, which starts from the mean and treats distances as at least
    `MIN_DISTANCE`. The iteration ends when a step is shorter than a ten-thousandth of the smallest distance.
    """

    name = "geometric-median"
    source = "Pillutla, Kakade, Harchaoui 2022, arXiv 1912.13445 (RFA: smoothed Weiszfeld)"

    MIN_DISTANCE: ClassVar[float] = 1e-6
    """The paper's value."""
    STEPS: ClassVar[int] = 60
    """The paper uses 3. If some vectors are 10^k times as far away as the others, the iteration needs about 2 k steps
    to leave the mean; the rest is a guess."""

    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Return an approximation of the geometric median."""
        point = np.einsum("...m,...mp->...p", weights, vectors)
        moving = np.ones(point.shape[:-1], bool)
        for _ in range(self.STEPS):
            moves = vectors - point[..., None, :]
            lengths = _lengths(moves)
            pulls = weights / np.maximum(lengths, self.MIN_DISTANCE)  # [..., m]: a near vector pulls harder
            pulls /= pulls.sum(-1, keepdims=True)
            step = np.where(moving[..., None], np.einsum("...m,...mp->...p", pulls, moves), 0.0)
            point = point + step
            # Each point stops on its own, so that results do not depend on the other peers in the arrays.
            moving &= _lengths(step) > 1e-4 * lengths.min(-1) + self.MIN_DISTANCE
            if not moving.any():
                break
        made: Floats = point.astype(vectors.dtype)
        return made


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
class NormChecked(Mean):
    """The weighted mean of vectors whose distance from the last average is limited, as all peers can verify.

    An attacker of weight w can move the result by at most w times that limit. The class itself only takes the mean:
    when a scenario chooses it, `scenario_exchange.py` holds the attackers to the limit.
    """

    name = "norm-check"
    source = "docs/design/secure-averaging.md, the norm check"


RULES: Mapping[str, type[Rule]] = MappingProxyType(
    {
        kind.name: kind
        for kind in (
            Mean,
            SelfCenteredClipping,
            CoordinateMedian,
            TrimmedMean,
            Krum,
            MultiKrum,
            GeometricMedian,
            MedianOfGroups,
            NormChecked,
        )
    }
)
"""Rules by the name that scenarios use. Their options are the fields of the dataclass."""


def rule(name: str, **options: object) -> Rule:
    """Make a rule. Options that it does not have are ignored.

    Raises:
        InvalidConfig: the name is unknown, or an option is out of range.
    """
    if name not in RULES:
        raise InvalidConfig(f"unknown rule {name!r}; choose one of {', '.join(RULES)}")
    fields = [field.name for field in dataclasses.fields(cast(Any, RULES[name]))]
    return RULES[name](**{key: value for key, value in options.items() if key in fields})


def verify_masks(chosen: Rule, *, masks: bool) -> None:
    """Check that a rule works with masks, if they are on.

    Raises:
        InvalidConfig: the rule compares single updates, which masks hide.
    """
    if masks and chosen.needs_individual_updates:
        raise InvalidConfig(
            f"{chosen.name} compares single updates, which masks hide; choose {NormChecked.name} or "
            f"{MedianOfGroups.name}, or set masks to off"
        )


def _weighed(vectors: Floats, weights: Weights) -> Floats:
    """Return the weighted sum of vectors [..., m, P] in their dtype, [..., P]."""
    made: Floats = np.einsum("...m,...mp->...p", weights.astype(vectors.dtype), vectors)
    return made


def _lengths(vectors: Floats) -> Weights:
    """Return the norms of vectors [..., P] as float64 [...]."""
    lengths: Weights = np.sqrt(np.einsum("...p,...p->...", vectors, vectors, dtype=np.float64))
    return lengths


def _sorted(vectors: Floats, weights: Weights) -> tuple[Floats, Weights]:
    """Return the values of each coordinate in ascending order, and their weights, both [..., m, P]."""
    order = np.argsort(vectors, axis=-2, kind="stable")
    value_weights = np.broadcast_to(weights[..., None], vectors.shape)
    return np.take_along_axis(vectors, order, -2), np.take_along_axis(value_weights, order, -2)


def _first_where(condition: NDArray[np.bool_], values: NDArray[Any], axis: int) -> NDArray[Any]:
    """Return the first of the values along an axis at which the condition holds. The result lacks that axis."""
    first = condition.argmax(axis, keepdims=True)
    return np.take_along_axis(values, first, axis).squeeze(axis)


def _verify_share(share: float) -> None:
    if not 0.0 <= share < 0.5:
        raise InvalidConfig(f"share is {share}; it must be from 0 to below 0.5")
