"""Measures the length of a peer's own updates, to derive the norm bound if the charter does not give one.

The bound is `STEPS` times C, where C is the largest L2 norm of an honest member's update.

A peer can trust only its own updates (as in ClippedGossip: He, Karimireddy, Jaggi 2022, arXiv 2202.01545). So it takes
twice its longest update so far as C, rounded up to a power of two. Thanks to the rounding, a clipped average tells
little about that update, and members with similar data clip alike.

Under `training.steps_max`, members with more data make more steps, and their first updates can be many times as long as
a small member's. So the length is multiplied by `steps_max` over the peer's own steps so far, while that is above 1.

Three lengths come from something else than local steps:

* The first update of a table's model brings the *statistics* of its columns, such as their means, which makes it long.
  Its length is *provisional*: the next update that is not empty replaces it, even with a shorter one.
* After a restart, the earlier updates are unknown. `resume` estimates their length as the model's distance from the
  initial one, divided by the root of the round. A liar can have widened that, so it is provisional, too.
* At the end of training a peer may *return* to its best average, in one long move without steps. That counts like any
  update, so the bound stays wider if a veto lets the training go on. After a restart, when the length may only grow
  slowly, a return also counts at once up to the estimate of `resume`, until the peer makes steps again.
"""

import math
from dataclasses import replace

import numpy as np

from p2pfl.core.machine import Trained, Vector
from p2pfl.core.upload_log import Checkpoint
from p2pfl.gossip.norm_bound import STEPS, NormBound
from p2pfl.gossip.vectors import rough_distance

LEAST = 2.0**-7
"""The minimum length of an update, relative to the initial model's norm. If that model fits a member's data already,
its updates are tiny, but it still has to follow the others."""
GROWTH = 1.25
"""The largest factor by which the measured length grows in a round, after an average beyond C. A damaged model has long
steps, and a liar would widen its own bound with them. But honest members with very unequal data need it to grow."""


class OwnSteps:
    """One peer's norm bound as it is now.

    Args:
        bound: the planned bound, from the charter. If its `local_steps` is 0, the charter gives C, and nothing is
            measured here. Otherwise `local_steps` is the number of steps in a full round, and C has to be measured.
        initial: the common initial model, float32 [parameters].
    """

    def __init__(self, bound: NormBound | None, initial: Vector) -> None:
        is_measured = bound is not None and bound.local_steps != 0
        self._fixed = None if is_measured else bound
        """The bound, if the charter gives its C."""
        self._planned = bound if is_measured else None
        """The bound that still lacks its C; None if nothing is to be measured."""
        self._longest = 0.0
        """The length of this peer's longest update so far."""
        self._is_provisional = False
        """Whether the next update replaces `_longest`, even if it is shorter."""
        self._steps_made = 0
        self._least = 0.0
        """A shorter update counts as if it had this length; see `LEAST`."""
        if self._planned is not None:
            model = initial[: self._planned.values]  # The rest of the vector, such as losses, is not limited.
            origin = np.broadcast_to(np.float32(0), model.shape)
            self._least = LEAST * rough_distance(model, origin)
        self._grows_slowly = False
        """Whether an average was beyond C, so that `_longest` may only grow slowly."""
        self._resumed_length = 0.0
        """The length of an update, as `resume` estimated it; 0 without a restart."""
        self._return_length = 0.0
        """The length of the return to the best average, at most `_resumed_length`; 0 while this peer trains."""

    @property
    def bound(self) -> NormBound | None:
        """The bound; None if there is none, or before this peer has trained."""
        planned = self._planned
        if planned is None:
            return self._fixed
        if not 0 < self._longest < math.inf:
            return None
        room_for_larger_members = max(1.0, planned.steps_max / self._steps_made) if self._steps_made else 1.0
        length = max(room_for_larger_members * self._longest, self._return_length)
        measured_c = 2.0 ** math.ceil(math.log2(2 * length))
        # A bound's `step` is C plus a margin for rounding errors. The planned one has only that margin.
        return replace(planned, step=planned.step + measured_c, local_steps=0)

    def resume(self, initial: Vector, checkpoint: Checkpoint) -> None:
        """Estimate the updates before a restart, as if they had been a random walk from the initial model.

        A liar may have led the model far away, which inflates the estimate. So it is provisional, and the measured
        length may only grow slowly from now on. The estimate also caps the length of a return to the best average.
        """
        planned = self._planned
        if planned is not None and checkpoint.round > 0:
            distance = planned.length(checkpoint.base, initial)
            self._longest = max(distance / math.sqrt(checkpoint.round), self._least) if distance else 0.0
            self._resumed_length = self._longest
            self._steps_made = checkpoint.round * planned.local_steps
            self._is_provisional = True
            self._grows_slowly = True

    def note_average(self, distance: float) -> None:
        """Note an average's `distance` from this peer's last one, as a multiple of the norm bound."""
        if distance * STEPS > 1:  # The bound is `STEPS` times C, so this average was farther away than C.
            self._grows_slowly = True

    def note(self, trained: Trained, base: Vector, *, has_statistics: bool = False) -> float:
        """Count the update from `base`, float32 [parameters], to `trained.vector`.

        `has_statistics` says that the update brings the statistics of a table's columns, so its length is provisional.

        Returns:
            Its L2 norm over the values that are limited, to three digits; infinity if the bound does not depend on it.
        """
        planned = self._planned
        if planned is None:
            return math.inf
        norm = planned.length(trained.vector, base)
        # An extrapolated start follows the last average. If it counted, a liar would multiply the bound in each round.
        counted = norm if trained.reach is None else trained.reach
        length = self._length_in_full_round(counted, trained.steps, planned.local_steps)
        if trained.steps:  # A round that `training.window` has cut short is scaled up already.
            self._steps_made += max(trained.steps, planned.local_steps)

        is_return = not trained.steps and not has_statistics
        if is_return:
            allowed_return = min(length, self._resumed_length)
            self._return_length = max(self._return_length, allowed_return)
        else:
            self._return_length = 0.0

        if length == 0 and self._is_provisional:  # An empty update does not replace a provisional length.
            return norm
        self._update_longest(length)
        self._is_provisional = has_statistics
        return norm

    def _length_in_full_round(self, norm: float, steps: int, full_steps: int) -> float:
        """Scale an update's norm up to all steps of a round, since faster members may have made them all."""
        if not steps and norm == 0:  # This peer has neither trained nor moved.
            return 0.0
        scale = max(1.0, full_steps / steps) if steps else 1.0
        return max(norm * scale, self._least)

    def _update_longest(self, length: float) -> None:
        """Take an update's length into `_longest`. It replaces a provisional one, and can only raise any other."""
        if self._is_provisional or not self._longest:
            self._longest = max(0.0, length)  # NaN becomes 0.
        elif self._grows_slowly:
            self._longest = max(self._longest, min(length, GROWTH * self._longest))
        else:
            self._longest = max(self._longest, length)
