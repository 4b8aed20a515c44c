"""Three members that train a regression, or a classifier of a rare outcome, in numpy, for `script_mistakes.py`."""

import copy
import itertools
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from learning.check_histories import History, Point
from learning.numpy_members import BATCH, HIDDEN, Model, area_under_roc
from scipy.special import expit

COLUMNS = 12
ROUNDS = 8
MISTAKES = {
    "regression": ("columns mixed up", "rows shuffled", "target x 10"),
    "rare class": ("columns mixed up", "rows shuffled", "labels flipped"),
}
LARGE_SITE = 5
"""The first member, which makes the mistakes, has so many times the others' steps."""


class Setting(NamedTuple):
    """How all members train.

    Attributes:
        level: of a regression, the noise over the signal; else the share of the rare class.
        option: whether a regression's target has a mean of 10, or a classifier has class weights.
        rows, held_out: of each member. On 100 rows, members make five times the steps, and so overfit.
        is_shifted: whether the members' inputs have different means.
    """

    task: str
    level: float
    option: bool
    rows: int
    held_out: int
    is_shifted: bool

    @property
    def group(self) -> str:
        weights = ", class weights" if self.task == "rare class" and self.option else ""
        return f"{weights}, overfitting" if self.rows <= 100 else weights


def table_histories(random: np.random.Generator, every: int = 1) -> Iterator[History]:
    """Yield the histories of new and continued jobs: honest ones, and with each mistake those of the two others."""
    levels = [("regression", each) for each in (0.03, 0.3, 1)] + [("rare class", each) for each in (0.03, 0.1)]
    choices = itertools.product(levels, (False, True), (100, 2000), (100, 1000), (False, True))
    for (task, level), *rest in list(choices)[::every]:
        setting = Setting(task, level, *rest)
        truth = random.normal(size=(COLUMNS, 4))
        sites = [Site(setting, truth, random) for _ in range(3)]
        initial = {
            "first": random.uniform(-1, 1, (COLUMNS, HIDDEN)) / COLUMNS**0.5,
            "bias": np.zeros(HIDDEN),
            "second": random.uniform(-1, 1, HIDDEN) / HIDDEN**0.5,
            "mean": np.zeros(1),
        }
        result, earlier = _job(sites, initial, "", 0)
        for mistake in ("", *MISTAKES[task]):
            new = _job(sites, initial, mistake, ROUNDS // 2)[1]
            continued = _job([site.next_month() for site in sites], result, mistake, 0)[1]
            for member in range(bool(mistake), len(sites)):
                yield History(task, f"new{setting.group}", not mistake, [], new[member])
                yield History(task, f"continued{setting.group}", not mistake, earlier[member], continued[member])


def _job(sites: list[Site], average: Model, mistake: str, from_round: int) -> tuple[Model, list[list[Point]]]:
    sites = copy.deepcopy(sites)
    curves = [[site.metrics(average)] for site in sites]
    for number in range(ROUNDS):
        if number == from_round:
            sites[0].make(mistake)
        models = [site.trained(average, LARGE_SITE if site is sites[0] else 1) for site in sites]
        average = {name: np.mean([model[name] for model in models], axis=0) for name in average}
        for site, curve in zip(sites, curves, strict=True):
            curve.append(site.metrics(average))
    return average, curves


class Site:
    """A member's rows. Their signal is a small network's output, with a variance of about 1."""

    def __init__(self, setting: Setting, truth: np.ndarray, random: np.random.Generator) -> None:
        self._setting = setting
        self._truth = truth
        self._random = random.spawn(1)[0]
        self._shift = random.normal(0, 0.5 * setting.is_shifted, COLUMNS)
        self._inputs, self._targets = self._rows(setting.rows)
        self._held_out = self._rows(setting.held_out)

    def next_month(self) -> Site:
        """Return the site with new training rows."""
        following = copy.deepcopy(self)
        following._inputs, following._targets = following._rows(self._setting.rows)
        return following

    def _rows(self, count: int) -> tuple[np.ndarray, np.ndarray]:
        inputs = self._random.normal(size=(count, COLUMNS)) + self._shift
        signal = np.tanh(inputs @ self._truth / COLUMNS**0.5).sum(axis=1) / 1.3
        if self._setting.task == "regression":
            return inputs, signal + 10 * self._setting.option + self._random.normal(0, self._setting.level, count)
        risks = 2 * signal + self._random.logistic(size=count)
        return inputs, (risks > np.quantile(risks, 1 - self._setting.level)).astype(float)

    def make(self, mistake: str) -> None:
        if mistake == "columns mixed up":
            self._inputs = self._inputs[:, ::-1]
        elif mistake == "rows shuffled":
            self._inputs = self._random.permutation(self._inputs)
        elif mistake == "target x 10":
            self._targets = 10 * self._targets
        elif mistake == "labels flipped":
            self._targets = 1 - self._targets

    def trained(self, average: Model, size: int) -> Model:
        """Return the model after a round of SGD, with gradients clipped to a norm of 5."""
        model = copy.deepcopy(average)
        setting = self._setting
        is_regression = setting.task == "regression"
        steps = size * (50 if setting.rows <= 100 else 10)
        for rows in self._random.integers(setting.rows, size=(steps, BATCH)):
            inputs, targets = self._inputs[rows], self._targets[rows]
            hidden, outputs = _forward(model, inputs)
            errors = ((outputs if is_regression else expit(outputs)) - targets) / BATCH
            if setting.option and not is_regression:
                errors *= np.where(targets, 0.5 / setting.level, 0.5 / (1 - setting.level))
            back = np.outer(errors, model["second"]) * (hidden > 0)
            gradients = {"first": inputs.T @ back, "bias": back.sum(0), "second": errors @ hidden, "mean": errors.sum()}
            norm = sum(np.vdot(each, each) for each in gradients.values()) ** 0.5
            for name, gradient in gradients.items():
                model[name] -= (0.05 if is_regression else 0.2) * min(1, 5 / norm) * gradient
        return model

    def metrics(self, model: Model) -> Point:
        inputs, targets = self._held_out
        outputs = _forward(model, inputs)[1]
        if self._setting.task == "regression":
            mse = np.mean((outputs - targets) ** 2)
            figures = {"loss": mse, "rmse": mse**0.5, "mae": np.mean(abs(outputs - targets))}
            variance = 0.24**2  # So a good model's log-likelihood is near 0.
            figures |= {"r2": 1 - mse / targets.var(), "nll": np.log(2 * np.pi * variance) / 2 + mse / (2 * variance)}
        else:
            is_positive, is_called = targets > 0, outputs > 0
            ranked = is_positive[np.argsort(-outputs)]
            found = np.sum(is_positive & is_called)
            figures = {
                "loss": np.mean(np.logaddexp(0, np.where(is_positive, -outputs, outputs))),
                "accuracy": np.mean(is_positive == is_called),
                "auc": area_under_roc(is_positive, outputs),
                "average_precision": np.mean((ranked.cumsum() / np.arange(1, len(ranked) + 1))[ranked]),
                "f1": 2 * found / (is_positive.sum() + is_called.sum()),
                "recall": found / is_positive.sum(),
            }
        return {name: float(value) for name, value in figures.items()} | {"examples": len(targets)}


def _forward(model: Model, inputs: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    hidden = np.maximum(inputs @ model["first"] + model["bias"], 0)
    return hidden, hidden @ model["second"] + model["mean"]
