"""Cuts off the values of a model that are too large for a masked sum. `bounds.py` uses this.

A masked sum encodes values as integers of a fixed size, so it holds only values up to `MaskTerms.clip`. It clips a few
larger ones by itself, but refuses a model with many. A liar's false averages can push an honest member's model that
far. Cutting the model off keeps that from ending the run.

Without noise, a peer cuts off the trained model that it sends (`cut_model`). If members add noise for privacy, the
average that they train from must itself fit into a sum, so they cut off that one instead (`cut_average`).
"""

import math

import numpy as np

from p2pfl.core.machine import Vector
from p2pfl.crypto.loops import magnitude
from p2pfl.crypto.masking.ring import MAX_CLIPPED
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.round.secure_sum import MaskTerms

_INSIDE = 1.0 - 2.0**-20
"""Values are cut off at this share of the limit, so that rounding cannot take them beyond it."""


class SumLimit:
    """The largest values that one peer can put into a sum.

    Args:
        initial: the common initial model, float32 [parameters].
        masks: how updates are masked; None to average them in the clear, where nothing is cut off.
        weight: this peer's weight in a sum, in units of 1 / WEIGHT_ONE.
    """

    def __init__(self, initial: Vector, masks: MaskTerms | None, weight: int) -> None:
        self._weight = weight
        self._has_noise = masks is not None and masks.noise is not None
        self._clip = math.inf
        """The absolute value at which a model is cut off; infinite if it is not."""
        # If even the initial model exceeds the limit, the settings are wrong. Cutting it off would hide that error.
        if masks is not None and not _excess_count(initial, masks.clip):
            self._clip = masks.clip

    def cut_model(self, model: Vector) -> tuple[Vector, int]:
        """Return a trained model, float32 [parameters], that fits into a sum, and how many values were cut off."""
        if self._has_noise:
            return model, 0
        return _cut(model, self._clip * WEIGHT_ONE / self._weight)  # The sum holds each value times the weight.

    def cut_average(self, average: Vector) -> Vector:
        """Return an average, float32 [values], that this peer can train from; the same object if nothing is cut off."""
        if not self._has_noise:
            return average
        fitting, _ = _cut(average, self._clip)
        return fitting


def _cut(vector: Vector, clip: float) -> tuple[Vector, int]:
    """Return the vector, cut off at `clip` if too many values exceed that, and how many values were cut off."""
    beyond = _excess_count(vector, clip)
    most = np.float32(clip * _INSIDE)
    return (np.clip(vector, -most, most), beyond) if beyond else (vector, 0)


def _excess_count(vector: Vector, clip: float) -> int:
    """Return how many values exceed `clip`; 0 if they are so few that a masked sum clips them by itself."""
    most = np.float32(clip * _INSIDE)
    if magnitude(vector) <= most:
        return 0
    beyond = int(np.count_nonzero(np.abs(vector) > most))
    return beyond if beyond > MAX_CLIPPED * len(vector) else 0
