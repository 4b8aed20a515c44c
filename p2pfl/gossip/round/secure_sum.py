"""How vectors are masked in a session, and how masked chunks are summed.

Each member adds masks to its vector that cancel in the sum of all: one mask for each pair of members, added by the one
and subtracted by the other, and a self mask. `p2pfl.gossip.round.session_secrets` makes them, and takes off those that
are left when members drop out.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from p2pfl.core.arrays import empty_bytes
from p2pfl.core.errors import Malformed
from p2pfl.core.machine import Bytes
from p2pfl.core.privacy import Noise
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masked_vector import MaskedVector, add_chunks, unmask
from p2pfl.crypto.masking.masks import Mask
from p2pfl.crypto.masking.ring import Ring
from p2pfl.crypto.masking.sum_header import read_header
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.round.chunks import digest

CHANGE_BITS = 16
"""Bits of the words in which changes are summed, unless they have ranges of their own: then words have 8 bits."""
Entropy = Callable[[int], bytes]


@dataclass(frozen=True)
class MaskTerms:
    """How vectors are masked.

    Attributes:
        suite: the charter's cryptographic algorithms.
        bits: of the words that are summed, 32 or 16.
        clip: the largest |weight * x| that a word can represent for a value x.
        entropy: returns so many random bytes, as `os.urandom` does.
        change_clip: the clip for changes. Members that have the same base then sum their changes from it, in words of
            16 bits. None if whole models are always summed.
        audit: whether sums are checked before anybody adopts them.
        noise: what each member adds to its update, whose L2 norm is then bounded; None for no noise.
        ranges: how many values at the end of a vector are the ranges of changes, which then are summed in words of 8
            bits; see `p2pfl.crypto.masking.scales`. 0 if `change_clip` is the range of all.
    """

    suite: Suite
    bits: int
    clip: float
    entropy: Entropy = field(repr=False)
    change_clip: float | None = None
    audit: bool = True
    noise: Noise | None = None
    ranges: int = 0

    def ring(self, members: int) -> Ring:
        """Return the ring in which so many members sum."""
        return Ring(self.bits, members, self.clip, 0.0 if self.noise is None else self.noise.deviation)

    def of(self, base: bytes) -> "MaskTerms":
        """Return the terms for one session.

        Args:
            base: the digest of the base whose changes are summed; empty if whole models are summed.

        Raises:
            Malformed: there is a base, and the charter allows whole models only.
        """
        if not base:
            return self
        if self.change_clip is None:
            raise Malformed("a session that averages changes, but the charter averages whole models")
        bits, clip = (8, 1.0) if self.ranges else (CHANGE_BITS, self.change_clip)
        return replace(self, bits=bits, clip=clip)


def masked_chunk(hidden: MaskedVector, index: int) -> Bytes:
    """Return a masked chunk as it is sent, uint8 [size of the chunk]."""
    chunk = empty_bytes(hidden.layout.chunk(index).size)
    hidden.block_into(index, 0, chunk.data)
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
        masks: what `Secrets.leftover` returned.

    Returns:
        The integer sum, uint8 [size of the chunk]: header and words, little endian.

    Raises:
        RemoteError: the sum's header is impossible: a mask is still on, or a chunk was made up.
    """
    total = chunks[0] if chunks[0].flags.writeable else chunks[0].copy()
    view = total.data
    add_chunks(ring, view, [chunk.data for chunk in chunks[1:]])
    unmask(terms.suite, layout, index, view, masks)
    read_header(view, len(chunks), ring.members)
    return total


def is_sum(
    terms: MaskTerms,
    ring: Ring,
    layout: Layout,
    index: int,
    result: Bytes,
    chunks: Sequence[Bytes],
    masks: Sequence[Mask],
    missing: bytes,
) -> bool:
    """Return whether a result is the sum of the survivors' masked chunks, of which one may be missing.

    The result less the other chunks is the missing one. So it must match what that survivor had committed to.

    Args:
        terms: how vectors are masked.
        ring: in which the session's members sum.
        layout: how vectors are cut into chunks.
        index: the chunk's number.
        result: uint8 [size of the chunk].
        chunks: the masked chunks that are here, uint8 [size of the chunk] each.
        masks: what `Secrets.leftover` returned.
        missing: the commitment to the missing chunk; empty if all are here.
    """
    rest = result.copy()
    unmask(terms.suite, layout, index, rest.data, [replace(mask, sign=-mask.sign) for mask in masks])
    add_chunks(ring, rest.data, [chunk.data for chunk in chunks], -1)
    return digest(rest) == missing if missing else not rest.any()
