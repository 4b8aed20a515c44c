"""A false update moves an average by no more than honest members could, and ends nobody's run."""

import random
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Vector
from p2pfl.core.privacy import Noise
from p2pfl.core.trace import Note, PeerFinished
from p2pfl.core.upload_log import Resume
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.crypto.suite import suite
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.overlay.machine import PeerMachine
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.total_bound import TotalBound
from tests.pump import GroupPump, OverlayPump, charter_for

LONGEST = 8 * float(np.linalg.norm(np.arange(1, 11)))
"""The norm of the largest step that a pump of 8 members makes."""


class Bounded(GroupPump):
    """Members whose steps are limited. One may contribute something else."""

    limit = LONGEST
    liar, lie = -1, 0.0

    def plan(self, place: int) -> GroupPlan:
        return replace(super().plan(place), max_step=self.limit)

    def step(self, place: int, round: Round, vector: Vector) -> Vector:
        honest = super().step(place, round, vector)
        return np.full_like(honest, self.lie) if place == self.liar and round == 2 else honest


def test_honest_averages_are_within_the_total_bound_however_late_members_are() -> None:
    """All steps have full length and one direction, which is the worst case."""
    draw = random.Random(1)
    for case in range(300):
        members, least = draw.randint(3, 12), draw.choice([3, 3, 4, 5])
        least = min(least, members)
        total_bound = TotalBound(np.zeros(1, np.float32), 1.0, 30, members / least)
        bases, updates = [0.0] * members, [0.0] * members
        patience = draw.random()
        for number in range(40):
            for who in range(members):
                updates[who] += number < 30
            order = draw.sample(range(members), members)
            size = draw.randint(least, members)
            for begin in range(0, members, size):
                group = order[begin : begin + size]
                if len(group) < least:
                    continue
                # Those with the most steps behind them come together: nothing can lead farther.
                late = sorted(group, key=lambda who: updates[who] * (case % 2), reverse=True)
                survivors = late[: draw.randint(least, len(group))]
                average = sum(bases[who] + updates[who] for who in survivors) / len(survivors)
                assert average <= total_bound.radius(Round(number))
                for who in group:
                    updates[who] = 0.0 if who in survivors else updates[who]
                    bases[who] = average if draw.random() < patience or who in survivors[:1] else bases[who]


def test_in_the_first_round_the_bound_is_one_step() -> None:
    total_bound = TotalBound(np.zeros(4, np.float32), 0.5, 10, 8 / 3)
    assert total_bound.radius(Round(0)) == pytest.approx(0.5, rel=1e-4)
    assert total_bound.radius(Round(9)) == pytest.approx(10 * 0.5 * 8 / 3, rel=1e-3)
    assert total_bound.radius(Round(12)) == pytest.approx(total_bound.radius(Round(9)), rel=1e-3), (
        "nobody trains any more"
    )


@pytest.mark.long
@pytest.mark.parametrize("masked", [False, True], ids=["plain", "masked"])
def test_a_lie_moves_all_members_to_the_same_model_within_the_total_bound(masked: bool) -> None:
    pump = type("Lied", (Bounded,), {"masked": masked, "liar": 3, "lie": 60_000.0})(8, rounds=4, group_size=8)
    pump.start()
    # One member missed the round before, and has another base.
    pump.run(until=lambda: pump.nodes[0].machine.round == 1)
    for other in range(1, 8):
        pump.part(0, other)
    pump.run(until=lambda: pump.nodes[1].machine.round == 2)
    for other in range(1, 8):
        pump.join(0, other)
    pump.run()
    radius = TotalBound(pump.initial, LONGEST, 4, 8 / 3).radius(Round(2))
    for node in pump.nodes.values():
        assert np.linalg.norm(node.adopted[Round(2)]) <= 1.01 * radius < 60_000 / 8
        assert np.array_equal(node.model, pump.nodes[1].model)
        notes = [event.text for event in node.events if isinstance(event, Note)]
        assert any("a member contributed a false update" in note for note in notes)
        assert next(event for event in node.events if isinstance(event, PeerFinished)).outcome == "done"


@pytest.mark.long
@pytest.mark.parametrize("change_clip", [None, 2.0**10], ids=["models", "changes"])
def test_the_bound_changes_no_bit_of_an_honest_run(change_clip: float | None) -> None:
    adopted = []
    for limit in (0.0, LONGEST):
        pump = type("Honest", (Bounded,), {"masked": True, "limit": limit, "change_clip": change_clip})(8, rounds=6)
        pump.start()
        pump.run(until=lambda pump=pump: pump.nodes[0].machine.round >= 2)
        for other in range(1, 8):
            pump.part(0, other)
        pump.run(until=lambda pump=pump: pump.nodes[1].machine.round >= 4)
        for other in range(1, 8):
            pump.join(0, other)
        pump.run()
        adopted.append(
            {(place, at): vector.tobytes() for place, node in pump.nodes.items() for at, vector in node.adopted.items()}
        )
    assert adopted[0] == adopted[1]


class AtTheClip(GroupPump):
    """Sums have a small range. From its edge, where a liar leads the model, honest steps lead beyond."""

    masked = True

    def masks(self, place: int) -> MaskTerms | None:
        known = super().masks(place)
        return None if known is None else replace(known, clip=500.0)

    def step(self, place: int, round: Round, vector: Vector) -> Vector:
        return np.full_like(vector, 499.0) if place == 3 else super().step(place, round, vector)


@pytest.mark.long
def test_a_lie_at_the_clip_ends_nobody_s_run() -> None:
    pump = AtTheClip(4, rounds=25)
    pump.start()
    pump.run()
    for place in (0, 1, 2):
        node = pump.nodes[place]
        assert next(event for event in node.events if isinstance(event, PeerFinished)).outcome == "done"
        assert {record.outcome for record in node.rounds} == {Outcome.FULL}
        assert np.abs(node.model).max() <= 500
    assert max(record.clipped for record in pump.nodes[2].rounds) > 0
    notes = [event.text for event in pump.nodes[2].events if isinstance(event, Note)]
    assert [note for note in notes if "were beyond averaging.clip, and were cut off" in note] == notes[:1]


class Neighbors(OverlayPump):
    """Peers on a ring. The steps have a norm of 14 * sqrt(10) at most."""

    limit = 0.0

    def build(self, peer: PeerId, known: Resume | None) -> PeerMachine:
        self.plans[peer] = replace(self.plans[peer], max_step=self.limit)
        return super().build(peer, known)


@pytest.mark.parametrize("lie", [0.0, 1e20])
def test_without_masks_neighbors_on_a_graph_keep_within_the_total_bound_too(lie: float) -> None:
    charter = charter_for(5, 10, rounds=4, settle_rounds=3)
    roster = charter.roster()

    def step(peer: PeerId, round: Round, vector: Vector) -> Vector:
        return np.full_like(vector, lie) if lie and peer == roster[0] else vector + np.float32(10 + roster.index(peer))

    adopted = []
    for limit in (0.0, 50.0):
        pump = type("Limited", (Neighbors,), {"limit": limit})(charter, np.zeros(10, np.float32), step)
        pump.start()
        pump.run()
        adopted.append([node.adopted[Round(3)] for node in pump.nodes.values()])
    if lie:
        assert max(np.abs(each).max() for each in adopted[0]) > 1e15
        assert max(np.linalg.norm(each) for each in adopted[1]) <= 4 * 50 * 1.01
    else:
        assert np.array_equal(adopted[0], adopted[1])


def test_with_noise_the_average_is_kept_within_the_range_that_the_next_sum_has() -> None:
    pump = GroupPump(4, parameters=1000)
    noisy = MaskTerms(suite("aes"), 32, 64.0, random.Random(1).randbytes, noise=Noise(1.0, 1.0, 2))
    bounds = Bounds(pump.plan(0), pump.initial, noisy, WEIGHT_ONE)
    beyond = np.full(1000, 64.5, np.float32)
    assert np.abs(bounds.within_common_limits(beyond, Round(3))).max() <= 64
    few = np.zeros(1000, np.float32)
    few[0] = 65
    assert bounds.within_common_limits(few, Round(3)) is few
