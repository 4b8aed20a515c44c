"""Ends a script that changes a frozen tensor or a constant. The change would reach no other member, and no export.

They are read in full after they were loaded, and at the end. In between, a `Mark` of each is compared. A write that
torch does not count, as through `.data`, and that misses the sample, is therefore found only at the end.
"""

from collections.abc import Iterable

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.jobs.training.script.messages import changed_constant
from p2pfl.script.mistakes.samples import frozen_keys
from p2pfl.script.model.weights import Mark, Weights

_UNFROZEN = (
    "the script has changed {key} by training it, but the job's initial model has it frozen, so it is never averaged; "
    "to unfreeze it during the training, freeze it only after p2pfl.join (with a trainer, in a callback after "
    "p2pfl's), and make a new trial, or a new start file in which it is not frozen; for this job, keep it frozen"
)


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
        self._refuse([key for key, mark in marks.items() if mark.sample != self._marks[key].sample])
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
        checksums = self._weights.checksums(keys)
        self._refuse([key for key, checksum in checksums.items() if checksum != self._checksums[key]])

    def _refuse(self, changed: list[str]) -> None:
        if not changed:
            return
        frozen = frozen_keys(self._weights.model)
        trained = [key for key in self._weights.parameters_among(changed, guess=False) if key not in frozen]
        problem = _UNFROZEN.format(key=trained[0]) if trained else changed_constant(changed[0])
        raise InvalidConfig(f"p2pfl.join: {problem}")
