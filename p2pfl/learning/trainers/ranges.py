"""Brings a model into the range of masked sums, which hold values up to `averaging.clip` in equal steps.

**Statistics** in buffers, such as the running variance of batch norm, may have any size: 10^5 for one column of raw
data, and 10^-5 for the next. So a statistic v has several places in the vector. Place k holds v / s_k, and only the
place that suits the size of v is not 0. The average of all members is the sum of s_k times the average of place k,
whichever places the members used. This is floating point with one word for each exponent.

**Parameters** that start with large values are sent as the difference from the initial model.

**Ranges of changes** follow at the end if the charter sums changes in words of 8 bits. The protocol reads and writes
them; see `p2pfl.crypto.masking.scales`.
"""

import math
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray
from torch import nn

from p2pfl.core.charter import Charter
from p2pfl.core.errors import RoundFailed
from p2pfl.core.terms import AveragingTerms
from p2pfl.crypto.masking.scales import FIRST, ranges_for
from p2pfl.learning.constants import float_buffers
from p2pfl.learning.trainers.trainer import Trained, Trainer
from p2pfl.learning.vector import Vector, layout

_SMALLEST, _LARGEST = 2.0**-16, 2.0**40
"""The sizes of statistics for which a place has a suitable step."""
_ROOM = 0.25
"""The share of the range that a value takes at its place. The rest is for members whose values are larger."""
NO_UPDATE = "this member sends only noise in rounds whose steps fail, as they do without usable rows: {reason}"


def places_for(averaging: AveragingTerms) -> NDArray[np.float64]:
    """Return the factors s_k of the places for statistics, the smallest first; one of them is 1.

    Words of 32 bits have room for 12 bits of exponent beside 19 of precision. Words of 16 bits hold changes since the
    last average, and what rounding leaves out is sent later, so 6 bits beside 9 are enough.
    """
    bits = 12 if averaging.max_change is None else 6
    top = _ROOM * (averaging.clip if averaging.max_change is None else averaging.max_change)
    low = math.ceil(math.log2(_SMALLEST / top) / bits)
    high = math.ceil(math.log2(_LARGEST / top) / bits)
    factors: NDArray[np.float64] = np.exp2(bits * np.arange(min(low, 0), max(high, 0) + 1.0))
    return factors


def is_large(vector: Vector, averaging: AveragingTerms) -> bool:
    """Return whether a model has values that need a range of their own."""
    return averaging.masks == "on" and bool(np.abs(vector).max() > _ROOM * averaging.clip)


class Ranges:
    """Converts vectors of a trainer into what is sent, and back.

    What is sent has the trainer's vector, with the statistics' places for s_k = 1 in it, then all other places, and at
    the end what does not belong to the model.

    Args:
        averaging: the charter's terms of averaging.
        fixed: how many values at the end of a vector do not belong to the model.
        statistics: the positions of statistics in a vector, int64 [s].
        center: what is subtracted from a vector, float32 [size]; None for nothing.
    """

    def __init__(
        self, averaging: AveragingTerms, fixed: int, statistics: NDArray[np.int64], center: Vector | None
    ) -> None:
        self._factors = places_for(averaging)
        self._place_of_factor_one = int(np.flatnonzero(self._factors == 1.0)[0])
        self._top = _ROOM * (averaging.clip if averaging.max_change is None else averaging.max_change)
        self._fixed = fixed
        self._statistics = statistics
        self._center = center

    @property
    def more(self) -> int:
        """How many more values are sent than a vector has."""
        return (len(self._factors) - 1) * len(self._statistics)

    def places(self, length: int) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
        """Return where the statistics' places are in a sent vector of this length, [places, s], and their factors."""
        end = length - self._fixed
        others = np.arange(end - self.more, end).reshape(len(self._factors) - 1, len(self._statistics))
        return np.insert(others, self._place_of_factor_one, self._statistics, axis=0), self._factors

    def sent(self, vector: Vector) -> Vector:
        """Return what is sent of a trainer's vector, float32 [size + more]; the same object if it is the same."""
        if self._center is not None:
            vector = vector - self._center
        if not len(self._statistics):
            return vector
        values = vector[self._statistics]
        size = np.abs(values).astype(np.float64)
        # The first place whose range holds the value, or else the last.
        place = np.minimum((size[:, None] > self._top * self._factors).sum(1), len(self._factors) - 1)
        places = np.zeros((len(self._factors), len(values)), np.float32)
        places[place, np.arange(len(values))] = values / self._factors[place]
        end = len(vector) - self._fixed
        more = np.delete(places, self._place_of_factor_one, axis=0).reshape(-1)
        sent = np.concatenate((vector[:end], more, vector[end:]))
        sent[self._statistics] = places[self._place_of_factor_one]
        return sent

    def received(self, sent: Vector) -> Vector:
        """Return the trainer's vector for what was averaged; the same object if it is the same."""
        vector = sent
        if len(self._statistics):
            end = len(sent) - self._fixed
            others = sent[end - self.more : end].reshape(len(self._factors) - 1, -1)
            vector = np.concatenate((sent[: end - self.more], sent[end:]))
            total = vector[self._statistics].astype(np.float64)
            vector[self._statistics] = total + np.delete(self._factors, self._place_of_factor_one) @ others.astype(
                np.float64
            )
        return vector if self._center is None else vector + self._center


class MaskedTrainer:
    """A `Trainer` whose vectors fit into masked sums. No sum cuts off a value without a word.

    Args:
        trainer: makes the local steps.
        averaging: the charter's terms of averaging.
        own_ranges: whether statistics and large parameters get ranges of their own. False under older charters, whose
            members send the trainer's vectors as they are.
        measures_once: whether the task may write statistics only into the initial model, as under a table's `session`
            scaling; see `p2pfl.gossip.group.first_statistics`.
        hides_failures: whether a round that fails gives the update 0, and an evaluation that fails no metrics. Noise in
            sums needs that: it comes after the local steps, so whether these fail follows exactly from the examples.
    """

    def __init__(
        self,
        trainer: Trainer,
        averaging: AveragingTerms,
        own_ranges: bool,
        measures_once: bool = False,
        *,
        hides_failures: bool = False,
    ) -> None:
        self._trainer = trainer
        self._averaging = averaging
        self._own_ranges = own_ranges
        self._ranges: Ranges | None = None
        """Converts statistics and large parameters; known after `begin`, and None without `own_ranges`."""
        self._has_noted_cut_off = False
        self._measures_once = measures_once
        self._hides_failures = hides_failures
        self._has_noted_failure = False
        self._initial: Vector | None = None
        """With `measures_once`, what is sent of the initial model. Statistics are measured only from there."""
        self.places: tuple[NDArray[np.int64], NDArray[np.float64]] | None = None
        """See `Ranges.places`; known after `begin`, and None without statistics."""
        self.ranges = 0
        """How many ranges of changes are at the end of what is sent; known after `begin`."""
        self.size = trainer.size
        self.state = trainer.state
        self.begin_state = trainer.begin_state
        self.restore = trainer.restore

    @property
    def model(self) -> nn.Module:
        """See `Trainer.model`."""
        return self._trainer.model

    @property
    def fixed(self) -> int:
        """See `Trainer.fixed`."""
        return self._trainer.fixed + self.ranges

    def begin(self, initial: Vector) -> Vector:
        """Return the vector that `train` takes in the first round; see `Trainer.begin`."""
        sent = self._begin(initial)
        self._initial = sent.copy() if self._measures_once else None
        if self._ranges is not None and self._ranges.more:
            self.places = self._ranges.places(len(sent))
        if self._averaging.bits != 8:
            return sent
        self.ranges = ranges_for(len(sent))
        return np.concatenate((sent, np.full(self.ranges, FIRST, np.float32)))

    def _begin(self, initial: Vector) -> Vector:
        if not self._own_ranges and not self._measures_once:
            return self._trainer.begin(initial)
        # The trainer may leave values out or add some. Marks that go the same way show where the buffers end up.
        statistics = np.flatnonzero(self._trainer.begin(_marks(self.model)))
        begun = self._trainer.begin(initial)
        if not self._own_ranges:
            self.places = statistics[None], np.ones(1)
            return begun
        large = np.abs(begun) > _ROOM * self._averaging.clip
        large[statistics] = False
        center = np.where(large, begun, np.float32(0)) if large.any() else None
        self._ranges = Ranges(self._averaging, self._trainer.fixed, statistics, center)
        return self._ranges.sent(begun)

    def model_after(self, vector: Vector, mixed: bool) -> Vector:
        """See `Trainer.model_after`."""
        return self._trainer.model_after(self._received(vector), mixed)

    def evaluate(self, vector: Vector) -> dict[str, float]:
        """See `Trainer.evaluate`."""
        try:
            return self._trainer.evaluate(vector)
        except Exception:
            if not self._hides_failures:
                raise
            return {}

    def train(self, vector: Vector, round: int, seconds: float = math.inf, mixed: bool = True) -> Trained:
        """See `Trainer.train`.

        Raises:
            RoundFailed: also if the steps of the first round lead a parameter out of the range. Later that can be the
                work of a dishonest member, whose false average led the model away. Never with `hides_failures`.
        """
        try:
            return self._train(vector, round, seconds, mixed)
        except RoundFailed as error:
            if not self._hides_failures:
                raise
            note = "" if self._has_noted_failure else NO_UPDATE.format(reason=error)
            self._has_noted_failure = True
            return Trained(vector.copy(), math.nan, 0.0, clipped=False, steps=0, note=note)

    def _train(self, vector: Vector, round: int, seconds: float, mixed: bool) -> Trained:
        if self._initial is not None:
            self._trainer.may_measure = np.array_equal(vector[: len(self._initial)], self._initial)
        trained = self._trainer.train(self._received(vector), round, seconds, mixed)
        sent = trained.vector if self._ranges is None else self._ranges.sent(trained.vector)
        note = self._cut_off_note(vector, sent, round)
        if self.ranges:
            sent = np.concatenate((sent, vector[-self.ranges :]))
        return replace(trained, vector=sent, note="; ".join(filter(None, (trained.note, note))))

    def _received(self, vector: Vector) -> Vector:
        vector = vector[: -self.ranges] if self.ranges else vector
        return vector if self._ranges is None else self._ranges.received(vector)

    def _cut_off_note(self, start: Vector, sent: Vector, round: int) -> str:
        """Return a note if a sum will cut off a value, once. An average that others have forged ends nobody's run."""
        clip = self._averaging.clip
        if self._has_noted_cut_off or max(float(sent.max()), -float(sent.min())) <= clip:
            return ""
        beyond = np.flatnonzero(np.abs(sent) > clip)
        names = self._names_of(beyond, len(sent))
        buffers = float_buffers(self.model)
        todo = "agree on a charter with a larger clip, or scale the task's inputs"
        for name, position in zip(names, beyond, strict=True):
            what = f"round {round}: {name} reached {sent[position]:.3g}, beyond averaging.clip = {clip:g}"
            # Only here are this member's own steps surely the cause: a parameter that began well within the range.
            if round == 0 and name not in buffers and abs(float(start[position])) < clip / 2:
                raise RoundFailed(f"{what}, so masked sums would cut it off; {todo}")
        self._has_noted_cut_off = True
        return f"{what}, so masked sums cut it off; {todo}"

    def _names_of(self, positions: NDArray[np.int64], length: int) -> list[str]:
        """Return the names of the tensors at positions of what is sent, if these are the positions of the model."""
        order = layout(self.model)
        if self._trainer.fixed or length - (0 if self._ranges is None else self._ranges.more) != order.size:
            return ["a value of the model"] * len(positions)
        ends = np.cumsum([math.prod(shape) for shape in order.shapes])
        names = [*order.names, "a statistic of the model"]
        return [names[place] for place in np.searchsorted(ends, positions, side="right")]


def for_sums(trainer: Trainer, charter: Charter) -> Trainer | MaskedTrainer:
    """Return a trainer whose vectors suit the sums of a charter."""
    if charter.averaging.masks == "off":
        return trainer
    measures_once = charter.task.all_member_rounds > 0
    # With noise in each step, the trainer copes with any example, and what fails after that has seen only noisy sums.
    hides_failures = charter.hides_failures and not charter.hides_examples
    return MaskedTrainer(
        trainer, charter.averaging, charter.has_own_ranges, measures_once, hides_failures=hides_failures
    )


def _marks(model: nn.Module) -> Vector:
    """Return a vector of the model's size with 1 for each value of a buffer, and 0 for parameters."""
    order = layout(model)
    buffers = set(float_buffers(model))
    is_buffer = np.array([name in buffers for name in order.names], np.float32)
    marks: Vector = np.repeat(is_buffer, [math.prod(shape) for shape in order.shapes])
    return marks
