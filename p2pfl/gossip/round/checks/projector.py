"""The computations of `measurement.py`: random projections of a member's update, and of the sum of all updates.

Members upload whole models, cut into chunks. An update is a model less the *base*, the model from which all began. So
the base is subtracted once from a member's model, and once for each member from their sum.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from p2pfl.core.machine import Bytes
from p2pfl.crypto.masking.checksums import Source, words_of
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.projections import Words, project
from p2pfl.crypto.suite import Suite


@dataclass(frozen=True)
class Projector:
    """Projects with the random numbers of one session. `project` takes a linear combination, as pairs (factor, words).

    Attributes:
        suite: the charter's cryptographic algorithms.
        layout: how vectors are cut into chunks.
        key: from which the random numbers are derived. All members have the same.
        base: the base, encoded in words like an upload.
    """

    suite: Suite
    layout: Layout
    key: bytes = field(repr=False)
    base: MaskedVector

    def of_update(self, model: MaskedVector, chunks: Iterable[int]) -> list[Words]:
        """Return the projection of each chunk of the update that has led to this model."""
        projections = []
        for chunk in chunks:
            update = [(1, _without_masks(model, chunk)), (-1, _without_masks(self.base, chunk))]
            projections.append(project(self.suite, self.layout, chunk, self.key, update))
        return projections

    def of_sum(self, chunk: int, result: Bytes, members: int) -> Words:
        """Return the projection of the summed updates in one chunk, given the sum of so many members' models."""
        updates = [(1, words_of(result)), (-members, _without_masks(self.base, chunk))]
        return project(self.suite, self.layout, chunk, self.key, updates)


def _without_masks(vector: MaskedVector, chunk: int) -> Source:
    """Return a function that reads the plain words of a chunk, block by block."""
    return partial(vector.block_into, chunk, masks=())
