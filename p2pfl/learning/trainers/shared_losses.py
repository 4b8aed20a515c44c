"""Lets members share their held-out losses, and signal the end of training, inside the vector that they average.

`StoppingTrainer` needs the members' mean loss of each round, but no member should see another's. So some values are
appended to the model's vector, where they are masked and averaged with it:

    model | sum 0, count 0 | sum 1, count 1 | ... | last sum, last count | END_MARK
                                                    = VETO    = CAN_LEAVE

In round r, each member adds its loss to sum r, and 1 to count r. Averaging divides both by the number of members, so
their ratio is the mean loss, even if some contributions arrive in a later round. A member that has missed a round finds
its loss in the next average. Signals work in the same way: a member adds 1, and the average is the share of members
that did. All these values are stored as multiples of a *unit*, so that they fit the range of a masked sum.

No decision needs the loss of the last round, so its two values serve as the signals `VETO` and `CAN_LEAVE`.
"""

import math

import numpy as np

from p2pfl.learning.vector import Vector

END_MARK = -1
"""The index at which each member adds 1 when it stops. Any value there says that training is over."""
CAN_LEAVE = -2
"""The index at which a member that stops subtracts 1, to say that it can skip the remaining rounds. Release 0.1 cannot
skip them. It reads this value as a count, and ignores a negative one."""
VETO = -3
"""The index at which a member writes a value to cancel the stop for all."""

LARGEST_LOSS = 64.0
"""Larger losses are recorded as this. An untrained classifier has the logarithm of the number of classes."""
OUTDATED_LOSS = LARGEST_LOSS / 2
"""A loss that is higher than that of any useful model; see `SharedLosses.discard_up_to`."""
LEAST_SHARE = 1e-4
"""A smaller share of members counts as none. The rounding errors of a masked sum are far below it."""
NEARLY_ALL = 0.98
"""A share that counts as all members: it allows for rounding, but not for one missing member in 32."""


class SharedLosses:
    """Reads and writes the values behind the model in a vector. It has no state but their layout.

    Args:
        model_size: the number of values before them.
        clip: the largest absolute value that a masked sum can represent.
    """

    def __init__(self, model_size: int, clip: float) -> None:
        self._model_size = model_size
        self._unit = np.float32(clip / LARGEST_LOSS)

    def appended_to(self, model: Vector, rounds: int) -> Vector:
        """Return the first vector of a training with this many rounds: the model, and no losses or signals."""
        return np.concatenate([model, np.zeros(2 * rounds + 1, np.float32)])

    def mean_losses(self, vector: Vector) -> dict[int, float]:
        """Return the members' mean loss for each round that has one."""
        sums, counts = np.array(self._sums_and_counts(vector), np.float64)
        rounds_with_loss = np.flatnonzero(counts > LEAST_SHARE * self._unit)
        return {int(round): float(sums[round] / counts[round]) for round in rounds_with_loss}

    def add_loss(self, vector: Vector, round: int, loss: float) -> None:
        """Add this member's loss of a round to the vector, in place."""
        sums, counts = self._sums_and_counts(vector)
        bounded_loss = min(loss, LARGEST_LOSS) if math.isfinite(loss) else LARGEST_LOSS
        sums[round] += self._unit * np.float32(bounded_loss)
        counts[round] += self._unit

    def discard_up_to(self, vector: Vector, round: int) -> None:
        """Overwrite the losses up to and including `round` with a high one, so that none of them is the best."""
        sums, counts = self._sums_and_counts(vector)
        sums[: round + 1] = OUTDATED_LOSS * counts[: round + 1]

    def mark_end(self, vector: Vector) -> None:
        """Signal, in place, that this member has stopped and can skip the remaining rounds."""
        vector[END_MARK] += self._unit
        vector[CAN_LEAVE] -= self._unit

    def has_end_mark(self, vector: Vector) -> bool:
        """Return whether any member has signalled that it has stopped."""
        return bool(vector[END_MARK] > LEAST_SHARE * self._unit)

    def has_veto(self, vector: Vector) -> bool:
        """Return whether any member has written a veto."""
        return bool(abs(vector[VETO]) > LEAST_SHARE * self._unit)

    def can_all_leave(self, vector: Vector) -> bool:
        """Return whether some members have stopped, and all of these can skip the remaining rounds."""
        stopped = vector[END_MARK]  # This and the next two are shares of all members, times the unit.
        able_to_leave = -vector[CAN_LEAVE]
        needed = NEARLY_ALL * stopped
        have_some_stopped = needed > LEAST_SHARE * self._unit
        return bool(have_some_stopped and able_to_leave >= needed)

    def _sums_and_counts(self, vector: Vector) -> tuple[Vector, Vector]:
        """Return writable views of the sums and of the counts, each float32 [rounds]."""
        pairs = vector[self._model_size : END_MARK]
        return pairs[0::2], pairs[1::2]
