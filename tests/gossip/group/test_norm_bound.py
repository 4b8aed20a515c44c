"""No average moves a model by more than a few honest steps, and who spoils sums again and again pauses."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.ids import Round
from p2pfl.core.machine import Computed
from p2pfl.core.trace import Note, PeerFinished, RoundEnded
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.crypto.suite import suite
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.model_state import ModelState
from p2pfl.gossip.group.suspension import CommonCause
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.overlay.machine import PeerMachine
from p2pfl.gossip.overlay.own_model import Bounds as OverlayBounds
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.simulation.case_plans import plans_of
from p2pfl.simulation.faults import Lie, Schedule
from p2pfl.simulation.standard import Case, standard_network
from tests.pump import GroupPump, OverlayPump, charter_for


def run(*lies, **settings):
    case = Case(1, "none", Schedule(lies), 4, 4, 14, clip_norm=1.0, release="0.3.0")
    network = standard_network(replace(case, **settings))
    network.run(1000)
    return [peer for peer in network.peers if not peer.lying]


def events(peer, kind):
    return [event for _, event in peer.events if isinstance(event, kind)]


@pytest.mark.long
@pytest.mark.parametrize(
    "settings",
    [{}, {"masked": False}, {"topology": "complete"}],
    ids=str,
)
def test_a_late_lie_moves_the_model_by_four_steps(settings, monkeypatch):
    """By then, the bound for the whole run allows for far more. No average counts as far here."""
    monkeypatch.setattr("p2pfl.gossip.norm_bound.FAR", np.inf)
    for peer in run(Lie(8.5, 1, "clip"), rounds=10, clip_norm=4.0, **settings):
        models = np.stack([model for round, model in peer.adopted if round < 10])
        longest = np.linalg.norm(np.diff(models, axis=0), axis=1).max()
        assert longest == pytest.approx(4 * 4.0, rel=0.01)


@pytest.mark.long
@pytest.mark.parametrize("settings", [{"peers": 8, "rounds": 6}, {"peers": 9, "topology": "torus"}], ids=str)
def test_averages_of_honest_members_with_other_bases_stay_as_they_are(settings):
    assert not [note for peer in run(**settings) for note in events(peer, Note)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("lie", "settings"),
    [("clip", {}), ("clip", {"peers": 8}), ("clip", {"bits": 16, "clip_norm": 0.1}), ("obstruct", {})],
    ids=str,
)
def test_who_spoils_every_sum_is_named_and_is_suspended(lie, settings):
    honest = run(Lie(0.0, 1, lie), rounds=22, **settings)
    named = {note.text.split()[3] for peer in honest for note in events(peer, Note) if "was in all sums" in note.text}
    assert named == {"m1"}
    with_it = {each.round for peer in honest for each in events(peer, RoundEnded) if "m1" in each.heard}
    assert len(with_it & set(range(12, 22))) <= 3
    assert len({peer.adopted[-1][1].tobytes() for peer in honest}) == 1


def test_a_liar_that_hides_behind_another_member_hardly_meets_it_again():
    plan, cause, paused, named = plans_of(Case(1, peers=4, release="0.3.0"))[0][0], CommonCause(), [], []
    for round in range(300):
        terms = plan.terms(Round(round))
        paused += (resting := cause.suspended(terms))
        survivors = set(range(4)).difference(resting)
        named += (cause.note(terms, survivors, is_spoiled={1, 2} <= survivors) or ())[:1]
    assert set(map(tuple, named)) == {(1, 2)}
    assert paused.count(1) + paused.count(2) > 290
    assert 120 < paused.count(2) < 180


def bounds(limit, **settings):
    pump = GroupPump(4, rounds=20)
    return Bounds(replace(pump.plan(0), norm_bound=limit, **settings), ZEROS, None, WEIGHT_ONE)


ZEROS, FAR = np.zeros(10, np.float32), np.full(10, 1000, np.float32)


@pytest.mark.parametrize(("away", "moved"), [(3, 3), (15, 4), (17, 0.25), (1e6, 0.25)])
def test_a_far_average_moves_the_model_by_a_quarter_of_a_step(away, moved):
    adopted, _ = bounds(NormBound(1.0, 10)).step(ZEROS + away / 10**0.5, Round(0), ModelState(ZEROS))
    assert np.linalg.norm(adopted) == pytest.approx(moved, rel=1e-3)


@pytest.mark.parametrize(("round", "false"), [(0, 0.25 / 3), (4, 0)], ids=["training", "settling"])
def test_beside_a_far_neighbor_the_honest_one_still_counts(round, false):
    charter = charter_for(5, 2, rounds=4)
    plan = replace(Plan.for_peer(charter, charter.roster()[0]), norm_bound=NormBound(1.0, 2))
    sent = dict(zip(plan.weights, np.float32([[3, 0], [0, 1000]]), strict=True))
    adopted = OverlayBounds(plan, ZEROS[:2]).adopted(ZEROS[:2], sent, plan.weights, Round(round))
    assert adopted.vector == pytest.approx([1, false], rel=1e-3)


def test_first_statistics_are_adopted_whole_or_not_at_all():
    limited, possible = bounds(NormBound(0.01, 10, has_table_statistics=True)), np.ones(10, np.float32)
    assert limited.step(FAR, Round(0), ModelState(ZEROS))[0] is ZEROS
    assert limited.step(possible, Round(1), ModelState(ZEROS, released=Round(0)))[0] is possible
    assert 0.98 < limited.step(ZEROS, Round(2), ModelState(possible, released=Round(1)))[0].min() < 1
    assert limited.step(FAR, Round(3), ModelState(possible, released=Round(2)))[0] is possible


def test_losses_behind_the_model_are_adopted_as_they_are():
    adopted, distance = bounds(NormBound(1.0, 4)).step(FAR, Round(1), ModelState(ZEROS, released=Round(0)))
    assert adopted == pytest.approx([2 / 16] * 4 + [1000] * 6, rel=1e-3)
    assert distance == 500


def test_missed_rounds_count_once_even_if_chunks_are_lost_afterwards():
    limited, before = bounds(NormBound(1.0, 10)), ModelState(ZEROS, released=Round(2))
    steps = [np.linalg.norm(limited.step(FAR, Round(round), before)[0]) for round in (7, 8)]
    assert steps == pytest.approx([20 / 16, 4 / 16], rel=1e-3)


@pytest.mark.parametrize("lies", [0, 0.008, 1000])
def test_after_training_a_stubborn_neighbor_draws_nobody_far(lies):
    charter = charter_for(5, 10, rounds=4, settle_rounds=60)
    roster = charter.roster()

    class Stubborn(PeerMachine):
        def handle(self, input, now):
            if isinstance(input, Computed) and self._state.is_settling:
                input = replace(input, result=replace(input.result, vector=lies * FAR))
            return super().handle(input, now)

    class Limited(OverlayPump):
        def build(self, peer, known):
            plan = replace(self.plans[peer], norm_bound=NormBound(1.0, 10))
            return (Stubborn if lies and peer == roster[0] else PeerMachine)(plan, ZEROS, known)

    pump = Limited(charter, ZEROS, lambda peer, _, vector: vector + np.float32(0.15 * (roster.index(peer) - 2)))
    pump.start()
    pump.run()
    gap = 1 - (1 + 2 * np.cos(2 * np.pi / 5)) / 3
    for node in list(pump.nodes.values())[1:]:
        assert np.linalg.norm(node.model - node.adopted[Round(3)]) <= 4 / gap
        assert next(event for event in node.events if isinstance(event, PeerFinished)).agreed != bool(lies)


def test_false_ranges_of_changes_are_adopted_only_as_far_as_they_return_quickly():
    plan = replace(GroupPump(4).plan(0), norm_bound=NormBound(1.0, 7))
    limited = Bounds(plan, ZEROS, MaskTerms(suite("aes"), 32, 64.0, bytes, 1.0, ranges=3), WEIGHT_ONE)
    adopted, _ = limited.step(np.array([0] * 7 + [16, -16, -0.25], np.float32), Round(0), ModelState(ZEROS))
    assert (32 * adopted[7:]).tolist() == [3, -31, -8]


@pytest.mark.parametrize("draws_parts", [False, True])
def test_a_part_moves_by_the_steps_of_a_cycle_and_what_is_behind_the_model_stays(draws_parts):
    limited = bounds(NormBound(1.0, 8), parts=4, draws_parts=draws_parts, tail_length=2)
    adopted, _ = limited.step(FAR[:4], Round(5), ModelState(ZEROS, released=Round(4)))
    assert np.linalg.norm(adopted[:2]) == pytest.approx(4 * 4 / 16, rel=1e-3)
    assert adopted[2:].tolist() == [1000, 1000]


@pytest.mark.parametrize(("draws_parts", "rounds"), [(False, 2), (True, 3)])
def test_missed_rounds_count_until_every_part_had_its_turn(draws_parts, rounds):
    limited, before = bounds(NormBound(1.0, 10), parts=2, draws_parts=draws_parts), ModelState(ZEROS, released=Round(1))
    steps = [np.linalg.norm(limited.step(FAR[:5], Round(round), before)[0]) for round in range(11, 16)]
    assert steps == pytest.approx([4 * 11 / 16] * rounds + [4 * 2 / 16] * (5 - rounds), rel=1e-3)
