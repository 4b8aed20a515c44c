"""A task that overfits, and trainers that stop it early."""

import torch
from torch import nn

from p2pfl.learning.task import Data, Examples, Task
from p2pfl.learning.trainers.stopping_rule import Stopping
from p2pfl.learning.trainers.stopping_trainer import StoppingTrainer

ROUNDS, PATIENCE = 30, 4


class Overfitting(Task):
    """A weight that training moves from 0 to 1, while the held-out examples want 0.5."""

    classes = ()

    def model(self):
        return _Weight()

    def data(self, settings):
        ones = torch.ones(8)
        return Data(Examples(ones[:, None], ones), Examples(ones[:, None], ones * settings["held"]))

    def loss(self, outputs, targets):
        return nn.functional.mse_loss(outputs, targets)

    def metrics(self, outputs, targets):
        return {"distance": float((outputs - targets).abs().mean())}

    def optimizer(self, parameters):
        return torch.optim.SGD(parameters, lr=0.05)


class _Weight(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self, inputs):
        return (inputs * self.weight).sum(1)


def trainers(held, rounds=ROUNDS, patience=PATIENCE):
    task = Overfitting()
    settings = {"local_steps": 1, "batch_size": 8, "clip_norm": 0.0, "seed": 0}
    return [
        StoppingTrainer(task, task.data({"held": each}), stopping=Stopping(patience, rounds), **settings)
        for each in held
    ]
