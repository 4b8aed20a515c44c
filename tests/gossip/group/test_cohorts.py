"""Cohorts that are groups of their own do not wait for each other, and the faster one takes no sum from the slower."""

import pytest

from p2pfl.core.statements import Ready, Vote
from p2pfl.simulation.lies.agreeing import Shunning
from p2pfl.simulation.lies.enrolling import NeverReady
from tests.gossip.group.cohorts import LIAR, ROUNDS, Cohorts
from tests.gossip.tampering import chain, says


@pytest.mark.long
@pytest.mark.parametrize("train_seconds", [1.0, 5.0])
def test_a_member_that_never_gets_ready_costs_its_cohort_no_round_that_it_has_begun(train_seconds):
    pump = Cohorts(train_seconds)
    chain(pump, lambda sender, _, said: sender == LIAR and says(said, Ready))
    pump.start()
    pump.run()
    honest = {who: node for who, node in pump.nodes.items() if who != LIAR}
    for who, node in honest.items():
        assert {record.outcome for record in node.rounds} == {"full"}, who
        assert {0, ROUNDS - 1} <= {record.round for record in node.rounds}
    assert len({node.model.tobytes() for node in honest.values()}) == 1


@pytest.mark.long
def test_a_cohort_whose_member_never_gets_ready_has_sums_in_most_rounds():
    """The other cohort never waits, and does 33 rounds while this one enrolls three times for its first sum."""
    pump = Cohorts(1.0, rounds=100)
    pump.nodes[LIAR].machine.session_type = NeverReady
    pump.start()
    pump.run()
    for who in next(set(each) for each in pump.plan(0).cohorts if LIAR in each) - {LIAR}:
        assert sum(record.outcome == "full" and record.round >= 33 for record in pump.nodes[who].rounds) > 67 / 2
        assert f"m{LIAR}" not in pump.nodes[who].rounds[0].heard


@pytest.mark.long
def test_a_cohort_gives_up_its_round_when_the_others_need_it_for_the_last_one():
    pump = Cohorts(1.0)
    pump.slow = set(pump.plan(0).cohorts[0])
    pump.start()
    fast = pump.nodes[pump.plan(0).cohorts[1][0]].machine
    pump.run(until=lambda: fast.round == ROUNDS - 2)
    assert {pump.round_of(who) for who in pump.slow} == {0}
    pump.run(until=lambda: fast.round == ROUNDS or all(pump.round_of(who) > 0 for who in pump.slow))
    assert fast.round == ROUNDS - 1


def test_members_that_wait_for_a_liars_vote_do_not_miss_the_last_average():
    """One member of the cohort is dead, so that the other two need that vote."""
    pump = Cohorts(1.0, rounds=5)
    dead = max(next(set(each) for each in pump.plan(0).cohorts if LIAR in each) - {LIAR})
    chain(pump, lambda sender, _, said: sender == LIAR and said.round == 0 and says(said, Vote))
    pump.start()
    pump.kill(dead)
    pump.run()
    assert len({node.model.tobytes() for who, node in pump.nodes.items() if who not in (LIAR, dead)}) == 1


@pytest.mark.long
def test_members_that_gave_up_a_round_while_all_of_them_trained_wait_for_each_other_in_the_next():
    """The liar delays its cohort until it is outrun. A session of three would depend on the liar."""
    pump = Cohorts(30.0, rounds=5)
    pump.nodes[LIAR].machine.session_type = Shunning
    pump.start()
    pump.run()
    for who in next(set(each) for each in pump.plan(0).cohorts if LIAR in each) - {LIAR}:
        assert [record.outcome for record in pump.nodes[who].rounds] == ["full", "full", "skip", "full", "full", "full"]
