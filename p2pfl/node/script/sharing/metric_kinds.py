"""The forms of a metric other than a plain number, and the names of a metric's results."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from p2pfl.node.jobs.training.script.values import Values
from p2pfl.node.script.sharing.numbers import array_of


class CountedExamples(int):
    """The `examples` that a callback adds as the weight of means. The script has not asked to see them."""


@dataclass(frozen=True)
class Additive:
    """A metric that follows from sums over the examples, its *states*.

    Attributes:
        kind: the name of its class.
        states: those of this process.
        compute: returns the metric for any states: a number, an array, or a dict or tuple of such.
        is_empty: whether this process has had no example for it.
        settings: the hash of its thresholds and other settings; None for the defaults.
        binning_error: for a binned AUC, returns how far the bins may have moved it.
    """

    kind: str
    states: Values = field(repr=False)
    compute: Callable[[Values], Any]
    is_empty: bool
    settings: str | None = None
    binning_error: Callable[[Values], float] | None = None


@dataclass(frozen=True)
class Local:
    """A metric that cannot be shared.

    Attributes:
        compute: returns it, given whether all ranks do that now.
        reason: completes a sentence that begins with its name, and gives advice.
    """

    compute: Callable[[bool], Any]
    reason: str


def weighted_mean(mean: float, examples: int) -> Additive:
    """Return a mean with a count of its own, as for one of several validation sets."""
    states = {"sum": np.array(float(mean) * examples), "examples": np.array(examples, np.int64)}
    return Additive("WeightedMean", states, lambda total: total["sum"] / total["examples"], is_empty=not examples)


def results_of(name: str, result: Any) -> Values:
    """Return a metric's arrays. The parts of a dict or tuple get names such as `roc/0`."""
    if isinstance(result, list | tuple):
        result = dict(enumerate(result))
    if not isinstance(result, Mapping):
        return {name: array_of(result)}
    results: Values = {}
    for key, part in result.items():
        results |= results_of(f"{name}/{key}", part)
    return results
