"""Decides which of the payloads that other members offer a peer accepts, and has the accepted ones hashed.

A small `Chunk` message announces each payload, so it can be refused before it is read. `Chunk.part` is one of:

    UPLOAD      one chunk of the sender's vector, for this peer to sum
    RESULT      the sum of one chunk over all members
    SUMMANDS    the uploads behind a result, which this peer has asked for to check that sum
    FORWARDED   a third member's upload, which `stages/forward.py` asks for and receives

A star's center sends SUMMANDS one upload at a time. `Chunk.chunk` is then the uploader's index in the session.
"""

from collections.abc import Sequence

import numpy as np

from p2pfl.core.errors import Malformed, TooLarge
from p2pfl.core.machine import Block, Compute, Effect, Payload
from p2pfl.core.statements import Commitments, Result
from p2pfl.core.wire import Chunk, Part
from p2pfl.gossip.round.chunks import Hashed, digest, sane_digest
from p2pfl.gossip.round.payloads.chunk_store import MAX_COPIES, STAR_CHUNK, ChunkStore
from p2pfl.gossip.round.steps import Step

_FLOAT32_BYTES = 4


def refusal(holdings: ChunkStore, sender: int, chunk: Chunk) -> str | None:
    """Return why a payload that a member offers is refused; None to accept it.

    Raises:
        TooLarge: the payload is longer than such a chunk can be.
        Malformed: the payload is shorter, or the sender may not send it.
    """
    number = chunk.chunk
    if chunk.session != holdings.enrolled.id:
        return "it belongs to another session"
    if chunk.part is Part.SUMMANDS:
        return _summands_refusal(holdings, sender, chunk)
    if number >= len(holdings.chunks):
        raise Malformed(f"offered chunk {number}, but there are only {len(holdings.chunks)} chunks")
    size = holdings.enrolled.format.size(number)
    # The length is checked before anything is allocated, so that a sender cannot exhaust the memory.
    if chunk.length != size:
        kind = TooLarge if chunk.length > size else Malformed
        raise kind(f"offered a chunk of {chunk.length} bytes instead of {size}")
    if chunk.part is Part.FORWARDED:
        return "this peer did not ask for it"
    if chunk.part is Part.RESULT:
        return _result_refusal(holdings, sender, number)
    return _upload_refusal(holdings, sender, number)


def _summands_refusal(holdings: ChunkStore, sender: int, chunk: Chunk) -> str | None:
    """Accept only summands that were asked for: one upload from a star's center, else one for each survivor."""
    is_from_center = holdings.context.are_uploads_shown
    upload_count = 1 if is_from_center or holdings.certificate is None else len(holdings.survivors)
    was_asked = (chunk.chunk, sender) in holdings.recounts.asked
    is_answer = was_asked and chunk.length == upload_count * holdings.size(chunk.chunk)
    return None if is_answer else "this peer did not ask for it"


def _result_refusal(holdings: ChunkStore, sender: int, number: int) -> str | None:
    if holdings.results.is_coming(number) or holdings.results.has(number):
        return "it has already arrived"
    if holdings.results.copies[number, sender] >= MAX_COPIES:
        return "it has already arrived"
    # The signature travels apart from the payload. Only the two members that may sum the chunk can send before it.
    is_signed = number in holdings.context.statements.signed(Result, holdings.enrolled.id)
    return None if is_signed or sender in holdings.enrolled.holders(number) else "its result is not signed yet"


def _upload_refusal(holdings: ChunkStore, sender: int, number: int) -> str | None:
    if sender not in holdings.enrolled.members:
        raise Malformed("uploaded to a session of which it is not a member")
    if not holdings.is_member:
        return "this peer is not a member of the session"
    if not holdings.needs_uploads(number):
        return "the chunk is already summed"
    if holdings.uploads.has(number, sender):
        return "it has already arrived"
    # Once this peer has signed whose uploads it has, it takes only those that it lacks for the agreed sum.
    if holdings.is_closed and not holdings.is_missing(number, sender):
        return "this peer has already signed its acknowledgement"
    return None if holdings.is_for_me(number, sender) else "it is for another aggregator"


def receive(holdings: ChunkStore, sender: int, chunk: Chunk, payload: Block) -> list[Effect]:
    """Note that an accepted payload has arrived, and return the background work that hashes it."""
    context = holdings.context
    number = chunk.chunk
    data = holdings.enrolled.format.read(payload)
    if chunk.part is Part.RESULT:
        holdings.results.hashing.add(number)
        holdings.results.copies[number, sender] += 1
        return [Compute(context.key(Step.RESULT, number), lambda: (data, digest(data)), data.nbytes)]
    if chunk.part is Part.SUMMANDS:
        holdings.recounts.asked.discard((number, sender))
        holdings.recounts.answered.add((number, sender))
        if context.are_uploads_shown:
            return _hash_upload_from_center(holdings, uploader_index=number, data=data)
        return _hash_summands(holdings, sender, number, data)
    holdings.uploads.hashing.add((number, sender))
    key = context.key(Step.UPLOAD, number, sender)
    return [Compute(key, lambda: (data, holdings.uploads.commitment_to(data)), data.nbytes)]


def _hash_upload_from_center(holdings: ChunkStore, uploader_index: int, data: Payload) -> list[Effect]:
    key = holdings.context.key(Step.SHOWN, STAR_CHUNK, holdings.enrolled.members[uploader_index])
    return [Compute(key, lambda: (data, digest(data)), data.nbytes)]


def _hash_summands(holdings: ChunkStore, sender: int, number: int, data: Payload) -> list[Effect]:
    """Return the work that hashes each of the unmasked uploads in `data`. One with impossible values gets None."""
    context = holdings.context
    values = holdings.enrolled.format.size(number) // _FLOAT32_BYTES
    uploads = np.asarray(data, np.float32).reshape(-1, values)  # [members in the sum, values]
    min_weight = context.terms.min_weight
    key = context.key(Step.SUMMANDS, number, sender)
    return [Compute(key, lambda: tuple((each, sane_digest(each, min_weight)) for each in uploads), data.nbytes)]


def take_result(holdings: ChunkStore, chunk: int, payload: Payload, commitment: bytes) -> None:
    """Keep a result that has been hashed."""
    holdings.results.hashing.discard(chunk)
    # If both holders have signed a result, use the signature that belongs to this payload.
    holdings.choice.prefer_payload(chunk, commitment, holdings.certificate)
    holdings.results.arrived[chunk] = Hashed(payload, commitment)


def take_summands(holdings: ChunkStore, chunk: int, summands: Sequence[tuple[Payload, bytes | None]]) -> None:
    """Keep the summands that have been hashed, as far as they match the hashes that their uploaders have signed.

    `summands` has an upload with its hash for each member in the sum, in the order of `ChunkStore.survivors`.
    """
    if chunk not in holdings.recounts.chunks:
        return
    committed = holdings.context.statements.of(Commitments, holdings.enrolled.id)
    for who, (payload, commitment) in zip(holdings.survivors, summands, strict=False):
        signed = committed[who].digests if who in committed else ()  # by chunk; a liar's list may be too short
        # Without this check, a result's signer could show invented uploads that add up to its false sum.
        if commitment and chunk < len(signed) and signed[chunk] == commitment:
            holdings.uploads.hashed[chunk, who] = Hashed(payload, commitment)
