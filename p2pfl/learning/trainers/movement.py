"""Finds out whether local steps have trained, by comparing their result with their start.

No script, trainer or task has to say that it has stopped, so none is forgotten. The vector that is sent would not do
for this: an algorithm may add an outer step or a correction to it.
"""

import math
from collections.abc import Callable

import numpy as np

from p2pfl.core.moved import Moved
from p2pfl.learning.steps.local_steps import LocalSteps, Stepped
from p2pfl.learning.vector import Vector, layout

_BLOCK = 1 << 14
"""Values that are compared at a time. For a member that has trained, the first block usually decides."""


class Movement:
    """Compares the models of one member. `stays` returns whether a tensor is personal, and so is in no sum."""

    def __init__(self, steps: LocalSteps, stays: Callable[[str], bool] = lambda _: False) -> None:
        self._steps = steps
        self._trainable = {name for name, parameter in steps.model.named_parameters() if parameter.requires_grad}
        self._shared: dict[str, slice] = {}
        order = layout(steps.model)
        start = 0
        for name, shape in zip(order.names, order.shapes, strict=True):
            end = start + math.prod(shape)
            if not stays(name):
                self._shared[name] = slice(start, end)
            start = end
        self._last_moments: Vector | None = None

    def of(self, start: Vector, result: Vector, loss: float) -> Moved:
        """Return what the latest steps have changed. Both models are float32 [size]; an unknown loss is nan."""
        moments = self._steps.moments
        before, self._last_moments = self._last_moments, moments.own
        # Not all models learn by gradients: a loop may set parameters by hand, or keep prototypes in buffers.
        trained = self._trainable - self._steps.untrained or self._trainable or self._shared.keys()
        if any(differ(start[span], result[span]) for name, span in self._shared.items() if name in trained):
            return Moved.PARAMETERS
        if any(differ(start[span], result[span]) for name, span in self._shared.items() if name not in trained):
            return Moved.STATISTICS
        # Taking over the average of Adam's moments changes them, too. Then only a loss shows that there were steps.
        may_have_stepped = moments.average is None or not math.isnan(loss)
        has_new_moments = moments.own is not None and (before is None or differ(before, moments.own))
        return Moved.STATISTICS if has_new_moments and may_have_stepped else Moved.NOTHING

    def of_gradient(self, start: Vector, stepped: Stepped, gradient: Vector) -> Moved:
        """Return what an algorithm changes that makes the step itself. `gradient` is float32 [size], like `start`."""
        if not any(gradient[span].any() for span in self._shared.values()):
            return self.of(start, stepped.vector, stepped.loss)
        # At a rate of 0 no parameter moves, but the algorithm may still send the gradient, as in a tracker.
        return Moved.STATISTICS if self._steps.rate == 0 else Moved.PARAMETERS


def differ(first: Vector, second: Vector) -> bool:
    """Return whether two flat vectors differ in any value. It ends at the first block that does."""
    blocks = (slice(start, start + _BLOCK) for start in range(0, len(first), _BLOCK))
    return any(not np.array_equal(first[block], second[block]) for block in blocks)
