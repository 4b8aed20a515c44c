"""The sites' rows, and what a plain loop of FedAvg makes of them. It uses numpy, and nothing of p2pfl.

The model is a softmax regression, [CLASSES, FEATURES + 1] with the bias in the last column.
"""

import numpy as np
import torch

CLASSES, FEATURES = 6, 24
ROWS = (200, 330, 240, 400, 220, 290)
"""How many rows each site trains on. It evaluates on half as many others."""
ROUNDS = 8
RATE, MOMENTUM = 0.4, 0.3
CONFIDENCE = 0.37
"""The metric `gap` is the distance from this confidence. It is lowest in mid-training, so `monitor` has an effect."""
START = np.random.default_rng(0).normal(0, 0.01, (CLASSES, FEATURES + 1)).astype(np.float32)


def rows_of(site, *, held_out=False):
    """Return inputs and labels. Most have the site's own class, so its local model wins on them."""
    draw = np.random.default_rng([site, held_out])
    count = ROWS[site] // 2 if held_out else ROWS[site]
    labels = np.where(draw.random(count) < 0.9, site, draw.integers(CLASSES, size=count))
    inputs = 1.3 * np.eye(CLASSES, FEATURES)[labels] + draw.normal(0, 0.2, (count, FEATURES))
    return inputs.astype(np.float32), labels


def _probabilities(model, inputs):
    odds = np.exp(inputs @ model[:, :-1].T + model[:, -1])
    return odds / odds.sum(1, keepdims=True)


def metrics_of(model, site):
    inputs, labels = rows_of(site, held_out=True)
    right = _probabilities(model, inputs)[np.arange(len(labels)), labels]
    return {"loss": float(-np.log(right).mean()), "gap": float(right.mean() - CONFIDENCE) ** 2, "examples": len(labels)}


def _gradient(model, site):
    inputs, labels = rows_of(site)
    errors = _probabilities(model, inputs) - np.eye(CLASSES)[labels]
    return errors.T @ np.c_[inputs, np.ones(len(labels))] / len(labels)


def make_model(*, has_base):
    model = torch.nn.Linear(FEATURES, CLASSES)
    if has_base:
        model.base = torch.nn.Parameter(torch.ones(600, 600), requires_grad=False)
    return model


def plain(start, mean, momentum):
    return mean, momentum


def nesterov(start, mean, momentum):
    momentum = 0.5 * momentum + mean - start
    return start + 0.7 * (mean - start + 0.5 * momentum), momentum


def heavy_ball(start, mean, momentum):
    momentum = 0.5 * momentum + 0.7 * (mean - start)
    return start + momentum, momentum


def fedavg(sites, attendance, *, is_weighted, outer_step, has_own_bias, given_starts, gain=0.0):
    """Return each site's model at the start and after each average, [rounds + 1, sites, CLASSES, FEATURES + 1].

    `attendance` has the sites of each round, which make two steps of gradient descent with momentum. The others take
    the average as it is. `outer_step` gives the model with which a site begins the next round, unless
    `given_starts` has one for that round and site.
    """
    models = np.stack([START.astype(float)] * sites)
    inner, outer = np.zeros_like(models), np.zeros_like(models)
    corrections = np.zeros_like(models)
    history = [models.copy()]
    shared = slice(-1 if has_own_bias else None)
    for round, present in enumerate(attendance):
        starts = np.array([given_starts.get((round, site), model) for site, model in enumerate(models)])
        models = starts.copy()
        for site in present * 2:
            inner[site] = MOMENTUM * inner[site] + _gradient(models[site], site)
            models[site] -= RATE * inner[site]
        models[present] += corrections[present]
        sent = models[present]
        weights = [ROWS[site] if is_weighted else 1 for site in present]
        models[..., shared] = np.average(models[present], axis=0, weights=weights)[:, shared]
        corrections[present] = 0.9 * (corrections[present] + gain * (models[present] - sent))
        history.append(models.copy())
        models[present], outer[present] = outer_step(starts[present], models[present], outer[present])
    return np.array(history)
