"""The models that scripts get with DP-SGD at epsilon 3, beside those of release 0.8.0. A part of `private_step.py`.

Three members make the steps of `federation.private` under a trial's terms, and are averaged exactly. Release 0.8.0 had
10 rounds of 12 steps, and clipped plainly. A seed fixes the rows and the initial model; the noise is always new.

risk       logistic models of rare outcomes among IID members, on a synthetic table and two of `real_tables.py`
defaults   Fashion-MNIST at 7 x 7 pixels, with labels skewed by Dirichlet(0.5). Members draw with replacement from its
           60,000 training images, so large members have repeated rows.
"""

import copy
import os
import statistics
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from itertools import product
from typing import Any
from unittest.mock import patch

import numpy as np
import pandas as pd
import torch
from learning.accuracy_fashion import DEBIAN_FOLDER, images
from learning.table_training import at_least, at_most
from real_tables import TABLES
from sklearn.metrics import roc_auc_score
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, binary_cross_entropy_with_logits, cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

from p2pfl.core.sketch import sketch
from p2pfl.core.terms import ModelTerms
from p2pfl.learning.dp_sgd.binary_loss import BinaryLoss
from p2pfl.learning.dp_sgd.dataset_gradients import dataset_gradients
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.trial.settings import TrialSettings

MEMBERS, SEEDS = 3, 3
SEEDS_BY_ROWS = {500: 20}
"""With few rows, the noise moves a run by several points, so three seeds cannot tell a loss of 1.5 from none."""
GAINS = {500: 1.5, 5000: 1.5, 50_000: 4.0}
"""The points of accuracy to gain, by the rows of a member."""
MAX_HARM, MAX_RISK_ERROR, MAX_AUC_LOST = 1.5, 0.1, 0.005
SGD, ADAM = partial(torch.optim.SGD, lr=1.0), partial(torch.optim.Adam, lr=0.01)
PROGRAMS = {"SGD": (SGD, 10), "Adam": (ADAM, 10), "two classes": (SGD, 2)}
"""A perceptron's optimizer and classes. The two classes are the even and the odd labels."""


def federated(start: nn.Module, parts: list[TensorDataset], loss: Any, optimizer: Callable, *, old: bool) -> nn.Module:
    terms = {"training": {"rounds": 10, "local_steps": 12} if old else {"rounds": 10}}
    settings = TrialSettings(None, terms, epsilon=3.0, has_default_rounds=not old).for_steps(None)
    size = ModelTerms.model_construct(parameters=sum(each.numel() for each in start.parameters()))
    charter = sketch(settings.sections()).model_copy(update={"model": size})
    training = charter.training
    models = [copy.deepcopy(start) for _ in parts]
    members = []
    for model, part in zip(models, parts, strict=True):
        planned = ExampleNoise.of(charter, os.urandom)
        noise, steps = planned.fitted(len(part), training.batch_size, training.local_steps, training.most_steps)
        private = dataset_gradients(model, part, loss, noise=noise, batch_size=training.batch_size)
        members.append((private, optimizer(model.parameters()), steps))
    with patch.object(BinaryLoss, "ratios", lambda *_: None) if old else nullcontext():
        for _round in range(training.rounds):
            for private, own_optimizer, steps in members:
                for _ in range(steps):
                    private.step()
                    own_optimizer.step()
                if private.clipped.fault:
                    raise SystemExit(private.clipped.fault)
            mean = torch.stack([parameters_to_vector(model.parameters()).detach() for model in models]).mean(0)
            for model in models:
                vector_to_parameters(mean.clone(), model.parameters())
    return models[0].requires_grad_(requires_grad=False)


def table(name: str) -> tuple[Tensor, Tensor]:
    """Return standardized inputs, and 1 for the rarer outcome. The scales count as public."""
    if name == "synthetic":
        inputs = torch.randn(8000, 20)
        return inputs, torch.bernoulli(torch.sigmoid(inputs[:, :4].sum(1, keepdim=True) / 2 - 2.7))
    read, target = TABLES[name]
    frame = read()
    outcomes = frame.pop(target)
    numbers = pd.get_dummies(frame).astype(float)
    scaled = ((numbers - numbers.mean()) / numbers.std()).fillna(0).clip(-5, 5)
    is_rare = outcomes == outcomes.value_counts().idxmin()
    return torch.tensor(scaled.to_numpy()).float(), torch.tensor(is_rare.to_numpy()).float()[:, None]


def risk(name: str, rate: float, seed: int, *, old: bool) -> tuple[float, float]:
    """Return the mean predicted risk over the observed rate, and the AUC, on a stratified quarter of the rows."""
    torch.manual_seed(seed)
    inputs, labels = table(name)
    order = (labels[:, 0] + torch.rand(len(labels)) / 2).argsort()
    test, *rows = (order[first :: MEMBERS + 1] for first in range(MEMBERS + 1))
    parts = [TensorDataset(inputs[own], labels[own]) for own in rows]
    start = nn.Linear(inputs.shape[1], 1)
    model = federated(start, parts, binary_cross_entropy_with_logits, partial(SGD, lr=rate), old=old)
    predicted = model(inputs[test]).sigmoid()
    return float(predicted.mean() / labels[test].mean()), float(roc_auc_score(labels[test], predicted))


def accuracy(program: str, rows: int, seed: int, *, old: bool) -> float:
    """Return the percentage of right test images, whose classes weigh as among all members together."""
    torch.manual_seed(seed)
    optimizer, classes = PROGRAMS[program]
    pixels, labels = images(DEBIAN_FOLDER)
    inputs, targets = avg_pool2d(pixels.view(-1, 1, 28, 28), 4).flatten(1), labels % classes
    shares = torch.from_numpy(np.random.default_rng(seed).dirichlet([0.5] * MEMBERS, 10).T)
    shares /= shares.sum(1, keepdim=True)
    drawn = torch.multinomial(shares[:, labels[:60_000]], rows, replacement=True)
    parts = [TensorDataset(inputs[own], targets[own]) for own in drawn]
    start = nn.Sequential(nn.Linear(49, 16), nn.ReLU(), nn.Linear(16, classes))
    model = federated(start, parts, cross_entropy, optimizer, old=old)
    is_right = model(inputs[60_000:]).argmax(1) == targets[60_000:]
    return 100 * float(np.average(is_right.numpy(), weights=shares.sum(0)[labels[60_000:]].numpy()))


def compare(only: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Print a line for each case with this text in its name; return the figures and the targets."""
    figures: dict[str, Any] = {}
    targets = {}
    for source, rate in product(("synthetic", "caravan", "cards"), (1, 3)):
        if only in (name := f"risk: {source}, learning rate {rate}"):
            before, now = (
                np.array([risk(source, rate, seed, old=old) for seed in range(SEEDS)]).T for old in (True, False)
            )
            lost = before[1] - now[1]
            worst = max(now[0], key=lambda ratio: abs(ratio - 1))
            print(
                f"{name:36}0.8.0 {before[0].mean():.2f}   now {now[0].mean():.2f}, worst {worst:.2f}   "
                f"AUC lost {lost.mean():.4f}, worst {lost.max():.4f}"
            )
            figures[name] = {"ratios_before": list(before[0]), "ratios": list(now[0]), "auc_lost": list(lost)}
            targets[f"{name}, error"] = at_most(float(abs(now[0].mean() - 1)), MAX_RISK_ERROR)
            targets[f"{name}, AUC lost"] = at_most(float(lost.mean()), MAX_AUC_LOST)
    if not DEBIAN_FOLDER.exists():
        print("the defaults are left out; install Debian's dataset-fashion-mnist")
        return figures, targets
    for rows, target in GAINS.items():
        means = []
        for program in PROGRAMS:
            if only in (name := f"defaults: {rows} rows, {program}"):
                seeds = range(SEEDS_BY_ROWS.get(rows, SEEDS))
                before, now = ([accuracy(program, rows, seed, old=old) for seed in seeds] for old in (True, False))
                gains = np.subtract(now, before)
                print(f"{name:36}0.8.0 {np.mean(before):.1f}   gain {gains.mean():+.1f}, worst {gains.min():+.1f}")
                figures[name] = {"before": before, "now": now}
                means.append(float(gains.mean()))
        if means:
            targets[f"defaults: {rows} rows, gain"] = at_least(statistics.fmean(means), target)
            targets[f"defaults: {rows} rows, least gain of a program"] = at_least(min(means), -MAX_HARM)
    return figures, targets
