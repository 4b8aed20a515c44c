"""Members that stay up while the others restart catch up, and nobody is done without the last average."""

import pytest

from p2pfl.core.trace import PeerFinished
from p2pfl.gossip.group.state import GroupState
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.soak import PATIENCE
from p2pfl.simulation.standard import Case, standard_network


def ends(rounds=3):
    """Three of five members restart within four seconds, after all have voted. m0 and m4 stay up."""
    network = standard_network(Case(700224, peers=5, group=8, rounds=rounds, release="0.3.0"))
    network.run(PATIENCE)
    return [next(each for _, each in peer.events if isinstance(each, PeerFinished)) for peer in network.peers]


@pytest.mark.parametrize("rounds", [3, 2])
def test_members_leave_a_certified_sum_that_the_others_have_left(rounds):
    assert {(end.outcome, end.agreed) for end in ends(rounds)} == {("done", True)}


def test_a_member_without_the_last_average_is_not_done(monkeypatch):
    monkeypatch.setattr("p2pfl.gossip.group.rounds._is_abandoned", lambda *_: False)
    left, *_ = ends()
    assert (left.outcome, "did not get its last average" in left.reason) == ("stopped", True)
    monkeypatch.setattr(GroupState, "last_training", property(lambda _: -1, lambda *_: None), raising=False)
    with pytest.raises(InvariantViolated, match="done without the last average"):
        ends()
