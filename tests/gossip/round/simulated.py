"""Runs a simulated case, and reads what its honest peers report."""

from dataclasses import replace

from p2pfl.core.trace import RoundEnded
from p2pfl.simulation.faults import Lie, Schedule
from p2pfl.simulation.matrix.cases import TO_HALF, TO_ONE
from p2pfl.simulation.simnet import Network
from p2pfl.simulation.standard import Case, standard_network

STAR = Case(4, "none", None, 4, 4, 2, masked=True, protection=4, topology="complete")
"""Member 1 is the center in round 0."""


def run(case, lie, *faults):
    against = (0, 2) if lie in TO_HALF else (0,) if lie in TO_ONE else ()
    network = standard_network(replace(case, faults=Schedule((Lie(0.0, 1, lie, against), *faults))))
    network.run(1000)
    return [peer for peer in network.peers if not peer.lying and not peer.gone]


def events(peer, kind):
    return [event for _, event in peer.events if isinstance(event, kind)]


def outcomes(peer):
    return [each.outcome for each in events(peer, RoundEnded)]


def outcomes_at(network: Network, place: int) -> list[str]:
    return [str(event.outcome) for _, event in network.peers[place].events if isinstance(event, RoundEnded)]
