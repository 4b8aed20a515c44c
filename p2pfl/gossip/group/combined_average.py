"""The median, or the weighted mean, of all groups' averages, while it is being written.

`group_median.py` gets the averages chunk by chunk, and never has all of them in memory. So the result is written
from front to back, each time as far as the values of every group have arrived. A worker does the arithmetic.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from p2pfl.core.machine import Compute, Effect, Vector, WorkKey
from p2pfl.gossip.group.group_average import GroupAverage
from p2pfl.gossip.vectors import write_mean, write_median


class _Stretch(NamedTuple):
    """Consecutive values of the result, as a view into it, and each group's values at the same indices."""

    out: Vector
    of_groups: list[Vector]


@dataclass
class CombinedAverage:
    """The result of one round.

    Attributes:
        values: float32 [parameters]. Only the first `written` are valid.
        is_mean: whether it is the weighted mean, and not the median.
        written: how many values the workers have written.
        is_being_written: whether a worker is at it now. There is one at a time.
    """

    values: Vector
    is_mean: bool = False
    written: int = 0
    is_being_written: bool = False

    def write_more(self, groups: Sequence[GroupAverage], key: WorkKey) -> list[Effect]:
        """Have a worker combine the next values, if all `groups` have them. Pass its answer to `note_written`."""
        if self.is_being_written:
            return []
        stretches = self._ready_stretches(groups)
        if not stretches:
            return []
        self.is_being_written = True
        count = sum(len(stretch.out) for stretch in stretches)
        end = self.written + count
        weights = [group.weight for group in groups]
        write = partial(write_mean, weights=weights) if self.is_mean else write_median

        def combined() -> int:
            for stretch in stretches:
                write(stretch.out, stretch.of_groups)
            return end

        bytes_to_read = 4 * len(groups) * count
        return [Compute(key, combined, bytes_to_read)]

    def note_written(self, end: int) -> None:
        """Take a worker's answer: all values before the index `end` are written."""
        self.written = end
        self.is_being_written = False

    def _ready_stretches(self, groups: Sequence[GroupAverage]) -> list[_Stretch]:
        """Return the stretches that follow the written values, up to the first value that a group lacks."""
        stretches = []
        start = self.written
        while start < len(self.values):
            parts = [part for group in groups if (part := group.part_at(start)) is not None]
            if len(parts) < len(groups):
                break
            size = min(map(len, parts))  # Groups cut their averages into chunks at different indices.
            stretches.append(_Stretch(self.values[start : start + size], [part[:size] for part in parts]))
            start += size
        return stretches
