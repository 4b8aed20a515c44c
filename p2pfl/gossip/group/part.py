"""Which part of the model a round averages, and what becomes of the rest.

With `averaging.parts` = k, each round sums every k-th value, and the next round the values beside them. So a peer sends
a k-th of the traffic, and after k rounds all values were averaged. What training adds to the other values stays in the
peer's update until it is their turn: nothing is lost, and nothing is in two sums. This is like rand-k with error
feedback (Stich, Cordonnier, Jaggi 2018, arXiv 1809.07599), but with a fixed cycle: no value waits longer than k rounds.

Everybody knows the part from the round's number. So the sum, its masks and its checks are those of a shorter vector.
"""

from dataclasses import dataclass, replace

import numpy as np

from p2pfl.core.machine import Vector
from p2pfl.gossip.group.carried import Carried, SumResult, after_round, read_only


@dataclass(frozen=True, slots=True)
class Part:
    """The values of a vector that a round averages.

    Attributes:
        size: the length of the whole vector.
        first: the index of the part's first value.
        step: the part has every `step`-th value from there on; 1 for the whole vector.
        fixed: how many values at the end are in every part.
    """

    size: int
    first: int = 0
    step: int = 1
    fixed: int = 0

    @property
    def is_whole(self) -> bool:
        """Whether the part has all values."""
        return self.step == 1

    @property
    def count(self) -> int:
        """How many values the part has."""
        return len(range(self.first, self.size - self.fixed, self.step)) + self.fixed

    def of(self, vector: Vector) -> Vector:
        """Return the part of a vector, float32 [count]: a copy; the vector itself if the part is whole."""
        if self.is_whole:
            return vector
        end = self.size - self.fixed
        return np.concatenate((vector[self.first : end : self.step], vector[end:]))

    def put(self, vector: Vector, part: Vector) -> Vector:
        """Return a copy of a vector, float32 [size], with this part replaced; `part` itself if it is whole."""
        if self.is_whole:
            return part
        result, end = vector.copy(), self.size - self.fixed
        result[self.first : end : self.step] = part[: self.count - self.fixed]
        result[end:] = part[self.count - self.fixed :]
        return result


def after_part(before: Carried, ended: SumResult, part: Part, trained: Vector | None) -> Carried:
    """Return what a peer carries on after a round that averaged a part; see `after_round`.

    Args:
        before: what it held before, with whole vectors.
        ended: how the sum ended, with vectors of the part.
        part: the part.
        trained: what local training gave, float32 [size]; None if it was not done in time, or the part is whole.
    """
    if part.is_whole:
        return after_round(before, ended)
    update = before.update if trained is None else trained - before.base
    summed = after_round(
        replace(before, base=part.of(before.base), update=None if before.update is None else part.of(before.update)),
        ended,
    )
    if update is not None or summed.update is not None:
        rest = np.zeros_like(before.base) if update is None else update
        update = part.put(rest, np.zeros(part.count, np.float32) if summed.update is None else summed.update)
    is_new = ended.average is not None or ended.patched is not None
    base = read_only(part.put(before.base, summed.base)) if is_new else before.base
    return replace(summed, base=base, update=update)
