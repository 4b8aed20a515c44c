"""Members that each run FedAdam or FedYogi have the model of the paper's server."""

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.core.terms import AveragingTerms, TrainingTerms
from p2pfl.learning.loading.task_loader import read_data
from p2pfl.learning.loop_task import LoopTask
from p2pfl.learning.trainers.make_trainer import make_trainer

OPTIMA = np.float32([[1.0, -0.2, 0.03], [0.5, 0.4, 0.0], [0.1, -0.9, 0.01]])
ROUNDS = 12
OPTIONS = {"lr": 0.1, "beta1": 0.8, "beta2": 0.7, "tau": 0.01}


class Halfway(LoopTask):
    """Moves the weights halfway to this member's optimum, and tells where they began."""

    def model(self):
        return nn.Linear(3, 1)

    def train(self, model, round):
        model.began = model.weight.detach().flatten().numpy().copy()
        model.weight.data.lerp_(torch.from_numpy(OPTIMA[self.settings["member"]]), 0.5)

    def evaluate(self, model):
        return {}


def server(name, late):
    """Return the paper's model before the last round. Client 0 has no part in the rounds `late`."""
    x, m, v = np.zeros(3), np.zeros(3), np.full(3, 0.01**2)
    for round in range(ROUNDS - 1):
        clients = OPTIMA[1:] if round in late else OPTIMA
        delta = np.mean([(optimum - x) / 2 for optimum in clients], axis=0)
        m = 0.8 * m + 0.2 * delta
        v = 0.7 * v + 0.3 * delta**2 if name == "fedadam" else v - 0.3 * delta**2 * np.sign(v - delta**2)
        x = x + 0.1 * m / (np.sqrt(v) + 0.01)
    return x


def members(training, late=(), failed=()):
    """Return each member's model before the last round. The rounds `failed` have no average at all."""
    trainers = [
        make_trainer(Halfway(), read_data(Halfway(), {"member": each}), training, AveragingTerms(), 0)
        for each in range(3)
    ]
    given = [(trainer.begin(np.zeros(4, np.float32)), False) for trainer in trainers]
    for round in range(ROUNDS):
        is_still_training = round in late and round - 1 in late
        sent = [
            trainers[each].train(given[each][0], round, mixed=given[each][1]).vector
            for each in ((1, 2) if is_still_training else (0, 1, 2))
        ]
        average = np.mean(sent[-2:] if round in late else sent, axis=0)
        given = [(own, False) for own in sent] if round in failed else [(average, True)] * 3
        if round in late:
            trainers[0].note_late_average(round, average)
            given[0] = (average + np.float32(0.5), False)  # with an update that the protocol has kept
    return [trainer.model.began for trainer in trainers]


@pytest.mark.parametrize("name", ["fedadam", "fedyogi"])
@pytest.mark.parametrize("late", [(), (0, 3, 5, 6, 7, 9)], ids=["in time", "late"])
@pytest.mark.parametrize("is_inner", [False, True])
def test_all_members_have_the_servers_model(name, late, is_inner):
    training = TrainingTerms(algorithm=name, options=OPTIONS)
    if is_inner:
        training = TrainingTerms(algorithm="partial-sharing", options=OPTIONS | {"inner": name, "personal": ("bias",)})
    np.testing.assert_allclose(members(training, late), [server(name, late)] * 3, atol=1e-5)


def test_members_agree_again_after_a_round_without_an_average():
    first, *others = members(TrainingTerms(algorithm="fedadam", options=OPTIONS), failed=[4])
    np.testing.assert_array_equal(others, [first, first])
