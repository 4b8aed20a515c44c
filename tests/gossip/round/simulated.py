"""Runs a simulated case, and reads what its honest peers report."""

from dataclasses import replace

from p2pfl.core.trace import RoundEnded
from p2pfl.simulation.faults import Lie, Schedule
from p2pfl.simulation.matrix.cases import TO_HALF, TO_ONE
from p2pfl.simulation.simnet import Network
from p2pfl.simulation.standard import Case, standard_network
from tests.simulation.told import Transcript

STAR = Case(4, "none", None, 4, 4, 2, topology="complete", release="0.3.0")
"""Member 1 is the center in round 0."""


def try_lie(case, lie, *faults):
    """Let member 1 lie. Return the honest peers that are left, and whether it had a chance to."""
    against = (0, 2) if lie in TO_HALF else (0,) if lie in TO_ONE else ()
    case = replace(case, faults=Schedule((Lie(0.0, 1, lie, against), *faults)))
    transcript = Transcript()
    network = standard_network(case, checks=[transcript])
    network.run(1000)
    # The lie about salts is told before the run, while the charter is signed.
    is_told = lie == "salts" or transcript.shows(lie, lambda check: standard_network(case, checks=[check]).run(1000))
    return [peer for peer in network.peers if not peer.lying and not peer.gone], is_told


def run(case, lie, *faults):
    honest, is_told = try_lie(case, lie, *faults)
    assert is_told, f"the lie {lie} was never told"
    return honest


def events(peer, kind):
    return [event for _, event in peer.events if isinstance(event, kind)]


def outcomes(peer):
    return [each.outcome for each in events(peer, RoundEnded)]


def outcomes_at(network: Network, place: int) -> list[str]:
    return [str(event.outcome) for _, event in network.peers[place].events if isinstance(event, RoundEnded)]
