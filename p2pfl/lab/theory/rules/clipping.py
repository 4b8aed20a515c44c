"""Aggregation rules that limit how far a single vector can move the result.

A peer combines its own vector with k received ones, each of P values. The weights of all of them sum to 1.
In shapes, "..." stands for any leading dimensions, with which a rule works for many peers at once.
"""

from dataclasses import dataclass

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.theory.rules.rule import (
    TOLERANCE,
    Floats,
    Mean,
    Rule,
    Weights,
    first_where,
    norms,
    verify_share,
    weighted_sum,
)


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
        verify_share(self.share)

    def aggregate(self, own: Floats, received: Floats, weights: Weights) -> Floats:
        """Return the combined vector; see `Rule`."""
        moves = received - own[..., None, :]
        lengths = norms(moves)
        radius = np.full(lengths.shape[:-1], self.radius) if self.radius else self._radius_for_share(lengths, weights)
        divisors = np.where(lengths > 0, lengths, 1.0)
        clipping_factors = np.minimum(1.0, radius[..., None] / divisors)  # [..., k]
        return own + weighted_sum(moves, weights * clipping_factors)

    def _radius_for_share(self, lengths: Weights, weights: Weights) -> Weights:
        """Return the smallest of the lengths [..., k] such that the longer ones weigh at most `share`, [...]."""
        order = np.argsort(lengths, axis=-1, kind="stable")
        ascending = np.take_along_axis(lengths, order, -1)
        weight_within = np.take_along_axis(weights, order, -1).cumsum(-1)  # [..., k]: of each length and all shorter
        total = weight_within[..., -1:]
        is_enough = (weight_within >= total - self.share - TOLERANCE) & (weight_within > 0)
        return first_where(is_enough, ascending, axis=-1)


@dataclass(frozen=True)
class NormChecked(Mean):
    """The weighted mean of vectors whose distance from the last average is limited, as all peers can verify.

    An attacker of weight w can move the result by at most w times that limit. The class itself only takes the mean:
    when a scenario chooses it, `scenario_exchange.py` holds the attackers to the limit.
    """

    name = "norm-check"
    source = "docs/design/secure-averaging.md, the norm check"
