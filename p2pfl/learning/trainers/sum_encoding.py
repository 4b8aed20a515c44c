"""Fits a trainer's vectors into masked sums, which are in fixed point, up to `averaging.clip`.

Parameters that begin large are sent as differences from the initial model. A statistic v in a buffer may have any size,
so it has several *places* with factors s_k. A member writes v / s_k into the one that suits v, and 0 into the others:

    factors s_k      1/4096    1       4096
    v = 3            0         3       0
    v = 8192         0         0       2
    their average    0         1.5     1        which stands for 1.5 * 1 + 1 * 4096 = (3 + 8192) / 2

With 8 bits, the vector ends in the ranges of `p2pfl.crypto.masking.scales`, which are only passed on here.
"""

import math
import weakref
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray
from torch import nn

from p2pfl.core.arrays import joined
from p2pfl.core.charter import Charter
from p2pfl.core.cut_off import CutOff
from p2pfl.core.errors import RoundFailed
from p2pfl.core.terms import AveragingTerms
from p2pfl.core.terms.averaging import ROOM
from p2pfl.core.text import round_text
from p2pfl.core.vector_layout import Places, Positions, VectorLayout, is_large_matrix, moments_length, nowhere
from p2pfl.crypto.loops import magnitude
from p2pfl.crypto.masking.scales import INITIAL_STORED_RANGE, ranges_for
from p2pfl.learning.constants import float_buffers
from p2pfl.learning.tensors.tensor_names import running_statistics
from p2pfl.learning.vector import Vector, layout

_SMALLEST, _LARGEST = 2.0**-16, 2.0**40
"""The range of absolute values of statistics that the places must cover."""
_STATISTIC = "a statistic of the model"


@dataclass(frozen=True)
class SumTerms:
    """What a charter's sums ask of a trainer. By default they ask nothing.

    Attributes:
        masked: the terms of averaging, if sums are masked; else None.
        converts: whether statistics and large parameters are converted. If not, and with `averaging.bounds`, all values
            that begin large are still sent as differences, which changes no update's norm.
        exempts_statistics: see `Charter.exempts_statistics`.
        has_table: whether the task reads a table, and so writes statistics only with `measures_once`.
        measures_once: whether the task computes the means of its columns first. Under masks it may do so only while
            the model is the initial one. Sent twice, they could be isolated; see `p2pfl.gossip.group.first_statistics`.
        hides_failures: whether a round that fails gives the update 0, and an evaluation that fails no metrics. This is
            for differential privacy by noise in sums. That noise is added after the local steps, so a visible failure
            of the steps would reveal something about the examples.
        hides_cut_off: whether a value beyond the clip fails no round, because that would show the exact steps.
        join_round: see `Charter.join_round`.
        rounds: how many the job has; 0 outside a job.
        shares_moments: see `Charter.shares_moments`.
    """

    masked: AveragingTerms | None = None
    converts: bool = False
    exempts_statistics: bool = False
    has_table: bool = False
    measures_once: bool = False
    hides_failures: bool = False
    hides_cut_off: bool = False
    join_round: int | None = None
    shares_moments: bool = False
    rounds: int = 0

    @classmethod
    def of(cls, charter: Charter) -> SumTerms:
        """Return the terms of a charter."""
        # DP-SGD copes with any example, and whatever fails after it has seen only noisy gradients.
        hides_failures = charter.hides_failures and not charter.hides_examples
        return cls(
            masked=charter.averaging if charter.averaging.masks == "on" else None,
            converts=charter.has_own_ranges,
            exempts_statistics=charter.exempts_statistics,
            has_table=charter.task.table is not None,
            measures_once=charter.task.all_member_rounds > 0,
            hides_failures=hides_failures,
            hides_cut_off=charter.budget is not None and not hides_failures,
            join_round=charter.join_round,
            rounds=charter.rounds,
            shares_moments=charter.shares_moments,
        )

    def exempt_buffers(self, buffers: list[str], *, clips: bool, has_measure: bool) -> list[str]:
        """Return those of a model's buffers that count in no norm."""
        if not self.exempts_statistics:
            return []
        if self.measures_once:  # The moments of a table's columns keep their bound: training would not repair them.
            return [name for name in buffers if name.endswith(("running_mean", "running_var"))]
        if clips and not has_measure:  # Nor would it repair a positional table.
            return running_statistics(buffers)
        return buffers


class SumEncoding:
    """Turns an algorithm's vectors into what is sent, and back. Without masks they stay as they are.

    Attributes:
        layout: that of what is sent; complete after `begin`.
        cut_off: the first value of a parameter that was beyond the clip; None if there has been none.
    """

    def __init__(self, terms: SumTerms, model: nn.Module, unencoded: VectorLayout) -> None:
        self.layout = unencoded
        self._terms = terms
        self._model = model
        self._conversion: Conversion | None = None
        self.cut_off: CutOff | None = None
        self._has_noted_buffer = False
        self._last_received: tuple[weakref.ref[Vector], weakref.ref[Vector]] | None = None
        """A read-only average and its conversion. A peer adopts, evaluates and trains from the same one."""
        self._initial: Vector | None = None
        """With `measures_once`, what is sent of the initial model. Statistics are measured only from there."""

    def begin(self, first: Vector, unencoded: VectorLayout, buffers: Positions) -> Vector:
        """Fit the encoding to the first vector, its layout and the positions of its buffers. Return it encoded."""
        terms = self._terms
        averaging = terms.masked
        self.layout = unencoded
        if averaging is None:
            return first
        if terms.measures_once:  # Unconverted, each statistic has one place.
            self.layout = replace(self.layout, places=unencoded.places_of(buffers))
        if terms.converts or averaging.bounds is not None:
            statistics = buffers if terms.converts else nowhere()
            large = np.abs(first) > ROOM * averaging.clip
            large[statistics] = False
            center = np.where(large, first, np.float32(0)) if large.any() else None
            self._conversion = Conversion(averaging, replace(self.layout, center=center), statistics)
            self.layout = self._conversion.layout
            first = self._conversion.sent(first)
        self._initial = first.copy() if terms.measures_once else None
        if self.layout.moments:
            first = np.concatenate((first, np.zeros(self.layout.moments, np.float32)))
        if averaging.bits != 8:  # Only words of 8 bits need ranges.
            return first
        self.layout = replace(self.layout, ranges=ranges_for(len(first)), is_clipped=False)
        return np.concatenate((first, np.full(self.layout.ranges, INITIAL_STORED_RANGE, np.float32)))

    def may_measure(self, average: Vector) -> bool:
        """Return whether the task may write statistics into this average."""
        return self._initial is None or np.array_equal(average[: len(self._initial)], self._initial)

    def received(self, average: Vector) -> Vector:
        """Return the algorithm's vector for an average: without the moments and ranges, and converted back."""
        vector = average[self.layout.span("model", "alarm")] if self.layout.moments or self.layout.ranges else average
        if self._conversion is None:
            return vector
        if (last := self._last_received) is not None:
            source, known = (reference() for reference in last)
            if source is average and known is not None:
                return known
        converted = self._conversion.received(vector)
        if not average.flags.writeable:
            converted.flags.writeable = False
            self._last_received = weakref.ref(average), weakref.ref(converted)
        return converted

    def sent(self, vector: Vector, average: Vector, round: int, moments: Vector) -> tuple[Vector, str]:
        """Return what is sent of a vector that was trained from `average`, and a note, which is usually empty.

        Raises:
            RoundFailed: the steps of the first round have led a parameter beyond the clip.
        """
        if self._terms.masked is None:
            return vector, ""
        tail = [moments] if self.layout.moments else []
        if self.layout.ranges:
            tail.append(average[self.layout.span("ranges")])
        if self._conversion is not None:
            sent = self._conversion.sent(vector, *tail)
        else:
            sent = joined(vector, *tail) if tail else vector
        before_tail = sent[: len(sent) - sum(map(len, tail))]
        return sent, self._cut_off_note(average, before_tail, round, self._terms.masked.clip)

    def _cut_off_note(self, start: Vector, sent: Vector, round: int, clip: float) -> str:
        """Return a warning the first time that a parameter, or a buffer, is beyond the clip; else an empty text.

        Usually the run goes on, and only its result is refused. The cause could be a false average from a dishonest
        member, who must not be able to end this member's run.

        Raises:
            RoundFailed: this member's own steps are surely the cause: in the first round, they led a parameter there
                that was well within the clip in `start`, the vector before the steps.
        """
        if self.cut_off is not None or float(magnitude(sent)) <= clip:
            return ""
        beyond = np.flatnonzero(np.abs(sent) > clip)
        names = dict(zip(beyond.tolist(), self._names_of(beyond), strict=True))
        buffers = {*float_buffers(self._model), _STATISTIC}
        of_parameters = [position for position, name in names.items() if name not in buffers]
        if self._has_noted_buffer and not of_parameters:
            return ""
        position = max(of_parameters or names, key=lambda each: abs(sent[each]))
        cut_off = CutOff(names[position], float(sent[position]), clip)
        todo = f"scale the task's inputs and targets, or {cut_off.advice}"
        # In the first round, no average has come yet, so only this member's own steps have changed the model.
        if round == 0 and not self._terms.hides_cut_off and any(abs(start[each]) < clip / 2 for each in of_parameters):
            raise RoundFailed(f"{round_text(round)}: {cut_off}, so secure aggregation would cut it off; {todo}")
        if of_parameters:
            self.cut_off = cut_off
        else:
            self._has_noted_buffer = True
        return f"{round_text(round)}: {cut_off}, so secure aggregation cuts it off; {todo}"

    def _names_of(self, positions: Positions) -> list[str]:
        """Return the tensor's name for each position in a sent vector, or a general term if unknown."""
        order = layout(self._model)
        if self.layout.model != order.size or self.layout.tracker or self.layout.losses:
            return ["a value of the model"] * len(positions)
        # A position belongs to the first tensor that ends after it. Beyond the last tensor are the scales.
        ends = np.cumsum([math.prod(shape) for shape in order.shapes])
        names = [*order.names, _STATISTIC]
        return [names[tensor] for tensor in np.searchsorted(ends, positions, side="right")]


def positions_of(model: nn.Module, names: Collection[str]) -> NDArray[np.int64]:
    """Return where the values of these tensors are in the model's vector."""
    if not names:
        return nowhere()
    order = layout(model)
    is_named = np.array([name in names for name in order.names])
    return np.flatnonzero(np.repeat(is_named, [math.prod(shape) for shape in order.shapes]))


def large_matrices(model: nn.Module, shared: Callable[[Positions], Positions]) -> tuple[tuple[int, int], ...]:
    """Return `VectorLayout.matrices`. `shared` is `Rounds.shared_positions`."""
    order = layout(model)
    buffers = set(float_buffers(model))
    first_and_last = []
    start = 0
    for name, shape in zip(order.names, order.shapes, strict=True):
        size = math.prod(shape)
        if is_large_matrix(shape) and name not in buffers:
            first_and_last += [start, start + size - 1]
        start += size
    sent = shared(np.array(first_and_last, np.int64)).reshape(-1, 2)  # A tensor is personal only as a whole.
    return tuple((first, last + 1) for first, last in sent.tolist())


def moment_lengths(model: nn.Module, are_shared: Callable[[Positions], list[bool]]) -> dict[str, int]:
    """Return the `moments_length` of each parameter that is averaged, by name; see `Rounds.are_shared`."""
    order = layout(model)
    buffers = set(float_buffers(model))
    last_values = np.cumsum([math.prod(shape) for shape in order.shapes]) - 1
    tensors = zip(order.names, order.shapes, are_shared(last_values), strict=True)
    return {name: moments_length(shape) for name, shape, is_shared in tensors if is_shared and name not in buffers}


def _largest_at_a_place(averaging: AveragingTerms) -> float:
    """Return how large v / s_k may be."""
    if averaging.max_change is None:  # Sums hold whole values.
        return ROOM * averaging.clip
    return ROOM * averaging.max_change  # Sums hold the changes since the last average.


def places_for(averaging: AveragingTerms) -> NDArray[np.float64]:
    """Return the factors s_k of the places for statistics, the smallest first; one of them is 1.

    Neighboring factors differ by 2^bits, so a value may be that much smaller than its place allows, and lose so many
    bits of precision. Sums of whole values have words of 32 bits, and keep 19 if they lose 12. Sums of changes have
    16 bits, and keep 9 if they lose 6. That is enough there, because what rounding leaves out is sent in later rounds.
    """
    bits = 12 if averaging.max_change is None else 6
    top = _largest_at_a_place(averaging)
    # Place k has the factor 2^(bits * k). These are the places that `_SMALLEST` and `_LARGEST` fit into.
    lowest = math.ceil(math.log2(_SMALLEST / top) / bits)
    highest = math.ceil(math.log2(_LARGEST / top) / bits)
    ks = np.arange(min(lowest, 0), max(highest, 0) + 1, dtype=np.float64)
    factors: NDArray[np.float64] = np.exp2(bits * ks)
    return factors


class Conversion:
    """Converts vectors of a trainer into what is sent, and back.

    A statistic's place with the factor 1 is its usual position in the model. Its other places are the section `scales`,
    as an array [other places, statistics].

    Args:
        averaging: the agreed settings of the sums.
        unconverted: the layout of a trainer's vector, with the `center` to subtract from it.
        statistics: the positions of statistics in a vector, int64 [statistics].

    Attributes:
        layout: that of what is sent.
    """

    def __init__(self, averaging: AveragingTerms, unconverted: VectorLayout, statistics: Positions) -> None:
        self._factors = places_for(averaging)
        self._place_of_factor_one = int(np.flatnonzero(self._factors == 1.0)[0])
        self._largest_at_a_place = _largest_at_a_place(averaging)
        self._statistics = statistics
        self._center = unconverted.center
        self.layout = replace(unconverted, scales=(len(self._factors) - 1) * len(statistics))
        self._scales = self.layout.span("scales")
        if self.layout.scales:
            other_places = np.arange(self._scales.start, self._scales.stop).reshape(-1, len(statistics))
            positions = np.insert(other_places, self._place_of_factor_one, statistics, axis=0)
            self.layout = replace(self.layout, places=Places(positions, self._factors))

    def sent(self, vector: Vector, *tail: Vector) -> Vector:
        """Return what is sent of a trainer's vector, followed by `tail`; the vector itself if unchanged."""
        if self._center is not None:
            vector = vector - self._center
        if not len(self._statistics):
            return joined(vector, *tail) if tail else vector
        at_places = self._spread(vector[self._statistics])
        other_places = np.delete(at_places, self._place_of_factor_one, axis=0).reshape(-1)
        sent = joined(vector[: self._scales.start], other_places, vector[self._scales.start :], *tail)
        sent[self._statistics] = at_places[self._place_of_factor_one]
        return sent

    def _spread(self, values: Vector) -> NDArray[np.float32]:
        """Return [places, statistics], with v / s_k at the first place that each value v fits into, and 0 elsewhere."""
        size = np.abs(values).astype(np.float64)
        capacities = self._largest_at_a_place * self._factors  # ascending
        first_that_fits = (size[:, None] > capacities).sum(1)  # Its index is the number of places that are too small.
        place = np.minimum(first_that_fits, len(self._factors) - 1)  # the last one, if none fits
        at_places = np.zeros((len(self._factors), len(values)), np.float32)
        at_places[place, np.arange(len(values))] = values / self._factors[place]
        return at_places

    def received(self, sent: Vector) -> Vector:
        """Return the trainer's vector for an average of sent vectors; `sent` itself if nothing is converted."""
        vector = sent
        if len(self._statistics):
            other_factors = np.delete(self._factors, self._place_of_factor_one)
            other_places = sent[self._scales].reshape(len(other_factors), -1).astype(np.float64)
            vector = joined(sent[: self._scales.start], sent[self._scales.stop :])
            vector[self._statistics] = vector[self._statistics].astype(np.float64) + other_factors @ other_places
        return vector if self._center is None else vector + self._center
