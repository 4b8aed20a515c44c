"""Lies about what the peer has learned."""

import math
from dataclasses import replace
from typing import Any

import numpy as np

from p2pfl.core.machine import Effect, Vector, WorkKey
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.gossip.round.steps import Step
from p2pfl.simulation.lies.liar import Liar

UNMASKED = 1e6
"""What the lie `clip` contributes where no clip limits a value."""


def learn_nan(liar: Liar, vector: Vector) -> Vector:
    """Return a vector of NaN."""
    del liar
    return np.full_like(vector, np.nan)


def learn_the_largest(liar: Liar, vector: Vector) -> Vector:
    """Return the largest values that the sum represents."""
    masks = None if liar.session is None else liar.session._context.masks
    return np.full_like(vector, UNMASKED if masks is None else masks.clip * (1 - 2.0**-10))


class WithoutSuspensions(AggregationRound):
    """Does not help to find out whose update is too long."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._context.suspended = replace(self._context.suspended, for_losses=())


class Overlong(AggregationRound):
    """Contributes an update of any length, and does not say how long it is."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._upload.longest = math.inf


class SaidToBeShort(Overlong):
    """Contributes an update of any length, and signs the projection of one that changes nothing."""

    def computed(self, key: WorkKey, result: object) -> list[Effect]:
        """See `AggregationRound`."""
        if key.step == Step.PROJECT and key.chunk is None and isinstance(result, tuple):
            projections, *rest = result
            result = [np.zeros_like(each) for each in projections], *rest
        return super().computed(key, result)
