"""Exact masked sums in the simulated network."""

import json
import math
import os
import random
from dataclasses import replace
from importlib.util import find_spec

import numpy as np
import pytest

from p2pfl.core import machine as m
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.wire import JobMessage
from p2pfl.gossip.exact_sum.messages import Topic
from p2pfl.gossip.exact_sum.words import LARGEST_COUNT, LARGEST_REAL, add_words, from_words, to_words
from p2pfl.mpc.small_cells import small_cells
from p2pfl.mpc.study import MAX_MEMBERS, MAX_SUM_BYTES, SumRequest
from p2pfl.simulation.faults import Crash, Cut, Duplicate, Loss, Reorder
from tests.studies.protocol.network import network

RIGHT = [10, 10 * 19_999, -2.5, 10 * 1999, [False, True, False]]


def study(seat):
    own = seat.place + 1
    (small,) = yield SumRequest("small", np.array([own]))
    yield SumRequest("nothing", np.zeros(0))
    large = yield SumRequest("large", np.arange(20_000) * own)
    (real,) = yield SumRequest("real", np.array([-own / 4]))
    reals = yield SumRequest("reals", np.arange(2000.0) * own)
    is_small = yield from small_cells(seat, np.array([0, own == 2, 2]), 5)
    return json.dumps([int(small), int(large[-1]), round(real, 9), round(reals[-1]), is_small.tolist()]).encode()


def answers(machines):
    return [each.agreed and json.loads(each.agreed.answer) for each in machines.values()]


def sent(net, kind=m.SendBulk):
    steps = [entry for entry in net.log if len(entry) == 4 and isinstance(entry[3], list)]
    return [(place, effect) for _, place, _, effects in steps for effect in effects if isinstance(effect, kind)]


@pytest.mark.parametrize("cipher", ["aes", "sm4", "gm"])
def test_all_members_get_the_sums_and_send_only_masked_words(cipher):
    if cipher == "gm" and not find_spec("gmssl_pyx"):
        pytest.skip("the extra gm is not installed")
    net, machines = network(study, cipher=cipher, strict=True, log=True)
    net.run(30)
    assert answers(machines) == [RIGHT] * 4
    assert len({each.agreed.chain for each in machines.values()}) == 1
    uploads = [effect.payload for _, effect in sent(net) if effect.message.topic == Topic.UPLOAD]
    assert all((payload.view(np.uint64) > 2**32).all() for payload in uploads)
    # The pieces of one vector have different masks: else their difference would be that of the numbers.
    pieces = [e.payload.view(np.int64) for place, e in sent(net) if place == 0 and e.message.round == 1][:2]
    assert (np.abs(pieces[0] - pieces[1]) > 2**32).all()


@pytest.mark.parametrize("seed", range(12))
def test_crashes_losses_and_cuts_change_no_answer_and_no_mask_serves_twice(seed):
    draw = random.Random(seed)  # noqa: S311
    faults = [Crash(draw.uniform(0.5, 3), draw.randrange(4), draw.uniform(0.1, 4)) for _ in range(2)]
    faults += [
        Loss(0, draw.uniform(1, 3), 0.1),
        Duplicate(0, 9, 0.2),
        Reorder(0, 9, 0.1),
        Cut(1, 2, 0, 1, seed % 2 == 0),
    ]
    net, machines = network(study, faults=faults, seed=seed, log=True)
    net.run(200)
    assert answers(machines) == [RIGHT] * 4
    # The first sum has the same values in each attempt, so an equal upload would mean equal masks.
    firsts = {(place, e.message.body, e.payload.tobytes()) for place, e in sent(net) if e.message.round == 0}
    assert len({payload for *_, payload in firsts}) == len(firsts)


def test_a_member_that_crashes_after_it_has_ended_takes_its_own_answer_and_nobody_sums_again():
    class Director:
        def step(self, net, peer, input, effects):
            if (
                peer.place == 1
                and peer.incarnation == 0
                and isinstance(input, m.Computed)
                and type(effects[0]) is m.Persist
            ):
                # It hears nothing more, so only its disk has the answer.
                cuts = [Cut(net.now, net.now + 1, other, 1, True) for other in (0, 2, 3)]
                return [(1, fault) for fault in (*cuts, Crash(net.now + 0.5, 1, 2.0))]
            return []

    net, machines = network(study, director=Director(), log=True)
    net.run(60)
    assert answers(machines) == [RIGHT] * 4
    assert net.peers[1].incarnation
    assert len({effect.message.body[:16] for _, effect in sent(net)}) == 1


def test_a_member_with_an_answer_takes_no_new_key():
    net, machines = network(study)
    net.run(30)
    key = JobMessage(bytes(32), 1, Topic.KEY, bytes(range(32)))
    assert machines[0].handle(m.Received("peer1", key), 99.0) == []


@pytest.mark.parametrize("at", [0.0, 1.15])
def test_a_silent_member_is_named_and_nobody_has_an_answer(at):
    net, machines = network(study, faults=[Loss(at, 99, 1.0, 2)], party={"patience": 20})
    net.run(60)
    assert answers(machines) == [None] * 4
    assert all("bank-c" in str(peer.error) for peer in net.peers if peer.place != 2)


def test_a_fifth_start_ends_the_study():
    _, machines = net = network(study)
    net[0].peers[0].spec.build(net[0].peers[0].disk)
    effects = machines[0].handle(m.Received("peer1", JobMessage(bytes(32), 4, Topic.KEY, bytes(range(32)))), 0.0)
    assert "bank-b has started 5 times" in str(effects[-1].error)


@pytest.mark.parametrize("step", [0, 7])
def test_members_that_get_different_totals_have_no_answer(step):
    class Damaged:
        def __init__(self, machine):
            self.machine = machine

        def handle(self, input, now):
            if isinstance(input, m.BulkReceived) and input.message.round == step and input.peer == "peer0":
                input = replace(input, payload=bytearray(len(input.payload)))
            return self.machine.handle(input, now)

    net, machines = network(study, wrap=lambda place, machine: Damaged(machine) if place == 1 else machine)
    net.run(30)
    assert answers(machines) == [None] * 4
    assert any("differ at sum" in str(peer.error) for peer in net.peers)


def test_members_whose_verdicts_on_small_cells_differ_send_no_counts():
    reached = []

    def uneven(seat):
        test = small_cells(seat, np.array([9]), 5)
        ask = next(test)
        try:
            while True:
                total = yield ask
                ask = test.send(total + np.uint64(ask.label == "few/proofs" and seat.place == 0))
        except StopIteration:
            reached.append(seat.place)

    network(uneven)[0].run(30)
    assert not reached


def test_a_member_that_cannot_go_on_keeps_its_reason_and_the_others_name_it():
    def failing(seat):
        yield SumRequest("too large", np.array([math.inf if seat.place == 3 else 1.0]))

    net, _ = network(failing)
    net.run(30)
    assert isinstance(net.peers[3].error, InvalidConfig)
    assert all("has ended the study" in str(peer.error) and "finite" not in str(peer.error) for peer in net.peers[:3])


def test_a_part_is_taken_only_if_it_has_the_size_of_its_sum_or_is_small():
    net, machines = network(study)
    net.peers[0].spec.build(net.peers[0].disk)
    machine = machines[0]

    def answer(number, length, topic=Topic.UPLOAD, attempt=bytes(48)):
        return machine.handle(m.BulkOffered("peer1", JobMessage(bytes(32), number, topic, attempt, length)), 0.0)

    assert answer(0, 8) == [m.AcceptBulk()]
    for refused in (answer(0, MAX_SUM_BYTES), answer(5, 8), answer(0, 8, Topic.RESULT)):
        assert list(map(type, refused)) == [m.RefuseBulk]

    for place in (1, 2, 3):
        key = JobMessage(bytes(32), 0, Topic.KEY, bytes([place + 8]) + bytes(31))
        compute = machine.handle(m.Received(f"peer{place}", key), 0.0)[-1]
    attempt = machine.handle(m.Computed(compute.key, compute.work()), 0.0)[0].message.body
    assert answer(0, 8, attempt=attempt) == [m.AcceptBulk()]
    assert list(map(type, answer(1, MAX_SUM_BYTES, attempt=attempt))) == [m.RefuseBulk]
    refusal, *_, end = answer(0, MAX_SUM_BYTES, attempt=attempt)
    assert isinstance(refusal, m.RefuseBulk)
    assert "differ at sum 0" in str(end.error)


def test_a_large_part_that_came_early_is_requested_as_soon_as_its_size_is_known():
    net, machines = network(study)
    net.peers[0].spec.build(net.peers[0].disk)
    machine = machines[0]
    machine.handle(m.BulkOffered("peer2", JobMessage(bytes(32), 0, Topic.UPLOAD, bytes(48), MAX_SUM_BYTES)), 0.0)
    for place in (1, 2, 3):
        key = JobMessage(bytes(32), 0, Topic.KEY, bytes([place + 8]) + bytes(31))
        compute = machine.handle(m.Received(f"peer{place}", key), 0.0)[-1]
    effects = machine.handle(m.Computed(compute.key, compute.work()), 0.0)
    assert effects[-1] == m.Send("peer2", JobMessage(bytes(32), 0, Topic.WANT, bytes([Topic.UPLOAD])))


def test_reals_of_any_size_add_up_within_their_last_places_which_are_filled():
    draw = np.random.default_rng(0)
    parts = draw.normal(size=(64, 50)) * 10.0 ** draw.integers(-55, 70, 50)
    words = [to_words(part, os.urandom) for part in parts]
    total = from_words(add_words(words[0], words[1:]), parts[0], 64)
    assert (np.abs(total - [*map(math.fsum, parts.T)]) <= 2e-16 * np.abs(parts).sum(0)).all()
    assert to_words(np.array([1.0]), os.urandom)[0, :3].all()
    # Far below 2^-140, so few bits are filled that they can give a tie, which may round to the neighbor.
    edges = np.r_[0.0, 2.0**-256, 1.5 * 2.0 ** np.arange(-255, 247), np.nextafter(2.0 ** np.arange(-140, 247), 0)]
    for values in (edges, -edges):
        assert (from_words(to_words(values, os.urandom), values, 1) == values).all()


@pytest.mark.parametrize("sign", [1, -1])
def test_the_largest_values_of_the_most_members_do_not_overflow(sign):
    for values in (np.array([sign * (LARGEST_COUNT - 1)]), np.array([sign * np.nextafter(LARGEST_REAL, 0)])):
        words = to_words(values, os.urandom)
        total = from_words(add_words(words, [words] * (MAX_MEMBERS - 1)), values, MAX_MEMBERS)
        assert total[0] == pytest.approx(float(values[0]) * MAX_MEMBERS)
    with pytest.raises(InvalidConfig, match="2\\^56"):
        to_words(np.array([sign * LARGEST_COUNT]), os.urandom)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_hundred_members_get_the_sum_and_find_the_small_cells():
    def large(seat):
        (total,) = yield SumRequest("sum", np.array([seat.place]))
        is_small = yield from small_cells(seat, np.array([0, seat.place < 3, 2]), 5)
        return json.dumps([int(total), is_small.tolist()]).encode()

    net, machines = network(large, members=100)
    net.run(120)
    assert answers(machines) == [[4950, [False, True, False]]] * 100
