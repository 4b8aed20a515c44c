"""Shared evaluations and the best model, with dropouts, restarts and liars."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.machine import Send, SendBulk
from p2pfl.core.trace import EvaluationCanceled, PeerFinished, RoundEnded, SharedEvaluated
from p2pfl.core.wire import JobMessage
from p2pfl.gossip.exact_sum.messages import Topic
from p2pfl.simulation.generations import NEWEST
from tests.gossip.sharing.members import PATIENCE, Training, crash_at, is_of_sum, quick_if

PEAK = [0, 3, 1, 1, 1, 1]


@pytest.mark.parametrize(
    ("scores", "terms", "evaluated", "final"),
    [
        ([0, 3, 3, 1, 9, 9], {"patience": 2}, [0, 1, 2, 3], 1),
        ([0, 9, 2, 1], {"every": 2}, [0, 2, 3], 2),
        ([np.nan, -1e30, np.inf], {}, [0, 1, 2], 1),
        ([5, 1], {"monitor": None}, [0, 1], 1),
        ([5], {"monitor": None}, [0], 0),
    ],
)
def test_all_get_exact_totals_and_end_with_the_best_average(tmp_path, scores, terms, evaluated, final):
    training = Training(tmp_path, scores, **terms).run()
    training.verify_totals()
    assert [member.evaluated for member in training.members] == [evaluated] * 3
    assert training.finals() == [final] * 3
    stops = [each.rounds for each in training.events(0, SharedEvaluated) if each.ends_training]
    assert stops == (evaluated[-1:] if "patience" in terms else [])


def test_a_member_that_rounds_differently_follows_the_others(tmp_path):
    training = Training(tmp_path, [0, 1, 1])
    training.members[0].scores = [0, 1, 1 + 1e-7]
    assert training.run().finals() == [1] * 3


def test_a_member_without_values_cancels_at_once_and_the_last_average_stays(tmp_path):
    training = Training(tmp_path, [0, 3, 1])
    training.members[2].withholds = [2]
    training.run()
    (canceled,) = training.events(0, EvaluationCanceled)
    assert canceled.members == (training.network.peers[2].name,)
    assert "examples" not in canceled.reason
    assert training.finals() == [None] * 3
    assert training.network.now < 10


def test_an_evaluation_job_fails_with_the_name_of_who_is_missing(tmp_path):
    training = Training(tmp_path, [0]).run(crash_at(0, Topic.KEY, restart_after=None))
    (end,) = training.events(0, PeerFinished)
    assert end.outcome == "failed"
    assert training.network.peers[1].name in end.reason
    assert training.network.now >= PATIENCE


def test_only_the_last_evaluation_waits_for_an_absent_member(tmp_path):
    training = Training(tmp_path, [0, 1, 9, 2], peers=4).run(crash_at(2, Topic.KEY, restart_after=30))
    training.verify_totals()
    assert training.members[0].evaluated == [0, 1, 3]
    assert training.finals() == [3] * 4


def test_a_member_that_comes_back_blames_none_of_those_who_stayed(tmp_path):
    training = Training(tmp_path, [0, 1, 2, 3, 4, 5], peers=5).run(crash_at(1, Topic.KEY, restart_after=3))
    assert {each.members for each in training.events(1, EvaluationCanceled)} == {(training.network.peers[1].name,)}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("peers", "before", "topic", "sent", "away"),
    [
        quick_if((peers, topic, sent, away) == (3, Topic.END, 2, 3), peers, before, topic, sent, away)
        for peers, away in ((3, 3), (4, 0.2))
        for before in (1, 3)
        for topic in (Topic.KEY, Topic.UPLOAD, Topic.END, Topic.AGREED)
        for sent in (1, 2)
    ],
)
def test_all_end_with_one_best_model_through_a_kill(tmp_path, peers, before, topic, sent, away):
    training = Training(tmp_path, PEAK, peers, patience=2, seed=sent).run(crash_at(before, topic, sent, away))
    training.verify_totals()
    assert training.network.peers[1].incarnation
    evaluated = training.members[0].evaluated
    assert [member.evaluated for member in training.members] == [evaluated] * peers
    assert training.finals() == [max(evaluated, key=PEAK.__getitem__)] * peers


@pytest.mark.parametrize("topic", [Topic.UPLOAD, Topic.END])
def test_the_last_evaluation_survives_a_kill(tmp_path, topic):
    training = Training(tmp_path, [0, 1]).run(crash_at(1, topic, sent=1))
    training.verify_totals()
    assert training.finals() == [1] * 3


def _two_faced(effects):
    first = next((each for each in effects if is_of_sum(each, 1, Topic.UPLOAD)), None)
    return [replace(each, payload=each.payload ^ np.uint8(1)) if each is first else each for each in effects]


def _too_long(effects):
    return [
        SendBulk(each.peers, replace(each.message, length=64_000), np.zeros(64_000, np.uint8))
        if is_of_sum(each, 1, Topic.UPLOAD)
        else each
        for each in effects
    ]


def _false_agreement(effects):
    return [
        Send(each.peer, replace(each.message, topic=Topic.AGREED, body=bytes(32)))
        if is_of_sum(each, 1, Topic.KEY)
        else each
        for each in effects
    ]


@pytest.mark.parametrize("lie", [_two_faced, _too_long, _false_agreement])
def test_a_lie_costs_one_evaluation_and_gives_no_total(tmp_path, lie):
    training = Training(tmp_path, [0, 9, 1])
    training.members[2].tamper = lie
    training.run()
    assert [list(member.totals) for member in training.members[:2]] == [[0, 2]] * 2
    assert training.finals() == [2] * 3


def test_members_with_different_averages_get_no_total(tmp_path):
    training = Training(tmp_path, [0])
    training.members[2].shift = 1e-6
    training.run()
    assert not any(member.totals for member in training.members)
    assert "different averages" in training.events(0, PeerFinished)[0].reason


def test_a_mute_member_is_awaited_ever_more_rarely(tmp_path):
    training = Training(tmp_path, range(7))
    training.members[2].tamper = lambda effects: [
        each for each in effects if not isinstance(getattr(each, "message", None), JobMessage)
    ]
    training.run()
    waits = [each.rounds for each in training.events(0, EvaluationCanceled) if "in time" in each.reason]
    assert 1 <= len(waits) <= 4
    assert [each.outcome for each in training.events(0, RoundEnded)][:6] == ["full"] * 6


@pytest.mark.long
@pytest.mark.parametrize("mix", ["standard", "hostile", "unequal"])
@pytest.mark.parametrize("seed", range(4))
def test_no_total_is_wrong_under_random_faults(tmp_path, mix, seed):
    training = Training(tmp_path, PEAK, 4 + seed % 2, None, seed, patience=2, mix=mix, release=NEWEST).run()
    training.verify_totals()
    if mix != "hostile":
        assert len(set(training.finals())) <= 1
