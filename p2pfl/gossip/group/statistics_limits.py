"""Limits what a false average can do to the statistics in one peer's model. `Bounds` (`bounds.py`) uses this.

*Statistics* are values of a model that are measured and not trained. A model has one of two kinds:

* *Running statistics*, such as those of batch norm. Local steps update them, so training repairs a false value.
* *Table statistics*: the moments by which the columns of a table are scaled. Members send them only once, in the first
  rounds, and each is between -1 and 1. Training never repairs them.

Under masks, a statistic is spread over several values of the vector, like the digits of a number. A small change of a
high digit hardly counts in the L2 norm, so the norm bound does not notice it. `gossip/statistics_bound.py` has the
formulas of the limit; this file has the state that a peer keeps for them. The *base* is its last adopted average.
"""

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.machine import Vector
from p2pfl.gossip.group.model_state import Carried
from p2pfl.gossip.group.part import ModelPart
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.statistics_bound import Jumps


class StatisticsLimits:
    """How far one average may move each statistic of a peer's model.

    Args:
        bound: the plan's norm bound, which says where the statistics are; None if nothing is limited.
        initial: the common initial model, float32 [parameters].
    """

    def __init__(self, bound: NormBound | None, initial: Vector) -> None:
        self._layout = None if bound is None else bound.statistics
        """Where the vector has statistics with a limit of their own; None if it has none."""
        self._local_values = None if self._layout is None else self._layout.of(initial)
        """The statistics after this peer's last local steps, float64 [statistics]. Their size sets the limit."""
        self._exempt = None if bound is None else bound.exempt
        self._local_exempt: NDArray[np.float64] | None = None
        """The same for the exempt statistics, whose limit only warns; None before this peer has trained."""
        self._jumps = Jumps(0 if self._local_values is None else len(self._local_values))
        self._is_table = bound is not None and bound.has_table_statistics
        # A model that continues an earlier training has its table statistics from the start.
        begins_with_statistics = self._local_values is not None and self._local_values.any()
        self._initial_without_statistics = initial if self._is_table and not begins_with_statistics else None
        """The initial model, if the first average has yet to fill in its table statistics; else None."""

    def note_trained(self, trained: Vector) -> None:
        """Remember the statistics in the model that local steps have produced, float32 [parameters]."""
        if self._layout is not None:
            self._local_values = self._layout.of(trained)
        if self._exempt is not None:
            self._local_exempt = self._exempt.of(trained)

    def are_exempt_far(self, average: Vector, part: ModelPart, before: Carried, bound: NormBound, age: int) -> bool:
        """Return whether an exempt statistic is far beyond this peer's own; see `limited` for the arguments."""
        if self._exempt is None or self._local_exempt is None:
            return False
        whole = part.put(before.base, average)
        return self._exempt.are_far(whole, before.base, self._local_exempt, age, bound.radius(age))

    def awaits_first(self, carried: Carried) -> bool:
        """Return whether this peer's model is that of a table, and has not received its table statistics yet."""
        initial = self._initial_without_statistics
        return initial is not None and (carried.released == NO_ROUND or np.array_equal(carried.base, initial))

    def limited(self, average: Vector, part: ModelPart, before: Carried, bound: NormBound, age: int) -> Vector:
        """Return the average with each statistic within its limit; the same object if all were.

        Args:
            average: float32 [values of the part].
            part: the values of the model that the round has averaged.
            before: this peer's model until now.
            bound: the present norm bound.
            age: how many rounds old the base is. The limits grow with it.
        """
        if self._layout is None or self._local_values is None:
            return average
        # The first table statistics replace zeros by values between -1 and 1, so they may move by 1 in any case.
        move_to_first_values = 1.0 if self.awaits_first(before) else 0.0
        always_allowed = max(bound.radius(age), move_to_first_values)
        whole = part.put(before.base, average)
        allowed = self._layout.allowed(before.base, self._local_values, age, always_allowed)
        distances = self._layout.distances(whole, before.base)
        if self._is_table:  # Training would not repair a false value, so one beyond its limit does not move at all.
            allowed = np.where(distances > allowed, 0.0, allowed)
        else:  # A running statistic follows a distant value only if that persists over several rounds.
            allowed = self._jumps.allowed(distances, allowed)
        limited = self._layout.limited(whole, before.base, allowed)
        return average if limited is whole else part.of(limited)

    def in_place_of_dropped(self, average: Vector, part: ModelPart, before: Carried) -> Vector:
        """Return what this peer keeps when it drops a false average: its base, float32 [values of the part].

        The first table statistics are not sent again. So they are taken from the average if they are plausible.
        """
        base = part.of(before.base)
        if self._layout is not None and part.is_whole and self.awaits_first(before):
            return self._layout.first(average, base)
        return base
