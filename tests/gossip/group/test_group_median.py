"""Members of many groups take the median over the groups' averages: what it withstands, and that all take the same."""

import heapq
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import BulkOffered, Effect, Vector
from p2pfl.core.statements import Ready, ReturnedShares, Reveal
from p2pfl.core.trace import Note, PeerFinished
from p2pfl.core.wire import Chunk, Message, Part, Proof, StatementMessage, Want
from p2pfl.gossip.group import median_fetcher
from p2pfl.gossip.group.group_median import GroupMedian
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.total_bound import TotalBound
from p2pfl.gossip.vectors import write_median
from tests.gossip.tampering import chain, expect, happened, says
from tests.pump import GroupPump, Node

CLIP = 2.0**16


class Medians(GroupPump):
    """Fifteen members in five groups, which take medians. Liars contribute values at the clip in round 1.

    Attributes:
        liars: who they are.
        sent: who sent which message, with which payload.
    """

    liars: frozenset[int] = frozenset()

    def __init__(self, rounds: int = 9) -> None:
        self.sent: list[tuple[int, Message, Vector | None]] = []
        super().__init__(15, rounds=rounds, group_size=3)
        self.start()

    def plan(self, place: int) -> GroupPlan:
        return replace(super().plan(place), has_median=True)

    def step(self, place: int, round: Round, vector: Vector) -> Vector:
        honest = super().step(place, round, vector)
        return np.full_like(honest, CLIP - 1) if place in self.liars and round == 1 else honest

    def transmit(self, sender: int, receiver: int, message: Message, payload: Vector | None) -> None:
        self.sent.append((sender, message, payload))
        super().transmit(sender, receiver, message, payload)

    def group(self, round: int, number: int) -> tuple[int, ...]:
        return self.plan(0).groups(Round(round))[number]

    def run_to(self, round: int) -> None:
        """Run until all living members have entered this round."""
        self.run(until=lambda: all(node.machine.round >= round for node in self.nodes.values() if node.alive))

    def averages(self, round: int, before: Vector) -> Vector:
        """Return the groups' averages, if all members begin a round with the same model."""
        groups = self.plan(0).groups(Round(round))
        steps = [[self.step(who, Round(round), before) for who in group] for group in groups]
        return np.array([np.mean(each, axis=0) for each in steps])

    def bases(self, round: int) -> set[bytes]:
        """Return what the living members adopted in a round, without updates that are still to be averaged."""
        living = [node for node in self.nodes.values() if node.alive]
        return {each.base.tobytes() for node in living for each in node.checkpoints if each.round == round + 1}


def notes(node: Node) -> list[str]:
    return [event.text for event in node.events if isinstance(event, Note)]


def test_the_median_of_blocks_is_that_of_numpy() -> None:
    draw = np.random.default_rng(1)
    for count in [*range(1, 12), 32]:
        vectors = [draw.normal(size=4_000).astype(np.float32) for _ in range(count)]
        vectors[0] = np.tile(vectors[0], 17)  # more than a block
        vectors[1:] = [np.tile(each, 17) for each in vectors[1:]]
        expected = np.median(np.stack([each[:4_000] for each in vectors]), axis=0)
        write_median(vectors[0], vectors)  # in place
        assert np.array_equal(vectors[0], np.tile(expected, 17))
    zeros = np.float32([0.0, -0.0, -0.0])
    write_median(zeros, [zeros])
    assert not np.signbit(zeros).any()


@pytest.mark.long
@pytest.mark.parametrize("masked", [True, False], ids=["masked", "plain"])
def test_all_take_the_median_over_the_groups_averages(masked: bool) -> None:
    pump = type("Either", (Medians,), {"masked": masked})()
    pump.run_to(2)
    before = pump.initial
    for number in range(2):
        assert len(pump.bases(number)) == 1
        expected = np.median(pump.averages(number, before), axis=0)
        before = pump.nodes[0].adopted[Round(number)]
        assert np.allclose(before, expected, rtol=1e-4)
    assert {record.outcome for node in pump.nodes.values() for record in node.rounds} == {Outcome.FULL}
    assert not any(notes(node) for node in pump.nodes.values())
    # What groups announce is what their own members got, bit for bit.
    parts: dict[Part, set[tuple[bytes, int, bytes]]] = {part: set() for part in Part}
    for _, message, payload in pump.sent:
        if isinstance(message, Chunk) and payload is not None:
            parts[message.part].add((message.session, message.chunk, payload.tobytes()))
    assert parts[Part.ANNOUNCED]
    assert parts[Part.ANNOUNCED] <= parts[Part.RESULT]


def test_a_peer_holds_two_chunks_of_each_average_at_most(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(median_fetcher, "_WINDOW", 1)
    held: list[int] = []
    advance = GroupMedian.advance

    def watched(median: GroupMedian, now: Seconds) -> list[Effect]:
        effects = advance(median, now)
        held.append(median.held)
        return effects

    monkeypatch.setattr(GroupMedian, "advance", watched)
    pump = Medians()
    pump.run_to(1)
    assert max(held) == 4 * 2 + 1, "its own group's average is one part"
    assert np.allclose(pump.nodes[0].adopted[Round(0)], np.median(pump.averages(0, pump.initial), axis=0), rtol=1e-4)


def test_after_training_all_end_with_one_model() -> None:
    pump = Medians(rounds=1)
    pump.run()
    assert len({node.model.tobytes() for node in pump.nodes.values()}) == 1
    for node in pump.nodes.values():
        assert next(event for event in node.events if isinstance(event, PeerFinished)).agreed


@pytest.mark.long
@pytest.mark.parametrize("masked", [True, False], ids=["masked", "plain"])
def test_liars_at_the_clip_in_two_of_five_groups_leave_the_median_among_the_honest_averages(masked: bool) -> None:
    pump = type("Either", (Medians,), {"masked": masked})()
    pump.liars = frozenset((pump.group(1, 0)[0], pump.group(1, 1)[0]))
    pump.run_to(2)
    averages = pump.averages(1, pump.nodes[0].adopted[Round(0)])
    assert averages[:2].min() > 10_000
    model, honest = pump.nodes[0].adopted[Round(1)], averages[2:]
    assert len(pump.bases(1)) == 1
    assert (model >= honest.min(axis=0) * (1 - 1e-3)).all()
    assert (model <= honest.max(axis=0) * (1 + 1e-3)).all()


def test_a_group_that_fails_is_left_out_and_named_and_its_members_take_the_others_median() -> None:
    pump = Medians()
    pump.run_to(1)
    victim, *rest = pump.group(1, 2)
    pump.kill(victim)
    pump.run_to(2)
    assert len(pump.bases(1)) == 1
    assert {pump.nodes[who].rounds[1].outcome for who in rest} == {Outcome.LATE}
    other = pump.nodes[pump.group(1, 0)[0]]
    names = ", ".join(pump.plan(0).names[who] for who in (victim, *rest))
    assert notes(other) == [
        "round 2: 4 of 5 groups announced an average in time; the median is over these; missing: " + names
    ]
    assert other.rounds[1].outcome == Outcome.FULL
    assert other.rounds[1].seconds < 4, "nobody waits for a group that cannot sum"


@pytest.mark.long_except("Proof")
@pytest.mark.parametrize("lost", [Want, Proof, Chunk])
def test_what_gets_lost_is_asked_for_again(lost: type) -> None:
    pump = Medians()
    gone: list[Message] = []

    def drop(sender: int, receiver: int, message: Message) -> bool:
        is_announced = getattr(message, "part", Part.ANNOUNCED) is Part.ANNOUNCED
        if isinstance(message, lost) and is_announced and len(gone) < 12:
            gone.append(message)
            return True
        return False

    pump.drop = drop
    pump.run_to(1)
    assert len(gone) == 12
    assert len(pump.bases(0)) == 1
    assert not any(notes(node) for node in pump.nodes.values())


class FalseParts(Medians):
    """One member sends other groups false parts of its group's average."""

    masked = True

    def transmit(self, sender: int, receiver: int, message: Message, payload: Vector | None) -> None:
        if sender == 7 and isinstance(message, Chunk) and message.part is Part.ANNOUNCED and payload is not None:
            payload = payload.copy()
            payload[-1] ^= 1
        super().transmit(sender, receiver, message, payload)


def test_a_false_part_costs_its_sender_the_link_and_the_others_nothing() -> None:
    pump = FalseParts()
    honest = [node for place, node in pump.nodes.items() if place != 7]
    pump.run(until=lambda: all(node.machine.round == 1 for node in honest))
    assert {peer for node in honest for peer in node.banned} == {pump.roster[7]}
    assert len({node.adopted[Round(0)].tobytes() for node in honest}) == 1
    assert not any(notes(node) for node in honest)


def test_members_that_count_different_groups_agree_again_after_the_next_round() -> None:
    pump = Medians()
    hidden = pump.group(0, 0)

    def drop(sender: int, receiver: int, message: Message) -> bool:
        is_answer = isinstance(message, Proof) and message.round == 0
        return is_answer and sender in hidden and receiver not in hidden and receiver % 2 == 0

    pump.drop = drop
    pump.run_to(2)
    assert len(pump.bases(0)) == 2
    assert len(pump.bases(1)) == 1
    assert pump.now < 10, "nobody waits for long if most have gone on"


@pytest.mark.long
def test_without_enough_groups_a_model_stays_and_no_update_is_sent_again() -> None:
    pump = Medians()
    pump.drop = lambda sender, receiver, message: isinstance(message, Proof) and message.round == 0
    pump.run_to(2)
    for node in pump.nodes.values():
        assert [record.outcome for record in node.rounds[:2]] == [Outcome.VOID, Outcome.FULL]
        assert not node.adopted[Round(0)].any()
        assert "too few for a median, so the model stays as it was" in notes(node)[0]
    assert np.allclose(pump.nodes[0].adopted[Round(1)], np.median(pump.averages(1, pump.initial), axis=0), rtol=1e-4)


@pytest.mark.long
def test_a_member_that_returns_adopts_a_median_and_no_single_group_s_average() -> None:
    pump = Medians()
    pump.run_to(1)
    for other in range(1, 15):
        pump.part(0, other)
    pump.run(until=lambda: pump.nodes[1].machine.round >= 4)
    for other in range(1, 15):
        pump.join(0, other)
    node = pump.nodes[0]
    pump.run(until=lambda: any("caught up with the median" in text for text in notes(node)))
    caught = node.machine.round - 1
    assert caught >= 3
    # It kept the steps that it made before it was cut off.
    assert np.allclose(node.asked[-1].vector, pump.step(0, Round(0), pump.nodes[1].adopted[Round(caught)]))


@pytest.mark.long
def test_a_member_that_returns_after_training_adopts_no_single_group_s_average() -> None:
    """The others have no last average yet, so the newest that each can prove is its group's."""
    pump = Medians(rounds=2)
    pump.drop = lambda sender, receiver, message: isinstance(message, StatementMessage) and message.round in (2, 3)
    pump.run_to(1)
    pump.kill(0)
    pump.run_to(3)
    pump.restart(0, pump.nodes[0].resume())
    pump.run()
    assert not any("that round 2 released" in text for text in notes(pump.nodes[0]))
    assert len({node.model.tobytes() for node in pump.nodes.values()}) == 1


def test_honest_medians_are_within_the_total_bound() -> None:
    """Whatever single vectors of norm 1 the groups add, and whichever groups count."""
    draw, size = np.random.default_rng(2), 6
    total_bound = TotalBound(np.zeros(size, np.float32), 1.0, 40, 20 / 3, has_median=True)
    for _ in range(30):
        bases = np.zeros((5, size))
        for number in range(40):
            steps = np.abs(draw.normal(size=(5, size)) ** 3)
            averages = bases[draw.integers(5, size=5)] + steps / np.linalg.norm(steps, axis=1, keepdims=True)
            counted = [draw.choice(5, draw.integers(3, 6), replace=False) for _ in range(5)]
            bases = np.stack([np.median(averages[chosen], axis=0) for chosen in counted])
            assert np.linalg.norm(bases, axis=1).max() <= total_bound.radius(Round(number))


def test_a_member_that_did_not_send_its_average_is_no_source_again_by_repeating_its_proof() -> None:
    pump = Medians()
    pump.run_to(1)
    machine = pump.nodes[0].machine
    median = GroupMedian(pump.plan(0), machine._state.members, machine._state.keyring, None)
    median.begin(Round(0), None, 0.0, 1.0, is_late=False)
    peer = median.advance(0.0)[0].peer
    liar = pump.plan(0).roster.index(peer)
    proof = Proof(pump.plan(0).charter, Round(0), pump.nodes[liar].machine._inbox.past.get(Round(0)).output.proof())

    def is_asked_for_chunks(now: float) -> bool:
        median.fetcher.on_proof(liar, proof)
        return any(each.peer == peer and any(each.message.session) for each in median.advance(now))

    assert is_asked_for_chunks(0.1)
    median.advance(1.2)
    assert not is_asked_for_chunks(1.3)


@pytest.mark.long_except("True")
@pytest.mark.parametrize("others_have_it", [True, False])
def test_a_member_that_proves_late_and_sends_nothing_gives_the_others_their_time_back_once(
    others_have_it: bool,
) -> None:
    pump = Medians()
    pump.run_to(2)
    plan, machine = pump.plan(0), pump.nodes[0].machine
    median = GroupMedian(plan, machine._state.members, machine._state.keyring, None)
    median.begin(Round(0), None, 0.0, 1.0, is_late=False)
    group = next(each for each in median.fetcher.groups if 0 not in each.members)
    liar = group.members[0]
    proof = Proof(plan.charter, Round(0), pump.nodes[liar].machine._inbox.past.get(Round(0)).output.proof())
    for other in median.fetcher.groups:
        other.requested = 0 if other is group else plan.parameters
    median.advance(0.0)
    for now in np.arange(1.5, 8.0, 0.25):
        median.fetcher.on_proof(liar, proof)
        for who in group.search._owing - {liar} if now > 2.5 else ():
            median.fetcher.on_proof(who, proof if others_have_it else replace(proof, statements=()))
        if group.transfer is not None and group.transfer.source != liar:
            break
        median.advance(now)
    assert group.counts == others_have_it


def test_a_group_has_the_weight_of_its_first_chunk_whichever_comes_first() -> None:
    """A liar can put another weight into each chunk. Members with different weights would get different means."""
    pump = Medians()
    pump.run_to(1)
    plan, machine = pump.plan(0), pump.nodes[0].machine
    median = GroupMedian(plan, machine._state.members, machine._state.keyring, None)
    median.begin(Round(0), None, 0.0, 1.0, is_late=False)
    source = plan.roster.index(median.advance(0.0)[0].peer)
    session = pump.nodes[source].machine._inbox.past.get(Round(0))
    median.fetcher.on_proof(source, Proof(plan.charter, Round(0), session.output.proof()))
    median.advance(0.1)
    for number in (1, 0, 2):
        result = session.output.results()[number]
        chunk = Chunk(plan.charter, Round(0), session.id, Part.ANNOUNCED, number, result.nbytes)
        (opening,) = median.fetcher.received(source, chunk, bytearray(result.tobytes()), 0.2)
        median.computed(opening.key, replace(opening.work(), weight=10 + number))
    assert median.fetcher.group_of[source].weight == 10


class Offering(Medians):
    """Member 1 proves its groups' averages. It offers their first part again and again, and sends none."""

    def transmit(self, sender: int, receiver: int, message: Message, payload: Vector | None) -> None:
        if sender != 1 or not isinstance(message, Chunk) or message.part is not Part.ANNOUNCED:
            super().transmit(sender, receiver, message, payload)
        elif message.chunk == 0:
            happened(Offering)
            offer, node = BulkOffered(self.peers[sender], message), self.nodes[receiver]
            for seconds in np.arange(0.0, 60.0, 0.5):
                heapq.heappush(self.later, (self.now + seconds, next(self.numbers), receiver, node, offer))


@pytest.mark.long
def test_a_member_that_offers_a_part_again_and_again_gets_the_time_for_it_once() -> None:
    expect(Offering)
    pump = Offering()
    pump.run(until=lambda: pump.now > 10)
    for node in pump.nodes.values():
        assert [record.outcome for record in node.rounds[:2]] == [Outcome.FULL] * 2
    assert len(pump.bases(1)) == 1


class Masked(Medians):
    masked = True


@pytest.mark.long
def test_a_member_that_holds_up_its_group_costs_time_and_no_median() -> None:
    """Its late `Ready` makes the stages of its group long. Then it keeps its mask on the sum."""
    pump, ready_at = Masked(), dict[int, float]()

    def is_withheld(sender: int, receiver: int, message: Message) -> bool:
        if sender == 1 and says(message, Ready):
            return pump.now < ready_at.setdefault(message.round, pump.now) + 3
        return sender == 1 and (says(message, Reveal) or says(message, ReturnedShares))

    chain(pump, is_withheld)
    pump.run_to(3)
    for number in range(3):
        held = next(group for group in pump.plan(0).groups(Round(number)) if 1 in group)
        for who in set(pump.nodes) - {1}:
            record = pump.nodes[who].rounds[number]
            assert (record.round, record.outcome) == (number, Outcome.LATE if who in held else Outcome.FULL)
            assert record.seconds > 20, "or nobody was held up"
        assert len(pump.bases(number)) == 1


def test_a_minority_whose_groups_cannot_sum_does_not_hurry_ahead() -> None:
    pump = Masked(rounds=40)
    for who in range(5, 15):
        pump.kill(who)
    pump.run(until=lambda: pump.nodes[0].machine.round >= 8)
    skipped = [each.seconds for each in pump.nodes[0].rounds if each.outcome == Outcome.SKIP]
    assert skipped
    assert min(skipped) >= pump.charter.deadlines.round
