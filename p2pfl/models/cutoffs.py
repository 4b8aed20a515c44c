"""From which probability a row counts as the second of two classes: a number, or a rule for held-out examples."""

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.evaluation import predict
from p2pfl.report.trained_model import TrainedModel


@dataclass(frozen=True)
class Cutoff:
    """A probability from which a row counts as class 1, and how it was found, for a message."""

    value: float
    origin: str


def choose_cutoff(wanted: str, trained: TrainedModel) -> Cutoff:
    """Return the cut-off that a number or a rule gives; `p2pfl predict --help` describes the rules.

    Raises:
        InvalidConfig: there is no such rule, the model does not tell two classes apart, or the rule needs examples that
            are not on this machine.
    """

    def held_out() -> tuple[NDArray[np.float64], NDArray[np.bool_], str]:
        examples = trained.data().test
        scores = predict(trained.task, trained.model, examples.inputs)[1][:, 1]
        return scores, examples.targets.numpy() == 1, "held-out examples"

    return cutoff_for(wanted, len(trained.task.classes), held_out)


def cutoff_for(
    wanted: str, classes: int, examples: Callable[[], tuple[NDArray[np.float64], NDArray[np.bool_], str]]
) -> Cutoff:
    """Return `choose_cutoff` for any model. `examples` gives scores, which are of class 1, and what they are."""
    if classes != 2:
        raise InvalidConfig("--cutoff: is for models with two classes; leave it out")
    name, _, number = wanted.partition("=")
    value = _number(number if name in {*_RULES, "cost"} else wanted)
    if name == "cost" and 0 < value < math.inf:
        # Elkan 2001, "The Foundations of Cost-Sensitive Learning", equation 2, with costs of errors only.
        return Cutoff(1 / (1 + value), wanted)
    if name not in _RULES and 0 <= value <= 1:
        return Cutoff(value, "as given")
    if wanted != "balanced" and not (name in {"sensitivity", "share"} and 0 < value <= 1):
        raise InvalidConfig(
            f"--cutoff {wanted}: must be a probability from 0 to 1, balanced, sensitivity=0.9, share=0.1 or cost=5, "
            "with a number of your own"
        )
    scores, positive, what = examples()
    if positive.all() or not positive.any():
        raise InvalidConfig(f"--cutoff {wanted}: the {what} have only one class; give a number")
    return Cutoff(_RULES[name](scores, positive, value), f"{wanted}, from {len(scores)} {what}")


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return math.nan


def _balanced(scores: NDArray[np.float64], positive: NDArray[np.bool_], _: float) -> float:
    """Maximize the true positive rate less the false positive rate (Youden 1950, "Index for rating diagnostic tests").

    The cut-off is in the middle of the gap below the last example that counts as positive.
    """
    from sklearn.metrics import roc_curve  # noqa: PLC0415 - slow to load

    false, true, thresholds = roc_curve(positive, scores, drop_intermediate=False)
    least = float(thresholds[1 + np.argmax((true - false)[1:])])  # the first threshold is above all scores
    below = scores[scores < least]
    return (least + float(below.max())) / 2 if len(below) else least


def _sensitivity(scores: NDArray[np.float64], positive: NDArray[np.bool_], least: float) -> float:
    """Return the largest cut-off that finds this share of the positive examples."""
    ranked = np.sort(scores[positive])[::-1]
    return float(ranked[math.ceil(least * len(ranked) - 1e-9) - 1])  # 0.07 * 100 is a little more than 7


def _share(scores: NDArray[np.float64], _: NDArray[np.bool_], share: float) -> float:
    """Return the cut-off that this share of all examples reaches."""
    ranked = np.sort(scores)[::-1]
    return float(ranked[max(1, round(share * len(ranked))) - 1])


_RULES = {"balanced": _balanced, "sensitivity": _sensitivity, "share": _share}
"""The rules that need examples."""
