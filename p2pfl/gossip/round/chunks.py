"""Cuts vectors into one chunk for each aggregator, and averages and hashes chunks.

Each chunk begins with a header of 16 bytes, so that chunks can be averaged by weight. There are two encodings:

    in the clear   float32 [4 + its values]: the weight, the loss, the number of local steps, 1 if loss and steps are
                   given or else 0, and then the values
    masked         a header with the same content (`p2pfl.crypto.masking.sum_header`), and then the values as
                   fixed-point integers of 8, 16 or 32 bits
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from blake3 import blake3

from p2pfl.core.arrays import empty_bytes
from p2pfl.core.cores import over_parts, parts_for
from p2pfl.core.machine import Payload, Vector
from p2pfl.crypto.loops import compiled
from p2pfl.crypto.masking.sum_header import (
    HEADER_BYTES,
    MAX_LOSS,
    MAX_STEPS,
    WEIGHT_ONE,
    Metrics,
    bounded,
)
from p2pfl.gossip.vectors import is_sane

HEADER = HEADER_BYTES // 4
"""The number of values in the header of a chunk in the clear."""
COMMITTED_BYTES = 1 << 16
"""The size of the blocks that a commitment hashes, so that single blocks of a chunk can be checked."""
_CACHED_BYTES = 4 * COMMITTED_BYTES
"""How many bytes `digest` loads ahead at a time. So many stay in a core's second-level cache."""
_HASHING_CORES = 4
"""Each block takes the interpreter lock, so further threads would mostly wait for it. A guess."""
_BLOCK = 1 << 16
"""How many values `averaged` holds in float64 at a time."""


class Hashed(NamedTuple):
    """A chunk or a result, with its `digest`."""

    payload: Payload
    commitment: bytes


class Checksums(NamedTuple):
    """The checksums with which one peer checks that a chunk's result is the sum of the members' uploads.

    A checksum is empty if this peer does not compute it.

    Attributes:
        own: the checksum of this peer's upload.
        signer: the checksum of the upload of the member that signed the result.
        result: the checksum of the result.
    """

    own: bytes = b""
    signer: bytes = b""
    result: bytes = b""


def bounds(parameters: int, chunks: int, chunk: int) -> tuple[int, int]:
    """Return the first index of a chunk, and the first after it."""
    return chunk * parameters // chunks, (chunk + 1) * parameters // chunks


def pair(aggregators: Sequence[int], chunk: int) -> tuple[int, int]:
    """Return the two members that may sign a chunk's result: its aggregator, and as its deputy the next aggregator.

    They are the same member if there is only one aggregator.
    """
    return aggregators[chunk], aggregators[(chunk + 1) % len(aggregators)]


def cut(vector: Vector, chunks: int, chunk: int, weight: int, metrics: Metrics) -> Vector:
    """Return a chunk in the clear, float32 [4 + its values].

    Args:
        vector: float32 [parameters].
        chunks: how many chunks there are.
        chunk: the chunk's number.
        weight: the member's weight, in units of 1 / WEIGHT_ONE.
        metrics: the loss and the number of the member's local steps.
    """
    start, end = bounds(len(vector), chunks, chunk)
    has_metrics = metrics.loss is not None
    loss = bounded(metrics.loss or 0.0, MAX_LOSS)
    steps = bounded(float(metrics.steps), MAX_STEPS) if has_metrics else 0.0
    header = np.array([weight / WEIGHT_ONE, loss, steps, has_metrics], np.float32)
    return np.concatenate((header, vector[start:end]), out=_empty(HEADER + end - start))


def _empty(values: int) -> Vector:
    return empty_bytes(4 * values).view(np.float32)


def averaged(chunks: Sequence[Vector]) -> Vector:
    """Return the weighted average of chunks in the clear. It is computed in float64 and in the given order.

    Returns:
        float32, as long as each chunk: the total weight, and then the average of all other values.
    """
    # The first value of a chunk is its weight.
    total = float(sum(float(chunk[0]) for chunk in chunks))
    result = _empty(len(chunks[0]))
    for begin in range(0, len(result), _BLOCK):
        block = np.zeros(len(result[begin : begin + _BLOCK]))
        for chunk in chunks:
            block += float(chunk[0]) / total * chunk[begin : begin + _BLOCK].astype(np.float64)
        result[begin : begin + _BLOCK] = block
    result[0] = total
    return result


def digest(chunk: Payload) -> bytes:
    """Return the commitment to a chunk's bytes: BLAKE3 over the BLAKE3 of each block of 64 KiB.

    It is the same under every suite, because SM3 hashes 0.35 GB/s and BLAKE3 7 GB/s (one x86 core with AVX-512). That
    is safe: the data is not secret, and only its signer chooses it.
    """
    view = chunk.data.cast("B")
    begins = range(0, len(view), COMMITTED_BYTES)
    # The optional compiled extension can load bytes into the cache first, which makes hashing faster.
    loops = compiled() if len(view) > _CACHED_BYTES else None

    def hashes_of(part: slice) -> bytes:
        blocks = []
        for begin in begins[part]:
            if loops is not None and begin % _CACHED_BYTES == 0:
                loops.read_ahead(view[begin : begin + _CACHED_BYTES])
            blocks.append(blake3(view[begin : begin + COMMITTED_BYTES]).digest())
        return b"".join(blocks)

    hashes = over_parts(hashes_of, len(begins), min(_HASHING_CORES, parts_for(len(view))))
    return blake3(b"".join(hashes), derive_key_context="p2pfl 1 chunk of blocks").digest()


def sane_digest(chunk: Vector, min_weight: int) -> bytes | None:
    """Return the commitment to an upload in the clear; None if its values or its header are out of range.

    Args:
        chunk: float32 [4 + its values].
        min_weight: the smallest weight that a member may have, in units of 1 / WEIGHT_ONE.
    """
    return digest(chunk) if is_sane(chunk) and has_possible_header(chunk, 1, min_weight) else None


def has_possible_header(chunk: Vector, contributors: int, min_weight: int) -> bool:
    """Return whether a header in the clear can be that of an average of so many honest members' chunks."""
    weight, loss, steps, has_metrics = chunk[:HEADER].tolist()
    is_possible_weight = contributors * min_weight / WEIGHT_ONE <= weight <= contributors
    are_possible_metrics = -MAX_LOSS <= loss <= MAX_LOSS and 0 <= steps <= MAX_STEPS and 0 <= has_metrics <= 1
    return bool(is_possible_weight and are_possible_metrics)
