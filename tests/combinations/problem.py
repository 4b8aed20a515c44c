"""The sites' rows, their model and its optimizers. It uses nothing of p2pfl.

The model is a softmax regression, [CLASSES, FEATURES + 1] with the bias in the last column.
"""

import numpy as np
import pandas as pd
import torch
from sklearn.impute import SimpleImputer

CLASSES, FEATURES = 6, 24
ROWS = (200, 330, 240, 400, 220, 290)
"""How many rows each site trains on. It evaluates on half as many others."""
ROUNDS = 8
RATE, MOMENTUM = 0.4, 0.3
NORM_MOMENTUM = 0.1
ADAM = {"lr": 0.2, "betas": (0.3, 0.9), "eps": 0.05}
"""With the usual `eps`, a rounding error in a gradient near 0 would change a whole step."""
MIN_STEPS = 4
"""Between two averages of Adam's moments. So few that one is due in the round of each event."""
NOISE, CLIP_NORM = 0.45, 1.6
"""Of member-level DP."""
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


def frame_of(site):
    """Return a site's inputs as its file would have them. Only the first site's columns are in the model's order."""
    frame = pd.DataFrame(rows_of(site)[0]).add_prefix("x")
    return frame[np.roll(frame.columns, site)]


def make_imputer():
    return SimpleImputer(strategy="constant")


def _probabilities(model, inputs):
    odds = np.exp(inputs @ model[:, :-1].T + model[:, -1])
    return odds / odds.sum(1, keepdims=True)


def metrics_of(model, site):
    inputs, labels = rows_of(site, held_out=True)
    right = _probabilities(model, inputs)[np.arange(len(labels)), labels]
    return {"loss": float(-np.log(right).mean()), "gap": float(right.mean() - CONFIDENCE) ** 2, "examples": len(labels)}


def gradient_of(model, site):
    inputs, labels = rows_of(site)
    errors = _probabilities(model, inputs) - np.eye(CLASSES)[labels]
    return errors.T @ np.c_[inputs, np.ones(len(labels))] / len(labels)


def make_model(*, has_base, has_norm):
    model = torch.nn.Linear(FEATURES, CLASSES)
    if has_base:
        model.base = torch.nn.Parameter(torch.ones(600, 600), requires_grad=False)
    if has_norm:  # It only watches the inputs, so the reference needs none.
        model.norm = torch.nn.BatchNorm1d(FEATURES, momentum=NORM_MOMENTUM, affine=False)
    return model


def plain(start, mean, momentum, *, is_missed=False):
    """An outer step returns the next round's start and momentum. If `is_missed`, `mean` is the site's own model."""
    return mean, momentum


def nesterov(start, mean, momentum, *, is_missed=False):
    if is_missed:
        return mean, momentum
    momentum = 0.5 * momentum + mean - start
    return start + 0.7 * (mean - start + 0.5 * momentum), momentum


def heavy_ball(start, mean, momentum, *, is_missed=False):
    momentum = 0.5 * momentum + 0.7 * (mean - start)
    return start + momentum, momentum


def look_ahead(start, mean, lead, *, is_missed=False):
    last_mean = start - lead
    lead = 0.0 if is_missed else 0.5 * (mean - last_mean)
    return mean + lead, lead


def extrapolated(model, start, gain):
    """Return a model whose matrix has gone on along the weak singular directions of its update. The bias stays."""
    weight, update = model[:, :-1], (model - start)[:, :-1]
    if not update.any():
        return model
    left, values, right = np.linalg.svd(update, full_matrices=False)
    move = left * (values[0] * (1 - (1 - values / values[0]) ** gain)) @ right - update
    move *= np.abs(update) > 1e-4 * np.sqrt(np.mean(update**2))
    move *= min(1, 4 * np.linalg.norm(update) / np.linalg.norm(move))
    return within_range(np.column_stack([weight + move, model[:, -1]]), model)


def within_range(model, other):
    tensors = np.s_[:, :-1], np.s_[:, -1]
    return np.column_stack([model[each].clip(other[each].min(), other[each].max()) for each in tensors])
