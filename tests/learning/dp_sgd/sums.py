"""Twelve rows, and their clipped sum by DP-SGD and by hand."""

import os

import pytest
import torch
from torch.nn.functional import cross_entropy

from p2pfl.core.terms import ExampleTerms
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd.dataset_gradients import dataset_gradients
from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS
from p2pfl.learning.dp_sgd.steps import ExampleNoise

X = torch.randn(12, 16, generator=torch.Generator().manual_seed(0))
Y = torch.arange(12) % 3
ROWS = list(zip(X, Y, strict=True))


def engine(model, dataset=ROWS, loss=cross_entropy, rate=1.0, **more):
    noise = ExampleNoise(ExampleTerms(noise=0.01, clip=1.0, epsilon=3.0, rate=rate), suite("aes"), os.urandom, 12)
    return dataset_gradients(model, dataset, loss, noise=noise, batch_size=12, **more)


def clipped_sum(private, rows=range(12)):
    """Return a sum without noise, in clips. Each row keeps its place."""
    private.clipped._draw_places = lambda indices, width: [index % width for index in indices]
    return private.clipped.sum(torch.tensor(rows)).cpu().numpy() / CLIP_UNITS


def by_hand(model, losses):
    trained = [each for each in model.parameters() if each.requires_grad]
    gradients = [torch.cat([part.flatten() for part in torch.autograd.grad(loss, trained)]) for loss in losses]
    return pytest.approx(sum(each / each.norm().clamp_min(1) for each in gradients).numpy(), abs=1e-4)
