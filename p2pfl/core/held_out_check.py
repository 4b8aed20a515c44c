"""The check of a training's result by a member's held-out data. It never leaves the member.

A result is rejected if its main metric is worse than that of the best global model, both clearly and by much.
`benchmarks/script_mistakes.py` counts whom the thresholds reject, and whom they miss.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.core.gain import Gain, gain_of
from p2pfl.core.metrics import Mode, usual_mode, words_of

Metrics = Mapping[str, float]
"""A model's metrics by name, with `examples` if that is known."""


class Much(NamedTuple):
    """How large a drop must be: in `points` of a rate or R2, or as a `share` of another metric's larger value."""

    points: float
    share: float


MUCH = Much(points=0.15, share=1 / 2)
MUCH_IF_CONTINUED = Much(points=0.1, share=1 / 3)
"""Honest new trainings overfit by more than continued ones fall back."""
LOST_SHARE = 0.5
"""A metric without points must also give up this share of what the best model had learned."""
ENOUGH_EXAMPLES = 100
"""On so many, `MUCH.points` are clear, also in a metric that rests on the rarer class."""
COLLAPSE = 0.5
"""A metric has collapsed if it has lost this share of its value."""
LEAST_GAIN = 0.05
"""A metric has improved by so much of its value, or a rate by so much of the way to its nearer end."""


@dataclass(frozen=True)
class HeldOutCheck:
    """What the held-out check has found.

    Attributes:
        gain: the main metric, from the model that the result is compared with to the result.
        is_beside_untrained: whether that model is the untrained one.
    """

    gain: Gain
    is_rejected: bool
    is_beside_untrained: bool


def check_result(
    result: Metrics,
    best: Metrics,
    modes: Mapping[str, Mode],
    *,
    untrained: Metrics | None = None,
    is_clear: bool | None = None,
) -> HeldOutCheck | None:
    """Check a result; None if no metric can be judged.

    Args:
        result: its metrics.
        best: those of the best global model that was trained; empty if there is none.
        modes: as `modes_of` returns them, the main metric's first.
        untrained: those of a new training's initial model, which also give a loss its scale; None if it is continued.
        is_clear: the answer of a paired test on single rows, which takes the place of the test of chance.
    """
    gain = gain_of(best, result, modes, initial=untrained)
    is_beside_untrained = False
    if (
        untrained
        and untrained_wins(untrained, result, modes)
        and (gain is None or not is_as_good(best, untrained, modes))
    ):
        gain = gain_of(untrained, result, modes)
        is_beside_untrained = True
    if gain is None:
        return None
    if is_clear is None:
        is_clear = gain.examples is None or gain.outcome == "loses"
    is_far = _lost_points(gain) > MUCH.points and (gain.examples or 0) >= ENOUGH_EXAMPLES
    is_rejected = is_far or (is_clear and _is_much_worse(gain, untrained))
    return HeldOutCheck(gain, is_rejected, is_beside_untrained)


def is_as_good(model: Metrics, other: Metrics, modes: Mapping[str, Mode]) -> bool:
    """Return whether a model is at least as good as another in the main metric, or that is unknown."""
    gain = gain_of(other, model, modes)
    return gain is None or gain.size >= 0


def untrained_wins(untrained: Metrics, model: Metrics, modes: Mapping[str, Mode]) -> bool:
    """Return whether the untrained model counts as the better one.

    Its main metric alone does not tell: a model that always gives one answer can be right more often than a useful one.
    """
    gain = gain_of(untrained, model, modes)
    return gain is not None and gain.size < 0 and (_has_collapsed(gain) or not has_improved(untrained, model, modes))


def has_improved(before: Metrics, after: Metrics, modes: Mapping[str, Mode]) -> bool:
    """Return whether any metric of known direction is noticeably better."""
    known = {name: mode for name in after if (mode := modes.get(name) or usual_mode(name))}
    for name, mode in known.items():
        if (gain := gain_of(before, after, {name: mode})) is None:
            continue
        # An accuracy of 0.96 cannot gain 5 points.
        room = 1.0 if gain.full is None else min(abs(gain.before), gain.full - gain.before) / gain.full
        if gain.size > LEAST_GAIN * room and (gain.full is None or gain.errors > 1 or gain.size > LEAST_GAIN):
            return True
    return False


def _is_much_worse(gain: Gain, untrained: Metrics | None = None) -> bool:
    """Return whether a drop is large, whatever chance may have done."""
    much = MUCH if untrained else MUCH_IF_CONTINUED
    if _has_points(gain):
        return _lost_points(gain) > much.points
    start = (untrained or {}).get(gain.metric, math.nan)
    learned = gain.before - start if gain.mode == "max" else start - gain.before
    is_sliver = abs(gain.after - gain.before) <= LOST_SHARE * learned < math.inf  # as when a loss doubles near zero
    return gain.size < -much.share and not is_sliver


def _has_points(gain: Gain) -> bool:
    is_r2 = "r2" in words_of(gain.metric) and -1 <= gain.before <= 1 and math.isfinite(gain.after)
    return gain.full is not None or is_r2


def _lost_points(gain: Gain) -> float:
    """Return the drop in a rate or in R2, as a share of 100 points; 0 for other metrics."""
    if not _has_points(gain):
        return 0.0
    return round(gain.before - gain.after if gain.full is None else -gain.size, 6)


def _has_collapsed(gain: Gain) -> bool:
    if gain.full is None:
        return gain.size < -COLLAPSE
    score = gain.before if gain.mode == "max" else gain.full - gain.before  # An error rate counts as its accuracy.
    return -gain.size > COLLAPSE * score / gain.full
