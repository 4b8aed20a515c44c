"""The machine of vertical jobs, in the simulated network."""

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig, RoundFailed, Unreachable
from p2pfl.core.ids import PeerId
from p2pfl.core.machine import (
    BulkOffered,
    BulkReceived,
    Compute,
    Computed,
    Disconnect,
    LinkUp,
    Received,
    RefuseBulk,
    Send,
    SendBulk,
    Started,
    TimerFired,
)
from p2pfl.core.wire import JobMessage
from p2pfl.crypto.suite import suite
from p2pfl.mpc.runtime import stream
from p2pfl.mpc.runtime.machine import ScriptMachine
from p2pfl.mpc.runtime.messages import DATA, STATUS
from p2pfl.mpc.runtime.script import Read, Work, Write, computed
from p2pfl.simulation.faults import Crash, Cut, Schedule
from p2pfl.simulation.simnet import Network, PeerSpec
from p2pfl.vertical.protocol import script
from p2pfl.vertical.rehearsal import sides_of
from tests.vertical.members import made_up, terms_of

NAMES = ("bank", "shop", "telco")


def simulate(scripts, faults=(), seed=0):
    """Return each member's last machine, and the network."""
    rng, machines = np.random.default_rng(seed), {}

    def spec(name):
        others = {PeerId(other): other for other in scripts if other != name}

        def build(_):
            machines[name] = ScriptMachine(bytes(32), others, rng.bytes(16), scripts[name], 120)
            return machines[name]

        return PeerSpec(PeerId(name), name, build, None, tuple(others))

    network = Network([spec(name) for name in scripts], Schedule(tuple(faults)), seed, strict=True)
    network.run(1000)
    return machines, network


def errors_of(network):
    return [peer.error for peer in network.peers]


def exchange(name, drawn, rounds=30):
    """Members send each other new secrets in rounds, and return all that they got."""
    secret = np.random.default_rng(len(drawn)).bytes(500)
    drawn.append(secret)
    got = {name: secret}
    for _ in range(rounds):
        yield Work([lambda: None] * 20)
        for other in NAMES:
            if other != name:
                yield Write(other, secret)
        for other in NAMES:
            if other != name:
                data = yield Read(other, 500)
                assert got.setdefault(other, data) == data
    return got


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch, request):
    if "whole_job" not in request.node.name:
        monkeypatch.setattr(stream, "PIECE", 100)
        monkeypatch.setattr(stream, "AHEAD", 200)


def exchanging(faults, seed=0):
    drawn = []
    machines, network = simulate({name: lambda name=name: exchange(name, drawn, 4) for name in NAMES}, faults, seed)
    return drawn, machines, network


def test_a_broken_link_costs_no_attempt():
    end = exchanging([])[2].now
    for seed in range(4):
        drawn, machines, network = exchanging(
            [Cut(end * (0.6 + seed / 10), end + 5, 0, 1, one_way=seed % 2 == 1)], seed
        )
        assert errors_of(network) == [None] * 3
        assert len(drawn) == 3
        assert machines["bank"].result == machines["shop"].result == machines["telco"].result


@pytest.mark.parametrize("peer", [0, 2])
def test_after_a_crash_all_begin_again_with_new_secrets(peer):
    end = exchanging([])[2].now
    drawn, machines, network = exchanging([Crash(end * 0.8, peer, 3.0)])
    assert errors_of(network) == [None] * 3
    assert len(drawn) == 6
    assert all(set(each.result.values()) == set(drawn[3:]) for each in machines.values())


def test_a_member_that_leaves_is_named():
    _, _, network = exchanging([Crash(exchanging([])[2].now * 0.8, 1, None)])
    first = min((network.peers[0], network.peers[2]), key=lambda peer: not isinstance(peer.error, Unreachable))
    assert str(first.error).startswith("shop has left: nothing came from it for 2 min")
    assert network.peers[0].error
    assert network.peers[2].error


def test_a_members_error_stays_with_it():
    def fail():
        raise InvalidConfig("row 7 has the id 'secret'")

    def waits():
        yield Read("shop", 1)

    _, network = simulate({"bank": waits, "shop": lambda: computed(fail)})
    assert [type(each) for each in errors_of(network)] == [RoundFailed, InvalidConfig]
    assert str(network.peers[0].error) == "shop has given up the job; its operator sees why"
    assert network.now < 10


def test_what_nobody_waits_for_takes_no_memory():
    incoming = stream.Incoming()
    assert not incoming.takes(0, 101)
    while incoming.takes(incoming.received, 100):
        incoming.add(bytearray(100))
    assert incoming.received == 200

    machine = ScriptMachine(bytes(32), {PeerId("shop"): "shop"}, bytes(16), lambda: computed(int), 10)
    machine.handle(Started(), 0)
    machine.handle(LinkUp("shop"), 0)
    offer = JobMessage(bytes(32), 0, DATA, b"another attempt." + bytes(8), 1)
    assert isinstance(machine.handle(BulkOffered("shop", offer), 0)[0], RefuseBulk)
    assert isinstance(machine.handle(Received("shop", JobMessage(bytes(32), 0, STATUS, b"x")), 0)[0], Disconnect)


def test_a_whole_job_survives_a_crash():
    members, terms, kept = made_up(150, (1, 2, 1)), terms_of(model="regression"), []
    sides = sides_of(terms, members, suite("aes"), np.random.default_rng(0).bytes)
    scripts = {name: lambda name=name: script(sides[name], members[name], kept.append) for name in NAMES}
    calm, network = simulate(scripts)
    kept.clear()
    machines, network = simulate(scripts, [Crash(network.now * 0.8, 1, 2.0)])
    assert errors_of(network) == [None] * 3
    assert kept.count(None) == 6
    assert kept[-1] is machines["bank"].result
    assert len({each.result.run for each in machines.values()}) == 1
    assert machines["bank"].result.report.together == pytest.approx(calm["bank"].result.report.together, abs=0.01)


def test_a_member_whose_computation_hangs_is_named_with_the_time_until_it_goes_on():
    def bank():
        yield Read("shop", 1)
        yield Read("shop", 1)

    def shop():
        for _ in range(3):
            yield Work([int])
            yield Write("bank", b"x")

    def handle(name, input, now):
        for effect in machines[name].handle(input, now):
            if isinstance(effect, Send):
                handle(other[name], Received(name, effect.message), now)
            elif isinstance(effect, SendBulk):
                handle(other[name], BulkReceived(name, effect.message, bytearray(effect.payload)), now)
            elif isinstance(effect, Compute):
                work.append(effect.key)

    def shown_after(times):
        for now in times:
            for name in other:
                handle(name, TimerFired("tick"), now)
        return told[-1][0] if told else None

    told, work, other = [], [], {"bank": "shop", "shop": "bank"}
    machines = {
        "bank": ScriptMachine(bytes(32), {"shop": "shop"}, b"b" * 16, bank, 600, lambda *step: told.append(step)),
        "shop": ScriptMachine(bytes(32), {"bank": "bank"}, b"s" * 16, shop, 600),
    }
    for name, peer in other.items():
        handle(name, Started(), 0)
        handle(name, LinkUp(peer), 0)
    assert shown_after([0, 58]) is None
    assert shown_after(range(60, 7201, 60)) == "waiting for shop (connected, no data for 2 h)"
    handle("shop", Computed(work.pop(), 0), 7200)
    assert shown_after([7202]) == "computing"
    handle("shop", Computed(work.pop(), 0), 7202)  # The bank's script ends, and the shop's hangs again.
    assert shown_after([7204, 7384]) == "waiting for shop (connected, no data for 3 min)"
    assert machines["bank"].error is None
