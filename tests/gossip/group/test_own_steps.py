"""Without `training.clip_norm`, a peer's own steps give its norm bound."""

import numpy as np
import pytest

from p2pfl.core.ids import Round
from p2pfl.core.machine import Trained
from p2pfl.core.upload_log import Checkpoint
from p2pfl.demo import terms as demo_terms
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.own_steps import OwnSteps
from p2pfl.gossip.vectors import rough_distance, squared_distance
from tests.gossip.group.demo_peers import Demo

ZERO = np.zeros(1, np.float32)


@pytest.mark.long
def test_values_at_the_clip_do_not_spoil_the_model_of_a_default_charter(tmp_path):
    limited = Demo(tmp_path / "limited", 0, peers=4, rounds=40)
    assert limited.charter.training.clip_norm == 0
    assert limited.metrics()["accuracy"] > 0.75
    assert any("peer-1 was in all sums" in note for note in limited.notes())
    assert Demo(tmp_path / "free", 0, peers=4, rounds=5, is_limited=False).metrics()["loss"] > 100


@pytest.mark.long
@pytest.mark.parametrize(
    "settings",
    [{}, {"topology": "ring", "masks": False}, {"topology": "hypercube"}, {"peers": 4, "task": "tabular"}],
    ids=str,
)
def test_honest_averages_stay_as_they_are(tmp_path, settings):
    assert not Demo(tmp_path / "run", rounds=6, **settings).notes()


@pytest.mark.long_except("{'topology': 'ring', 'masks': False}")
@pytest.mark.parametrize("settings", [{"topology": "ring", "masks": False}, {"topology": "hypercube"}], ids=str)
def test_fixed_graphs_have_the_limit_too(tmp_path, settings):
    node = Demo(tmp_path / "run", 0, rounds=4, **settings).nodes[0]
    assert np.abs(node.adopted[Round(3)]).max() < 3


@pytest.mark.long
def test_a_far_neighbor_does_not_spoil_the_model_while_it_settles(tmp_path):
    assert Demo(tmp_path / "run", 25, rounds=30, topology="ring", masks=False).metrics()["accuracy"] > 0.75


def test_the_steps_that_an_algorithm_averages_are_limited_too(tmp_path, monkeypatch):
    usual = demo_terms._training
    monkeypatch.setattr(demo_terms, "_training", lambda settings: usual(settings) | {"algorithm": "k-gt"})
    assert np.abs(Demo(tmp_path / "run", 0, peers=4, rounds=1).nodes[0].adopted[Round(0)]).max() < 1


@pytest.mark.sampled
@pytest.mark.long
@pytest.mark.parametrize("lies_from", [np.inf, 2])
@pytest.mark.parametrize(
    "settings", [{}, {"masks": False}, {"bits": 16}, {"bits": 8}, {"parts": 2}, {"task": "tabular"}], ids=str
)
def test_the_bound_that_saves_measuring_an_average_is_never_too_low(tmp_path, monkeypatch, settings, lies_from):
    step, bounded = Bounds.step, []

    def compared(self, average, round, before, at_most=np.inf):
        if at_most < np.inf:
            part = self._plan.part(round)
            values = part.count_below(self._plan.norm_bound.values)
            assert rough_distance(average[:values], part.of(before.base)[:values]) <= 1.001 * at_most
            bounded.append(round)
        return step(self, average, round, before, at_most)

    monkeypatch.setattr(Bounds, "step", compared)
    monkeypatch.setattr("p2pfl.demo.run.with_exact_words", lambda averaging, *_: averaging)  # as in a stored charter
    Demo(tmp_path / "run", lies_from, peers=4, rounds=4, **settings)
    assert {1, 2} <= set(bounded)


def limits(steps, *lengths, made=10, **more):
    found = []
    for length in lengths:
        steps.note(Trained(Round(0), np.float32([length]), 0.0, made), ZERO, **more)
        found.append(steps.bound and steps.bound.step)
    return found


def measuring(initial=ZERO):
    return OwnSteps(NormBound(0.0, 1, local_steps=10), initial)


def test_the_limit_follows_the_longest_update_in_powers_of_two():
    assert limits(measuring(), 0, 0.001, 3, 0.1, 3.9) == [None, 2**-8, 8, 8, 8]


def test_a_damaged_model_widens_the_limit_only_slowly():
    steps = measuring()
    limits(steps, 1)
    steps.note_average(0.3)
    assert limits(steps, *[1000] * 4) == [4, 4, 4, 8]


def test_slow_members_and_members_that_hardly_move_leave_room_for_the_others():
    assert limits(measuring(), 1, made=1) == [32]
    assert limits(measuring(np.float32([64])), 1e-9) == [1]


def test_a_table_s_statistics_do_not_widen_the_limit_for_good():
    steps = measuring()
    assert limits(steps, 8, has_statistics=True) + limits(steps, 0.5) == [16, 1]


def test_a_peer_has_a_limit_right_after_a_restart():
    steps = measuring()
    steps.resume(ZERO, Checkpoint(Round(100), np.float32([20]), None))
    assert steps.bound.step == 4


def test_a_model_that_was_led_far_away_does_not_widen_the_limit_after_a_restart():
    steps = measuring()
    steps.resume(ZERO, Checkpoint(Round(25), np.float32([200]), None))
    assert limits(steps, 0, made=0) == [128], "without steps the estimate stays"
    assert limits(steps, 1, 1000) == [2, 4]


def test_after_a_restart_the_way_back_to_the_best_average_counts_up_to_the_estimate_and_until_the_next_steps():
    steps = measuring()
    steps.resume(ZERO, Checkpoint(Round(25), np.float32([200]), None))
    assert limits(steps, 1) == [2]
    assert limits(steps, 30, 0, 1000, made=0) == [64, 64, 128]
    assert limits(steps, 1) == [4]


@pytest.mark.parametrize("scale", [0, 1e-25, 1, 1e25])
def test_the_rough_distance_has_three_digits_at_any_scale(scale):
    left, right = (scale * np.random.default_rng(0).normal(size=(2, 150_000))).astype(np.float32)
    assert rough_distance(left, right) == pytest.approx(squared_distance(left, right) ** 0.5, rel=1e-3, abs=0)


def test_a_small_member_has_room_for_large_ones_only_in_its_first_rounds():
    steps = OwnSteps(NormBound(0.0, 1, local_steps=2, steps_max=20), ZERO)
    bounds = []
    for round in range(11):
        steps.note(Trained(Round(round), ZERO + 1, None, 2), ZERO)
        bounds.append(steps.bound.step)
    assert bounds == [32, 16, 8, 8, 4, 4, 4, 4, 4, 2, 2]
