"""Spectral extrapolation: its rule, and members that run it through absences, restarts and false averages."""

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.core.algorithm_traits import traits_of
from p2pfl.core.machine import Trained
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.own_steps import OwnSteps
from p2pfl.learning.algorithms import ExactDiffusion, PartialSharing, Spectral, SpectralDiffusion
from p2pfl.learning.algorithms.extrapolation import extrapolate
from p2pfl.learning.steps.local_steps import LocalSteps, Stepped
from p2pfl.learning.tensors.tensor_codec import Encoding, decode
from p2pfl.learning.trainers.algorithm_trainer import AlgorithmRounds
from p2pfl.learning.trainers.rounds import RoundTerms
from p2pfl.node.jobs.training.update_watch import UpdateWatch
from p2pfl.trial.results import Result, clip_margin

ROUNDS = 10
INITIAL = np.random.default_rng(99).normal(size=4 * 64).astype(np.float32)


def drawn(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def move_of(weights, update, gain):
    moved = weights.clone()
    extrapolate(moved, weights - update, gain)
    return moved - weights


@pytest.mark.parametrize("shape", [(6, 40), (40, 6), (100, 300), (300, 10, 10)])
def test_weak_directions_are_lengthened_as_by_a_full_svd(shape):
    left, _, right = torch.linalg.svd(drawn(*shape).flatten(1), full_matrices=False)
    ratios = 0.7 ** torch.arange(len(right))
    update, longer = (0.1 * (left * values @ right).view(shape) for values in (ratios, 1 - (1 - ratios) ** 8))
    generator = torch.get_rng_state()
    move = move_of(drawn(*shape, seed=1), update, 8)
    assert (update + move - longer).norm() < 0.02 * longer.norm()
    assert torch.equal(generator, torch.get_rng_state())


def test_the_move_keeps_to_its_length_the_range_and_frozen_and_pruned_weights():
    weights, update = drawn(50, 50).clamp(-1, 1), 1e-3 * (1 + drawn(50, 50, seed=1))
    update[0, :10] = 6e-8  # frozen, apart from the rounding of a sum
    weights[1, :10] = 0
    move = move_of(weights, update, 1000)
    assert 3 < move.norm() / update.norm() <= 4
    assert (weights + move).abs().max() <= 1
    assert not move[:2, :10].any()


@pytest.mark.parametrize("scale", [0, 1e30, torch.nan])
def test_an_empty_or_diverged_update_is_left_alone(scale):
    assert not move_of(drawn(5, 5), scale * drawn(5, 5, seed=1), 8).any()


class Member(LocalSteps):
    """Its steps lead toward a model of its own, which has four matrices."""

    def __init__(self, algorithm, seed=0, clip_norm=0.0, limit=np.inf):
        model = nn.ModuleDict({name: nn.Linear(8, 8, bias=False) for name in ("body", "ema", "head")})
        model["head"].register_buffer("table", torch.zeros(8, 8))
        super().__init__(model)
        self.target, self.limit = drawn(len(INITIAL), seed=seed).numpy(), limit
        self.arguments = (algorithm, self, clip_norm, np.zeros(0, np.int64))
        self.boot()

    def boot(self, join_round=None):
        self.rounds = AlgorithmRounds(*self.arguments, has_alarm=False, join_round=join_round, rounds=ROUNDS)
        self.first = self.rounds.begin(INITIAL)

    def restart(self):
        stored = Encoding(self.rounds.state(), "state", self.rounds.constants())()
        self.boot()
        self.rounds.restore(decode(stored))

    def run(self, start, round, goes_on, steer):
        self.start = start.copy()
        self.end = (start + 0.05 * (self.target - start)).clip(-self.limit, self.limit)
        return Stepped(self.end.copy(), 0.0, 1)

    evaluate = state = restore = None

    def train(self, vector, round, members=4):
        return self.rounds.train(vector, RoundTerms(round, 1, lambda: True, False, members, True), bool(members))


def play(members, away=()):
    """Yield each round with the average before it. The first member is `away` in some, and then fetches that."""
    average, summed = members[0].first, []
    for round in range(ROUNDS):
        present = members[1:] if round in away else members
        sent = [each.train(average, round, len(summed) if each in summed else 0).vector for each in present]
        yield round, average
        average, summed = np.mean(sent, 0), present


@pytest.mark.parametrize(("away", "ahead"), [((), [1, 2, 4, 5, 7]), ((3,), [1, 2, 7]), ((1, 2), [4, 5, 7])])
def test_a_member_starts_from_plain_averages_until_it_knows_the_common_start(away, ahead):
    first, second, _, _ = members = [Member(Spectral(), seed) for seed in range(4)]
    for round, average in play(members, away):
        assert np.array_equal(second.start, average) == (round in (0, 3, 6, 8, 9))
        assert round in away or np.array_equal(first.start, second.start if round in ahead else average)
        assert np.array_equal(second.rounds.model_after(average, mixed=True), average)
        first.restart()


def test_momentum_goes_on_in_plain_rounds_and_through_restarts():
    first, *_ = members = [Member(Spectral(beta=0.5), seed) for seed in range(4)]
    last = INITIAL
    for round, average in play(members):
        if round in (3, 9):
            start, new, old = (each[:192].reshape(3, -1).T for each in (first.start, average, last))
            np.testing.assert_allclose(start, (1.5 * new - 0.5 * old).clip(new.min(0), new.max(0)), atol=1e-6)
        last = average
        first.restart()


def test_momentum_keeps_clamped_weights_within_their_range():
    first, *_ = members = [Member(Spectral(beta=0.5), seed, limit=0.5) for seed in range(4)]
    for round, _ in play(members):
        assert round == 0 or np.abs(first.start).max() <= 0.5


def test_momentum_leaves_weights_alone_once_they_are_pruned_or_frozen():
    member = Member(Spectral(beta=0.5))
    average = member.train(member.train(INITIAL, 0).vector, 1).vector.copy()
    average[:10] = 0
    average[10:20] = member.start[10:20]
    member.train(average, 2)
    assert np.array_equal(member.start[:20], average[:20])


def test_only_shared_and_trained_tensors_are_extrapolated():
    member = Member(PartialSharing(Spectral(), ("head.weight",)))
    member.untrained = frozenset({"ema.weight"})
    sent, trained = member.train(member.first, 0).vector, member.end
    member.train(sent, 1)
    assert list((member.start != trained).reshape(4, -1).any(1)) == [True, False, False, False]


def test_personal_layers_keep_their_training_of_the_round_in_which_a_graph_joins():
    member = Member(PartialSharing(Spectral(), ("head.weight",)))
    member.boot(join_round=0)
    sent, trained = member.train(member.first, 0).vector, member.end
    member.train(sent, 1, members=0)
    assert np.array_equal(member.start, trained)


def test_a_checkpoint_has_one_copy_of_the_model():
    member = Member(Spectral())
    member.train(member.train(INITIAL, 0).vector, 1)
    state, *_ = member.rounds.state()["proposed"]
    assert sum(each.numel() for each in state.values() if torch.is_tensor(each)) == len(INITIAL) + 2


def test_a_snapshot_outlasts_later_rounds():
    member, momentum = Member(Spectral(beta=0.5)), torch.ones(3)
    sent = member.train(INITIAL, 0).vector
    snapshot = Encoding(member.rounds.state() | {"momentum": momentum}, "state", member.rounds.constants())
    before = snapshot()
    member.train(sent, 1)
    momentum.zero_()
    assert snapshot() == before


def test_clip_norm_bounds_the_update_and_the_outer_step_even_after_a_false_average():
    member = Member(Spectral(), clip_norm=0.1)
    false = member.train(INITIAL, 0).vector + drawn(len(INITIAL), seed=5).numpy()
    sent = member.train(false, 1).vector
    assert np.linalg.norm(member.start - false) == pytest.approx(0.4, rel=1e-3)
    assert np.linalg.norm(sent - member.start) == pytest.approx(0.1, rel=1e-3)
    assert member.rounds.layout.is_clipped


def test_a_false_average_does_not_widen_a_measured_bound_through_the_start():
    member, own = Member(Spectral()), OwnSteps(NormBound(0.0, len(INITIAL), local_steps=1), INITIAL)
    steps = []
    for round, base in enumerate((INITIAL, INITIAL + 0.5 * drawn(len(INITIAL), seed=5).numpy())):
        trained = member.train(base, round)
        own.note(Trained(round, trained.vector, 0.0, reach=trained.reach), base)
        steps.append(own.bound.step)
    assert steps[0] == steps[1]


def test_the_outer_step_does_not_hide_a_long_update():
    member = Member(Spectral())
    average = member.train(INITIAL, 0).vector
    trained = member.train(average, 1)
    watch = UpdateWatch(member.rounds.layout)
    watch.note_update(1, average, trained.vector, 1, trained.start)
    of_others = member.start + (trained.vector - member.start) / 200
    assert "200 times as long" in watch.warning_for(1, (trained.vector + 3 * of_others) / 4, 0.25, 3)


@pytest.mark.parametrize(("algorithm", "stays"), [(ExactDiffusion(), False), (SpectralDiffusion(), True)])
def test_the_form_for_graphs_sends_clamped_weights_within_their_range(algorithm, stays):
    member = Member(algorithm, limit=0.5)
    member.train(INITIAL, 0)
    sent = member.train(member.target.clip(-0.5, 0.5), 1).vector
    assert (np.abs(sent).max() <= 0.5) == stays


@pytest.mark.parametrize("algorithm", [Spectral(), SpectralDiffusion()])
@pytest.mark.parametrize(("factor", "is_clipped"), [(1.9, False), (3.5, True)])
def test_a_trials_clip_norm_allows_nearly_twice_its_update(algorithm, factor, is_clipped):
    tried = Member(algorithm)
    tried.train(INITIAL, 0)
    largest = np.linalg.norm(tried.end - tried.start) / factor
    margin = clip_margin(traits_of(algorithm.name))
    result = Result(curves={}, largest_update=largest, notes={}, warnings=[], clip_margin=margin)
    assert Member(algorithm, clip_norm=result.clip_norm).train(INITIAL, 0).clipped == is_clipped
