"""Fixed graphs under `deadlines.training`, among members that are slow, late, hung, gone or malicious."""

import math
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
from sites import count_updates, models_apart, rounds_in_model, run, starts_at

from p2pfl.core.errors import Malformed
from p2pfl.core.machine import BulkOffered, LinkDown, LinkUp, Received, RefuseBulk, Send, Train
from p2pfl.core.terms import Deadlines
from p2pfl.core.trace import Entry, PeerFinished, RoundEnded, Waiting, decode_entry, encode_entry
from p2pfl.core.wire import Activity, Ping, Update, Withheld
from p2pfl.core.wire.decoding import _message
from p2pfl.core.wire.frames import _fields
from p2pfl.gossip.neighbor_waits import NeighborWaits
from p2pfl.gossip.overlay.machine import PeerMachine
from p2pfl.gossip.overlay.settle import MAY_DIFFER, why_unproven, why_unsettled
from p2pfl.gossip.transfers import Transfers
from p2pfl.node.monitoring.status_file import Progress, fold
from p2pfl.simulation.faults import Crash, Freeze
from p2pfl.simulation.log import StepEntry
from p2pfl.web.language import reword

SHORT = Deadlines(start=10.0, round=8.0, heartbeat=20.0, silence=60.0, training=100.0, absent=600.0)
TURN = 100 + 4 * 8
either_masks = pytest.mark.parametrize("masks", ["on", "off"])


def ring(seconds, faults=(), deadlines=SHORT, **options):
    return run(seconds, faults, deadlines, topology="ring", **options)


def events(network, kind, place):
    return [(at, event) for at, event in network.peers[place].events if isinstance(event, kind)]


def ends(network):
    return [event for host in network.peers for _, event in events(network, PeerFinished, host.place)]


def unequal(rounds, members):
    return np.random.default_rng(0).uniform(10, 60, (rounds, members))


@either_masks
def test_slow_and_late_members_lose_no_update_and_end_with_the_same_bits(masks):
    network = ring(unequal(3, 5), [starts_at(1, 80)], SHORT.model_copy(update={"start": 100.0}), masks=masks)
    assert count_updates(network)[1:] == (0, 0)
    assert len({host.last_model.tobytes() for host in network.peers}) == 1
    assert {(end.outcome, end.agreed, end.reason) for end in ends(network)} == {("done", True, "")}


@either_masks
def test_a_hung_member_is_awaited_once_and_its_neighbors_are_not_given_up(masks):
    seconds = np.full((5, 6), 10.0)
    seconds[0, 1] = 400
    network = ring(seconds, masks=masks)
    assert count_updates(network, Crash(0, 1, None))[2] == 0
    assert models_apart(network, without=1) < 0.05
    last_at, _ = events(network, RoundEnded, 4)[-1]
    assert 100 < last_at < 200
    assert any(wait.missing == ("m1",) and wait.training for _, wait in events(network, Waiting, 0))


@either_masks
def test_connected_members_end_with_one_model_and_say_who_was_missing(masks):
    gone = Crash(30, 1, None)
    network = ring(unequal(3, 5), [gone], masks=masks)
    assert count_updates(network, gone)[2] == 0
    assert models_apart(network) == 0
    assert all("may have different models" in end.reason and not end.agreed for end in ends(network))
    assert "lacked m1" in ends(network)[0].reason


@either_masks
def test_a_member_that_returns_joins_its_neighbors_round(masks):
    away = Crash(15, 1, 65, silent=False)
    network = ring([[20] * 5] * 5, [away], masks=masks)
    assert count_updates(network, away)[2] == 0
    assert all(end.agreed for end in ends(network))
    assert {1, 2}.isdisjoint(ended.round for _, ended in events(network, RoundEnded, 1))


@either_masks
def test_a_pause_that_breaks_the_links_costs_no_update(masks):
    network = ring([[5] * 3], [Freeze(2, 57, 1)], Deadlines(training=100.0), masks=masks)
    assert count_updates(network)[1:] == (0, 0)


@pytest.mark.parametrize(("topology", "masks"), [("ring", "on"), ("ring", "off"), ("groups", "on")])
def test_the_reported_wait_follows_a_member_that_is_killed_and_returns(topology, masks):
    deadlines = Deadlines(training=7200.0, reconnect=90.0)
    network = run([[1, 50, 1]], [Crash(20, 1, 40, silent=False)], deadlines, topology=topology, masks=masks)
    for place in (0, 2):
        waits = [(at, wait) for at, wait in events(network, Waiting, place) if wait.missing]
        before, away, back, *_ = (fold(Progress(written_at=0.0, started_at=0.0), wait, at) for at, wait in waits)
        assert away.wait_text().startswith("waits for m1 to connect in round 1")
        assert away.waits_until == pytest.approx(20 + 90, abs=1)
        assert all("to train" in each.wait_text() and each.waits_until > 7000 for each in (before, back))
        assert all(decode_entry(encode_entry(Entry(0, 0, 0, wait))).event.missing == ("m1",) for _, wait in waits)


def test_steps_may_outlast_the_timeout_if_those_of_all_members_do():
    assert count_updates(ring(unequal(2, 4) + 300, masks="off"))[1:] == (0, 0)


def test_too_few_rounds_for_settling_give_a_warning():
    network = ring([[1] * 5], masks="off", settle_rounds=2)
    assert all("settle_rounds = 2" in end.reason for end in ends(network))


@pytest.mark.parametrize("warning", [why_unproven([]), why_unproven(["m1", "m2"]), why_unsettled(2)])
def test_the_warnings_have_their_chinese(warning):
    assert MAY_DIFFER in warning
    assert not {"models", "model", "graph"} & set(reword("zh", warning).split())


def test_all_steps_that_are_made_are_in_the_last_model():
    network = ring([[1] * 5] * 2, log=True)
    steps = [step for step in network.log if isinstance(step, StepEntry)]
    trained = [step.place for step in steps for effect in step.effects if isinstance(effect, Train)]
    assert rounds_in_model(network) == [trained.count(place) for place in range(5)]


def test_members_that_reach_only_their_neighbors_keep_equal_weights_around_a_gap():
    network = ring([[900] * 5], [Crash(5, 1, None)], masks="off")
    assert network.peers[0].last_model == pytest.approx([0.25, 0, 0.25, 0.25, 0.25], abs=1e-3)


def test_a_far_model_is_not_picked(monkeypatch):
    send = PeerMachine._send_update

    def poisoned(self, peers):
        update = send(self, peers)
        if self._pick is None:
            return update
        return replace(update, payload=update.payload + 1)

    monkeypatch.setattr(PeerMachine, "_send_update", poisoned)
    network = ring([[1] * 5], masks="off")
    assert max(host.last_model.max() for host in network.peers) < 0.21
    assert {(end.agreed, end.reason) for end in ends(network)} == {(False, why_unproven([]))}


def test_a_member_that_withholds_its_updates_is_soon_not_awaited(monkeypatch):
    send = PeerMachine._send_update
    monkeypatch.setattr(
        PeerMachine, "_send_update", lambda self, to: send(self, () if self._plan.me == "peer-1" else to)
    )
    network = ring([[1] * 4] * 8, masks="off")
    assert sum(ended.seconds > 8 for _, ended in events(network, RoundEnded, 0)) == 2


def test_a_liar_that_stays_a_round_behind_costs_its_neighbor_one_average(monkeypatch):
    handle = PeerMachine.handle

    def lying(self, input, now):
        if self._plan.me != "peer-0":
            return handle(self, input, now)
        match input:
            case BulkOffered():
                return [RefuseBulk("no")]
            case Received(_, Ping(round=6)):
                return self._state.finish(None)
            case Received(peer, Ping(charter, round)):
                return [Send(peer, Ping(charter, max(round - 1, 0), Activity.WAITING if round else Activity.TRAINING))]
        return []

    monkeypatch.setattr(PeerMachine, "handle", lying)
    network = ring([[10, 14, 10, 10, 10, 10]] * 7, masks="off", settle_rounds=1)
    assert [ended.round for _, ended in events(network, RoundEnded, 2) if "m1" not in ended.heard] == [2]


def linked():
    waits = NeighborWaits(SHORT, None, Transfers(SHORT), exchange=0.0)
    waits.record(LinkUp("liar"), 0, 0.0)
    return waits


def report(waits, round, activity, now, own_round=50):
    waits.record(Received("liar", Ping(b"", round, activity)), own_round, now)


def test_no_reports_hold_a_round_for_more_than_three_turns():
    waits = linked()
    waits.begin_wait(50, 0.0)
    for round in range(40):
        report(waits, round, Activity.WAITING, 10.0 * round)
        waits.begin_wait(50, 10.0 * round)
    assert waits.update_due("liar", 50) == 3 * TURN


@pytest.mark.parametrize(
    ("delivery", "turns"),
    [
        (LinkUp("liar"), 1),
        (BulkOffered("liar", Update(b"", 50, 4, 0.0, False, 1)), 3),
        (Received("liar", Mock(Withheld)), 3),
    ],
)
def test_who_has_used_up_a_limit_gets_one_turn_until_it_delivers(delivery, turns):
    waits = linked()
    waits.begin_wait(50, 0.0)
    waits.record(delivery, 50, 3 * TURN)
    report(waits, 50, Activity.WAITING, 3 * TURN)
    waits.begin_wait(51, 3 * TURN)
    assert waits.update_due("liar", 51) == (3 + turns) * TURN


def test_a_delivery_just_in_time_is_not_punished_and_gains_no_more_than_the_limit():
    waits, now = linked(), 0.0
    report(waits, 0, Activity.WAITING, now)
    for round in range(1, 5):
        waits.begin_wait(round, now)
        assert waits.update_due("liar", round) == now + 3 * TURN
        now += 3 * TURN - 1
        waits.record(BulkOffered("liar", Update(b"", round, 4, 0.0, False, 1)), round, now)


def test_all_settling_rounds_share_one_limit():
    waits, now = linked(), 0.0
    for round in range(1, 21):
        waits.begin_settling(2, now)
        waits.begin_wait(round, now)
        report(waits, round - 1, Activity.WAITING, now)
        now = waits.update_due("liar", round)
    assert now == 5 * TURN + 18 * SHORT.round


def test_repeated_or_ever_higher_reports_gain_no_time():
    waits = linked()
    for step in range(20):
        report(waits, 100 + step, Activity.WAITING, float(step))
        report(waits, 100 + step, Activity.TRAINING, float(step))
    assert waits.until("liar") == 4 * TURN


def test_only_the_first_new_link_gains_time():
    waits = linked()
    report(waits, 0, Activity.TRAINING, 0.0)
    for now in (50.0, 90.0, 130.0):
        waits.record(LinkDown("liar", ""), 0, now)
        waits.record(LinkUp("liar"), 0, now)
    assert waits.until("liar") == 50 + SHORT.start + SHORT.training
    assert waits.until("never linked") == -math.inf


def test_a_ping_has_a_further_field_only_with_a_known_activity():
    assert _fields(Ping(b"", 3)) == []
    for activity in Activity:
        ping = Ping(b"", 3, activity)
        assert _message(Ping.kind, b"", 3, _fields(ping)) == ping
    with pytest.raises(Malformed):
        _message(Ping.kind, b"", 3, [3])
