"""A round without its star does not bring the members that live out of step."""

import pytest

from p2pfl.core.trace import RoundEnded
from p2pfl.simulation.faults import Crash, Lie, Schedule, Slow
from p2pfl.simulation.standard import Case, standard_network


@pytest.mark.parametrize(
    ("topology", "peers", "faults"),
    [
        ("exponential", 8, (Crash(5.0, 1, None),)),
        ("exponential", 8, (Lie(0.0, 1, "cover", ()),)),
        ("complete", 6, (Crash(3.0, 1, None), Slow(0.0, 99.0, 2, 4.0))),
    ],
    ids=["dead", "excluded", "dead and slow"],
)
def test_stars_go_on_after_a_round_whose_center_is_gone(topology, peers, faults):
    case = Case(4, "none", Schedule(faults), peers, 4, 13, masked=True, protection=4, topology=topology)
    network = standard_network(case)
    network.run(1000)
    outcomes = [event.outcome for _, event in network.peers[0].events if isinstance(event, RoundEnded)]
    assert outcomes[8:13] == ["full"] * 5
