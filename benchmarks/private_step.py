"""Measures a local step with noise for each row beside a plain one, for networks of the task `tabular`.

    python benchmarks/private_step.py [--repeats 15] [--only TEXT]

Both make rounds of 2 steps on the same number of made-up rows, in one thread and in turn. The plain step has no guards.
A figure is the median processor time of a step.

The cases "noise for each member" measure what that noise adds to a member's round, in a sum of eight: it limits the
norm of the update, draws the noise, and adds it to the words that are then masked.

The cases "script" are those of `beside_opacus.py`. They need opacus, transformers and peft. The cases "risk" and
"defaults" are those of `private_scripts.py`.
"""

import argparse
import os
import statistics
import time
from typing import NamedTuple

import numpy as np
import torch
from harness.calibration import report
from privacy import beside_opacus, private_scripts

from p2pfl.core.privacy import Noise
from p2pfl.core.table_terms import TableTerms
from p2pfl.core.terms import AveragingTerms, ExampleTerms
from p2pfl.crypto.masking.gaussian import Gaussian
from p2pfl.crypto.masking.noisy_words import private_words
from p2pfl.crypto.masking.ring import Ring
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.learning.task import Data, Examples
from p2pfl.learning.tasks.tabular_3 import Tabular3
from p2pfl.learning.trainers.trainer import Trainer

TARGET = 5.0
"""The most that a private step may cost, in plain ones."""
NOISE = ExampleTerms(noise=4.29, clip=1.0, epsilon=3.0, rate=0.25)
BATCH_SIZE, STEPS, ROUNDS = 1024, 2, 5
MEMBER_NOISE = Noise(clip=0.5, multiplier=4.94, honest=6)
"""Epsilon 8 for 60 rounds, with seven survivors of whom one colludes."""
PARAMETERS = (5000, 1_000_000, 25_000_000)


class Case(NamedTuple):
    """A member's table and the network. `classes` is 0 for a numeric target."""

    rows: int
    columns: int
    classes: int
    hidden: tuple[int, ...] = (32,)


CASES = {
    "500 rows": Case(500, 20, 2),
    "5,000 rows": Case(5000, 20, 2),
    "a million rows": Case(1_000_000, 20, 2),
    "300 inputs": Case(5000, 300, 2),
    "a number": Case(5000, 20, 0),
    "10 classes": Case(5000, 20, 10),
    "100 classes": Case(5000, 20, 100),
    "linear": Case(5000, 20, 2, ()),
    "two layers of 128": Case(5000, 20, 2, (128, 128)),
    "two layers of 128, 10 classes": Case(5000, 20, 10, (128, 128)),
}


def task_and_data(case: Case) -> tuple[Tabular3, Data]:
    """Return the task of a case, and random rows."""
    number = {"low": -1.0, "high": 1.0, "mean": 0.0, "deviation": 0.5}
    target = {"classes": [f"class {place}" for place in range(case.classes)]} if case.classes else number
    columns = {f"x{place}": {"kind": "number", **number} for place in range(case.columns)}
    terms = {"target": {"column": "y", **target}, "columns": columns, "scaling": "charter", "hidden": case.hidden}
    random = np.random.default_rng(0)
    inputs = random.uniform(-1, 1, (case.rows, case.columns)).astype(np.float32)
    targets = random.integers(case.classes, size=case.rows) if case.classes else inputs[:, 0]
    examples = Examples(inputs, targets)
    return Tabular3(TableTerms.model_validate(terms)), Data(examples, examples)


def seconds_of_step(trainer: Trainer) -> float:
    """Return the mean processor time of a step in some rounds."""
    vector, began = trainer.start(), time.process_time()
    for number in range(ROUNDS):
        trainer.train(vector, number)
    return (time.process_time() - began) / (ROUNDS * STEPS)


def measure(case: Case, repeats: int) -> tuple[float, float]:
    """Return the seconds of a plain step and of a private one."""
    task, data = task_and_data(case)
    noise = ExampleNoise(NOISE, suite("aes", clock=time.perf_counter), os.urandom, count=case.rows)
    rate, _ = noise.sampling(case.rows, BATCH_SIZE)
    plain = Trainer(task, data, local_steps=STEPS, batch_size=round(rate * case.rows), clip_norm=0.0, seed=0)
    private = Trainer(task, data, example_noise=noise, local_steps=STEPS, batch_size=BATCH_SIZE, clip_norm=0.0, seed=0)
    pairs = [(seconds_of_step(plain), seconds_of_step(private)) for _ in range(1 + repeats)]
    of_plain, of_private = zip(*pairs[1:], strict=True)  # The first pair builds the tables of the noise.
    return statistics.median(of_plain), statistics.median(of_private)


def seconds_of_member_noise(parameters: int, repeats: int) -> float:
    """Return the median processor time in which a member adds its noise to a model."""
    ring = Ring(32, 8, AveragingTerms().clip, MEMBER_NOISE.deviation)
    cipher_suite = suite("aes", clock=time.perf_counter)
    base = np.random.default_rng(0).standard_normal(parameters, np.float32)
    seconds = []
    for _ in range(1 + repeats):
        model = base + np.float32(0.01)
        began = time.process_time()
        stream = Gaussian(cipher_suite, os.urandom(32), os.urandom(32), MEMBER_NOISE.deviation / ring.step)
        private_words(ring, model, base, MEMBER_NOISE, stream, with_base=True)
        seconds.append(time.process_time() - began)
    return statistics.median(seconds[1:])  # The first builds the tables of the noise.


def main() -> None:
    """Print a line for each case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=15)
    parser.add_argument("--only", default="", help="only the cases with this text in their name")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    figures, targets = {}, {}
    for name, case in CASES.items():
        if arguments.only not in name:
            continue
        plain, private = measure(case, arguments.repeats)
        ratio = round(private / plain, 2)
        print(f"{name:32}plain {1e3 * plain:6.2f} ms   private {1e3 * private:6.2f} ms   {ratio:5.1f} times")
        figures[name] = {"plain_seconds": plain, "private_seconds": private}
        targets[name] = {"value": ratio, "target": TARGET, "met": ratio <= TARGET}
    for parameters in PARAMETERS:
        name = f"noise for each member, {parameters:,} parameters"
        if arguments.only not in name:
            continue
        seconds = seconds_of_member_noise(parameters, arguments.repeats)
        print(f"{name:46}{1e3 * seconds:8.1f} ms")
        figures[name] = {"seconds": seconds}
    of_scripts, targets_of_scripts = beside_opacus.compare(arguments.only, arguments.repeats)
    of_models, targets_of_models = private_scripts.compare(arguments.only)
    report("private_step", figures | of_scripts | of_models, targets | targets_of_scripts | targets_of_models)


if __name__ == "__main__":
    main()
