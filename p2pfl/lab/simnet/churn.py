"""Injects a scenario's faults into a simulated network: peers that leave, unsteady links, lost messages, and a split.

The simulator (the engine "simnet") calls `Churn.step` whenever a peer has handled an input. `Presence` draws which
peers are away in each round, so that they are the same as in the lab's other engine, which only multiplies matrices.

A peer that leaves is killed at the end of its last round. When the first of the others reaches the round of its return,
it is started again from its last checkpoint, so it is some rounds late, as real peers are. If too few peers are left to
complete rounds, it returns after the time that these rounds would have taken.

A peer's *place* is its number in the simulated network.
"""

import math
from collections.abc import Sequence

import numpy as np

from p2pfl.core.machine import Effect, Emit, Input
from p2pfl.core.trace import RoundEnded
from p2pfl.lab.exchange.presence import Presence
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.simulation.faults import Crash, Fault, Loss, Outage, Partition, Reset, Schedule
from p2pfl.simulation.network.host import Host
from p2pfl.simulation.simnet import Network

ALL_WRITTEN = 1 << 30
"""For `Crash.kept`: all records that are being written are on the disk, since the peer leaves in an orderly way."""


class Churn:
    """Lets peers leave and return, and splits the network; a `p2pfl.simulation.simnet.Director`.

    The current round is that of the peer that is furthest ahead.

    Args:
        scenario: the scenario.
        seed: the seed.
        round_seconds: the virtual time that a round may take. If no peer makes progress for this time, another round
            counts as passed, so that absent peers return and a split ends.

    Attributes:
        schedule: the faults that begin with the run.
        left: the places of all peers that have ever been away.
    """

    def __init__(self, scenario: Scenario, seed: int, round_seconds: float) -> None:
        faults = scenario.faults
        peers = scenario.peers
        self._rounds = scenario.training.rounds
        self._healing_round = faults.heal
        """The first round in which a split network is whole again."""
        self._presence = Presence(
            peers, seed, leave=faults.leave, rejoin=faults.rejoin, parts=faults.parts, split=faults.split,
            heal=faults.heal,
        )  # fmt: skip
        self._round_seconds = round_seconds
        self._current_round = 0
        self._stalled_rounds = 0
        """How often `round_seconds` have passed since the current round began. Each time counts as a round."""
        self._progressed_at = 0.0
        """When the last round passed, with or without progress."""
        self._away: set[int] = set()
        self._split: Partition | None = None
        self._faults = faults
        self._unsteady = range(peers - faults.unsteady, peers)
        self._steady_from = 0.0
        """When the last break of the unsteady links ends that has been scheduled."""
        lost = (Loss(0.0, math.inf, faults.loss),) if faults.loss else ()
        self.schedule = Schedule((*lost, *self._new_partition(0.0)))
        self.left: set[int] = set()

    def step(
        self, network: Network, peer: Host, input: Input, effects: Sequence[Effect]
    ) -> Sequence[tuple[int, Fault]]:
        """Watch a peer's effects for the end of a round, and return the faults that then begin.

        Each fault is paired with the number of effects that are carried out before it begins. Here that is all of them.
        """
        del input
        self._count_stalled_round(network)
        faults = self._next_breaks(network.now)
        for effect in effects:
            if isinstance(effect, Emit) and isinstance(effect.event, RoundEnded):
                next_round = effect.event.round + 1
                faults += self._advance_to(network, next_round)
                if next_round < self._rounds and self._leaves(network, peer.place, next_round):
                    self._away.add(peer.place)
                    self.left.add(peer.place)
                    faults.append(Crash(network.now, peer.place, None, kept=ALL_WRITTEN))  # `_bring_back` restarts it.
        return [(len(effects), fault) for fault in faults]

    def _next_breaks(self, now: float) -> list[Fault]:
        """Return the next resets or outages. They are scheduled ahead, since a heartbeat can pass without a step."""
        breaks: list[Fault] = []
        while self._unsteady and self._steady_from <= now + self._round_seconds:
            at = self._steady_from + self._faults.every
            self._steady_from = at + self._faults.outage
            for place in self._unsteady:
                breaks.append(Outage(at, self._steady_from, (place,)) if self._faults.outage else Reset(at, place))
        return breaks

    def _count_stalled_round(self, network: Network) -> None:
        """If peers are away and no round has ended for too long, count one as passed, so that they can return."""
        is_stalled = network.now >= self._progressed_at + self._round_seconds
        if self._away and is_stalled:
            self._stalled_rounds += 1
            self._progressed_at = network.now
            self._bring_back(network)

    def _advance_to(self, network: Network, round: int) -> list[Fault]:
        """Make a round the current one, unless another peer has reached it before. Return the faults that begin."""
        faults: list[Fault] = []
        while self._current_round < min(round, self._rounds):
            self._current_round += 1
            self._stalled_rounds = 0
            self._progressed_at = network.now
            faults += self._begin_round(network)
        return faults

    def _leaves(self, network: Network, place: int, round: int) -> bool:
        """Return whether a peer leaves before a round. The last remaining peer never does."""
        # A peer that lags behind stays if it is to be present in the current round, whatever its own next round says.
        if self._presence.working(round)[place] or self._presence.working(self._current_round)[place]:
            return False
        return len(network.peers) - len(self._away) > 1

    def _begin_round(self, network: Network) -> Sequence[Fault]:
        """Return the faults that begin with the current round. After the last one, nobody leaves or returns."""
        is_over = self._current_round == self._rounds
        if self._split is not None and (is_over or self._current_round == self._healing_round):
            network.heal(self._split)
            self._split = None
        if is_over:
            return ()
        self._bring_back(network)
        return self._new_partition(network.now)

    def _bring_back(self, network: Network) -> None:
        """Restart the absent peers that are to be present by now."""
        is_present = self._presence.working(self._current_round + self._stalled_rounds)
        for place in sorted(place for place in self._away if is_present[place]):
            self._away.discard(place)
            network.restart(place)

    def _new_partition(self, now: float) -> Sequence[Fault]:
        """Return the partition that begins now, if there is one."""
        sides = self._presence.sides(self._current_round)  # each peer's part of the network; None if it is whole
        if sides is None or self._split is not None:
            return ()
        groups = tuple(tuple(np.flatnonzero(sides == side).tolist()) for side in np.unique(sides))
        duration = self._round_seconds * (self._healing_round - self._current_round)
        self._split = Partition(now, now + duration, groups, silent=False)
        return (self._split,)
