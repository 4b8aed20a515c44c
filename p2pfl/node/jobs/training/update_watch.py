"""Compares a member's update with the mean of the others', which is the average without its own share. No I/O.

With equal steps, honest updates have similar lengths. With whole epochs a large member's may be a hundred times as
long, and nobody knows the others' steps. A long update then counts if it is too long even beside a single step of
theirs, or with a second sign of too large steps. The limits were chosen with benchmarks/script_mistakes.py.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.machine import Vector
from p2pfl.core.text import round_text
from p2pfl.core.vector_layout import VectorLayout

LONG_UPDATE = (
    "in {round} this member's update was {factor} times as long as the others' mean, which can ruin the model for "
    "all; check the learning rate, the scale of inputs and targets, and that the loss is a mean; if these are right, "
    "the others train far less"
)
SHRINKING_UPDATE = (
    "in {round} this member's training shrank the weights by {share:.0%}, far more than the others', which erases "
    "what all have learned; check the weight decay, any penalty in the loss, and that the labels belong to the inputs"
)
LARGE_STATISTICS = (
    "in {round} this member's running statistics were on another scale than the others', with variances {factor} "
    "times as large, so the average fits nobody; check that the script and its arguments scale the inputs as theirs do"
)
SMALL_STATISTICS = (
    "in {round} the others' running statistics were on another scale than this member's, with variances {factor} "
    "times as large, so the average fits nobody; this member or another scales its inputs differently, so compare "
    "your scripts and arguments"
)

FAR = 10
"""By this factor lengths or variances must differ."""
_MOST_STEPS = 300
"""How many times the others' steps an honest member may make."""
_RANDOM_WALK = 40
"""So many more steps without a common direction lead less far than this: their square root, with a margin."""
_SAME_DIRECTION = 0.5
"""A cosine. The average takes only a share of an honest long update, so the next one goes the same way."""
_BEYOND_WEIGHTS = 4
"""An update that is so many times as long as the first weights leaves nothing of them."""
_BY_CHANCE = 100
"""The others' mean may be so many times too short because their updates cancel, as in a head with opposite labels."""
_HARMLESS = 0.25
"""An update that is shorter than this share of the first weights can wait for a second sign. A guess."""
_TOWARD_ZERO = 0.7
"""A cosine. Beyond it, about half of an update's squared length only shrinks the weights."""
_DECAY_OF_ROUND = 0.05
_DECAY_OF_STEP = 0.005
"""Shares of the weights. A weight decay of 5e-4, at a rate of 0.1 with momentum 0.9, takes a tenth of the latter."""
_FEWEST_WEIGHTS = 100
"""An update of fewer may point toward 0 by chance."""
_SAMPLE_SIZE = 1 << 15
_TINY = 1e-30

Values = NDArray[np.float64]


class _Sample(NamedTuple):
    parameters: Values
    variances: Values


class _Update(NamedTuple):
    round: int
    start: _Sample
    sent: _Sample
    more_steps: int | None


class UpdateWatch:
    """Watches one script's rounds in a sample of the averaged vector, and gives at most one warning."""

    def __init__(self, layout: VectorLayout) -> None:
        stride = (layout.model // _SAMPLE_SIZE) | 1  # odd, so that the sample does not stay in one column
        buffers = layout.exempt if layout.places is None else layout.places.positions
        self._parameters = np.setdiff1d(np.arange(0, layout.model, stride), np.append(buffers, layout.variances))
        self._variances = layout.places_of(layout.variances)
        self._offsets = np.zeros(1, np.float32) if layout.center is None else layout.center[layout.variances]
        self._center = 0.0 if layout.center is None else layout.center[self._parameters]
        self._layer_starts = np.flatnonzero(np.diff(layout.variances) > 1) + 1
        self._update: _Update | None = None
        self._previous: _Update | None = None
        self._first_length = 0.0
        self._was_long = False
        self._has_warned = False

    def note_update(
        self, round: int, start: Vector, sent: Vector, more_steps: int | None, ahead: Vector | None = None
    ) -> None:
        """Note the vectors before and after local steps.

        This member has made at most `more_steps` times as many steps as the others; None if that is unknown. `ahead`
        is the model from which the steps began, unencoded, if that was not the one in `start`.
        """
        self._previous = self._update
        before = self._sample(start)
        if ahead is not None:
            before = before._replace(parameters=ahead[self._parameters].astype(np.float64) - self._center)
        self._update = _Update(round, before, self._sample(sent), more_steps)
        if self._previous is None:
            self._first_length = _length(self._update.start.parameters)

    def warning_for(self, round: int, average: Vector, share: float, others: int) -> str | None:
        """Judge an average with so many `others`, in which this member's last update has this `share`, below 1."""
        update = self._update
        if update is None or update.round != round or self._has_warned:
            return None
        mean = self._sample(average)
        of_others = _Sample(*((both - share * own) / (1 - share) for both, own in zip(mean, update.sent, strict=True)))
        is_averaged = mean.parameters != update.sent.parameters  # A round may average only a part.
        own_length = _length((update.sent.parameters - update.start.parameters)[is_averaged])
        others_length = _length((of_others.parameters - update.start.parameters)[is_averaged])
        ratio = own_length / others_length

        # Near an optimum the members' parts of the average cancel out, so the mean of many others is short.
        is_long = ratio > max(FAR, 2 * (1 - share) / share)
        examples_ratio = max(1, others * share / (1 - share))  # Weights by examples tell the steps of an epoch.
        is_long = is_long and self._has_large_steps(update, ratio, examples_ratio, others_length)
        may_be_chance = others > 1 and ratio < _BY_CHANCE and own_length < _HARMLESS * self._first_length
        was_long, self._was_long = self._was_long, is_long
        warning: str | None
        if is_long and (was_long or not may_be_chance):
            warning = LONG_UPDATE.format(round=round_text(round), factor=_factor_text(ratio))
        elif lost := _lone_decay(update, of_others.parameters, is_averaged):
            warning = SHRINKING_UPDATE.format(round=round_text(round), share=lost)
        else:
            warning = self._warning_of_statistics(update, of_others.variances, ratio)
        self._has_warned = warning is not None
        return warning

    def _has_large_steps(self, update: _Update, ratio: float, examples_ratio: float, others_length: float) -> bool:
        """Return whether more steps do not explain an update that is `ratio` times as long as the others'."""
        if update.more_steps is not None and ratio > update.more_steps:
            return True
        ratio /= examples_ratio
        if ratio > 3 * _MOST_STEPS:
            return True
        own = update.sent.parameters - update.start.parameters
        if self._first_length > others_length:  # Weights that begin near 0 are no measure.
            growth = _length(own) / self._first_length
            # Honest steps keep their pace only while the weights change little, so not both factors are large.
            if growth > _BEYOND_WEIGHTS and growth * ratio > _MOST_STEPS:
                return True
        if self._previous is None or ratio <= _RANDOM_WALK:
            return False
        previous = self._previous.sent.parameters - self._previous.start.parameters
        return float((own * previous).sum()) < _SAME_DIRECTION * _length(own) * _length(previous)

    def _warning_of_statistics(self, update: _Update, of_others: Values, ratio: float) -> str | None:
        if not of_others.size:
            return None
        # Whoever makes more steps moves its statistics further, and variances grow with the square of the weights.
        limit = FAR * max(1, ratio / 2, 1 / ratio / 2) ** 2
        variances = np.stack([update.start.variances, update.sent.variances, of_others])
        for layer in np.split(variances, self._layer_starts, axis=1):
            start, own, others = np.maximum(np.median(layer, axis=1), _TINY)
            factor = max(own, others) / min(own, others)
            has_risen = max(own, others) > 2 * start  # Else the larger one has only not yet forgotten its start.
            if factor > limit and has_risen:
                text = LARGE_STATISTICS if own > others else SMALL_STATISTICS
                return text.format(round=round_text(update.round), factor=_factor_text(factor))
        return None

    def _sample(self, vector: Vector) -> _Sample:
        positions, factors = self._variances
        variances = (factors[:, None] * vector[positions]).sum(axis=0) + self._offsets
        return _Sample(vector[self._parameters].astype(np.float64), variances)


def _lone_decay(update: _Update, of_others: Values, is_averaged: NDArray[np.bool_]) -> float:
    """Return the share of the weights that an update removes, if it does little else and the others do not; else 0.

    Such an update is never longer than the weights, and so its length need not stand out.
    """
    start, sent = update.start.parameters[is_averaged], update.sent.parameters[is_averaged]
    if start.size < _FEWEST_WEIGHTS:
        return 0.0
    own_decay = 1 - _length(sent) / _length(start)
    others_decay = 1 - _length(of_others[is_averaged]) / _length(start)
    cosine = float(((start - sent) * start).sum()) / _length(start - sent) / _length(start)
    of_more_steps = 1 - (1 - _DECAY_OF_STEP) ** (update.more_steps or _MOST_STEPS)
    is_alone = own_decay > max(_DECAY_OF_ROUND, of_more_steps, FAR * others_decay)
    return own_decay if is_alone and cosine > _TOWARD_ZERO else 0.0


def _length(values: Values) -> float:
    return max(float(np.sqrt(np.square(values).sum())), _TINY)


def _factor_text(factor: float) -> str:
    """Write a factor. In a larger one, the rounding of the average would show."""
    return f"{factor:,.0f}" if factor < 10_000 else "over 10,000"
