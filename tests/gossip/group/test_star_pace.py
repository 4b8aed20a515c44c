"""A round without its star does not bring the members that live out of step."""

from dataclasses import replace

import pytest

from p2pfl.core.ids import Round
from p2pfl.core.trace import PeerFinished, RoundEnded
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.presence import Presence
from p2pfl.gossip.group.star_pace import StarPace
from p2pfl.simulation.case_plans import plans_of
from p2pfl.simulation.faults import Crash, Lie, Schedule, Slow
from p2pfl.simulation.standard import Case
from tests.gossip.group.unready import forget_as_liar
from tests.simulation.told import run_told


@pytest.mark.long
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
    case = Case(4, "none", Schedule(faults), peers, 4, 13, topology=topology, release="0.3.0")
    network = run_told(case, 1000)
    outcomes = [event.outcome for _, event in network.peers[0].events if isinstance(event, RoundEnded)]
    assert outcomes[8:13] == ["full"] * 5


def ring(*faults):
    return Case(1, "none", Schedule(faults), 8, 4, 40, topology="ring", release="0.3.0")


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "share"), [(Crash(0.5, 1, None), 1.0), (Lie(0.0, 1, "mute", ()), 0.5)], ids=["dead", "mute"]
)
def test_on_a_ring_the_stars_without_a_faulty_member_have_sums_and_all_finish(fault, share):
    case = ring(fault)
    network, plan = run_told(case, 2000), plans_of(case)[0][0]
    stars = [(round, star) for round in range(10, case.rounds) for star in plan.groups(Round(round)) if 1 not in star]
    for who in (0, *range(2, 8)):
        events = [event for _, event in network.peers[who].events]
        whole = {round for round, star in stars if who in star}
        full = {each.round for each in events if isinstance(each, RoundEnded) and each.outcome == "full"}
        assert len(whole & full) >= share * len(whole) > 0, who
        assert isinstance(events[-1], PeerFinished)


@pytest.mark.long
@pytest.mark.parametrize("lie", ["idle", "odd"])
def test_on_a_ring_the_neighbors_of_a_member_that_never_gets_ready_have_sums_in_their_other_stars(monkeypatch, lie):
    forget_as_liar(monkeypatch)
    case = replace(ring(Lie(0.0, 1, lie, ())), rounds=80)
    network, plan = run_told(case, 2000), plans_of(case)[0][0]
    stars = [(round, star) for round in range(10, case.rounds) for star in plan.groups(Round(round)) if 1 not in star]
    for who in (0, *range(2, 8)):
        ended = [event for _, event in network.peers[who].events if isinstance(event, RoundEnded)]
        whole = {round for round, star in stars if who in star}
        assert len(whole & {each.round for each in ended if each.outcome == "full"}) >= 0.75 * len(whole) > 0, who


def on_the_ring():
    """Return a peer's plan, what it knows of its two neighbors, which are in round 0, and its presence."""
    plan = plans_of(ring())[0][0]
    members = Members(range(1, 8))
    for who in plan.neighbors:
        members[who].linked, members[who].claim = True, Round(0)
    return plan, members, Presence(plan, members)


@pytest.mark.parametrize(("advances", "waits"), [(False, [1, 2, 4, 8, 16]), (True, list(range(1, 20)))])
def test_a_late_neighbor_costs_a_round_one_deadline_at_most_and_few_rounds_if_it_stands_still(advances, waits):
    plan, members, presence = on_the_ring()
    pace, (late, other), waited = StarPace(plan, members, presence), plan.neighbors, []
    for round in map(Round, range(1, 20)):
        members[other].claim, members[late].claim = round, Round(round - 1 if advances else 0)
        pace.enter_at = 100.0 * round
        waited += [] if pace.may_enter_next(round, pace.enter_at - 1, had_sum=True) else [round]
        assert pace.may_enter_next(round, pace.enter_at, had_sum=True)
    assert waited == waits


def test_a_center_does_not_count_on_a_leaf_that_is_past_its_round():
    plan, members, presence = on_the_ring()
    terms = next(terms for round in range(40) if (terms := plan.terms(Round(round))).center == plan.me)
    assert presence.are_enough_for_sum(terms, terms.round)
    members[plan.neighbors[0]].claim = Round(terms.round + 1)
    assert not presence.are_enough_for_sum(terms, terms.round)


def test_nobody_waits_for_a_neighbor_in_the_rounds_before_its_goodbye():
    plan, members, presence = on_the_ring()
    for who in plan.neighbors:
        members[who].linked = False
    members[plan.neighbors[0]].left_after = Round(5)
    assert [presence.are_enough_here(Round(round)) for round in (4, 5, 6)] == [True, True, False]
