"""Members on a graph end with one model, whenever one of them crashes in the last rounds."""

from dataclasses import replace
from functools import cache

import pytest
from sites import models_apart, run

from p2pfl.core.terms import Deadlines
from p2pfl.core.trace import PeerFinished, RoundEnded
from p2pfl.gossip.overlay.machine import PeerMachine
from p2pfl.gossip.overlay.settle import MAY_DIFFER
from p2pfl.simulation.faults import Crash
from tests.gossip.tampering import expect, happened

SHORT = Deadlines(start=10.0, round=8.0, heartbeat=20.0, silence=60.0, training=100.0, absent=600.0)
RING = ("ring", 6, "off")


def train(graph, faults=(), **options):
    topology, members, masks = graph
    return run([[1] * members] * 2, faults, SHORT, topology=topology, masks=masks, **options)


@cache
def round_ends(graph):
    return [at for at, event in train(graph).peers[0].events if isinstance(event, RoundEnded) and event.settling]


def ends(network):
    return {host.place: event for host in network.peers for _, event in host.events if isinstance(event, PeerFinished)}


def check_crash(graph, round, place, restart_after):
    crash = Crash(round_ends(graph)[round] - 0.02, place, restart_after, silent=restart_after is None)
    network = train(graph, [crash])
    assert models_apart(network) == 0
    for end in ends(network).values():
        assert end.outcome == "done"
        assert end.agreed != (MAY_DIFFER in end.reason)
        assert "settle_rounds" not in end.reason
        if end.agreed:  # Then the member that has crashed had this model, too.
            assert network.peers[place].last_model.tobytes() == network.peers[place - 1].last_model.tobytes()
    return network


@pytest.mark.parametrize("restart_after", [None, 3])
@pytest.mark.parametrize(("round", "place"), [(-9, 0), (-8, 1), (-2, 2)])
def test_a_crash_in_the_last_rounds_leaves_one_model(round, place, restart_after):
    check_crash(RING, round, place, restart_after)


@pytest.mark.sampled
@pytest.mark.long
@pytest.mark.parametrize("restart_after", [None, 3])
@pytest.mark.parametrize("graph", [("ring", 3, "on"), ("ring", 8, "on"), ("exponential", 8, "off"), ("torus", 9, "on")])
def test_so_does_a_crash_in_any_of_them(graph, restart_after):
    for round in range(-min(12, len(round_ends(graph))), 0):
        check_crash(graph, round, round % graph[1], restart_after)


def test_a_neighbor_that_left_with_the_same_model_is_not_called_missing():
    reasons = [end.reason for end in ends(check_crash(RING, -2, 2, None)).values()]
    assert "" in reasons
    assert [reason.partition(", so")[0][-9:] for reason in reasons if "lacked" in reason] == ["lacked m2"] * 2


def test_nobody_reports_agreement_if_the_rounds_end_before_all_have_picked():
    network = train(RING, settle_rounds=len(round_ends(RING)) - 7)
    assert models_apart(network) > 0
    assert all(not end.agreed and "settle_rounds" in end.reason for end in ends(network).values())


def test_a_false_count_makes_nobody_leave_early(monkeypatch):
    send = PeerMachine._send_update

    def inflated(self, peers):
        update = send(self, peers)
        if self._pick is None or self._plan.me != "peer-2":
            return update
        happened(inflated)
        return replace(update, message=replace(update.message, same_hops=1000))

    round_ends(RING)
    expect(inflated)
    monkeypatch.setattr(PeerMachine, "_send_update", inflated)
    check_crash(RING, -8, 0, None)
