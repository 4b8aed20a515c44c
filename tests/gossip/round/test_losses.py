"""A member that costs chunks by silence is left out of ever more sums, and nobody is accused."""

from collections import Counter

import pytest

from p2pfl.core.trace import MemberConvicted, Note
from p2pfl.gossip.round.blame.losses import FORGIVEN, Losses
from p2pfl.simulation.faults import Lie, Schedule
from p2pfl.simulation.standard import Case
from tests.gossip.round.liars import ProtectedStar
from tests.gossip.round.simulated import outcomes_at
from tests.simulation.told import run_told


def run(lie: str, members: int, rounds: int):
    faults = Schedule((Lie(0.0, 1, lie),))
    return run_told(Case(1, "none", faults, members, members, rounds, release="0.3.0"), 1000)


@pytest.mark.long
@pytest.mark.parametrize("lie", ["starve", "abandon"])
def test_after_two_lost_chunks_the_sums_are_whole_again(lie: str) -> None:
    network = run(lie, 4, 4)
    for place in (0, 2, 3):
        events = [event for _, event in network.peers[place].events]
        assert outcomes_at(network, place)[:4] == ["partial", "partial", "full", "full"]
        assert any(isinstance(event, Note) and "depended on m1" in event.text for event in events)
        assert not any(isinstance(event, MemberConvicted) for event in events)


@pytest.mark.long_except("deny")
@pytest.mark.parametrize("lie", ["deny", "obstruct", "frame", "misname", "rival", "ghost", "adverts"])
def test_a_member_that_hinders_the_others_costs_no_chunk(lie: str) -> None:
    network = run(lie, 4, 5)
    outcomes = Counter(outcome for place in (0, 2, 3) for outcome in outcomes_at(network, place))
    # To find who signs wrong checksums, members leave out one suspect at a time. That one still gets the whole average.
    suspected = 1 if lie in ("obstruct", "frame") else 0
    assert outcomes == Counter(full=3 * 6 - suspected, late=suspected)


@pytest.mark.parametrize(("colluders", "void"), [(1, 0), (0, 5)], ids=["uploads are shown", "the leaf is suspended"])
def test_the_center_of_a_star_gets_around_a_leaf_with_false_checksums(monkeypatch, colluders: int, void: int) -> None:
    monkeypatch.setattr("p2pfl.gossip.group.plan.stars", lambda *_: ((0, (0, 1, 2, 3)),))
    pump = ProtectedStar(4, rounds=8, colluders=colluders)
    pump.slanders = frozenset({2})
    pump.start()
    pump.run_rounds(8, 2)
    assert [record.outcome for record in pump.nodes[0].rounds[:8]] == ["void"] * void + ["full"] * (8 - void)


def test_a_member_that_always_withholds_costs_few_rounds() -> None:
    pauses, lost = Losses(), []
    for round in range(200):
        causes = {1} - set(pauses.suspended)
        lost += [round] if causes else []
        pauses.note(range(4), causes)
    assert lost == [0, 1, 6, 23, 88, 153]


def test_rare_accidents_cost_nothing() -> None:
    pauses = Losses()
    for round in range(5 * FORGIVEN):
        pauses.note(range(4), {1} if round % FORGIVEN == 0 else ())
        assert not pauses.suspended
