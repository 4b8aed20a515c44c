"""Tells a real difference between two models from one that a small validation set gives by chance.

A script reports only each metric and its number of examples. So the standard error is estimated from the
kind of metric, and it treats the two models' errors as independent. The factors were chosen with the false alarms
that `benchmarks/accuracy.py` counts.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import NormalDist
from typing import Literal

from p2pfl.core.metric_kinds import Scale, scales_of
from p2pfl.core.metrics import Mode, plain_name, words_of
from p2pfl.core.terms.shared import EXAMPLES
from p2pfl.core.text import counted, figure_text, printable

Outcome = Literal["gains", "loses", "unclear"]

FALSE_ALARMS = 0.05
"""The most probability that any of the comparisons that are made together is clear by chance."""
ASSUMED_EXAMPLES = 16
"""Stands in for a number of examples that the script does not return. A guess."""
LEAST_POINTS = 1
LEAST_SHARE = 0.02
"""A smaller difference, in points or as a share of the value, is not called clear on any number of examples."""
_EXAMPLE_WEIGHTS = {
    **dict.fromkeys(("dice", "dsc", "iou", "miou", "jaccard", "ssim"), 2),
    **dict.fromkeys(("auc", "auroc", "rocauc", "balanced", "specificity"), 0.25),
    **dict.fromkeys(("auprc", "ap", "f1", "precision", "recall", "sensitivity", "mcc", "kappa"), 0.1),
}
"""How much an example counts. An image's overlap is a mean itself; the other metrics rest on the rarer class."""
_TAILS = 1.5
"""Widens the standard error of a loss, of which a few examples make up much."""
_MOST_SPREAD = 4
"""The largest standard deviation of the examples' losses, over their mean."""


@dataclass(frozen=True)
class Gain:
    """How a metric differs between two models, on the same examples.

    Attributes:
        before, after: its values for the baseline, and for the model that is judged.
        examples: None if the script does not tell.
        full: the value of 100 points, which is 1 or 100; None if the metric is no rate.
        errors: the difference in standard errors; positive if `after` is better.
        needed: so many make it clear.
    """

    metric: str
    mode: Mode
    before: float
    after: float
    examples: int | None
    full: float | None
    errors: float
    needed: float

    @property
    def size(self) -> float:
        """The difference as a share of `full`, or else of the larger value; positive if `after` is better."""
        if not (math.isfinite(self.before) and math.isfinite(self.after)):
            return math.copysign(1, self.errors)
        change = self.after - self.before if self.mode == "max" else self.before - self.after
        return change / (self.full or max(abs(self.before), abs(self.after)) or 1)

    @property
    def outcome(self) -> Outcome:
        least = LEAST_POINTS / 100 if self.full else LEAST_SHARE
        if abs(self.errors) < self.needed or abs(self.size) < least:
            return "unclear"
        return "gains" if self.errors > 0 else "loses"

    def to_json(self) -> dict[str, object]:
        """Return the comparison for programs. A value that is not finite becomes None."""
        values = {"local_only": self.before, "federated": self.after}
        finite = {key: value if math.isfinite(value) else None for key, value in values.items()}
        return {"outcome": self.outcome, "metric": self.metric, **finite, "examples": self.examples}

    def text(self, baseline: str = "alone") -> str:
        """Return a sentence without its subject, such as `gains: dice 0.8 against 0.7 alone (+10.0 points), ...`."""
        verdict = "shows no clear difference" if self.outcome == "unclear" else self.outcome
        change = f"{100 * self.size:+.1f} points" if self.full else f"{self.after - self.before:+.3g}"
        examples = "an unknown number of examples" if self.examples is None else counted(self.examples, "example")
        figures = f"{printable(self.metric)} {figure_text(self.after)} against {figure_text(self.before)} {baseline}"
        return f"{verdict}: {figures} ({change}), on {examples}"


def gain_of(
    before: Mapping[str, float],
    after: Mapping[str, float],
    modes: Mapping[str, Mode],
    *,
    initial: Mapping[str, float] | None = None,
    comparisons: int = 1,
) -> Gain | None:
    """Return the gain in the main metric, which is the first that both models have; None if there is none.

    Args:
        before: the baseline's metrics, with `examples` if that is known.
        after: those of the model that is judged.
        modes: as `modes_of` returns them.
        initial: the untrained model's metrics, which show the scale of a loss.
        comparisons: how many are made together, as for the sites of a trial.
    """
    names = [
        name
        for name in modes
        if name in before and name in after and (math.isfinite(before[name]) or math.isfinite(after[name]))
    ]
    if not names:
        return None
    name = names[0]
    scale, *_ = scales_of(name, modes[name], (before[name], after[name]), after[name])
    return gain_in(name, modes[name], scale, before, after, initial=initial, comparisons=comparisons)


def gain_in(
    name: str,
    mode: Mode,
    scale: Scale,
    before: Mapping[str, float],
    after: Mapping[str, float],
    *,
    initial: Mapping[str, float] | None = None,
    comparisons: int = 1,
) -> Gain:
    """Return the gain in one metric, which both models have. The other arguments are those of `gain_of`."""
    counts = [int(each[EXAMPLES]) for each in (before, after) if 1 <= each.get(EXAMPLES, 0) < math.inf]
    examples = min(counts, default=None)
    if math.isfinite(before[name] + after[name]):
        start = (initial or {}).get(name, math.nan)
        higher = _in_errors(name, before[name], after[name], start, examples or ASSUMED_EXAMPLES, scale)
        errors = higher if mode == "max" else -higher
    else:  # One of the two models has diverged, or is perfect in decibels.
        is_better = math.isfinite(after[name]) or (mode == "max" and after[name] == math.inf)
        errors = math.inf if is_better else -math.inf
    needed = NormalDist().inv_cdf(1 - FALSE_ALARMS / (2 * comparisons))
    full = scale.unit if scale.kind == "rate" else None
    return Gain(name, mode, before[name], after[name], examples, full, errors, needed)


def _in_errors(name: str, before: float, after: float, start: float, examples: float, scale: Scale) -> float:
    """Return by how many standard errors `after` is higher."""
    if scale.kind == "rate":
        words = {*words_of(name), plain_name(name)}
        examples *= min((_EXAMPLE_WEIGHTS[word] for word in words & _EXAMPLE_WEIGHTS.keys()), default=1)
        # No mean of values from 0 to 1 varies more than a proportion. Two more examples keep 0 and 1 uncertain.
        shares = (min(max(value / scale.unit, 0), 1) for value in (before, after))
        one, other = ((share * examples + 1) / (examples + 2) for share in shares)
        return (other - one) / math.sqrt((one * (1 - one) + other * (1 - other)) / (examples + 2))
    if scale.kind == "r2":  # Its distance from 1 is a squared error.
        deviation = math.hypot(1 - before, 1 - after)
    elif scale.kind == "decibels":
        deviation = math.sqrt(2) * 10 / math.log(10)
    elif scale.kind == "signed":
        deviation = max(math.hypot(before, after), scale.unit)
    else:
        deviation = math.hypot(_deviation(before, start), _deviation(after, start))
    return (after - before) * math.sqrt(examples) / (_TAILS * deviation) if deviation else 0.0


def _deviation(mean: float, start: float) -> float:
    """Return the standard deviation of the examples' losses. A small mean comes from a few with the initial loss."""
    if not mean or not abs(start) > abs(mean):
        return abs(mean)
    return abs(mean) * min(math.sqrt(abs(start / mean)), _MOST_SPREAD)
