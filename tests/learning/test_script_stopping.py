"""Scripts stop together by the mean of their validation losses."""

import math

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.core.terms import AveragingTerms, TrainingTerms
from p2pfl.learning.loop_task import LoopData, ScriptLoop
from p2pfl.learning.task import Data
from p2pfl.learning.trainers.make_trainer import make_trainer
from p2pfl.learning.trainers.script_stopping import OWN_LOSS, MeanLossCurve

ROUNDS = 16


class Counting(ScriptLoop):
    """Each round adds 1 to its weight. It is away from round `leaves_after` until the peer waits for it."""

    def __init__(self, loss_of, leaves_after=None):
        self.loss_of = loss_of
        self.leaves_after = leaves_after
        self.is_away = False
        self.rounds = []
        self.evaluations = 0

    def model(self):
        return nn.Linear(1, 1, bias=False)

    def train(self, model, round):
        model.weight.data += 1
        self.rounds.append(round)
        self.is_away = round == self.leaves_after

    def evaluate(self, model):
        self.evaluations += 1
        return {} if self.is_away else {"loss": self.loss_of(model.weight.item()), "accuracy": 0.5}

    def wait_for_script(self):
        self.is_away = False

    def refuse_script(self, reason):
        assert self.is_away, reason


def best_at(round):
    return lambda weight: 1 + (weight - round) ** 2 / 100


def trainer_of(script, patience=2):
    data = LoopData(script, 0)
    return make_trainer(script, Data(data, data), TrainingTerms(rounds=ROUNDS, patience=patience), AveragingTerms(), 0)


def federate(scripts, restart_in=None):
    """Return the last model's weight, and the pooled losses."""
    trainers = [trainer_of(script) for script in scripts]
    vector = trainers[0].begin(np.zeros(1, np.float32))
    for round in range(ROUNDS):
        if round == restart_in:
            state = trainers[0].state()
            trainers[0] = trainer_of(scripts[0])
            trainers[0].restore(state)
        vector = np.mean([trainer.train(vector, round).vector for trainer in trainers], 0)
    return vector[0], trainers[0].losses(vector)


@pytest.mark.parametrize("leaves_after", [None, 4, 7])
@pytest.mark.parametrize("restart_in", [None, 3, 6, 7, 9])
def test_all_end_with_the_model_of_the_lowest_mean_loss(leaves_after, restart_in):
    scripts = [Counting(best_at(3), leaves_after), Counting(best_at(4)), Counting(best_at(8))]
    weight, losses = federate(scripts, restart_in)
    assert weight == 5
    assert losses[5] == pytest.approx((1.04 + 1.01 + 1.09) / 3)
    assert [script.rounds for script in scripts] == [list(range(8))] * 3
    assert scripts[1].evaluations == 8 + 1


def test_a_member_judges_by_the_loss_with_its_own_statistics_and_shares_the_plain_one():
    class WithOwn(Counting):
        def evaluate(self, model):
            return super().evaluate(model) | {OWN_LOSS: 0.25}

    weight, losses = federate([WithOwn(best_at(3)) for _ in range(3)])
    assert (weight, losses[3]) == (3, pytest.approx(1))
    assert trainer_of(WithOwn(best_at(3))).evaluate(np.zeros(1, np.float32)) == {"loss": 0.25, "accuracy": 0.5}


def test_without_patience_no_loss_is_sent():
    trainer = trainer_of(Counting(best_at(3)), patience=None)
    assert trainer.train(trainer.begin(np.zeros(1, np.float32)), 0).vector.tolist() == [1]


def test_a_stop_by_false_losses_is_vetoed():
    honest = [Counting(lambda weight: 0.8**weight) for _ in range(2)]
    federate([*honest, Counting(lambda weight: weight)])
    assert honest[0].rounds[-1] == ROUNDS - 2


@pytest.mark.parametrize("diverged", [1e6, math.inf, math.nan])
def test_a_loss_that_diverges_later_ends_the_training(diverged):
    weight, _ = federate([Counting(lambda weight: diverged if weight > 4 else 9 - weight) for _ in range(3)])
    assert weight == 4


@pytest.mark.parametrize(("higher", "is_clear"), [(1.19, False), (1.21, True), (math.nan, True)])
def test_a_veto_needs_a_fifth_more_loss(higher, is_clear):
    curve = MeanLossCurve(patience=1)
    for round, loss in enumerate([higher, 1.0]):
        curve.add(round, np.float32([round]), torch.tensor(loss))
    restarted = MeanLossCurve(patience=1)
    restarted.restore(curve.state(), size=1)
    assert restarted.rejects(torch.tensor(higher)) == restarted.still_falls(1) == is_clear
    assert restarted.best.tolist() == [1]
