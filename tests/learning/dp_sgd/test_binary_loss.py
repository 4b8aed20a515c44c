"""With two classes, a row is scaled by the longer gradient of both labels, however the loss is written."""

import math
import os
import time

import pytest
import torch
from torch import nn
from torch.nn import functional as f
from torch.nn.utils import parameters_to_vector
from torch.utils.data import TensorDataset

from p2pfl.core.terms import ExampleTerms
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd import example_gradients
from p2pfl.learning.dp_sgd.clipped_sum import ClippedSum
from p2pfl.learning.dp_sgd.dataset_gradients import dataset_gradients
from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS
from p2pfl.learning.dp_sgd.steps import ExampleNoise

INPUTS = 2 * torch.randn(8, 3, generator=torch.Generator().manual_seed(0))
LABELS = torch.tensor([0, 1, 0, 0, 1, 0, 1, 0])
COLUMN, ONE_HOT = LABELS[:, None].float(), f.one_hot(LABELS).float()
WEIGHTS = torch.tensor([0.5, 4.0])
BINARY = {
    "module": (1, nn.Identity(), nn.BCEWithLogitsLoss(), COLUMN),
    "lambda": (1, nn.Identity(), lambda z, y: f.binary_cross_entropy_with_logits(z[:, 0], y.float()), LABELS.bool()),
    "pos_weight": (1, nn.Identity(), nn.BCEWithLogitsLoss(pos_weight=WEIGHTS[1:]), COLUMN),
    "sigmoid": (1, nn.Sigmoid(), nn.BCELoss(), COLUMN),
    "in place": (1, nn.Identity(), lambda z, y: f.binary_cross_entropy(z.sigmoid_(), y), COLUMN),
    "by hand": (1, nn.Sigmoid(), lambda p, y: -(y * p.log() + (1 - y) * (1 - p).log()).mean(), COLUMN),
    "two logits": (2, nn.Identity(), f.cross_entropy, LABELS),
    "one-hot": (2, nn.Identity(), f.cross_entropy, ONE_HOT),
    "smoothed": (2, nn.Identity(), nn.CrossEntropyLoss(label_smoothing=0.2), LABELS),
    "class weights": (2, nn.Identity(), nn.CrossEntropyLoss(WEIGHTS, reduction="sum"), LABELS),
    "outer weights": (2, nn.Identity(), lambda z, y: WEIGHTS[y] @ f.cross_entropy(z, y, reduction="none"), LABELS),
    "log_softmax": (2, nn.LogSoftmax(1), nn.NLLLoss(), LABELS),
    "softmax": (2, nn.Softmax(1), lambda p, y: f.nll_loss(p.log(), y), LABELS),
}
OTHERS = {
    "squares": (1, nn.Identity(), nn.MSELoss(), COLUMN),
    "distance": (1, nn.Identity(), nn.L1Loss(), COLUMN),
    "counts": (1, nn.Softplus(), nn.PoissonNLLLoss(log_input=False), COLUMN),
    "two labels": (2, nn.Identity(), nn.BCEWithLogitsLoss(), ONE_HOT),
    "three classes": (3, nn.Identity(), f.cross_entropy, LABELS),
}


def clipped_sum(model, dataset, loss):
    terms = ExampleTerms(noise=1.0, clip=1.0, epsilon=3.0, rate=0.25)
    noise = ExampleNoise(terms, suite("aes", clock=time.perf_counter), os.urandom)
    clipped = dataset_gradients(model, dataset, loss, noise=noise, batch_size=8).clipped
    total = clipped.sum(torch.arange(len(dataset))) / CLIP_UNITS
    assert not clipped.fault
    return total


def expected_sum(model, loss, targets, *, of_both_labels=True):
    total = 0
    for row, target in zip(INPUTS.split(1), targets.split(1), strict=True):
        labels = (target, (target == 0).to(target.dtype)) if of_both_labels else (target,)
        both = [parameters_to_vector(torch.autograd.grad(loss(model(row), y), [*model.parameters()])) for y in labels]
        total += both[0] / max(1, *(each.norm() for each in both))
    return total


@pytest.mark.parametrize("width", [1, 4])
@pytest.mark.parametrize("name", BINARY | OTHERS)
def test_only_a_loss_of_two_classes_is_scaled_by_both_labels(name, width, monkeypatch):
    monkeypatch.setattr(example_gradients, "batch_width", lambda *_: width)
    outputs, last, loss, targets = (BINARY | OTHERS)[name]
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, outputs), last)
    expected = expected_sum(model, loss, targets, of_both_labels=name in BINARY)
    assert torch.allclose(clipped_sum(model, TensorDataset(INPUTS, targets), loss), expected, atol=1e-3)


class WithOwnLoss(nn.Module):
    def __init__(self, outputs, loss):
        super().__init__()
        self.layer, self.loss = nn.Linear(3, outputs), loss

    def forward(self, inputs, labels):
        logits = self.layer(inputs)
        return {"loss": self.loss(logits, labels), "logits": logits}


@pytest.mark.parametrize("is_given", [False, True])
@pytest.mark.parametrize("name", ["module", "two logits", "squares"])
def test_a_model_may_name_its_logits_and_compute_its_loss(name, is_given):
    outputs, _, loss, targets = (BINARY | OTHERS)[name]
    torch.manual_seed(0)
    model = WithOwnLoss(outputs, loss)
    rows = [{"inputs": row, "labels": target} for row, target in zip(INPUTS, targets, strict=True)]
    total = clipped_sum(model, rows, (lambda named, y: loss(named["logits"], y)) if is_given else None)
    assert torch.allclose(total, expected_sum(model.layer, loss, targets, of_both_labels=name in BINARY), atol=1e-3)


@pytest.mark.parametrize("bias", [-200.0, -95.0, -60.0, 20.0])
def test_a_gradient_that_underflows_is_no_fault(bias):
    model, loss = nn.Linear(3, 1), nn.BCEWithLogitsLoss()
    nn.init.constant_(model.bias, bias)
    total = clipped_sum(model, TensorDataset(INPUTS, COLUMN), loss)
    assert torch.allclose(total, expected_sum(model, loss, COLUMN), atol=1e-3)


@pytest.mark.parametrize("ratio", [0.0, 0.5, -3.0, math.nan, math.inf, -math.inf])
def test_no_ratio_lets_a_gradient_exceed_the_clip(ratio):
    total = ClippedSum([torch.zeros(1)], clip=1.0)
    total.add([torch.full((2, 1), 50.0)], torch.zeros(2), [0], torch.full((2,), ratio))
    assert 0.99 * CLIP_UNITS < int(total.total()[0]) <= CLIP_UNITS
