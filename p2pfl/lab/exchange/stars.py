"""Secure aggregation on a fixed graph, for the engine dense: the stars of real peers, and how their training ends.

The last round is one sum of all peers. Without that, real peers make no steps after their last star, and then settle
on the mean of their last averages, the *bases*. Steps that no sum has taken are in no final model.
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
from p2pfl.gossip.round.quorum import Quorum
from p2pfl.gossip.round.rules import min_masked, threshold, tolerates
from p2pfl.lab.dense.mixing import Exchange
from p2pfl.lab.exchange.norm_bound import LastSumBound
from p2pfl.lab.exchange.presence import Bools, Presence
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.settings.scenario_graph import beacon_for, graph_of
from p2pfl.lab.theory.matrix import MixingMatrix, from_groups
from p2pfl.learning.algorithms.engine import Request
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
        self._last_sum_in = scenario.training.rounds * self._steps - 1 if scenario.has_last_sum else None
        self._drawn = lru_cache(maxsize=self._steps)(self._draw)

    def _draw(self, number: int) -> Stars:
        return stars(self._beacon, Round(number), self._graph, self._colluders, self._min_filled)

    def _sums(self, number: int) -> list[NDArray[np.int64]]:
        """Return the peers in each sum of an exchange, of which a round has `averaging.gossip_steps`."""
        if number == self._last_sum_in:
            return self.last_sums()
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

    def last_sums(self) -> list[NDArray[np.int64]]:
        """Return the peers in the last sum as the only item; no item without that sum, or without its quorum."""
        if self._last_sum_in is None:
            return []
        needed = max(self._min_members, Quorum(len(self._peer_at), self._colluders).needed)
        return [peers for peers in self._presence.parts(self._last_sum_in // self._steps) if len(peers) >= needed]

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
        """Return the last of so many rounds in which each peer is drawn for a sum, int64 [n]; -1 for none."""
        if self._last_sum_in is not None:
            return np.full(len(self._peer_at), rounds - 1, np.int64)
        last = np.full(len(self._peer_at), -1, np.int64)
        for number in reversed(range(rounds * self._steps)):
            peers = self._peer_at[[node for _, nodes in self._drawn(number) for node in nodes]]
            last[peers] = np.maximum(last[peers], number // self._steps)
            if last.min() >= 0:
                break
        return last


class StarEnding:
    """Keeps the peers' bases, takes back the steps after a peer's last sum, and gives all the final model.

    Args:
        scenario: one that `has_stars`.
        schedule: its stars.
        presence: who is there. Each side of a split network settles by itself.
        start: the initial model, float32 [P].
        is_personal, is_statistic: which values are never averaged, and which are running statistics, bool [P].
        bound: says whether the last sum was refused; None if nothing bounds it.

    Attributes:
        bases: float32 [n, P]; checkpoints save them.
        last_rounds: see `StarSchedule.last_rounds`.
        has_result: whether the last sum has given the final model.
    """

    def __init__(
        self, scenario: Scenario, schedule: StarSchedule, presence: Presence, start: NDArray[np.float32],
        is_personal: Bools, is_statistic: Bools, bound: LastSumBound | None,
    ) -> None:  # fmt: skip
        self.schedule = schedule
        self._presence = presence
        self._final_round = scenario.training.rounds - 1
        self._settles = scenario.averaging.settle_rounds > 0
        self._is_personal = is_personal
        self._is_statistic = is_statistic
        self._bound = bound
        traits = scenario.training.traits
        self._has_outer_step = traits.outer_step is not None or traits.is_own
        self._last_averages: NDArray[np.float32] | None = None
        self.has_result = False
        self.bases = np.tile(start, (scenario.peers, 1))
        self.last_rounds = schedule.last_rounds(scenario.training.rounds)

    def watching(self, exchange: Exchange) -> Exchange:
        """Return an exchange that keeps the last round's averages, since no outer step follows the last sum."""

        def watched(round: int, request: Request, space: Space, spare: list[Tensor]) -> Request:
            reply = exchange(round, request, space, spare)
            if round == self._final_round:
                self._last_averages = space.rows(reply.vectors[0]).cpu().numpy().copy()
            return reply

        return watched if self._has_outer_step else exchange

    def _take_last_sum(self, models: NDArray[np.float32], members: NDArray[np.int64]) -> None:
        """Make the last sum the base of all who can fetch it."""
        result = models[members].mean(0, dtype=np.float64)
        if self._last_averages is not None:
            result[~self._is_statistic] = self._last_averages[members].mean(0, dtype=np.float64)
        for peers in self._presence.lasting_parts(self._final_round):
            if members[0] in peers:
                self.bases[peers] = result
        self.has_result = True

    def __call__(self, round: int, x: Tensor, space: Space) -> Tensor:
        """Return the models, a flat tensor, as real peers have them after a round."""
        bases = self.bases
        models = space.rows(x).cpu().numpy()
        last_sums = self.schedule.last_sums() if round == self._final_round else []
        if not last_sums:
            is_summed = self.schedule.summed(round)
            bases[is_summed] = models[is_summed]
        elif self._bound is None or not self._bound.is_refused:
            self._take_last_sum(models, last_sums[0])
        has_ended = self.last_rounds < round
        if round < self._final_round and not has_ended.any():
            return x
        models[has_ended] = bases[has_ended]
        if last_sums:
            models = np.where(self._is_personal, models, bases)
        if round == self._final_round and self._settles and not self.has_result:
            for peers in self._presence.lasting_parts(round):
                models[peers] = np.where(self._is_personal, models[peers], bases[peers].mean(0, dtype=np.float64))
        return space.from_rows(torch.from_numpy(models).to(space.device))
