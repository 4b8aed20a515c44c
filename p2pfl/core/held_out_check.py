"""The check of a training's result by a member's held-out data. It never leaves the member.

Each metric rejects a result that is worse than a model of reference, both clearly and by much. The main metric only
chooses the best model. `benchmarks/script_mistakes.py` counts whom the thresholds reject, and whom they miss.
"""

import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

from p2pfl.core.gain import LEAST_POINTS, Gain, gain_in, gain_of
from p2pfl.core.metric_kinds import Scale, has_threshold, is_loss, is_of_training_set, scales_of
from p2pfl.core.metrics import Mode, may_have_classes, plain_name, usual_mode
from p2pfl.core.terms.shared import EXAMPLES

Metrics = Mapping[str, float]
"""A model's metrics by name, with `examples` if that is known."""
Reference = Literal["best", "start", "untrained"]


class Much(NamedTuple):
    """How large a drop must be: in `points` of a rate or R2, or as the `factor` by which an error grows."""

    points: float
    factor: float


MUCH = Much(points=0.15, factor=2)
MUCH_IF_CONTINUED = Much(points=0.1, factor=1.5)
"""Honest new trainings overfit by more than continued ones fall back."""
MUCH_BESIDE_UNTRAINED = Much(points=0.15, factor=1.15)
LOST_RATIOS = 1 / 3
"""An error must also give up this share of what training has gained, on a logarithmic scale."""
LOST_SHARE = 0.5
"""A figure without ratios must give up this share of what training has gained."""
NEAR_SHARE = 0.25
"""And this share of its own size, since training may have gained next to nothing."""
ENOUGH_EXAMPLES = 100
FAR = Much(points=0.15, factor=10)
"""So much is clear on `ENOUGH_EXAMPLES`, also in a metric that rests on the rarer class."""
COLLAPSE = 0.5
"""A metric has collapsed if it has lost this share of its value."""
LEAST_GAIN = 0.05
"""A metric has improved by so much of its value, or a rate by so much of the way to its nearer end."""


@dataclass(frozen=True)
class HeldOutCheck:
    """What the held-out check has found.

    Attributes:
        gain: from the model of reference to the result, in the first metric that rejects it. If none does, in the first
            that is clearly worse than for the best model, or else in the main one.
        beside: which model that is.
        metrics: all that could have rejected the result, the main one first.
    """

    gain: Gain
    is_rejected: bool
    beside: Reference
    metrics: tuple[str, ...]

    @property
    def is_beside_untrained(self) -> bool:
        return self.beside == "untrained"


class _Drop(NamedTuple):
    """One metric on one of its scales, from a model of reference to the result."""

    gain: Gain
    scale: Scale
    beside: Reference


def check_result(
    result: Metrics,
    best: Metrics,
    modes: Mapping[str, Mode],
    *,
    untrained: Metrics | None = None,
    start: Metrics | None = None,
    origin: Metrics | None = None,
    lowest: Metrics | None = None,
    is_clear: bool | None = None,
    has_false_bias: bool = False,
) -> HeldOutCheck | None:
    """Check a result. Return None if none of its figures can be compared with any other.

    Args:
        result: its metrics.
        best: those of the best global model that was trained; empty if there is none.
        modes: as `modes_of` returns them, the main metric's first.
        untrained: those of a new training's initial model, which also give a loss its scale; None if it is continued.
        start: those of a continued training's initial model.
        origin: in a continued training, those of the untrained model with which the first job of its line began.
        lowest: each metric's least value so far, which tells whether it has ratios.
        is_clear: the answer of a paired test on single rows beside the best model. It replaces the test of chance.
        has_false_bias: whether those rows show that all outputs are shifted. The loss then counts beside any score.
    """
    references: dict[Reference, Metrics] = {"best": best, "start": start or {}, "untrained": untrained or {}}
    first = untrained or origin or {}
    scales = {}
    for name, mode in modes.items():
        if _is_comparable(name, result, references):
            values = [each[name] for each in (*references.values(), first) if name in each]
            scales[name] = scales_of(name, mode, values, result[name], (lowest or {}).get(name, math.inf))
    if not has_false_bias and any(_is_classifiers_score(name, scales[name], result) for name in scales):
        scales = {name: each for name, each in scales.items() if not is_loss(name)}  # Confidence alone raises it.
    if not scales:
        return None
    drops = list(_drops(result, references, modes, scales, first))
    rejecting = [drop for drop in drops if _rejects(drop, untrained, first, is_clear=is_clear)]
    if untrained:
        rejecting = [drop for drop in rejecting if not _has_moved_threshold(drop, untrained, result, modes)]
    if untrained and (drop := _where_untrained_wins(drops, untrained, best, result, modes)):
        is_certain = _is_clear(drop, is_clear) or _exceeds_on_enough(drop)
        if is_certain and _exceeds(drop, MUCH):
            rejecting.insert(0, drop)
    losing = [drop for drop in drops if drop.beside == "best" and drop.gain.outcome == "loses"]
    told = (rejecting or losing or drops)[0]
    return HeldOutCheck(told.gain, bool(rejecting), told.beside, tuple(scales))


def _is_comparable(name: str, result: Metrics, references: Mapping[Reference, Metrics]) -> bool:
    has_reference = any(_has_value(each, name) for each in references.values())
    return name in result and result.get(EXAMPLES) != 0 and has_reference and not is_of_training_set(name)


def _has_value(model: Metrics, name: str) -> bool:
    return model.get(EXAMPLES) != 0 and math.isfinite(model.get(name, math.nan))


def _is_classifiers_score(name: str, scales: tuple[Scale, ...], result: Metrics) -> bool:
    return _has_value(result, name) and may_have_classes(name) and any(scale.kind == "rate" for scale in scales)


def _drops(
    result: Metrics,
    references: Mapping[Reference, Metrics],
    modes: Mapping[str, Mode],
    scales: Mapping[str, tuple[Scale, ...]],
    first: Metrics,
) -> Iterator[_Drop]:
    for beside, reference in references.items():
        initial = None if beside == "untrained" else first
        for name in scales:
            for scale in scales[name] if _has_value(reference, name) else ():
                gain = gain_in(name, modes[name], scale, reference, result, initial=initial, comparisons=len(scales))
                yield _Drop(gain, scale, beside)


def _rejects(drop: _Drop, untrained: Metrics | None, first: Metrics, *, is_clear: bool | None) -> bool:
    gain = drop.gain
    if drop.beside == "untrained":
        return gain.outcome == "loses" and _exceeds(drop, MUCH_BESIDE_UNTRAINED)
    if not (_is_clear(drop, is_clear if drop.beside == "best" else None) or _exceeds_on_enough(drop)):
        return False
    at_first = first.get(gain.metric, math.nan)
    if drop.scale.kind == "signed" and math.isfinite(gain.after):
        gained = gain.before - at_first if gain.mode == "max" else at_first - gain.before
        lost = _lost(drop)
        return lost > LOST_SHARE * gained and lost > NEAR_SHARE * max(abs(gain.before), drop.scale.unit)
    if not untrained:
        return _exceeds(drop, MUCH_IF_CONTINUED)
    # From an untrained 120 to a best 5, an error may rise to 14. Most of a difference would be the target's mean.
    gained = _ratio(drop.scale, at_first, gain.before) if math.isfinite(at_first) else 1.0
    return _exceeds(drop, MUCH._replace(factor=max(MUCH.factor, gained**LOST_RATIOS)))


def _is_clear(drop: _Drop, by_rows: bool | None) -> bool:
    if by_rows is not None:
        return by_rows
    return drop.gain.examples is None or drop.gain.outcome == "loses"


def _exceeds_on_enough(drop: _Drop) -> bool:
    return (drop.gain.examples or 0) >= ENOUGH_EXAMPLES and drop.scale.kind != "signed" and _exceeds(drop, FAR)


def _exceeds(drop: _Drop, much: Much) -> bool:
    """Return whether a drop is so large, whatever chance may have done."""
    gain, scale, _ = drop
    if scale.kind == "rate":
        return round(_lost(drop) / scale.unit, 6) > much.points
    if not math.isfinite(gain.after):
        return gain.size < 0
    if scale.kind == "r2" and gain.before >= -1:
        return round(_lost(drop), 6) > much.points
    if scale.kind == "signed":
        return _lost(drop) > (1 - 1 / much.factor) * max(abs(gain.before), abs(gain.after), scale.unit)
    return _ratio(scale, gain.after, gain.before) >= much.factor


def _lost(drop: _Drop) -> float:
    """Return by how much the result is worse. A rate that has become undefined, as an F1 can, has lost all."""
    gain = drop.gain
    if math.isnan(gain.after):
        return gain.before if gain.mode == "max" else drop.scale.unit - gain.before
    return gain.before - gain.after if gain.mode == "max" else gain.after - gain.before


def _ratio(scale: Scale, value: float, other: float) -> float:
    """Return how many times larger the error behind one value is than that behind another; 1 if there is none."""
    if scale.kind == "decibels":
        return math.pow(10, min((other - value) / 10, 100))
    if scale.kind == "r2":
        return (1 - value) / (1 - other) if other < 1 else 1.0
    return value / other if scale.kind == "error" else 1.0


def _needs_threshold(drop: _Drop) -> bool:
    name = drop.gain.metric
    return has_threshold(name) and not is_loss(name) and may_have_classes(name) and drop.scale.kind != "signed"


def _has_moved_threshold(drop: _Drop, untrained: Metrics, result: Metrics, modes: Mapping[str, Mode]) -> bool:
    """Return whether a gain excuses a drop. With class weights, a useful model is right less often than none."""
    if drop.beside != "untrained" or not _needs_threshold(drop):
        return False
    better = [gain.metric for gain in _each_gain(untrained, result, modes) if gain.outcome == "gains"]
    if _is_mostly_wrong(drop.gain):  # Swapped labels, too, raise a recall or an F1 from 0.
        return any(is_loss(name) or not has_threshold(name) for name in better)
    return bool(better)


def _is_mostly_wrong(gain: Gain) -> bool:
    if gain.full is None:
        return False
    if gain.mode == "min":
        return gain.after > gain.full / 2
    return bool(re.search("acc|top1$", plain_name(gain.metric))) and gain.after < gain.full / 2


def _where_untrained_wins(
    drops: list[_Drop], untrained: Metrics, best: Metrics, result: Metrics, modes: Mapping[str, Mode]
) -> _Drop | None:
    """Return the main metric's drop if the initial model, which may be a pretrained one, is the best of all."""
    main = gain_of(untrained, result, modes)
    if main is None or not untrained_wins(untrained, result, modes):
        return None
    if gain_of(best, result, modes) is not None and is_as_good(best, untrained, modes):
        return None
    return next((drop for drop in drops if (drop.beside, drop.gain.metric) == ("untrained", main.metric)), None)


def is_as_good(model: Metrics, other: Metrics, modes: Mapping[str, Mode]) -> bool:
    """Return whether a model is at least as good as another in the main metric, or that is unknown."""
    gain = gain_of(other, model, modes)
    return gain is None or gain.size >= 0


def replaces_best(model: Metrics, best: Metrics, modes: Mapping[str, Mode], start: Metrics | None = None) -> bool:
    """Return whether a model is the new best one. None is that a continued job's `start` rejects in another metric."""
    if not is_as_good(model, best, modes) or _loses_tie(model, best, modes):
        return False
    check = check_result(model, {}, modes, start=start)
    return check is None or not check.is_rejected


def _loses_tie(model: Metrics, best: Metrics, modes: Mapping[str, Mode]) -> bool:
    """Return whether the main rate has hardly moved, and the first metric that may measure something else is worse.

    The accuracy of a rare outcome never moves. A ruined model would become the best one, and be compared with itself.
    """
    gains = [gain for name, mode in modes.items() if (gain := gain_of(best, model, {name: mode}))]
    if not gains or gains[0].full is None or gains[0].size >= LEAST_POINTS / 100:
        return False
    others = (gain for gain in gains[1:] if not (is_loss(gain.metric) or (gain.full and usual_mode(gain.metric))))
    return next((gain.size < 0 for gain in others), False)


def untrained_wins(untrained: Metrics, model: Metrics, modes: Mapping[str, Mode]) -> bool:
    """Return whether the untrained model counts as the better one.

    Its main metric alone does not tell: a model that always gives one answer can be right more often than a useful one.
    """
    gain = gain_of(untrained, model, modes)
    return gain is not None and gain.size < 0 and (_has_collapsed(gain) or not has_improved(untrained, model, modes))


def has_improved(before: Metrics, after: Metrics, modes: Mapping[str, Mode]) -> bool:
    """Return whether any held-out metric of known direction is noticeably better."""
    for gain in _each_gain(before, after, modes):
        # An accuracy of 0.96 cannot gain 5 points.
        room = 1.0 if gain.full is None else min(abs(gain.before), gain.full - gain.before) / gain.full
        if gain.size > LEAST_GAIN * room and (gain.full is None or gain.errors > 1 or gain.size > LEAST_GAIN):
            return True
    return False


def _each_gain(before: Metrics, after: Metrics, modes: Mapping[str, Mode]) -> Iterator[Gain]:
    """Yield the gain in each held-out metric of known direction, also in one-sided ones."""
    for name in after:
        mode = None if is_of_training_set(name) else modes.get(name) or usual_mode(name)
        if mode and (gain := gain_of(before, after, {name: mode})):
            yield gain


def _has_collapsed(gain: Gain) -> bool:
    if gain.full is None:
        return gain.size < -COLLAPSE
    score = gain.before if gain.mode == "max" else gain.full - gain.before  # An error rate counts as its accuracy.
    return -gain.size > COLLAPSE * score / gain.full
