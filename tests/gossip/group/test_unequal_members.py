"""Rounds under `deadlines.training`, among members that are slow, late, hung or gone."""

import pytest
from sites import complete_sums, messages, rounds_in_model, run, starts_at

from p2pfl.core.machine import Send
from p2pfl.core.terms import Deadlines
from p2pfl.core.trace import PeerFinished, RoundEnded, Waiting
from p2pfl.core.wire import Have
from p2pfl.gossip.group.links import Links
from p2pfl.simulation.faults import Crash, Cut, Partition, Stop
from p2pfl.simulation.log import StepEntry

SHORT = Deadlines(start=10.0, round=8.0, training=100.0, absent=600.0)


def events(network, kind, place=0):
    return [(at, event) for at, event in network.peers[place].events if isinstance(event, kind)]


def training_rounds(network, place=0):
    return [event for _, event in events(network, RoundEnded, place) if not event.settling]


@pytest.mark.parametrize("seconds", [[10, 45, 80], [30, 30, 30, 70]])
def test_a_round_waits_for_the_slowest_member_and_no_longer(seconds):
    network = run([seconds] * 2, deadlines=SHORT)
    assert complete_sums(network) == 2
    assert network.now < 2 * max(seconds) + 5


def test_a_stored_charter_keeps_its_waits():
    network = run([[1, 1, 1, 70]] * 2, deadlines=SHORT.model_copy(update={"training": None}))
    assert rounds_in_model(network)[3] == 0


def test_the_trace_says_for_whom_a_round_waits_and_until_when():
    waits = events(run([[10, 45, 80]], deadlines=SHORT), Waiting)
    assert [each.missing for _, each in waits] == [("m1", "m2"), ("m2",), ()]
    assert [at + each.seconds for at, each in waits[:2]] == pytest.approx([110, 110], abs=1)


def test_a_hung_member_holds_a_round_until_the_timeout_and_is_not_awaited_in_the_next():
    network = run([[5, 5, 5, 1e4]] * 2, deadlines=SHORT)
    first, second = training_rounds(network)
    assert 105 < first.seconds < 112
    assert second.seconds < 12
    assert rounds_in_model(network) == [2, 2, 2, 0]


def test_three_lose_no_round_to_a_member_that_outlasts_the_timeout():
    network = run([[5, 5, 200], [5, 5, 5]], deadlines=SHORT)
    assert complete_sums(network) == 2
    assert {each.missing for _, each in events(network, Waiting)} == {("m2",), ()}


def test_three_fail_if_one_hangs_beyond_absent():
    network = run([[5, 5, 900]], deadlines=SHORT.model_copy(update={"absent": 30.0}))
    assert "m2 did not come back within 30 s" in str(network.peers[0].error)


@pytest.mark.parametrize("away", [Crash(30, 2, 150), Partition(30, 180, ((2,),), silent=False)])
def test_three_wait_for_a_member_that_is_lost_while_it_trains(away):
    assert complete_sums(run([[5, 5, 20]] * 3, [away], SHORT)) == 3


def test_four_do_not_wait_for_a_dead_member():
    network = run([[5, 5, 5, 90]] * 2, [Crash(30, 3, None)], SHORT)
    assert rounds_in_model(network) == [2, 2, 2, 0]
    assert sum(each.seconds for each in training_rounds(network)) < 45


def test_members_that_restart_in_different_rounds_do_not_wait_for_each_other():
    def uploaded_at(place):
        steps = (step for step in run([[5] * 3], deadlines=SHORT, log=True).log if isinstance(step, StepEntry))
        return next(step.at for step in steps if step.place == place and "Uploading" in repr(step.effects))

    crashes = [Crash(uploaded_at(place) + 1e-6, place, 5, kept=int(place == 2)) for place in range(3)]
    network = run([[5] * 3] * 2, crashes, SHORT)
    assert [each.outcome for each in training_rounds(network)] == ["skip", "full"]


@pytest.mark.parametrize("starts", [(0, 200, 400), (0, 0, 0, 80)])
def test_members_that_start_late_are_in_every_sum(starts):
    late = [starts_at(place, at) for place, at in enumerate(starts) if at]
    assert complete_sums(run([[5] * len(starts)] * 2, late, SHORT)) == 2


def test_a_late_member_does_not_wait_anew_for_one_that_never_comes():
    network = run([[5] * 4], [starts_at(2, 150), Crash(0, 3, None)], SHORT)
    at, first = events(network, RoundEnded)[0]
    assert (first.outcome, first.heard) == ("full", ("m1", "m2"))
    assert at < 180


def test_a_member_without_a_link_to_the_slowest_stays_in_the_sums():
    network = run([[5, 5, 5, 50]] * 10, [Cut(2, 1e4, 0, 3, one_way=False)], SHORT)
    assert sum(each.outcome == "full" for each in training_rounds(network)) >= 9
    assert min(rounds_in_model(network)) >= 9


def test_a_median_waits_for_the_group_of_a_slow_member():
    quick = Deadlines(round=1.0, training=100.0)
    network = run([[1] * 8 + [70]], deadlines=quick, group=3, median=True)
    for place in range(8):
        [ended] = training_rounds(network, place)
        assert (ended.outcome, ended.seconds > 69) == ("full", True)
        assert "m8" in events(network, Waiting, place)[0][1].missing


def test_the_group_of_a_slow_member_does_not_hurry_after_faster_groups():
    network = run([[1] * 8 + [20]] * 6, deadlines=SHORT, group=3)
    assert [each.outcome for each in training_rounds(network, 8)] == ["full"] * 6


def test_a_member_that_claims_to_be_far_ahead_cannot_use_up_all_rounds(monkeypatch):
    ping = Links.ping
    monkeypatch.setattr(Links, "ping", lambda self, to, round: ping(self, to, 1000 if self._plan.me == 1 else round))
    network = run([[1, 1, 1]] + [[1, 200, 1]] * 7, deadlines=SHORT.model_copy(update={"absent": 30.0}))
    assert [each.outcome for each in training_rounds(network)] == ["full", "skip", "skip", "skip"]
    assert "m1 did not come back" in str(network.peers[0].error)


def test_an_operator_can_stop_a_peer_that_waits():
    network = run([[5, 5, 5, 90]], [Stop(20, 1)], SHORT)
    [(at, finished)] = events(network, PeerFinished, 1)
    assert (finished.outcome, at < 25) == ("stopped", True)
    assert rounds_in_model(network) == [1, 0, 1, 1]


@pytest.mark.parametrize(("members", "resumes_in", "rounds_of_others"), [(3, 1, 1), (4, 2, 3)])
def test_a_peer_that_is_stopped_while_it_trains_keeps_a_round_that_needs_it(members, resumes_in, rounds_of_others):
    network = run([[5] * (members - 1) + [20]] * 3, [Stop(30, members - 1)], SHORT)
    [(at, finished)] = events(network, PeerFinished, members - 1)
    assert (finished.outcome, at < 31) == ("stopped", True)
    assert network.peers[-1].disk.checkpoint.round == resumes_in
    assert [each.outcome for each in training_rounds(network)] == ["full"] * rounds_of_others


def test_a_waiting_peer_asks_every_five_seconds():
    network = run([[5, 5, 95]], deadlines=SHORT, log=True)
    steps = (step for step in network.log if isinstance(step, StepEntry) and step.place == 0 and 40 <= step.at < 90)
    assert (
        sum(isinstance(each, Send) and isinstance(each.message, Have) for step in steps for each in step.effects) == 20
    )


def test_long_links_cost_no_further_messages():
    assert messages(4, 0.2, rounds=5) <= 1.1 * messages(4, 0.002, rounds=5)
