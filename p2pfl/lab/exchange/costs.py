"""Estimates the bytes and seconds of simulated rounds, by the model that a scenario's `Cost` describes.

A round has local steps, and then one or more *exchanges*, in which peers average their vectors by a mixing matrix.
Usually a peer sends its whole vector to each peer that needs it. But a group of m peers that only needs the sum does an
all-reduce, in which each member sends just 2 (m - 1) / m times its vector.
"""

from dataclasses import dataclass

import numpy as np

from p2pfl.lab.dense.mix import Rows
from p2pfl.lab.exchange.presence import Present
from p2pfl.lab.settings.tables.measuring import Cost


@dataclass(frozen=True)
class Load:
    """How much peers send in one exchange, counted in vectors.

    Attributes:
        mean: the mean over all peers.
        largest: the largest amount that one peer sends or receives.
    """

    mean: float
    largest: float


def load_of(rows: Rows, *, summed: bool, announced: bool = False) -> Load:
    """Return the load of one exchange.

    Args:
        rows: the sparse mixing matrix. `indices` [n, k] has the peers whose vectors each peer averages, and `weights`
            [n, k] their weights. Padding has the weight 0.
        summed: whether peers average in groups that do an all-reduce.
        announced: with `summed`, whether each group's average is also sent to the members of all other groups.
    """
    n = len(rows.indices)
    is_from_other = (rows.weights != 0) & (rows.indices != np.arange(n)[:, None])  # [n, k]
    received = is_from_other.sum(1)  # [n]
    if not summed:
        sent = np.bincount(rows.indices[is_from_other], minlength=n)
        return Load(float(sent.mean()), float(max(sent.max(), received.max())))

    group_size = received + 1  # [n]; 1 for a peer that stays alone
    load_by_peer = 2 * (group_size - 1) / group_size
    if announced:  # That adds a vector for every other group.
        is_in_group = group_size > 1
        group_count = (1 / group_size[is_in_group]).sum()  # Each member counts as 1 / m of a group.
        load_by_peer = load_by_peer + np.where(is_in_group, group_count - 1, 0.0)
    return Load(float(load_by_peer.mean()), float(load_by_peer.max()))


class Bill:
    """Adds up the bytes and seconds of a run.

    Args:
        cost: the scenario's model of the network.
        schedule: gives the mixing matrix of each exchange, without the peers that are offline.
        summed, announced: see `load_of`.
        steps: the number of local steps in a round.
        global_every: after how many rounds all peers get the mean of all; 0 for never.

    Attributes:
        bytes: the bytes that a peer has sent, the mean over all peers.
        seconds: the time that the rounds have taken.
    """

    def __init__(
        self, cost: Cost, schedule: Present, *, summed: bool, announced: bool, steps: int, global_every: int
    ) -> None:
        self._cost = cost
        self._schedule = schedule
        self._local_steps = steps
        self._global_every = global_every
        self._summed = summed
        self._announced = announced
        self._loads: dict[int, Load] = {}
        self.bytes = 0.0
        self.seconds = 0.0

    def add(self, round: int, size: int) -> None:
        """Add a round in which a vector has `size` bytes."""
        slowness = self._cost.slowness if self._cost.slow else 1.0  # All wait for the slowest.
        self.seconds += self._local_steps * self._cost.step_seconds * slowness
        for load in self._loads_of(round):
            self.bytes += load.mean * size
            if load.largest:
                self.seconds += self._cost.latency + load.largest * size / self._cost.bandwidth

    def _loads_of(self, round: int) -> list[Load]:
        """Return the load of each exchange of a round."""
        if self._global_every and (round + 1) % self._global_every == 0:
            return [self._global_load(round)]
        exchanges_per_round = self._schedule.steps
        first = round * exchanges_per_round
        return [self._cached_load(exchange) for exchange in range(first, first + exchanges_per_round)]

    def _global_load(self, round: int) -> Load:
        """Return the load of a round in which all peers that can reach each other do one all-reduce."""
        presence = self._schedule.presence
        sizes = [len(group) for group in presence.parts(round)]  # An offline peer is a group of its own.
        total = sum(2 * (m - 1) for m in sizes)  # Each of a group's m members sends 2 (m - 1) / m vectors.
        return Load(mean=total / presence.peers, largest=max(2 * (m - 1) / m for m in sizes))

    def _cached_load(self, exchange: int) -> Load:
        """Return the load of an exchange, given its number in the run. It is cached if the matrices repeat."""
        period = self._schedule.period
        if period is None:
            return self._computed_load(exchange)
        if exchange % period not in self._loads:
            self._loads[exchange % period] = self._computed_load(exchange)
        return self._loads[exchange % period]

    def _computed_load(self, exchange: int) -> Load:
        return load_of(self._schedule.at(exchange), summed=self._summed, announced=self._announced)
