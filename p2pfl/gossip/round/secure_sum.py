"""How vectors are masked in a session, and how masked chunks are summed.

Changes from a base are small, and so fit into shorter words than whole models. The package `masking` has the terms.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from p2pfl.core.arrays import empty_bytes
from p2pfl.core.cores import parts_for, run_all
from p2pfl.core.errors import Malformed
from p2pfl.core.machine import Bytes
from p2pfl.core.privacy import Noise
from p2pfl.crypto.masking.half_words import HalfWords
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masked_vector import MaskedVector, add_chunks, unmask
from p2pfl.crypto.masking.masks import Mask
from p2pfl.crypto.masking.ring import Ring
from p2pfl.crypto.masking.sum_header import read_header
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.round.chunks import digest

CHANGE_BITS = 16
"""The bits of a word in a sum of changes."""
SCALED_CHANGE_BITS = 8
"""The same if each change is first divided by the range of its part of the model; see `MaskTerms.ranges`."""
SCALED_CHANGE_CLIP = 1.0
"""A change that is divided by its range lies between -1 and 1."""
Entropy = Callable[[int], bytes]


@dataclass(frozen=True)
class MaskTerms:
    """How vectors are masked.

    Attributes:
        suite: the charter's cryptographic algorithms.
        bits: of the words that are summed, 32 or 16.
        clip: the largest |weight * x| that a word can represent for a value x.
        entropy: returns so many random bytes, as `os.urandom` does.
        change_clip: the same limit for a sum of changes; None if whole models are always summed.
        audit: whether sums are checked before anybody adopts them.
        noise: what each member adds to its update, whose L2 norm is then bounded; None for no noise.
        ranges: 0 if `change_clip` limits all changes. Otherwise each part of the model has a limit of its own, its
            range, and this is the number of ranges. They are the last values of a vector; see
            `p2pfl.crypto.masking.scales`.
        halves: the encoding of changes under `averaging.halved`, which has neither `change_clip` nor `ranges`.
    """

    suite: Suite
    bits: int
    clip: float
    entropy: Entropy = field(repr=False)
    change_clip: float | None = None
    audit: bool = True
    noise: Noise | None = None
    ranges: int = 0
    halves: HalfWords | None = None

    @property
    def sums_changes(self) -> bool:
        """Whether members with a common base may sum their changes from it."""
        return self.change_clip is not None or self.halves is not None

    def ring(self, members: int) -> Ring:
        """Return the ring in which so many members sum."""
        return Ring(self.bits, members, self.clip, 0.0 if self.noise is None else self.noise.deviation)

    def for_whole_models(self) -> MaskTerms:
        """Return these terms for a round that never sums changes."""
        return replace(self, change_clip=None, halves=None)

    def without_noise(self) -> MaskTerms:
        """Return these terms for a round in which members add no noise."""
        return replace(self, noise=None)

    def of(self, base: bytes) -> MaskTerms:
        """Return the terms for one session: with the `bits` and the `clip` of changes if it sums changes.

        Args:
            base: the digest of the base whose changes are summed; empty if whole models are summed.

        Raises:
            Malformed: there is a base, and the charter allows whole models only.
        """
        if not base or self.halves is not None:  # Halves are paired, so their words have 32 bits, too.
            return self
        if self.change_clip is None:
            raise Malformed("a session that averages changes, but the charter averages whole models")
        if self.ranges:
            return replace(self, bits=SCALED_CHANGE_BITS, clip=SCALED_CHANGE_CLIP)
        return replace(self, bits=CHANGE_BITS, clip=self.change_clip)


def masked_chunk(vector: MaskedVector, index: int) -> Bytes:
    """Return a masked chunk as it is sent, uint8 [size of the chunk]."""
    chunk = empty_bytes(vector.layout.chunk(index).size)
    vector.block_into(index, 0, chunk.data, run_all, parts_for(len(chunk)))
    return chunk


def sum_chunk(
    terms: MaskTerms, ring: Ring, layout: Layout, index: int, chunks: Sequence[Bytes], masks: Sequence[Mask]
) -> Bytes:
    """Sum the survivors' masked chunks, and take off the masks that did not cancel.

    Args:
        terms: how vectors are masked.
        ring: in which the session's members sum.
        layout: how vectors are cut into chunks.
        index: the chunk's number.
        chunks: one from each survivor, uint8 [size of the chunk]. The sum is written over the first if it is writable.
        masks: the leftover masks.

    Returns:
        The integer sum, uint8 [size of the chunk]: header and words, little endian.

    Raises:
        RemoteError: the sum's header is impossible: a mask is still on, or a chunk was made up.
    """
    total = chunks[0] if chunks[0].flags.writeable else chunks[0].copy()
    view = total.data
    add_chunks(ring, view, [chunk.data for chunk in chunks[1:]])
    unmask(terms.suite, layout, index, view, masks, run_all, parts_for(len(total)))
    read_header(view, len(chunks), ring.members)  # only to raise if the header is impossible
    return total


def is_sum(
    terms: MaskTerms,
    ring: Ring,
    layout: Layout,
    index: int,
    result: Bytes,
    chunks: Sequence[Bytes],
    masks: Sequence[Mask],
    missing_digest: bytes,
) -> bool:
    """Return whether a result is the sum of the survivors' masked chunks, of which one may be missing.

    This undoes `sum_chunk`: it puts the leftover masks back on, and subtracts the chunks. If all chunks are here, zeros
    must remain. Otherwise the missing chunk must remain, whose digest its sender has signed before as a commitment.

    Args:
        terms: how vectors are masked.
        ring: in which the session's members sum.
        layout: how vectors are cut into chunks.
        index: the chunk's number.
        result: the claimed sum, uint8 [size of the chunk].
        chunks: the masked chunks that are here, uint8 [size of the chunk] each.
        masks: the leftover masks.
        missing_digest: the commitment to the missing chunk; empty if all are here.
    """
    rest = result.copy()
    opposite_masks = [replace(mask, sign=-mask.sign) for mask in masks]
    unmask(terms.suite, layout, index, rest.data, opposite_masks, run_all, parts_for(len(rest)))
    add_chunks(ring, rest.data, [chunk.data for chunk in chunks], sign=-1)
    if missing_digest:
        return digest(rest) == missing_digest
    return not rest.any()
