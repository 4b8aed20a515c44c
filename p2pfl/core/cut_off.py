"""A value that is too large for secure aggregation, and the limit with which it would fit."""

import math
from dataclasses import dataclass

_ROOM_TO_GROW = 8
"""A guess. The value was still growing when it passed the limit."""
_LARGEST_CLIP = 2**29
"""The largest power of two that `averaging.clip` allows."""


@dataclass(frozen=True)
class CutOff:
    """A value of the tensor `name` is beyond `clip`, which is `averaging.clip`."""

    name: str
    value: float
    clip: float

    def __str__(self) -> str:
        return f"{self.name} reached {self.value:.3g}, beyond averaging.clip = {self.clip:g}"

    @property
    def larger_clip(self) -> int:
        """A limit to advise."""
        wanted = min(_ROOM_TO_GROW * abs(self.value), _LARGEST_CLIP)
        return 1 << max(math.ceil(math.log2(wanted)), 0)

    @property
    def advice(self) -> str:
        return f"train anew with --set averaging.clip={self.larger_clip}"
