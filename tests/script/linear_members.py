"""Members whose scripts fit linear models to different data."""

import numpy as np
import torch
from torch import nn

from tests.script.stand_in import StandIn

SIZE = 64


class Member:
    """Fits a linear model to data of its own, which no other member's model fits."""

    def __init__(self, seed, steps=5, batch=200):
        self.random = np.random.default_rng(seed)
        self.inputs = self.random.normal(size=(200, SIZE))
        self.targets = self.inputs @ self.random.normal(size=SIZE)
        self.steps = steps
        self.batch = batch

    def trained(self, weights):
        for _ in range(self.steps):
            rows = self.random.choice(200, self.batch, replace=False)
            errors = self.inputs[rows] @ weights - self.targets[rows]
            weights = weights - 0.02 * errors @ self.inputs[rows] / self.batch
        return weights


def model_of_zeros():
    return nn.ParameterDict({"weights": torch.zeros(SIZE)})


def peer_with_others(rounds, **training):
    others = [Member(seed, **training) for seed in (1, 2)]

    def average(name, trained):
        of_others = sum(other.trained(peer.tensors[name].numpy()) for other in others)
        return (trained + torch.from_numpy(of_others).float()) / 3

    peer = StandIn(model_of_zeros(), rounds, average)
    return peer
