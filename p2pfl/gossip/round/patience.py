"""How long to wait for an answer, measured from how fast these very peers answer."""

import math
from dataclasses import dataclass, replace
from functools import cached_property

GAIN, VARIATION_GAIN, VARIATIONS = 1 / 8, 1 / 4, 4
"""The constants alpha, beta and K of RFC 6298, section 2."""


@dataclass(frozen=True)
class Patience:
    """How long others take to answer, smoothed as round-trip times are in RFC 6298, section 2. All times are seconds.

    Attributes:
        shortest: the shortest wait.
        longest: the longest wait.
        mean: smoothed mean of the measurements; None before the first one.
        variation: smoothed mean deviation from the mean.
        backoff: factor for the wait, doubled each time that nobody answered (section 5.5).
    """

    shortest: float
    longest: float
    mean: float | None = None
    variation: float = 0.0
    backoff: int = 1

    @property
    def unmeasured(self) -> float:
        """How long to wait before anything was measured. A guess: the geometric mean of the bounds."""
        return math.sqrt(self.shortest * self.longest)

    @cached_property
    def seconds(self) -> float:
        """How long to wait now."""
        wait = self.unmeasured if self.mean is None else self.mean + VARIATIONS * self.variation
        return min(self.longest, max(self.shortest, wait * self.backoff))

    def after(self, measured: float) -> "Patience":
        """Return the patience after an answer that took so many seconds."""
        if self.mean is None:
            return replace(self, mean=measured, variation=measured / 2, backoff=1)
        variation = (1 - VARIATION_GAIN) * self.variation + VARIATION_GAIN * abs(self.mean - measured)
        return replace(self, mean=(1 - GAIN) * self.mean + GAIN * measured, variation=variation, backoff=1)

    def in_vain(self) -> "Patience":
        """Return the patience after waiting for a member that did not answer."""
        return replace(self, backoff=min(2 * self.backoff, 64))
