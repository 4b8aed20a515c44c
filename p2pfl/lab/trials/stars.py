"""Finds the time of a graph's many masked rounds from a replay in which each star occurs once.

Such rounds differ widely: a slow site may be a center, a leaf, or in no star. But a graph has few stars. So the replay
takes only rounds that show a new one, and each member's time then follows through the draws of all rounds.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.gossip.group.grouping import Stars
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.lab.trials.watch import Numbers, Watch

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


def totals_of(draws: Sequence[Stars], chosen: Sequence[Stars], watch: Watch, plan: GroupPlan) -> tuple[float, Numbers]:
    """Return the seconds of rounds with these draws, and their `Watch.traffic`, after a replay of the `chosen` ones."""
    members = len(plan.roster)
    sums: dict[Star, tuple[Numbers, Numbers]] = {}
    """From the last member's steps, each member's seconds until its end of the round; and its traffic."""
    resting = np.zeros(members)
    for round, draw in enumerate(chosen):
        ended, trained = watch.ended[round], watch.trained[round]
        for star in draw:
            places = list(star[1])
            sums[star] = (ended[places] - trained[places].max(), watch.traffic[round][:, places])
        rests = np.setdiff1d(range(members), [place for _, places in draw for place in places])
        resting[rests] = (ended - trained)[rests]

    training = watch.trained[0] - watch.began[0]
    is_neighbor = np.array(
        [[other in plan.neighbors_of(place) for other in range(members)] for place in range(members)]
    )
    began = watch.began[0]
    ended = began
    traffic = np.zeros((2, members))
    for draw in draws:
        trained = began + training
        ended = trained + resting
        for star in draw:
            places = list(star[1])
            seconds, moved = sums[star]
            ended[places] = trained[places].max() + seconds
            traffic[:, places] += moved
        # A member enters the next round once its neighbors have entered this one.
        began = np.maximum(ended, (is_neighbor * began).max(axis=1))
    return float(ended.max()), traffic
