"""How often an observer guesses whether a planted record is in a script's training; a part of `leaks.py`.

The script does what breaks a careless DP-SGD: it seeds torch alike in each run, weighs a rare class 200 to 1, and its
model adds the batch's mean to each row. The record has that class, and a large value in a column that is zero in all
other rows. The observer knows all rows, sees each step's gradient, and keeps the model where it began. It guesses from
the gradients' part along the record's, with a threshold that is fixed beforehand.

Every row is in every step. So the noise allows exactly Phi(sqrt(steps) / noise / 2) right guesses. The control has the
least noise that terms can have.
"""

import argparse
import math
import os
import time
from typing import Any

import torch
from learning.table_training import at_least, at_most
from scipy.stats import norm
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from p2pfl.core.example_privacy import least_noise
from p2pfl.core.terms import ExampleTerms
from p2pfl.core.verdict import SAFE_DELTA
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd.dataset_gradients import dataset_gradients
from p2pfl.learning.dp_sgd.steps import ExampleNoise

EPSILON, STEPS, ROWS = 3.0, 2, 3
TRAININGS_PER_SEED = 200
"""With the record, and as many without."""
CONTROL_NOISE, CONTROL_TRAININGS = 0.01, 10
INPUTS = torch.tensor([[0.0, 1.0], [0.0, -2.0], [0.0, 0.5], [1000.0, 0.0]])
TARGETS = torch.tensor([0, 0, 0, 1])
"""The record is the last."""


class Mixing(nn.Linear):
    """A layer through which one row of a batch changes the gradients of all."""

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the logits."""
        return super().forward(inputs + inputs.mean(0))


def share_right(multiplier: float, trainings: int) -> float:
    """Return how often the observer is right, in so many trainings with the record and as many without."""
    terms = ExampleTerms(noise=multiplier, clip=1.0, epsilon=EPSILON, rate=1.0)
    noise = ExampleNoise(terms, suite("aes", clock=time.perf_counter), os.urandom, count=ROWS)
    model, loss = Mixing(2, 2, bias=False), nn.CrossEntropyLoss(torch.tensor([1.0, 200.0]), reduction="sum")
    nn.init.zeros_(model.weight)
    (gradient,) = torch.autograd.grad(loss(model(INPUTS[ROWS:]), TARGETS[ROWS:]), model.weight)
    direction = gradient / gradient.norm()
    right = 0
    for rows in (ROWS, ROWS + 1):
        dataset = TensorDataset(INPUTS[:rows], TARGETS[:rows])
        private = dataset_gradients(model, dataset, loss, noise=noise, batch_size=ROWS)
        for _ in range(trainings):
            torch.manual_seed(0)
            private.reseed()
            clips = 0.0
            for _ in range(STEPS):
                private.step()
                clips += private.divisor * float((model.weight.grad * direction).sum())
            right += (clips > STEPS / 2) == (rows > ROWS)
    return right / (2 * trainings)


def trainings(given: argparse.Namespace) -> tuple[dict[str, Any], dict[str, Any]]:
    """Print how often the guess is right; return the figures and the targets."""
    count = TRAININGS_PER_SEED * given.seeds
    multiplier = least_noise(EPSILON, SAFE_DELTA, 1.0, STEPS)
    right, control = share_right(multiplier, count), share_right(CONTROL_NOISE, CONTROL_TRAININGS)
    theory = float(norm.cdf(math.sqrt(STEPS) / multiplier / 2))
    limit = round(theory + 3 * math.sqrt(0.25 / (2 * count)), 4)  # three standard errors
    print(f"DP-SGD in a script: a planted record is guessed in {right:.1%} of {2 * count} trainings")
    print(f"the noise allows {theory:.1%}; with hardly any noise, the guess is right in {control:.1%}")
    return {"right": right, "theory": round(theory, 4), "control": control}, {
        "guesses within the noise's limit": at_most(right, limit),
        # Else the observer no longer works, and its failure would mean nothing.
        "guesses with hardly any noise": at_least(control, 0.95),
    }
