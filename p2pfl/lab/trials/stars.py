"""Finds the time of a graph's many masked rounds from a replay in which each star occurs once.

Such rounds differ widely: a slow site may be a center, a leaf, or in no star. But a graph has few stars. So the replay
takes only rounds that show a new one, and each member's time then follows through the draws of all rounds.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.gossip.group.grouping import Stars
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.lab.settings.sites import Site
from p2pfl.lab.trials.watch import Numbers, Watch
from p2pfl.simulation.network.spec import Overheads

Star = tuple[int, tuple[int, ...]]
"""The center, and all members."""


@dataclass(frozen=True)
class ChosenStars(GroupPlan):
    """A plan whose rounds have the stars in `chosen`, again and again."""

    chosen: tuple[Stars, ...] = ()

    def stars(self, round: Round) -> Stars:
        """See `GroupPlan`."""
        return self.chosen[round % len(self.chosen)] if self.has_stars(round) else ()


def covering(draws: Sequence[Stars]) -> tuple[Stars, ...]:
    """Return few of these rounds' draws, which have all their stars between them."""
    distinct = list(dict.fromkeys(draws))
    unseen = {star for draw in distinct for star in draw}
    chosen = []
    while unseen:
        chosen.append(max(distinct, key=lambda draw: len(unseen.intersection(draw))))
        unseen.difference_update(chosen[-1])
    return tuple(chosen)


def totals_of(
    draws: Sequence[Stars], chosen: Sequence[Stars], watch: Watch, plan: GroupPlan, sites: Sequence[Site], size: int
) -> tuple[float, Numbers]:
    """Return the seconds and the `Watch.traffic` of rounds with these draws, after a replay of the `chosen` ones.

    `size` is a vector's bytes.
    """
    members = len(sites)
    sums: dict[Star, tuple[Numbers, Numbers]] = {}
    """Each member's seconds from the star's last steps to its end of the round, and its traffic; without a witness."""
    resting = np.zeros(members)
    for round, draw in enumerate(chosen):
        ended = watch.ended[round]
        trained = watch.trained[round]
        for star in draw:
            places = list(star[1])
            delay, copy = _witnessing(star, round, plan, sites, size)
            sums[star] = (ended[places] - trained[places].max() - delay, watch.traffic[round][:, places] - copy)
        rests = np.setdiff1d(range(members), [place for _, places in draw for place in places])
        resting[rests] = (ended - trained)[rests]

    training = watch.trained[0] - watch.began[0]
    is_neighbor = np.array([np.isin(range(members), plan.neighbors_of(place)) for place in range(members)])
    began = watch.began[0]
    ended = began
    traffic = np.zeros((2, members))
    for round, draw in enumerate(draws):
        trained = began + training
        ended = trained + resting
        for star in draw:
            places = list(star[1])
            seconds, moved = sums[star]
            delay, copy = _witnessing(star, round, plan, sites, size)
            ended[places] = trained[places].max() + seconds + delay
            traffic[:, places] += moved + copy
        # A member enters the next round once its neighbors have entered this one.
        began = np.maximum(ended, (is_neighbor * began).max(axis=1))
    return float(ended.max()), traffic


def _witnessing(star: Star, round: int, plan: GroupPlan, sites: Sequence[Site], size: int) -> tuple[float, Numbers]:
    """Return the seconds and the received bytes that depend on which leaf is a round's `Certificate.witness`.

    Leaves take turns to get the center's own vector, at the time at which all of them get the sum.
    """
    center, places = star
    copy = np.zeros((2, len(places)))
    if not plan.checks_all:
        return 0.0, copy
    leaves = [place for place in places if place != center]
    witness = leaves[round % len(leaves)]
    copy[1, places.index(witness)] = size
    downloads = [(2 if leaf == witness else 1) / (sites[leaf].download or math.inf) for leaf in leaves]
    return size / Overheads().goodput * max(len(places) / (sites[center].upload or math.inf), *downloads), copy
