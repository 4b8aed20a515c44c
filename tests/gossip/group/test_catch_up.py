"""A peer that loses its links ends nothing, and comes back with a released average."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.ids import Round
from p2pfl.core.machine import Received, SendBulk, Started
from p2pfl.core.trace import State, StateChanged
from p2pfl.core.wire import Chunk, Message, Part, Proof, Want
from p2pfl.gossip.group.catch_up import CatchUp
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.enrolled import NO_SESSION
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.output import Output
from p2pfl.gossip.round.release import released_base
from p2pfl.gossip.transfers import MIN_RATE
from tests.gossip.tampering import chain
from tests.pump import GroupPump, Node


def run_until_done(pump: GroupPump) -> None:
    pump.run()
    last = [node.adopted[max(node.adopted)] for node in pump.nodes.values()]
    assert all(np.array_equal(each, last[0]) for each in last)


def test_losing_all_links_for_a_moment_while_settling_ends_nothing() -> None:
    pump = GroupPump(4, rounds=1)
    pump.start()
    pump.run(until=lambda: pump.nodes[0].machine.round == 1)
    for other in (1, 2, 3):
        pump.part(0, other)
    pump.run(until=lambda: pump.now > 3.0 or pump.nodes[0].finished)
    assert not pump.nodes[0].finished
    for other in (1, 2, 3):
        if not pump.nodes[other].finished:
            pump.join(0, other)
    run_until_done(pump)
    assert pump.nodes[0].rounds[-1].outcome in (Outcome.FULL, Outcome.LATE)


def cut_off_for_some_rounds(pump: GroupPump) -> Node:
    pump.start()
    pump.run(until=lambda: pump.nodes[0].machine.round >= 2)
    for other in range(1, 8):
        pump.part(0, other)
    pump.run(until=lambda: pump.nodes[1].machine.round >= 8)
    for other in range(1, 8):
        pump.join(0, other)
    return pump.nodes[0]


@pytest.mark.long
def test_a_peer_does_not_wait_for_the_end_of_a_round_that_the_others_have_forgotten() -> None:
    pump = GroupPump(8, rounds=12)
    node, linked_at = cut_off_for_some_rounds(pump), pump.now
    pump.run(until=lambda: node.machine.released >= 6)
    assert pump.now == linked_at
    run_until_done(pump)


@pytest.mark.long
@pytest.mark.parametrize("lost", [Want, Proof, Chunk])
def test_catching_up_does_not_hang_on_one_message_or_one_peer(lost: type) -> None:
    pump = GroupPump(8, rounds=12)
    gone: list[Message] = []

    def drop(sender: int, receiver: int, message: Message) -> bool:
        average = getattr(message, "part", Part.AVERAGE) is Part.AVERAGE
        hit = isinstance(message, lost) and average and 0 in (sender, receiver) and len(gone) < 3
        if hit:
            gone.append(message)
        return hit

    pump.drop = drop
    node = cut_off_for_some_rounds(pump)
    pump.run(until=lambda: node.machine.round >= 8 and node.machine.session is not None)
    assert gone
    assert any("caught up" in getattr(event, "text", "") for event in node.events)
    run_until_done(pump)


def test_a_member_that_proves_the_last_average_and_keeps_it_costs_a_stage_however_large_the_model_is() -> None:
    """400,000 parameters against `deadlines.round` = 10 s are like 2.4 million against the default of 60 s."""
    pump = GroupPump(4, 400_000, rounds=3)
    pump.step = lambda place, round, vector: vector + np.float32(place + 1)
    chain(pump, lambda sender, _, said: sender == 0 and isinstance(said, Chunk) and said.part is Part.AVERAGE)
    pump.start()
    pump.run(until=lambda: pump.nodes[3].machine.round == 1)
    pump.kill(3)
    events = pump.nodes[1].events
    pump.run(until=lambda: any(isinstance(each, StateChanged) and each.state is State.LEAVING for each in events))
    pump.deliver()
    pump.restart(3, pump.nodes[3].resume())
    run_until_done(pump)


class Offers:
    """A peer that catches up in stages of a second. Three members have proved an average that takes 100 s to send."""

    def __init__(self) -> None:
        self.plan, members = GroupPump(4, int(25 * MIN_RATE), rounds=5).plan(0), Members(range(1, 4))
        for _, known in members.items():
            known.linked = True
        self.released = released_base(self.plan.terms(Round(5)), bytes(32), (), ())
        self.chunk = Chunk(self.plan.charter, Round(5), self.released.session, Part.AVERAGE, 0, int(100 * MIN_RATE))
        self.catch_up = CatchUp(self.plan, members)
        self.catch_up.begin(Round(2), 0.0, 1.0, is_final=True)
        for place in (1, 2, 3):
            self.catch_up.on_proven(place, self.released, Round(2))

    def asked(self, now: float) -> list[int]:
        """Return who is asked for the average itself at this time."""
        assert not self.catch_up.is_over(Round(2), now)
        sent = self.catch_up.go_on(Round(2), now)
        return [self.plan.roster.index(each.peer) for each in sent if each.message.round == self.released.round]


def test_each_member_has_a_stage_to_offer_its_average_and_gains_nothing_by_proving_it_again() -> None:
    offers = Offers()
    assert offers.asked(0.0) == [1]
    assert offers.catch_up.refusal(2, offers.chunk), "it is not its turn"
    offers.catch_up.on_proven(1, offers.released, Round(2))
    assert [offers.asked(now) for now in (0.9, 1.0, 2.0, 3.0)] == [[], [2], [3], []]
    assert offers.catch_up.is_over(Round(2), 4.0)


def test_an_accepted_average_gets_the_time_for_one_transfer_and_then_all_others_are_asked() -> None:
    offers = Offers()
    assert offers.asked(0.0) == [1]
    for now in (0.5, 10.0):
        assert offers.catch_up.refusal(1, offers.chunk) is None
        offers.catch_up.accepted(1, offers.chunk, now)
        assert offers.asked(now + 1.0) == []
    assert offers.catch_up.wakes_at == 14.0
    assert offers.asked(14.0) == [2], "a second transfer begins once the first takes longer than usual"
    offers.catch_up.accepted(2, offers.chunk, 14.5)
    assert offers.catch_up.refusal(1, offers.chunk) is None
    offers.catch_up.accepted(1, offers.chunk, 100.0)
    assert offers.asked(101.0) == [], "and no third one"
    assert offers.catch_up.wakes_at == 101.5
    assert offers.asked(101.5) == [3]


def test_all_others_are_asked_at_once_after_a_transfer_has_failed() -> None:
    offers = Offers()
    assert offers.asked(0.0) == [1]
    offers.catch_up.accepted(1, offers.chunk, 0.5)
    offers.catch_up.forget(1)
    assert offers.asked(1.0) == [2, 3]


@pytest.mark.parametrize("is_final", [False, True])
def test_a_newer_average_that_stalls_is_awaited_only_at_the_end(is_final: bool) -> None:
    offers = Offers()
    catch_up, wanted = offers.catch_up, Round(6)
    catch_up.is_final = is_final
    assert offers.asked(0.0) == [1]
    catch_up.on_proven(2, replace(offers.released, round=wanted), wanted)
    assert catch_up.go_on(wanted, 0.5)
    catch_up.accepted(2, offers.chunk, 0.5)
    assert [catch_up.is_over(wanted, now) for now in (13.9, 14.0)] == [False, not is_final]


def test_a_newer_average_that_does_not_come_is_not_awaited_for_the_time_of_one_that_has_come() -> None:
    offers = Offers()
    catch_up, wanted = offers.catch_up, Round(6)
    assert offers.asked(0.0) == [1]
    catch_up.accepted(1, offers.chunk, 0.0)
    catch_up.on_proven(2, replace(offers.released, round=wanted), wanted)
    assert all(catch_up.go_on(wanted, now) for now in (0.5, 1.5))
    assert catch_up.is_over(wanted, 2.5)


def test_an_average_that_has_come_slowly_ends_the_wait() -> None:
    offers = Offers()
    catch_up, wanted = offers.catch_up, Round(6)
    catch_up.is_final = False
    catch_up.forget(3)
    for now, place in ((0.0, 1), (14.0, 2)):
        assert offers.asked(now) == [place]
        catch_up.accepted(place, offers.chunk, now)
    assert catch_up.is_over(wanted, 50.0)


def test_the_next_member_is_asked_at_once_if_a_link_falls() -> None:
    offers = Offers()
    assert offers.asked(0.0) == [1]
    offers.catch_up.forget(1)
    assert offers.asked(0.1) == [2]


def test_asking_again_and_again_for_an_average_costs_nobody_a_copy_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    pump = GroupPump(4, rounds=3)
    pump.start()
    pump.run(until=lambda: pump.nodes[0].machine.round == 2)
    copies = 0
    released = Output.released

    def counted(output: Output) -> object:
        nonlocal copies
        copies += 1
        return released(output)

    monkeypatch.setattr(Output, "released", counted)
    for _ in range(200):
        want = Want(pump.charter.hash(), Round(0), NO_SESSION, Part.AVERAGE, 0)
        pump.feed(0, Received(pump.roster[3], want))
        session = bytes.fromhex(pump.nodes[0].rounds[1].evidence)
        pump.feed(0, Received(pump.roster[3], Want(pump.charter.hash(), Round(1), session, Part.AVERAGE, 0)))
    assert copies < 10
    assert not [each for each in pump.queue if isinstance(each, SendBulk)]


@pytest.mark.parametrize("members", [1, 4])
def test_without_training_the_first_round_begins_with_the_last_link(members: int) -> None:
    pump = GroupPump(members, rounds=0)
    pump.start()
    pump.run()
    assert pump.now == 0.0
    assert all([record.outcome for record in node.rounds] == [Outcome.FULL] for node in pump.nodes.values())


def test_losing_all_links_when_the_start_is_over_ends_nothing() -> None:
    pump = GroupPump(4, rounds=1)
    pump.nodes[3].alive = False  # so that the others wait for it, until the deadline
    for place in range(3):
        pump.feed(place, Started())
        for other in range(place):
            pump.join(place, other)
    starts = pump.charter.deadlines.start
    pump.run(until=lambda: pump.now > starts - 5.0)
    for other in (1, 2):
        pump.part(0, other)
    pump.run(until=lambda: pump.now > starts)
    assert not pump.nodes[0].finished
    for other in (1, 2):
        pump.join(0, other)
    pump.run(limit=1000.0)
    assert all(pump.nodes[place].rounds[-1].outcome == Outcome.FULL for place in range(3))


class Gathering(GroupPump):
    """Peers under a charter that continues an earlier one."""

    def plan(self, place: int) -> GroupPlan:
        return replace(super().plan(place), gather=10.0)


def test_nobody_waits_long_for_a_member_that_does_not_run_but_whoever_is_alone_does() -> None:
    pump = Gathering(4, rounds=1)
    for place in range(3):
        pump.feed(place, Started())
    pump.run(until=lambda: pump.now > 20.0)
    assert not any(pump.nodes[place].finished for place in range(3))
    for place in range(3):
        for other in range(place):
            pump.join(place, other)
    pump.run(until=lambda: all(pump.nodes[place].rounds for place in range(3)))
    assert pump.now < pump.charter.deadlines.start
