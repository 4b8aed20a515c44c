"""Gathers what this peer needs to compute the checksums of one chunk, for `exchange.py`.

In a round, each member uploads each *chunk* of its vector to two members, the chunk's *aggregator* and its *deputy*.
One of them signs the chunk's sum, the *result*. The members whose uploads are in it are the *survivors*. Checksums are
linear, so those of the survivors' uploads must add up to that of the result; `p2pfl.gossip.round.sum_check` has the method.

There are up to three checksums: of the chunk's result, of this peer's own upload, and of the upload of the result's
signer. That last one is published by the *witness* (`other_holder`): of aggregator and deputy, the one that did not
sign. So the signer cannot hide a false sum in its own checksum.
"""

from collections.abc import Callable
from functools import partial

import numpy as np

from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.gossip.round import plain_sum
from p2pfl.gossip.round.chunks import Checksums
from p2pfl.gossip.round.masked_checksums import OwnUpload, SignersUpload, multiply
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.second_vote import unmasking_statements
from p2pfl.gossip.round.sum_check import is_bound


def checksum_work(
    holdings: ChunkStore, chunk: int, key: bytes, signer: int, masked: MaskedVector | None, secrets: Secrets | None
) -> Callable[[], Checksums]:
    """Return the computation of a chunk's checksums.

    Args:
        holdings: the session's payloads, with the chunk's result among the unchecked ones.
        chunk: the chunk's number.
        key: the seed of the random numbers by which a checksum multiplies the chunk.
        signer: who counts as the signer of the result.
        masked: the own vector under its masks; None unless it is in a masked sum.
        secrets: this peer's secrets; None without masks, or if it only follows the session.
    """
    masks = holdings.context.masks
    ring = holdings.enrolled.format.ring
    if masks is None or ring is None:
        return _plain_work(holdings, chunk, key, signer)
    layout = Layout(holdings.context.terms.parameters, len(holdings.chunks), ring.bits)
    result = np.asarray(holdings.results.unchecked[chunk], np.uint8)
    own_upload = None
    signers_upload = None
    if masked is not None and secrets is not None:
        own_upload = _own_upload(holdings, chunk, signer, masked, secrets)
        signers_upload = _signers_upload(holdings, chunk, signer, secrets)
    return partial(multiply, masks.suite, layout, chunk, key, result, own_upload, signers_upload)


def _plain_work(holdings: ChunkStore, chunk: int, key: bytes, signer: int) -> Callable[[], Checksums]:
    """Return that computation for a sum in the clear."""
    terms = holdings.context.terms
    if terms.takes_median:
        # A median is not linear, so members compute it again instead. Calling this class gives empty checksums.
        return Checksums
    signers_upload = None
    if holdings.other_holder(chunk, signer) == terms.me and holdings.uploads.is_whole(chunk, signer):
        signers_upload = holdings.uploads.hashed[chunk, signer].payload
    form = holdings.enrolled.format
    result = holdings.results.unchecked[chunk]
    own_upload = holdings.uploads.sent.get(chunk)
    return partial(plain_sum.multiply, form, chunk, len(holdings.survivors), key, result, own_upload, signers_upload)


def _own_upload(
    holdings: ChunkStore, chunk: int, signer: int, masked: MaskedVector, secrets: Secrets
) -> OwnUpload | None:
    """Return the inputs for the checksum of this peer's upload; None if the witness publishes that in its place.

    Each pair of survivors shares a mask, which hides their checksums and cancels in the sum of all. Usually the mask
    gives a short *pad*, which one of the two adds to its checksum, and the other subtracts.

    The masks shared with the signer are the exception. The witness cannot take them off the signer's upload, so the
    checksum that it publishes includes them. To cancel that, each other survivor computes its own checksum over a chunk
    that *keeps* the mask shared with the signer.
    """
    survivors = holdings.survivors
    witness = holdings.other_holder(chunk, signer)
    if not is_bound(survivors, signer, witness):
        # The signer or the witness is no survivor. So each survivor publishes its own checksum.
        return OwnUpload(masked, kept_masks=(), pad_masks=secrets.shared(survivors))
    if holdings.context.terms.me == signer:
        return None
    others = [who for who in survivors if who != signer]
    return OwnUpload(masked, kept_masks=secrets.shared([signer]), pad_masks=secrets.shared(others))


def _signers_upload(holdings: ChunkStore, chunk: int, signer: int, secrets: Secrets) -> SignersUpload | None:
    """Return the upload of a result's signer, if this peer is the witness and can compute its checksum."""
    certificate = holdings.certificate  # the members' votes on who the survivors are
    if certificate is None or signer not in certificate.survivors:
        return None
    is_witness = holdings.other_holder(chunk, signer) == holdings.context.terms.me
    if not is_witness or not holdings.uploads.is_whole(chunk, signer):
        return None
    # From the secrets that members revealed for unmasking, get the masks to take off the signer's upload.
    reveals, returned = unmasking_statements(holdings.context.statements, certificate)
    masks = secrets.recovery.leftover(reveals, returned, of=signer)
    if masks is None:
        return None
    return SignersUpload(np.asarray(holdings.uploads.hashed[chunk, signer].payload, np.uint8), masks)
