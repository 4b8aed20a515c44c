"""What a trial says of each site: in real trials with different scanners, and by chance for equally good models."""

import json
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from learning import accuracy_scanners
from numpy.typing import NDArray
from scipy.ndimage import uniform_filter
from scipy.special import expit
from scipy.stats import rankdata

from p2pfl.core.terms import TrainingTerms
from p2pfl.script.comparison import Comparison

RUNS = 40
SITES = 3
SIZES = (10, 30, 100, 300, 1000)
FEATURES = 20
Array = NDArray[np.float64]


def scanner_trial(name: str, seed: int, fashion_mnist: Path) -> list[dict[str, Any]]:
    """Return each site's scores in points: alone, federated, and with its own statistics if the trial advises them."""
    with tempfile.TemporaryDirectory() as temporary:
        options = ["--sites", ",".join(accuracy_scanners.SITES), "--run", f"{temporary}/trial", "--seed", str(seed)]
        command = [sys.executable, "-m", "p2pfl", "run", accuracy_scanners.__file__, *options]
        arguments = [name, str(seed), "{site}", str(fashion_mnist.absolute())]
        printed = subprocess.run([*command, "--", *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout
        result = json.loads(Path(temporary, "trial", "comparison.json").read_text())
    advice = printed.partition("\nadvice")[2]
    named = [line for line in advice.splitlines() if "p2pfl run" not in line]
    rows = []
    for site, verdict in result["verdicts"].items():
        advised = result["own_statistics"].get(site, verdict)
        scores = {"alone": verdict["local_only"], "federated": verdict["federated"], "advised": advised["federated"]}
        is_named = verdict["outcome"] == "loses" or any(site in line for line in named)
        about = {"program": name, "seed": seed, "site": site, "verdict": verdict["outcome"], "is_named": is_named}
        rows.append(about | {key: 100 * score for key, score in scores.items()})
    return rows


def _scores(random: np.random.Generator, examples: int, errors: Array) -> tuple[Array, Array]:
    """Return the true logits of new rows, and those of linear models whose weights have these errors."""
    rows = random.normal(size=(examples, FEATURES))
    truth = 2.5 * rows[:, 0]
    return truth, truth + errors @ rows.T


def _classes(random: np.random.Generator, examples: int, errors: Array, bias: float) -> tuple[Array, Array]:
    truth, logits = _scores(random, examples, errors)
    return (random.random(examples) < expit(truth + bias)).astype(float), logits + bias


def accuracy(random: np.random.Generator, examples: int, errors: Array) -> Array:
    labels, logits = _classes(random, examples, errors, bias=0)
    return np.asarray(((logits > 0) == labels).mean(1))


def loss(random: np.random.Generator, examples: int, errors: Array) -> Array:
    labels, logits = _classes(random, examples, errors, bias=-4)
    return np.asarray((np.logaddexp(0, logits) - labels * logits).mean(1))


def auc(random: np.random.Generator, examples: int, errors: Array) -> Array:
    """Return the AUC. About a tenth of the rows is positive, as for `loss` and `f1`."""
    labels, logits = _classes(random, examples, errors, bias=-4)
    positives = labels.sum()
    pairs = max(positives * (examples - positives), 1)
    return np.asarray((rankdata(logits, axis=1) @ labels - positives * (positives + 1) / 2) / pairs)


def f1(random: np.random.Generator, examples: int, errors: Array) -> Array:
    labels, logits = _classes(random, examples, errors, bias=-4)
    return np.asarray(2 * ((logits > 0) @ labels) / np.maximum((logits > 0).sum(1) + labels.sum(), 1))


def mse(random: np.random.Generator, examples: int, errors: Array) -> Array:
    truth, outputs = _scores(random, examples, errors)
    return np.asarray(((outputs - truth - random.normal(size=examples)) ** 2).mean(1))


def dice(random: np.random.Generator, examples: int, errors: Array) -> Array:
    """Return the images' mean. A model errs on a whole image at once, and some images have no object."""
    truth, outputs = _scores(random, examples, errors)
    field = 15 * uniform_filter(random.normal(size=(examples, 8, 8)), (0, 3, 3)).reshape(examples, -1) - 4
    masks, found = field + truth[:, None] > 0, field + outputs[..., None] > 0
    return np.asarray(((2 * (masks & found).sum(-1) + 1) / (masks.sum(-1) + found.sum(-1) + 1)).mean(1))


METRICS: dict[str, Callable[[np.random.Generator, int, Array], Array]] = {
    each.__name__: each for each in (accuracy, auc, f1, dice, loss, mse)
}


def runs_with_verdicts(metric: str, examples: int, federated_error: float = 1.0) -> int:
    """Return in how many of `RUNS` any site gains or loses.

    The two models' weights are wrong in independent directions: by 1.5 alone, and by `federated_error` times that. By
    symmetry, equal distances make them equally good.
    """
    random = np.random.default_rng([examples, *metric.encode()])
    runs = 0
    for _ in range(RUNS):
        outcomes = set()
        for _ in range(SITES):
            errors = random.normal(size=(2, FEATURES))
            errors[:, 0] = 0
            errors *= 1.5 * np.array([[1], [federated_error]]) / np.linalg.norm(errors, axis=1, keepdims=True)
            untrained = np.zeros((1, FEATURES))
            untrained[0, 0] = -2.5
            *last, initial = METRICS[metric](random, examples, np.concatenate([errors, untrained])).tolist()
            curves = {
                row: {0: {metric: initial}, 1: {metric: value, "examples": examples}}
                for row, value in zip(("local-only", "federated"), last, strict=True)
            }
            gain = Comparison(curves).gain(TrainingTerms(), SITES)
            outcomes.add(gain and gain.outcome)
        runs += not outcomes <= {"unclear", None}
    return runs
