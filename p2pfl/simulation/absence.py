"""Simulates a network in which a fixed number of peers is away at any time, and counts how the rounds end.

python -m p2pfl.simulation.absence --seed 1
"""

import argparse
import heapq
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from p2pfl.core.trace import RoundEnded
from p2pfl.simulation.chance import stream
from p2pfl.simulation.faults import Crash, Schedule
from p2pfl.simulation.generations import NEWEST
from p2pfl.simulation.network.host import Host
from p2pfl.simulation.simnet import Network
from p2pfl.simulation.soak import PATIENCE
from p2pfl.simulation.standard import Case, standard_network

BEGIN = 3.0
"""Virtual seconds until the first peers leave. All have links by then."""
PEERS, GROUP, AWAY, ROUNDS = 24, 8, 7, 70
"""The number of peers, the size of a group, how many peers are away (29 %), and the number of rounds with training.
The rounds outlast the absences, so that the peers that return last still take part in some."""
SECONDS_PER_ROUND = 6.0
"""The absences end after so many virtual seconds for each round of the run. Rounds take longer than that while peers
are away, so some are left when all are back."""
MEAN_AWAY = 10.0
"""The mean time for which a peer is away, in virtual seconds: some rounds."""


def absences(seed: int, peers: int, away: int, seconds: float, mean: float) -> Schedule:
    """Return crashes and restarts that keep `away` peers away at any time. When one returns, another leaves.

    Args:
        seed: equal seeds draw equal absences.
        peers: the number of peers.
        away: how many of them are away at a time.
        seconds: virtual seconds until all are back.
        mean: the mean of the seconds for which a peer is away. They are distributed exponentially, but at least a tenth
            of the mean.
    """
    draw = stream(seed, "absences")
    end = BEGIN + seconds
    here = list(range(peers))
    crashes: list[Crash] = []
    back: list[tuple[float, int]] = []  # a heap of the peers that are away: (time of return, peer's index)

    def leave(at: float) -> None:
        place = here.pop(draw.randrange(len(here)))
        until = min(end, at + max(mean / 10, draw.expovariate(1 / mean)))
        crashes.append(Crash(at, place, until - at, silent=draw.random() < 0.3))
        heapq.heappush(back, (until, place))

    for _ in range(away):
        leave(BEGIN)
    while back[0][0] < end:  # back[0][0] is the time of the next return.
        at, place = heapq.heappop(back)
        leave(at)  # Another peer leaves at the moment at which this one returns.
        here.append(place)
    return Schedule(tuple(crashes))


def lasting_absences(seed: int, peers: int, away: int) -> Schedule:
    """Return crashes after which `away` of the peers never return."""
    places = stream(seed, "absences").sample(range(peers), away)
    return Schedule(tuple(Crash(BEGIN, place, None) for place in sorted(places)))


def absence_network(
    seed: int, *, lasting: bool, rounds: int = ROUNDS, release: str = NEWEST, log: bool = False
) -> Network:
    """Return the network of 24 peers in masked groups of 8, ready to run.

    Args:
        seed: of everything that is random.
        lasting: whether the same peers are away to the end; otherwise peers take turns.
        rounds: the number of rounds with training.
        release: whose terms the job has.
        log: whether to keep everything that happens, for a trace.
    """
    if lasting:
        faults = lasting_absences(seed, PEERS, AWAY)
    else:
        faults = absences(seed, PEERS, AWAY, SECONDS_PER_ROUND * rounds, MEAN_AWAY)
    case = Case(seed, "none", faults, peers=PEERS, group=GROUP, rounds=rounds, release=release)
    return standard_network(case, strict=False, log=log)


@dataclass(frozen=True)
class Story:
    """The summary of a run. It covers all peers except those that have crashed and never return.

    Attributes:
        ended: how often each outcome occurred, over all of these peers and their rounds with training.
        passed: how many rounds with training somebody had completed when the last peer returned, or at the end.
        fewest: the smallest number of averages that one of these peers adopted.
        models: how many different models these peers end with.
        waiting: how many of these peers have not finished.
        seconds: the virtual time that the run took.
    """

    ended: Counter[str]
    passed: int
    fewest: int
    models: int
    waiting: int
    seconds: float

    def share(self, *outcomes: str) -> float:
        """Return which fraction of all rounds ended with one of these outcomes."""
        return sum(self.ended[each] for each in outcomes) / max(1, self.ended.total())


def story(network: Network) -> Story:
    """Return how a run went that has ended."""
    remaining = [peer for peer in network.peers if not peer.gone]
    are_absences_lasting = len(remaining) < len(network.peers)
    until = network.now if are_absences_lasting else network.faults.healed_at
    ended: Counter[str] = Counter()
    passed = 0
    adopted = []  # for each peer, how many averages
    for peer in remaining:
        records = _records(peer)
        outcomes = [record.outcome for _, record in records]
        ended.update(outcomes)
        # These are the outcomes with which a peer adopts an average.
        adopted.append(sum(outcome in ("full", "late", "partial") for outcome in outcomes))
        passed = max([passed, *(record.round + 1 for at, record in records if at <= until)])
    return Story(
        ended=ended,
        passed=passed,
        fewest=min(adopted),
        models=len({peer.last_model.tobytes() for peer in remaining}),
        waiting=sum(not peer.finished for peer in remaining),
        seconds=network.now,
    )


def _records(peer: Host) -> list[tuple[float, RoundEnded]]:
    """Return how each of a peer's rounds with training ended, and when, across all restarts."""
    return [(at, event) for at, event in peer.events if isinstance(event, RoundEnded) and not event.settling]


def main(arguments: Sequence[str] | None = None) -> None:
    """Run one seed from the command line, and print how it went."""
    parser = argparse.ArgumentParser(description="Simulate 24 peers of which seven are away at any time.")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--lasting", action="store_true", help="the same seven peers are away to the end")
    options = parser.parse_args(arguments)
    network = absence_network(options.seed, lasting=options.lasting)
    network.run(PATIENCE)
    sys.stdout.write(f"{story(network)}\n")


if __name__ == "__main__":
    main()
