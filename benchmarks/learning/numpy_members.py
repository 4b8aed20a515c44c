"""Members that train a small network in numpy, for `script_mistakes.py`."""

import copy
import math
from functools import cache
from typing import NamedTuple

import numpy as np
from sklearn.datasets import load_digits, make_classification

Model = dict[str, np.ndarray]
HIDDEN = 24
CLASSES = 10
BATCH = 32
STEPS = 20
HELD_OUT = 200
STATISTICS = ["norm.running_mean", "norm.running_var"]


class Setting(NamedTuple):
    """How all members train. `sizes` are their rows; without `epochs`, a round has `STEPS` steps."""

    table: str
    data: str
    sizes: tuple[int, ...]
    epochs: bool
    pretrained: bool
    adam: bool
    batch_norm: bool


@cache
def _table(name: str) -> tuple[np.ndarray, np.ndarray]:
    if name == "digits":
        inputs, labels = load_digits(return_X_y=True)
        return inputs / 16, labels
    inputs, labels = make_classification(40_000, 64, n_informative=12, n_classes=CLASSES, class_sep=2, random_state=0)
    return inputs / inputs.std(axis=0), labels


def initial_model(setting: Setting, random: np.random.Generator) -> Model:
    """Return a new model, or one that has made 300 steps on IID rows."""
    model = {
        "first": random.uniform(-1, 1, (64, HIDDEN)) / 8,
        "bias": np.zeros(HIDDEN),
        "second": random.uniform(-1, 1, (HIDDEN, CLASSES)) / HIDDEN**0.5,
    }
    if setting.batch_norm:
        model |= dict(zip(STATISTICS, (np.zeros(HIDDEN), np.ones(HIDDEN)), strict=True))
    model = {name: values.astype(np.float32) for name, values in model.items()}
    if setting.pretrained:
        Learner(setting._replace(data="iid", epochs=True), 300 * BATCH, random).train(model)
    return model


class Learner:
    """A member's data and optimizer. Rows are drawn with replacement, and get noise, so that there can be 30,000.

    Label skew follows a Dirichlet distribution with alpha 0.2. Feature shift is a factor between 0.6 and 1.7, and an
    offset for each column.
    """

    def __init__(self, setting: Setting, rows: int, random: np.random.Generator, wrong_labels: float = 0) -> None:
        inputs, labels = _table(setting.table)
        shares = random.dirichlet([0.2] * CLASSES) if setting.data == "label skew" else np.ones(CLASSES)
        chosen = random.choice(len(labels), rows + HELD_OUT, p=shares[labels] / shares[labels].sum())
        inputs = inputs[chosen] + 0.15 * random.standard_normal((len(chosen), 64), np.float32)
        if setting.data == "feature shift":
            inputs = inputs * 3 ** random.uniform(-0.5, 0.5) + random.normal(0, 0.2, 64)
        self.inputs = inputs.astype(np.float32)
        self.rate = 0.003 if setting.adam else 0.05
        self.decay = 0.0
        self.steps = math.ceil(rows / BATCH) if setting.epochs else STEPS
        self._targets = np.eye(CLASSES, dtype=np.float32)[labels[chosen]]
        if wrong_labels:
            is_wrong = random.random(len(chosen)) < wrong_labels
            self._targets[is_wrong] = np.eye(CLASSES)[random.integers(CLASSES, size=is_wrong.sum())]
        self._setting = setting
        self._random = random
        self._steps_made = 0
        self._moments: dict[str, tuple[np.ndarray, np.ndarray]] = {}

    def partitions(self, count: int) -> list[Learner]:
        """Return the copies of a trial: equal parts of the rows with label skew, and common held-out rows."""
        labels = self._targets[HELD_OUT:].argmax(axis=1)
        order = HELD_OUT + np.argsort(labels + self._random.normal(0, 3, len(labels)))
        copies = [copy.copy(self) for _ in range(count)]
        for each, part in zip(copies, np.array_split(order, count), strict=True):
            rows = np.append(np.arange(HELD_OUT), part)
            each.inputs, each._targets = self.inputs[rows], self._targets[rows]
            each._moments = {}
            each.steps = math.ceil(len(part) / BATCH) if self._setting.epochs else STEPS
        return copies

    def metrics(self, model: Model) -> dict[str, float]:
        """Return those on the held-out rows. `auc` and `f1` are means over the classes that these have."""
        logs, targets = self._held_out_logs(model), self._targets[:HELD_OUT] > 0
        called = np.eye(CLASSES, dtype=bool)[logs.argmax(axis=1)]
        present = np.flatnonzero(targets.any(axis=0) & ~targets.all(axis=0))
        f1 = 2 * (called & targets).sum(axis=0)[present] / (called.sum(axis=0) + targets.sum(axis=0))[present]
        return {
            "accuracy": float(np.mean(called[targets])),
            "auc": float(np.mean([area_under_roc(targets[:, each], logs[:, each]) for each in present])),
            "f1": float(f1.mean()),
            "loss": float(-logs[targets].mean()),
            "examples": HELD_OUT,
        }

    def shift_labels(self) -> None:
        """Give each class the number of the next."""
        self._targets = np.roll(self._targets, 1, axis=1)

    def _held_out_logs(self, model: Model) -> np.ndarray:
        hidden = self.inputs[:HELD_OUT] @ model["first"]
        if self._setting.batch_norm:
            hidden = (hidden - model["norm.running_mean"]) / np.sqrt(model["norm.running_var"] + 1e-5)
        return _log_softmax(np.maximum(hidden + model["bias"], 0) @ model["second"])

    def train(self, model: Model) -> None:
        """Make a round's steps in place."""
        for rows in self._random.integers(HELD_OUT, len(self.inputs), (self.steps, BATCH)):
            self._steps_made += 1
            for name, of_loss in self._gradients(model, rows).items():
                gradient = of_loss + self.decay * model[name]
                model[name] -= self.rate * (self._adam(name, gradient) if self._setting.adam else gradient)

    def _gradients(self, model: Model, rows: np.ndarray) -> Model:
        inputs = self.inputs[rows]
        sums = inputs @ model["first"]
        if self._setting.batch_norm:
            mean, variance = sums.mean(axis=0), sums.var(axis=0)
            for name, value in zip(STATISTICS, (mean, variance), strict=True):
                model[name] += 0.1 * (value - model[name])
            sums = (sums - mean) / np.sqrt(variance + 1e-5)
        hidden = np.maximum(sums + model["bias"], 0)
        errors = (np.exp(_log_softmax(hidden @ model["second"])) - self._targets[rows]) / BATCH
        back = errors @ model["second"].T * (hidden > 0)
        gradients = {"second": hidden.T @ errors, "bias": back.sum(axis=0)}
        if self._setting.batch_norm:
            back = (back - back.mean(axis=0) - sums * (back * sums).mean(axis=0)) / np.sqrt(variance + 1e-5)
        return gradients | {"first": inputs.T @ back}

    def _adam(self, name: str, gradient: np.ndarray) -> np.ndarray:
        mean, squares = self._moments.get(name, (0, 0))
        mean, squares = self._moments[name] = 0.9 * mean + 0.1 * gradient, 0.999 * squares + 0.001 * gradient**2
        return mean / (1 - 0.9**self._steps_made) / (np.sqrt(squares / (1 - 0.999**self._steps_made)) + 1e-8)


def area_under_roc(is_positive: np.ndarray, scores: np.ndarray) -> float:
    return float(np.mean(scores[is_positive][:, None] > scores[~is_positive]))


def _log_softmax(outputs: np.ndarray) -> np.ndarray:
    outputs = outputs - outputs.max(axis=1, keepdims=True)
    return outputs - np.log(np.exp(outputs).sum(axis=1, keepdims=True))
