"""The forms of a metric other than a plain number, and the names of a metric's results."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from p2pfl.core.metrics import Mode
from p2pfl.node.jobs.training.script.values import Values
from p2pfl.script.sharing.numbers import array_of
from p2pfl.script.warning import Mistake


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
        doubt: returns why the metric may be wrong for these states, with `{name}` still to be filled in; or None.
        logged: the number that a trainer has logged for it, which a job of release 0.5.0 may list as a mean.
        better: which values are better, if its object says so.
    """

    kind: str
    states: Values = field(repr=False)
    compute: Callable[[Values], Any]
    is_empty: bool
    settings: str | None = None
    doubt: Callable[[Values], Mistake | None] = lambda _: None
    logged: float | None = None
    better: Mode | None = None

    def part(self, key: str, logged: float) -> Additive:
        """Return the metric whose result is one of `parts_of` this one's."""
        return replace(self, compute=lambda states: parts_of("", self.compute(states))[key], logged=logged, better=None)


@dataclass(frozen=True)
class Local:
    """A metric that cannot be shared.

    Attributes:
        compute: returns it, given whether all ranks do that now.
        reason: completes a sentence that begins with its name, and gives advice.
        doubt, better: as for `Additive`.
    """

    compute: Callable[[bool], Any]
    reason: str
    doubt: Mistake | None = None
    better: Mode | None = None


def weighted_mean(mean: float, examples: int) -> Additive:
    """Return a mean with a count of its own, as for one of several validation sets."""
    states = {"sum": np.array(float(mean) * examples), "examples": np.array(examples, np.int64)}
    return Additive("WeightedMean", states, lambda total: total["sum"] / total["examples"], is_empty=not examples)


def results_of(name: str, result: Any) -> Values:
    """Return `parts_of` a metric's result as arrays."""
    return {key: array_of(part) for key, part in parts_of(name, result).items()}


def parts_of(name: str, result: Any) -> dict[str, Any]:
    """Return a metric's tensors. The parts of a dict or tuple get names such as `roc/0`."""
    if isinstance(result, list | tuple):
        result = dict(enumerate(result))
    if not isinstance(result, Mapping):
        return {name: result}
    parts: dict[str, Any] = {}
    for key, part in result.items():
        parts |= parts_of(f"{name}/{key}", part)
    return parts
