"""The step limit for charters that do not say how long an update may be: each peer measures its own.

A peer's own steps are the only ones that it can trust (as in ClippedGossip: He, Karimireddy, Jaggi 2022, arXiv
2202.01545). It takes twice its longest update so far as C, rounded up to a power of two. So a clipped average tells
little about that update, and members with similar data clip alike.
"""

import math
from dataclasses import replace

import numpy as np

from p2pfl.core.machine import Trained, Vector
from p2pfl.core.upload_log import Checkpoint
from p2pfl.gossip.limits.step_limit import STEPS, StepLimit
from p2pfl.gossip.vectors import rough_distance

LEAST = 2.0**-7
"""The minimum length of an update, relative to the initial model's norm. If that model fits a member's data already,
its updates are tiny, but it still has to follow the others."""
GROWTH = 1.25
"""The largest factor by which the measured length grows in a round, after an average beyond C. A damaged model has long
steps, and a liar would widen its own limit with them. But honest members with very unequal data need it to grow."""


class OwnSteps:
    """One peer's step limit as it is now.

    Args:
        limit: from the plan. Unless it has `local_steps`, it never changes.
        initial: the common initial model, float32 [parameters].
    """

    def __init__(self, limit: StepLimit | None, initial: Vector) -> None:
        self._planned, self._longest, self._is_provisional = limit, 0.0, False
        model = initial[: limit.values if limit is not None and limit.local_steps else 0]
        self._least = LEAST * rough_distance(model, np.broadcast_to(np.float32(0), model.shape))
        self._is_wary = False
        self._estimate = self._way_back = 0.0
        """What `resume` found, and how much of that counts again while training has ended."""

    @property
    def limit(self) -> StepLimit | None:
        """The limit; None if there is none, or before this peer has trained."""
        planned = self._planned
        if planned is None or not planned.local_steps:
            return planned
        if not 0 < self._longest < math.inf:
            return None
        step = 2.0 ** math.ceil(math.log2(2 * max(self._longest, self._way_back)))
        return replace(planned, step=planned.step + step, local_steps=0)

    def resume(self, initial: Vector, checkpoint: Checkpoint) -> None:
        """Estimate the updates before a restart, as if they had been a random walk from the initial model.

        A liar can have led the model far away. So the estimate counts only until this peer has made steps, and the
        peer goes on as after an average beyond C. But the return to the best average at the end of training is as long
        as many updates. It counts up to the estimate, until the next steps.
        """
        if (planned := self._planned) is not None and planned.local_steps and checkpoint.round:
            way = planned.length(checkpoint.base, initial)
            self._longest = max(way / math.sqrt(checkpoint.round), self._least) if way else 0.0
            self._estimate, self._is_provisional, self._is_wary = self._longest, True, True

    def note_average(self, distance: float) -> None:
        """Count an average that was so many limits away."""
        self._is_wary |= distance * STEPS > 1

    def note(self, trained: Trained, base: Vector, *, has_statistics: bool = False) -> float:
        """Count the update from `base`, float32 [parameters]. One with a table's statistics counts until the next.

        Returns:
            Its L2 norm over the values that are limited, to three digits; infinity if the limit does not depend on it.
        """
        if (planned := self._planned) is None or not planned.local_steps:
            return math.inf
        length = norm = planned.length(trained.vector, base)
        length *= max(1.0, planned.local_steps / trained.steps) if trained.steps else 1.0  # The others may be faster.
        length = max(length, self._least) if length or trained.steps else 0.0
        self._way_back = 0.0 if trained.steps or has_statistics else max(self._way_back, min(length, self._estimate))
        if length or not self._is_provisional:
            longest, self._is_provisional = 0.0 if self._is_provisional else self._longest, has_statistics
            self._longest = max(longest, min(length, GROWTH * longest) if self._is_wary and longest else length)
        return norm
