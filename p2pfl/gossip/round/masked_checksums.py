"""Computes the checksums with which one peer helps to check the masked sum of a chunk.

There are up to three: of the result, of a survivor's own upload, and at the witness of the signer's upload. A survivor
hides its own by a short pad for each other survivor, which that one subtracts.

The witness cannot remove the masks that the signer shares with the other survivors. To cancel these, each survivor
leaves the mask that it shares with the signer on its own chunk, in place of a pad. So it expands only that one mask.
"""

from dataclasses import dataclass, field
from functools import partial

from p2pfl.core.machine import Bytes
from p2pfl.crypto.masking.checksums import Source, add_up, checksums, pads, unmasked, words_of
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.masks import Mask
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.round.chunks import Checksums


@dataclass(frozen=True, slots=True)
class OwnUpload:
    """What this peer needs to compute the checksum of its own chunk.

    Attributes:
        vector: this peer's vector, which can give a chunk with any choice of its masks.
        kept_masks: the masks that stay on the chunk: the one shared with the signer if it has a witness, else none.
        pad_masks: the masks shared with all remaining survivors. Each gives one pad.
    """

    vector: MaskedVector
    kept_masks: tuple[Mask, ...] = field(repr=False)
    pad_masks: tuple[Mask, ...] = field(repr=False)


@dataclass(frozen=True, slots=True)
class SignersUpload:
    """What this peer needs, as the witness, to compute the signer's checksum.

    Attributes:
        upload: the signer's chunk, uint8 [size of the chunk].
        masks: the masks to take off the upload. Those that the signer shares with other survivors stay on.
    """

    upload: Bytes
    masks: tuple[Mask, ...] = field(repr=False)


def multiply(
    suite: Suite,
    layout: Layout,
    chunk: int,
    key: bytes,
    result: Bytes,
    own: OwnUpload | None,
    witnessed: SignersUpload | None,
) -> Checksums:
    """Return the checksums that this peer computes for a chunk: of the result, of its own upload, and of the signer's.

    Args:
        suite: the charter's cryptographic algorithms.
        layout: how vectors are cut into chunks.
        chunk: the chunk's number.
        key: the key of the random vector, from `challenge_key`.
        result: the signed sum of the chunk, uint8 [size of the chunk].
        own: None if this peer publishes no checksum of its own.
        witnessed: None unless this peer is the witness.

    Raises:
        LocalError: a length is wrong.
    """
    # A source gives a chunk block by block, so that one pass over the random vector serves all checksums.
    sources: dict[str, Source] = {"result": words_of(result)}
    if own is not None:
        sources["own"] = partial(own.vector.block_into, chunk, masks=own.kept_masks)
    if witnessed is not None:
        sources["signer"] = unmasked(suite, layout, chunk, witnessed.upload, witnessed.masks)
    computed = checksums(suite, layout, chunk, key, tuple(sources.values()))
    by_name = dict(zip(sources, computed, strict=True))
    if own is not None:
        by_name["own"] = add_up(layout.bits, [by_name["own"], pads(suite, key, own.pad_masks)])
    return Checksums(**by_name)
