"""All members end training together, and return to the model with the lowest held-out loss."""

import numpy as np
import pytest
from torch import nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.baselines import Training, alone
from p2pfl.learning.trainers.stopping_rule import Stopping
from p2pfl.learning.trainers.stopping_trainer import StoppingTrainer
from p2pfl.learning.vector import flatten
from tests.learning.overfitting import PATIENCE, ROUNDS, Overfitting, trainers


def federate(members, rounds=ROUNDS, absent=lambda number, member: False, groups=None):
    """Average members' vectors as groups do; return each round's vectors."""
    vectors = [member.begin(flatten(Overfitting().model())) for member in members]
    history = []
    for number in range(rounds):
        sent = [member.train(vector, number).vector for member, vector in zip(members, vectors, strict=True)]
        for group in [range(len(members))] if groups is None else groups(number):
            present = [place for place in group if not absent(number, place)]
            average = np.mean([sent[place] for place in present], 0, dtype=np.float64).astype(np.float32)
            for place in group:
                # Whoever is late adopts the average, and adds its own update to it later.
                left = 0 if place in present else sent[place] - vectors[place]
                vectors[place] = average + left
        history.append([vector.copy() for vector in vectors])
    return history


def test_all_return_to_the_average_with_the_lowest_mean_loss():
    members = trainers([0.3, 0.5, 0.7])
    history = federate(members)
    weights = np.array([vectors[0][0] for vectors in history])
    free = 1 - 0.9 ** np.arange(1, ROUNDS + 1)  # without an end
    best = int(np.argmin((free - 0.5) ** 2))
    np.testing.assert_allclose(weights[: best + PATIENCE + 1], free[: best + PATIENCE + 1], rtol=1e-5)
    np.testing.assert_allclose(weights[best + PATIENCE + 2 :], free[best], rtol=1e-5)
    losses = members[0].losses(history[-1][0])
    assert max(losses) == best + 1 + PATIENCE
    assert losses[best + 1] == pytest.approx(np.mean([(free[best] - held) ** 2 for held in (0.3, 0.5, 0.7)]), rel=1e-3)


def test_a_member_that_missed_rounds_ends_with_the_others():
    history = federate(trainers([0.3, 0.5, 0.7]), absent=lambda number, place: place == 2 and number in {3, 6, 11, 12})
    ends = [float(vector[0]) for vector in history[-1]]
    assert ends == pytest.approx([ends[0]] * 3)
    assert abs(ends[0] - 0.5) < 0.1


def test_groups_that_change_end_near_the_best_model():
    def groups(number):
        return np.random.RandomState(number).permutation(8).reshape(2, 4).tolist()

    rounds = 60
    history = federate(trainers([0.3, 0.4, 0.5, 0.5, 0.5, 0.5, 0.6, 0.7], rounds), rounds, groups=groups)
    ends = [float(vector[0]) for vector in history[-1]]
    assert max(ends) - min(ends) < 1e-4
    assert abs(ends[0] - 0.5) < 0.1


def test_the_last_round_returns_to_the_best_model_too():
    weights = [vectors[0][0] for vectors in federate(trainers([0.5], 10), 10)]
    assert weights[-1] == pytest.approx(1 - 0.9**7)
    falling = [vectors[0][0] for vectors in federate(trainers([1.0], 5), 5)]
    assert falling == pytest.approx(1 - 0.9 ** np.arange(1, 6))


def test_the_best_model_survives_a_restart():
    (member,) = trainers([0.5])
    vector = member.begin(flatten(Overfitting().model()))
    member.restore(member.state())  # before there is a best model
    for number in range(9):
        vector = member.train(vector, number).vector
    (again,) = trainers([0.5])
    assert again.restore(member.state()) == []
    for number in range(9, ROUNDS):
        vector = again.train(vector, number).vector
    assert vector[0] == pytest.approx(1 - 0.9**7)
    other = Overfitting()
    other.model = lambda: nn.Sequential(nn.Linear(1, 3), nn.Flatten(0))
    with pytest.raises(InvalidConfig):
        StoppingTrainer(
            other, other.data({"held": 1}), stopping=Stopping(1, 9), local_steps=1, batch_size=1, clip_norm=0, seed=0
        ).restore(member.state())


def test_training_alone_ends_in_the_same_way():
    task = Overfitting()
    initial = flatten(task.model())
    curve = alone(task, task.data({"held": 0.5}), initial, ROUNDS, Training(1, 8, patience=PATIENCE))
    assert curve[-1]["distance"] == pytest.approx(0.5 - 0.9**7, abs=1e-5)
    free = alone(task, task.data({"held": 0.5}), initial, ROUNDS, Training(1, 8))
    assert free[-1]["distance"] > 0.4
