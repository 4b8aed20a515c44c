"""Secure aggregation on a fixed graph, for the engine dense: the stars of real peers, and how their training ends.

A peer's *base* is its last average. Real peers make no steps after their last star, and then settle on the mean of
their bases. Steps that no sum has taken are in no final model.
"""

from functools import lru_cache

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import Round
from p2pfl.gossip.group.feasibility import averaging_faults
from p2pfl.gossip.group.grouping import Stars, stars
from p2pfl.gossip.round.rules import min_masked, threshold, tolerates
from p2pfl.lab.exchange.presence import Bools, Presence
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.settings.scenario_graph import beacon_for, graph_of
from p2pfl.lab.theory.matrix import MixingMatrix, from_groups
from p2pfl.learning.space import Space


class StarSchedule:
    """The mixing matrices of the stars that the engine simnet draws for the same seed.

    Args:
        scenario: one that `has_stars`.
        seed: the seed.
        places: each peer's node in the graph, int64 [n].
        presence: who is there. A star without its center, or with too few members, has no sum.

    Raises:
        InvalidConfig: real peers refuse the graph.
    """

    period = None

    def __init__(self, scenario: Scenario, seed: int, places: NDArray[np.int64], presence: Presence) -> None:
        terms = scenario.averaging
        self._graph, _ = graph_of(scenario)
        self._colluders = terms.star_colluders
        checked = terms.model_copy(update={"colluders": self._colluders})
        if faults := averaging_faults(scenario.peers, checked, self._graph):
            raise InvalidConfig(faults[0])
        self._min_members = min_masked(self._colluders)
        if scenario.privacy.epsilon:
            self._min_members = max(self._min_members, scenario.privacy.survivors or 0)
        self._min_filled = None if terms.stars == "whole" else self._min_members
        self._beacon = beacon_for(scenario, seed)
        self._peer_at = np.argsort(places)
        self._presence = presence
        self._steps = terms.gossip_steps
        self._drawn = lru_cache(maxsize=self._steps)(self._draw)

    def _draw(self, number: int) -> Stars:
        return stars(self._beacon, Round(number), self._graph, self._colluders, self._min_filled)

    def _sums(self, number: int) -> list[NDArray[np.int64]]:
        """Return the peers in each sum of an exchange, of which a round has `averaging.gossip_steps`."""
        is_reached = self._presence.reached(number // self._steps)
        sides = self._presence.sides(number // self._steps)
        sums = []
        for node, nodes in self._drawn(number):
            center = self._peer_at[node]
            members = self._peer_at[list(nodes)]
            present = members[is_reached[members]]
            if sides is not None:
                present = present[sides[present] == sides[center]]
            needed = max(self._min_members, threshold(len(members)))
            if is_reached[center] and len(present) >= needed and tolerates(len(present), self._colluders):
                sums.append(present)
        return sums

    def at(self, round: int) -> MixingMatrix:
        """Return the matrix of an exchange."""
        group_of = np.arange(len(self._peer_at), dtype=np.int64)
        for members in self._sums(round):
            group_of[members] = members[0]
        return from_groups(group_of)

    def summed(self, round: int) -> Bools:
        """Return which peers are in a sum in a round, bool [n]."""
        is_summed = np.zeros(len(self._peer_at), bool)
        for number in range(round * self._steps, (round + 1) * self._steps):
            for members in self._sums(number):
                is_summed[members] = True
        return is_summed

    def last_rounds(self, rounds: int) -> NDArray[np.int64]:
        """Return the last of so many rounds in which each peer is drawn for a star, int64 [n]; -1 for none."""
        last = np.full(len(self._peer_at), -1, np.int64)
        for number in reversed(range(rounds * self._steps)):
            peers = self._peer_at[[node for _, nodes in self._drawn(number) for node in nodes]]
            last[peers] = np.maximum(last[peers], number // self._steps)
            if last.min() >= 0:
                break
        return last


class StarEnding:
    """Keeps the peers' bases, takes back the steps after a peer's last star, and settles after the last round.

    Args:
        scenario: one that `has_stars`.
        schedule: its stars.
        presence: who is there. Each side of a split network settles by itself.
        start: the initial model, float32 [P].
        is_personal: which values are never averaged, bool [P].

    Attributes:
        bases: float32 [n, P]; checkpoints save them.
        last_rounds: see `StarSchedule.last_rounds`.
    """

    def __init__(
        self, scenario: Scenario, schedule: StarSchedule, presence: Presence, start: NDArray[np.float32],
        is_personal: Bools,
    ) -> None:  # fmt: skip
        self.schedule = schedule
        self._presence = presence
        self._final_round = scenario.training.rounds - 1
        self._settles = scenario.averaging.settle_rounds > 0
        self._is_personal = is_personal
        self.bases = np.tile(start, (scenario.peers, 1))
        self.last_rounds = schedule.last_rounds(scenario.training.rounds)

    def __call__(self, round: int, x: Tensor, space: Space) -> Tensor:
        """Return the models, a flat tensor, as real peers have them after a round."""
        bases = self.bases
        models = space.rows(x).cpu().numpy()
        is_summed = self.schedule.summed(round)
        bases[is_summed] = models[is_summed]
        has_ended = self.last_rounds < round
        if round < self._final_round and not has_ended.any():
            return x
        models[has_ended] = bases[has_ended]
        if round == self._final_round and self._settles:
            for peers in self._presence.lasting_parts(round):
                models[peers] = np.where(self._is_personal, models[peers], bases[peers].mean(0, dtype=np.float64))
        return space.from_rows(torch.from_numpy(models).to(space.device))
