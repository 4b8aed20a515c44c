"""How often the 95% intervals of an evaluation with DP have the true value; a part of `leaks.py`.

A logistic regression is fitted to half of the RAND Health Insurance Experiment, from statsmodels. The other half is the
population, whose metrics scikit-learn gives. In each evaluation, four members draw rows from it and add their noise.
"""

import argparse
import os
import time
from collections import defaultdict
from typing import Any

import numpy as np
import torch
from learning.table_training import at_least
from scipy import sparse
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import accuracy_score, roc_auc_score
from statsmodels.datasets import randhie
from torch import nn
from torch.utils.data import TensorDataset

from p2pfl.core.example_privacy import least_noise
from p2pfl.core.terms import ExampleTerms
from p2pfl.core.terms.shared import INTERVAL_SUFFIX
from p2pfl.core.verdict import SAFE_DELTA
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd.held_out_counts import metrics_of, noisy_counts
from p2pfl.learning.dp_sgd.noisy_sum import DEVIATION
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.script.privacy.held_out import HeldOutRows

EVALUATIONS, MEMBERS, EPSILON, TARGET = 200, 4, 1.0, 0.92
ROWS = (500, 5000)
"""Held out at each member."""


def population() -> tuple[sparse.csr_array, dict[str, float]]:
    """Return what each row adds to the counts, [rows, cells], and the true metrics."""
    table = randhie.load().data.sample(frac=1, random_state=0)
    labels = (table.pop("mdvis") > 5).to_numpy(np.float32)
    inputs = table.to_numpy(np.float32)
    fitted = LogisticRegression(max_iter=1000).fit(inputs[::2], labels[::2])
    model = nn.Linear(inputs.shape[1], 1)
    model.load_state_dict({"weight": torch.tensor(fitted.coef_), "bias": torch.tensor(fitted.intercept_)})
    inputs, labels = inputs[1::2], labels[1::2]
    distinct, places = np.unique(np.column_stack([inputs, labels]), axis=0, return_inverse=True)
    rows = [TensorDataset(row[None, :-1], row[None, -1:]) for row in torch.tensor(distinct)]
    cells = [sparse.csr_array(HeldOutRows(model, row, nn.BCEWithLogitsLoss()).counts(1.0)[None]) for row in rows]
    logits = fitted.decision_function(inputs)
    true = {"accuracy": accuracy_score(labels, logits > 0), "auc": roc_auc_score(labels, logits)}
    return sparse.vstack(cells, format="csr")[places], true


def measure(arguments: argparse.Namespace) -> tuple[dict[str, Any], dict[str, Any]]:
    """Print a line for each size and metric, and return the figures and targets."""
    cells, true = population()
    terms = ExampleTerms(noise=least_noise(EPSILON, SAFE_DELTA, 1.0, 1), clip=1.0, epsilon=EPSILON, rate=1.0)
    gaussian = ExampleNoise(terms, suite("aes", clock=time.perf_counter), os.urandom).gaussian(DEVIATION)
    figures, targets = {}, {}
    for rows in ROWS:
        estimates = defaultdict(list)
        for seed in range(arguments.seeds):
            for drawn in np.random.default_rng(seed).integers(cells.shape[0], size=(EVALUATIONS, MEMBERS, rows)):
                total = np.sum([noisy_counts(cells[own].sum(0), terms, gaussian) for own in drawn], axis=0)
                results = metrics_of(total, terms, MEMBERS)
                for name in true:
                    estimates[name].append([results[name], *results[name + INTERVAL_SUFFIX]])
        for name, wanted in true.items():
            value, low, high = np.transpose(estimates[name])
            shares = ((low <= wanted) & (wanted <= high)).reshape(-1, EVALUATIONS).mean(1)
            label = f"intervals with the true {name}, {rows} rows"
            figures[label] = {
                "mean": shares.mean(),
                "worst": shares.min(),
                "width": np.mean(high - low),
                "bias": np.nanmean(value) - wanted,
            }
            print(label, *(f"{key} {figure:.3f}" for key, figure in figures[label].items()), sep="  ")
            targets[label] = at_least(float(shares.mean()), TARGET)
    return figures, targets
