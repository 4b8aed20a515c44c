"""From which probability a row counts as the second of two classes: a number, or a rule for held-out rows."""

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.metrics import roc_curve
from p2pfl.models.probabilities import Flags, Scores
from p2pfl.models.table_model import NoOwnRows, TableModel
from p2pfl.tables.notes import changes_in


@dataclass(frozen=True)
class Cutoff:
    """A probability from which a row counts as class 1, and how it was found, for a message."""

    value: float
    origin: str


@dataclass(frozen=True)
class ScoredRows:
    """Rows by which a rule chooses: their probabilities of class 1, whether they have it, and what rows they are.

    `notes` say how they were read.
    """

    scores: Scores
    positive: Flags
    source: str
    notes: tuple[str, ...] = ()


def choose_cutoff(wanted: str, model: TableModel) -> Cutoff:
    """Return the cut-off that a number or a rule gives; `p2pfl predict --help` describes the rules.

    Raises:
        InvalidConfig: there is no such rule, the model does not tell two classes apart, or the rule needs rows that are
            not on this machine.
    """

    def held_out() -> ScoredRows:
        try:
            rows = model.labelled_rows(None)
        except NoOwnRows:
            raise InvalidConfig(f"--cutoff {wanted}: needs a member's own rows; give a number, or use --job") from None
        return ScoredRows(model.predict(rows.inputs)[:, 1], rows.targets == 1, rows.source, rows.notes)

    return cutoff_for(wanted, len(model.classes), held_out)


def cutoff_for(wanted: str, classes: int, held_out: Callable[[], ScoredRows]) -> Cutoff:
    """Return `choose_cutoff` for a model of any kind. `held_out` is called only if the rule needs rows."""
    if classes != 2:
        raise InvalidConfig("--cutoff: is for models with two classes; leave it out")
    if 0 <= _number(wanted) <= 1:
        return Cutoff(_number(wanted), "as given")
    rule, _, argument = wanted.partition("=")
    value = _number(argument)
    if rule == "cost" and 0 < value < math.inf:
        # A missed positive costs `value` times as much as a false alarm. So an alarm pays if p * value >= 1 - p.
        # See Elkan 2001, "The Foundations of Cost-Sensitive Learning", equation 2.
        return Cutoff(1 / (1 + value), wanted)
    is_rule_with_fraction = rule in {"sensitivity", "share"} and 0 < value <= 1
    is_rule_for_rows = wanted == "balanced" or is_rule_with_fraction
    if not is_rule_for_rows:
        raise InvalidConfig(
            f"--cutoff {wanted}: must be a probability from 0 to 1, balanced, sensitivity=0.9, share=0.1 or cost=5, "
            "with a number of your own"
        )

    rows = held_out()
    if rows.positive.all() or not rows.positive.any():
        raise InvalidConfig(f"--cutoff {wanted}: the {rows.source} have only one class; give a number")
    if rule == "balanced":
        cutoff = _balanced_cutoff(rows)
    elif rule == "sensitivity":
        cutoff = _cutoff_for_sensitivity(rows, value)
    else:
        cutoff = _cutoff_for_share(rows, value)
    origin = f"{wanted}, from {len(rows.scores)} {rows.source}"
    return Cutoff(cutoff, "; ".join((origin, *changes_in(rows.notes))))


def _number(text: str) -> float:
    """Return the number in a text. Without one, return NaN, which fails every comparison."""
    try:
        return float(text)
    except ValueError:
        return math.nan


def _balanced_cutoff(rows: ScoredRows) -> float:
    """Maximize the true positive rate less the false positive rate (Youden 1950, "Index for rating diagnostic tests").

    The cut-off is in the middle of the gap below the last row that counts as positive.
    """
    curve = roc_curve(rows.positive, rows.scores)
    youden = curve.true_positive_rates - curve.false_positive_rates
    threshold = float(curve.thresholds[1 + np.argmax(youden[1:])])  # The first threshold is above all scores.
    below = rows.scores[rows.scores < threshold]
    return (threshold + float(below.max())) / 2 if len(below) else threshold


def _cutoff_for_sensitivity(rows: ScoredRows, sensitivity: float) -> float:
    """Return the largest cut-off that finds this share of the positive rows."""
    ranked = np.sort(rows.scores[rows.positive])[::-1]
    needed = math.ceil(sensitivity * len(ranked) - 1e-9)  # In floating point, 0.07 * 100 is a little more than 7.
    return float(ranked[max(1, needed) - 1])


def _cutoff_for_share(rows: ScoredRows, share: float) -> float:
    """Return the cut-off that this share of all rows reaches."""
    ranked = np.sort(rows.scores)[::-1]
    return float(ranked[max(1, round(share * len(ranked))) - 1])
