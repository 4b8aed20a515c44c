"""Ends a script that changes a frozen tensor or a constant. The change would reach no other member, and no export.

They are read in full after they were loaded, and at the end. In between, a `Mark` of each is compared. A write that
torch does not count, as through `.data`, and that misses the sample, is therefore found only at the end.
"""

from collections.abc import Iterable

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.jobs.training.script.messages import changed_constant
from p2pfl.script.model.weights import Mark, Weights


class ConstantWatch:
    """Watches tensors by key. Each rank watches its own shards."""

    def __init__(self, weights: Weights) -> None:
        self._weights = weights
        self._loaded: set[str] = set()
        self._marks: dict[str, Mark] = {}
        self._checksums: dict[str, int] = {}

    def note_loaded(self, keys: Iterable[str]) -> None:
        """Note that these constants have got the job's values."""
        self._loaded.update(keys)

    def begin(self) -> None:
        """Read the constants that were loaded since the last call. Call this before the user's code runs."""
        if keys := sorted(self._loaded):
            self._loaded.clear()
            self._marks |= self._weights.marks(keys)
            self._checksums |= self._weights.checksums(keys)

    def verify(self) -> None:
        """Raise `InvalidConfig` if the marks show a change. A tensor that was written or moved is read in full."""
        marks = self._weights.marks(self._marks.keys())
        _refuse([key for key, mark in marks.items() if mark.sample != self._marks[key].sample])
        self._verify_values([key for key, mark in marks.items() if mark.version != self._marks[key].version])
        self._marks = marks

    def end(self) -> None:
        """Read all constants in full, and stop watching. Raise `InvalidConfig` if one has changed."""
        try:
            self._verify_values(list(self._checksums))
        finally:
            self._marks = {}
            self._checksums = {}

    def _verify_values(self, keys: list[str]) -> None:
        _refuse([key for key, checksum in self._weights.checksums(keys).items() if checksum != self._checksums[key]])


def _refuse(changed: list[str]) -> None:
    if changed:
        raise InvalidConfig(f"p2pfl.join: {changed_constant(changed[0])}")
