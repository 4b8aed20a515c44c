"""The machine of a study on shares, in the simulated network."""

import json

import numpy as np
import pytest

from p2pfl.core import machine as m
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.ids import PeerId
from p2pfl.core.wire import JobMessage
from p2pfl.mpc.runtime.messages import STATUS, State, Status
from p2pfl.mpc.shares import circuits, streams
from p2pfl.mpc.shares.gates import roles_among
from p2pfl.mpc.study import SumRequest
from p2pfl.simulation.faults import Crash, Cut
from p2pfl.studies.protocol.shares_machine import AGREED
from tests.studies.protocol.shares.network import network


def drawn(secret):
    return np.frombuffer(secret, np.uint8)[:8].astype(np.int64) - np.arange(8)


def study(member):
    """Open how many members there are, and where the sums of what they draw are negative."""
    roles = roles_among(member.place, member.members, 1)
    members = yield SumRequest("members", np.ones(1, np.int64))
    for _ in range(2):
        sums = yield from circuits.pool(drawn(member.secret), 8)
        signs = yield from circuits.open_bits("signs", (yield from circuits.negative(roles, sums, 8)))
    return json.dumps([*members.tolist(), *signs.tolist()]).encode()


ANSWER = b"[4, 252]"


def run(study=study, **options):
    simulated, machines = network(study, **options)
    simulated.run(1000)
    return simulated, machines


def errors_of(simulated):
    return [str(peer.error or "") for peer in simulated.peers]


def assert_agreed(simulated, machines):
    assert errors_of(simulated) == [""] * len(machines)
    assert {machine.agreed.answer for machine in machines.values()} == {ANSWER}
    assert len({machine.agreed.chain for machine in machines.values()}) == 1
    assert all(machines[peer.place].agreed in peer.disk.answers for peer in simulated.peers)


class Watched:
    """A machine whose inputs and effects go to `see`, which may return other effects."""

    def __init__(self, machine, see):
        self._machine = machine
        self._see = see

    def handle(self, input, now):
        effects = self._machine.handle(input, now)
        changed = self._see(input, effects, now)
        return effects if changed is None else changed


def watching(see):
    return lambda place, machine: Watched(machine, lambda *step: see(place, *step))


@pytest.fixture(scope="module")
def times():
    """When each member of a calm run first computes, has its answer on disk, and agrees."""
    first = {}

    def see(place, input, effects, _):
        now = simulated.now  # Each member's clock has an offset of its own.
        if isinstance(input, m.Computed | m.Persisted):
            first.setdefault((type(input), place), now)
        if any(isinstance(effect, m.Send) and effect.message.topic == AGREED for effect in effects):
            first.setdefault((AGREED, place), now)

    simulated, machines = network(study, wrap=watching(see))
    simulated.run(1000)
    assert_agreed(simulated, machines)
    return first


def midway(times, place=0):
    return (times[m.Computed, place] + times[m.Persisted, place]) / 2


def test_a_run_replays_exactly():
    def sent(seed):
        payloads = []

        def see(place, input, effects, now):
            payloads.extend((place, now, each.payload.tobytes()) for each in effects if isinstance(each, m.SendBulk))

        run(seed=seed, wrap=watching(see))
        return payloads

    assert sent(1) == sent(1)
    assert not {payload for *_, payload in sent(1)} & {payload for *_, payload in sent(2)}


@pytest.mark.parametrize("place", [0, 1, 2, 3], ids=["first holder", "second holder", "dealer", "other member"])
def test_after_a_crash_the_answer_is_the_same_and_no_keystream_serves_twice(times, place, monkeypatch):
    keys = []
    begin = streams.Stream.__init__
    monkeypatch.setattr(
        streams.Stream, "__init__", lambda *arguments: (keys.append(arguments[2]), begin(*arguments))[1]
    )
    attempts = []
    simulated, machines = run(
        lambda member: (attempts.append(member.place), study(member))[1], faults=[Crash(midway(times), place, 2.0)]
    )
    assert_agreed(simulated, machines)
    assert sorted(attempts) == [0, 0, 1, 1, 2, 2, 3, 3]
    assert max(map(keys.count, keys)) == 2  # once at each end of a pair


def test_each_attempt_opens_the_same_reals_to_the_last_bit():
    def reals(member):
        # The parts cancel, so that the total is only what their random last bits add up to.
        part = np.full(4, 1000.0 if member.place else -1000.0)
        totals = []
        for values in (part, part):
            totals += (yield SumRequest("reals", values)).tolist()
        return json.dumps(totals).encode()

    # Another seed gives all members other entropy, and leaves their stored secrets.
    first, second = (json.loads(run(reals, members=2, seed=seed)[1][0].agreed.answer) for seed in (1, 2))
    assert first == second
    assert len(set(first)) == 8


def test_a_broken_link_costs_no_attempt(times):
    attempts = []
    cut = Cut(midway(times), midway(times) + 8, 1, 2, one_way=False)
    assert_agreed(*run(lambda member: (attempts.append(member), study(member))[1], faults=[cut]))
    assert len(attempts) == 4


def test_a_crash_around_the_end_leaves_all_with_one_answer(times):
    for place in (0, 3):
        for at in (times[m.Persisted, place] - 1e-4, times[m.Persisted, place] + 0.02, times[AGREED, place] - 1e-4):
            assert_agreed(*run(faults=[Crash(at, place, 2.0)]))


def test_no_chain_is_shown_before_the_answer_is_on_disk():
    def never_written(place, input, effects, now):
        return [effect for effect in effects if place or not isinstance(effect, m.Persist)]

    simulated, machines = network(study, wrap=watching(never_written), faults=[Crash(30, 0, None)])
    simulated.run(1000)
    assert all(machine.agreed is None for machine in machines.values())


def test_a_member_that_has_agreed_makes_no_further_attempt(times):
    def deaf_to_agreed(place, input, effects, now):
        return [each for each in effects if not (isinstance(each, m.Send) and each.message.topic == AGREED)]

    # Nobody hears that the others agree, so all are still there when the last one crashes.
    attempts = []
    simulated, machines = network(
        lambda member: (attempts.append(member.place), study(member))[1],
        wrap=watching(deaf_to_agreed),
        faults=[Crash(max(times.values()) + 2, 3, 1.0)],
    )
    simulated.run(1000)
    assert [machines[place].agreed.answer for place in range(3)] == [ANSWER] * 3
    assert sorted(attempts) == [0, 1, 2, 3]


def test_a_fifth_start_of_another_member_ends_the_study():
    simulated, _ = network(study, members=3)
    machine = simulated.peers[0].spec.build(simulated.peers[0].disk)
    machine.handle(m.Started(), 0)
    for start in range(5):
        status = Status(bytes([start]) * 16, bytes(16), State.RUNNING, 0, 0, 0)
        machine.handle(m.Received(PeerId("peer1"), JobMessage(bytes(32), 0, STATUS, status.encode())), 0)
    finish = machine.handle(m.TimerFired("tick"), 11)[-1]
    assert str(finish.error).startswith("bank-b has crashed 4 times")


def test_a_member_that_leaves_is_named_and_the_failure_is_final(times):
    simulated, _ = run(faults=[Crash(midway(times), 2, None)])
    assert any(error.startswith("bank-c has left") for error in errors_of(simulated))
    assert [type(simulated.peers[place].error) for place in (0, 1, 3)] == [RoundFailed] * 3


def test_members_that_go_different_ways_stop():
    def astray(member):
        yield from circuits.pool(np.zeros(8 + (member.place == 3)), 8)
        return (yield from study(member))

    simulated, machines = run(astray)
    assert any("bank-d differ after 0 rounds" in error for error in errors_of(simulated))
    assert all(machine.agreed is None for machine in machines.values())
    assert all(errors_of(simulated))


def test_a_member_that_was_told_another_value_agrees_with_nobody():
    has_lied = []

    def lie(place, input, effects, now):
        for index, effect in enumerate(effects):
            is_for_last = isinstance(effect, m.SendBulk) and effect.peers == ("peer3",)
            if place == 0 and is_for_last and len(effect.payload) == 17 and not has_lied:  # a tag, and eight bits
                has_lied.append(True)
                payload = effect.payload.copy()
                payload[-1] ^= 1
                effects[index] = m.SendBulk(effect.peers, effect.message, payload)

    simulated, machines = run(wrap=watching(lie))
    assert has_lied
    assert all(machine.agreed is None for machine in machines.values())
    assert all(errors_of(simulated))


def test_a_members_error_stays_with_it():
    def failing(member):
        yield SumRequest("first", np.ones(1, np.int64))
        if member.place == 1:
            raise InvalidConfig("row 7 has the value 'secret'")
        return (yield from study(member))

    simulated, _ = run(failing)
    assert ["secret" in error for error in errors_of(simulated)] == [False, True, False, False]
    assert all(errors_of(simulated))


def test_other_reals_get_other_last_bits():
    def total_of(part):
        def reals(member):
            total = yield SumRequest("reals", np.array([part if member.place else -part]))
            return total.tobytes()

        return run(reals, members=2)[1][0].agreed.answer

    # Both have the same last place, so equal random bits would give equal totals.
    assert total_of(1000.0) != total_of(1001.0)
