"""Replays a trial's rounds on `simnet`, with the links and speeds of real sites.

Two things keep that quick:

* A vector has at most `STAND_IN_VALUES`, each of which stands for several. The protocol's timeouts grow with the
  vector's length, so the peers' clocks run slower by the same factor.
* Rounds of one kind differ only by the draw of groups, stars and leaders. They are replayed until their mean is known.
"""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.charter import Charter
from p2pfl.core.errors import RoundFailed
from p2pfl.core.machine import Emit
from p2pfl.core.trace import RoundEnded
from p2pfl.core.vector_layout import VectorLayout
from p2pfl.gossip.group.grouping import group_count, is_one_sum
from p2pfl.lab.settings.sites import Site, with_sites
from p2pfl.lab.trials.stand_in import stand_in
from p2pfl.lab.trials.stored import StoredTrial
from p2pfl.simulation.faults import ClockSkew, Schedule
from p2pfl.simulation.invariants import Check, InvariantViolated, Step
from p2pfl.simulation.network.spec import Conditions, Overheads
from p2pfl.simulation.simnet import Network

STAND_IN_VALUES = 8192
PRECISION = 0.03
"""The standard error of a round's mean time, over that mean, at which a replay ends."""
FEWEST_ROUNDS = 3
FEWEST_DRAWN_ROUNDS = 12
"""With stars or several groups, a few rounds can be alike by chance."""
MOST_ROUNDS = 40
ROUND_SECONDS = 0.01
"""What a round costs a peer at any size: signatures, and messages to and from its script."""
_CONDITIONS = Conditions(
    spread=0.0, fsync=0.003, start=1e-9, first_dial=1e-9, shares_bandwidth=True, overheads=Overheads()
)
_TIME_LIMIT = 1e12

BySite = NDArray[np.float64]
"""A number for each member, in the order of the roster."""


@dataclass(frozen=True)
class Replayed:
    """What some rounds take.

    Attributes:
        seconds: until the last member has ended them.
        training: the seconds of each member's steps and evaluations.
        sent, received: each member's bytes.
        left_out: the members that another one has ended a round without.
    """

    seconds: float
    training: BySite
    sent: BySite
    received: BySite
    left_out: frozenset[str]

    def __add__(self, later: "Replayed") -> "Replayed":
        return Replayed(
            self.seconds + later.seconds,
            self.training + later.training,
            self.sent + later.sent,
            self.received + later.received,
            self.left_out | later.left_out,
        )


def replay(trial: StoredTrial, sites: Sequence[Site], rounds: int) -> Replayed:
    """Return what a trial's first rounds take at sites that have all their values, in the order of the roster.

    Raises:
        RoundFailed: real peers would fail there.
    """
    charter = trial.charter
    first_of_all = charter.rounds - 1 if charter.join_round is None else charter.join_round
    if not (charter.averaging.is_graph and charter.has_last_sum and rounds > first_of_all):
        return _replay_alike(trial, charter, sites, range(rounds))
    # A graph's job ends in one group.
    averaging = charter.averaging.model_copy(update={"topology": "groups", "group_size": len(sites), "halved": None})
    joined = _replay_alike(
        trial, charter.model_copy(update={"averaging": averaging}), sites, range(first_of_all, rounds)
    )
    return _replay_alike(trial, charter, sites, range(first_of_all)) + joined if first_of_all else joined


def training_seconds(trial: StoredTrial, sites: Sequence[Site], rounds: range) -> BySite:
    """Return the mean seconds of each member's steps and evaluations in these rounds."""
    steps = []
    for member in trial.members:
        made = member.steps[rounds.start : rounds.stop] or member.steps or [0]  # A star's last steps can be left out.
        steps.append(statistics.fmean(each or 1 for each in made) + member.evaluation_steps)
    return np.array(steps) * np.array([site.step_seconds for site in sites])


def _replay_alike(trial: StoredTrial, charter: Charter, sites: Sequence[Site], rounds: range) -> Replayed:
    """Return what these rounds of a trial take, if all are like the first ones of a charter."""
    workload = trial.workload
    size = min(workload.values, STAND_IN_VALUES)
    scale = workload.values / size
    halved = round(workload.halved_values / scale)
    layout = VectorLayout(size, matrices=((0, halved),) if halved > 1 else ())
    training = training_seconds(trial, sites, rounds)
    peers = [stand_in(charter, place, layout, each + ROUND_SECONDS) for place, each in enumerate(training.tolist())]
    watch = _Watch(len(peers), len(rounds), FEWEST_ROUNDS if _is_one_group(charter) else FEWEST_DRAWN_ROUNDS)
    watch.network = Network(
        peers,
        Schedule(tuple(ClockSkew(0.0, place, 1 / scale) for place in range(len(peers)))),
        charter=charter.hash(),
        conditions=with_sites(replace(_CONDITIONS, scale=scale), sites),
        checks=[watch],
    )
    try:
        watch.network.run(_TIME_LIMIT)
    except InvariantViolated as violated:
        raise RoundFailed(f"{trial.folder}: cannot be replayed at these sites: {violated.reason}") from violated
    if not watch.is_done:
        reason = next((peer.error for peer in watch.network.peers if peer.error), "its members end early")
        raise RoundFailed(f"{trial.folder}: would fail at these sites: {reason}")
    sent, received = np.transpose(_extended(watch.traffic, len(rounds)))
    seconds = float(_extended(watch.ends, len(rounds)))
    return Replayed(seconds, training * len(rounds), sent, received, frozenset(watch.left_out))


def _is_one_group(charter: Charter) -> bool:
    averaging = charter.averaging
    return not averaging.is_graph and (is_one_sum(charter) or group_count(charter.size, averaging) == 1)


def _extended(totals: Sequence[float] | Sequence[BySite], rounds: int) -> BySite:
    """Return a total after so many rounds, from those after the first ones. The very first also exchanges keys."""
    known = np.array(totals)
    total: BySite = known[-1] + (rounds - len(known)) * (known[-1] - known[0]) / max(1, len(known) - 1)
    return total


class _Watch(Check):
    """Notes when all members have ended each round, and halts the network once further rounds would tell nothing new.

    Attributes:
        ends: for each round, the seconds until the last member has ended it.
        traffic: for each round, the bytes that each member had sent and received when it ended it, [members, 2].
    """

    network: Network

    def __init__(self, members: int, rounds: int, fewest: int) -> None:
        self._rounds = rounds
        self._fewest = fewest
        self._totals: list[list[tuple[float, float]]] = [[] for _ in range(members)]
        self.ends: list[float] = []
        self.traffic: list[BySite] = []
        self.left_out: set[str] = set()
        self.is_done = False

    def step(self, step: Step) -> None:
        for effect in step.effects:
            if type(effect) is Emit and isinstance(effect.event, RoundEnded) and not self.is_done:
                self.left_out.update(effect.event.absent)
                self._end_round(step.peer.place, effect.event.round)

    def _end_round(self, place: int, round: int) -> None:
        outgoing = self.network.peers[place].outgoing.values()
        sent = sum(direction.bytes for direction in outgoing)
        received = sum(direction.link.directions[direction.receiver_side].bytes for direction in outgoing)
        own = self._totals[place]
        own += [(sent, received)] * (round + 1 - len(own))
        while min(map(len, self._totals)) > len(self.ends):
            self.traffic.append(np.array([totals[len(self.ends)] for totals in self._totals]))
            self.ends.append(self.network.now)
        if self._knows_enough():
            self.is_done = True
            self.network.halt()

    def _knows_enough(self) -> bool:
        if len(self.ends) >= min(self._rounds, MOST_ROUNDS):
            return True
        if len(self.ends) < self._fewest:
            return False
        seconds = np.diff(self.ends)
        return bool(seconds.std(ddof=1) / math.sqrt(len(seconds)) <= PRECISION * seconds.mean())
