"""How often `p2pfl.join` notices a script that ignores the averages, and how often it blames an honest one.

    python benchmarks/lost_averages.py      # about half a minute

Three members train in numpy on tables of scikit-learn, without peers. Each setting runs twice: with honest members,
and with a first member that trains on from its own weights. Their data are *alike*, or sorted so that they *differ*.
Only the rule for all frameworks is measured, not the look at a torch model's first step.

Jobs have 15 rounds, and several optimizers, steps and batch sizes. Of 24 jobs, that member is warned in:

    model                 parameters   data differ   data are alike
    one hidden layer      1,776        22            8
    softmax regression    640          17            3
    logistic regression   30           7             3
    linear regression     10           3             1
"""

import argparse
import itertools
from collections import Counter
from typing import NamedTuple

import numpy as np
from harness.calibration import report
from sklearn.datasets import load_breast_cancer, load_diabetes, load_digits
from sklearn.preprocessing import scale

from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.script.mistakes.progress_watch import ProgressWatch

MODELS = ("network", "softmax", "logistic", "linear")
OPTIMIZERS = ("sgd", "warm-up", "momentum", "adam")
ROWS = 128
"""Of each member."""
HIDDEN = 24


class Setting(NamedTuple):
    """How all members train. `steps` are those of a round."""

    model: str
    data: str
    optimizer: str
    steps: int
    batch: int


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seed", type=int, default=2)
    arguments = parser.parse_args()
    random = np.random.default_rng(arguments.seed)
    tables = {model: table_for(model) for model in MODELS}
    choices = itertools.product(MODELS, ("differ", "alike"), OPTIMIZERS, (1, 8, 40), (16, ROWS))
    settings = list(itertools.starmap(Setting, choices))
    noticed: Counter[str] = Counter()
    false_alarms = 0
    for setting in settings:
        table = tables[setting.model]
        false_alarms += sum(warned(setting, table, arguments.rounds, random, is_honest=True))
        is_first_warned, *_ = warned(setting, table, arguments.rounds, random, is_honest=False)
        noticed[f"{setting.model}, {setting.data}"] += is_first_warned
    for name, count in noticed.items():
        print(f"{name}: noticed in {count} of {len(settings) // len(noticed)} trainings")
    print(f"false alarms: {false_alarms} of {3 * len(settings)} honest members")
    targets = {"false alarms": {"value": false_alarms, "target": 0, "met": false_alarms == 0}}
    report("lost_averages", dict(noticed), targets)


def table_for(model: str) -> tuple[np.ndarray, np.ndarray]:
    """Return inputs [rows, columns] and targets [rows, outputs], sorted so that the thirds of the rows differ."""
    if model == "linear":
        inputs, values = load_diabetes(return_X_y=True)
        order = np.argsort(values, kind="stable")
        return scale(inputs)[order], scale(values)[order, None]
    if model == "logistic":
        inputs, labels = load_breast_cancer(return_X_y=True)
        order = np.argsort(inputs[:, 0], kind="stable")
        return scale(inputs)[order], labels[order, None]
    inputs, labels = load_digits(return_X_y=True)
    order = np.argsort(labels, kind="stable")
    return inputs[order] / 16, np.eye(10)[labels[order]]


def warned(
    setting: Setting, table: tuple[np.ndarray, np.ndarray], rounds: int, random: np.random.Generator, *, is_honest: bool
) -> list[bool]:
    """Train a federation, and return for each member whether it would get the warning."""
    inputs, targets = table
    order = random.permutation(len(inputs)) if setting.data == "alike" else np.arange(len(inputs))
    parts = [random.choice(part, ROWS, replace=False) for part in np.array_split(order, 3)]
    members = [Member(setting, inputs[rows], targets[rows], random) for rows in parts]
    columns, outputs = inputs.shape[1], targets.shape[1]
    size = HIDDEN * (columns + outputs) if setting.model == "network" else columns * outputs
    average = random.normal(scale=0.15, size=size)
    for number in range(rounds):
        for member in members:
            ignores_average = not is_honest and member is members[0] and number > 0
            member.train(member.weights if ignores_average else average)
            member.watch.note_round(number, {"all": RawTensor.of(average)}, {"all": RawTensor.of(member.weights)}, ())
            member.is_warned |= member.watch.trains_alone
        average = np.mean([member.weights for member in members], axis=0)
    return [member.is_warned for member in members]


class Member:
    """A script with its data, its optimizer and its watch. `weights` are all parameters after its last round."""

    def __init__(self, setting: Setting, inputs: np.ndarray, targets: np.ndarray, random: np.random.Generator) -> None:
        self.weights = np.empty(0)
        self.watch = ProgressWatch()
        self.is_warned = False
        self._setting = setting
        self._inputs = inputs
        self._targets = targets
        self._random = random
        self._steps = 0
        self._momentum = np.zeros(1)
        self._squares = np.zeros(1)

    def train(self, start: np.ndarray) -> None:
        """Make a round's steps."""
        self.weights = start
        for _ in range(self._setting.steps):
            rows = self._random.permutation(ROWS)[: self._setting.batch]
            self.weights = self.weights - self._step(self._gradient(self._inputs[rows], self._targets[rows]))

    def _gradient(self, inputs: np.ndarray, targets: np.ndarray) -> np.ndarray:
        columns = inputs.shape[1]
        if self._setting.model != "network":
            errors = self._predictions(inputs @ self.weights.reshape(columns, -1)) - targets
            return (inputs.T @ errors).ravel() / len(inputs)
        first = self.weights[: columns * HIDDEN].reshape(columns, HIDDEN)
        second = self.weights[columns * HIDDEN :].reshape(HIDDEN, -1)
        hidden = np.maximum(inputs @ first, 0)
        errors = self._predictions(hidden @ second) - targets
        hidden_errors = errors @ second.T * (hidden > 0)
        return np.concatenate([(inputs.T @ hidden_errors).ravel(), (hidden.T @ errors).ravel()]) / len(inputs)

    def _predictions(self, outputs: np.ndarray) -> np.ndarray:
        if self._setting.model == "linear":
            return outputs
        if self._setting.model == "logistic":
            return 1 / (1 + np.exp(-outputs))
        powers = np.exp(outputs - outputs.max(axis=1, keepdims=True))
        return powers / powers.sum(axis=1, keepdims=True)

    def _step(self, gradient: np.ndarray) -> np.ndarray:
        self._steps += 1
        if self._setting.optimizer == "sgd":
            return 0.1 * gradient
        if self._setting.optimizer == "warm-up":  # over five rounds
            return 0.1 * min(1, self._steps / (5 * self._setting.steps)) * gradient
        self._momentum = 0.9 * self._momentum + 0.1 * gradient
        if self._setting.optimizer == "momentum":
            return 0.2 * self._momentum
        self._squares = 0.999 * self._squares + 0.001 * gradient**2
        deviation = np.sqrt(self._squares / (1 - 0.999**self._steps))
        return 0.01 * self._momentum / (1 - 0.9**self._steps) / (deviation + 1e-8)


if __name__ == "__main__":
    main()
