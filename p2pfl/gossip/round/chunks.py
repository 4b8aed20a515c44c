"""Cuts vectors into chunks, and averages, hashes and decodes these. A group sums its members' vectors chunk by chunk.

A vector is cut into one chunk for each *aggregator*: a member that sums that chunk of all vectors. The sum is the
chunk's *result*. Members sum whole models, or their changes from a common model, the *base*.

Each chunk begins with a header of 16 bytes, so that chunks can be averaged by weight. There are two encodings:

    in the clear   float32 [4 + its values]: the weight, the loss, the number of local steps, 1 if loss and steps are
                   given or else 0, and then the values
    masked         a header with the same content (`p2pfl.crypto.masking.sum_header`), and then the values as *words*:
                   fixed-point integers of 8, 16 or 32 bits. A `Ring` describes them
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from blake3 import blake3

from p2pfl.core.arrays import empty_bytes
from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Block, Bytes, Payload, Vector
from p2pfl.crypto.loops import compiled
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.ring import Ring, decode_into
from p2pfl.crypto.masking.scales import units
from p2pfl.crypto.masking.sum_header import (
    HEADER_BYTES,
    MAX_LOSS,
    MAX_STEPS,
    WEIGHT_ONE,
    Metrics,
    Totals,
    bounded,
    read_header,
)
from p2pfl.gossip.vectors import is_sane, squared_distance

HEADER = HEADER_BYTES // 4
"""The number of values in the header of a chunk in the clear."""
COMMITTED_BYTES = 1 << 16
"""The size of the blocks that a commitment hashes, so that single blocks of a chunk can be checked."""
_CACHED_BYTES = 4 * COMMITTED_BYTES
"""How many bytes `digest` loads ahead at a time. So many stay in a core's second-level cache."""
_BLOCK = 1 << 16
"""How many values `averaged` holds in float64 at a time."""


class Hashed(NamedTuple):
    """A chunk or a result, with its `digest`."""

    payload: Payload
    commitment: bytes


class Checksums(NamedTuple):
    """The checksums with which one peer checks that a chunk's result is the sum of the members' uploads (`audit.py`).

    An *upload* is the chunk that a member sent to the aggregator. A checksum is empty if this peer does not compute it.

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
    blocks = []
    # The optional compiled extension can load bytes into the cache first, which makes hashing faster.
    loops = compiled() if len(view) > _CACHED_BYTES else None
    for begin in range(0, len(view), COMMITTED_BYTES):
        if loops is not None and begin % _CACHED_BYTES == 0:
            loops.read_ahead(view[begin : begin + _CACHED_BYTES])
        blocks.append(blake3(view[begin : begin + COMMITTED_BYTES]).digest())
    return blake3(b"".join(blocks), derive_key_context="p2pfl 1 chunk of blocks").digest()


def sane_digest(chunk: Vector, min_weight: int) -> bytes | None:
    """Return the commitment to an upload in the clear; None if its values or its header are out of range.

    Args:
        chunk: float32 [4 + its values].
        min_weight: the smallest weight that a member may have, in units of 1 / WEIGHT_ONE.
    """
    return digest(chunk) if is_sane(chunk) and _has_possible_header(chunk, 1, min_weight) else None


def _has_possible_header(chunk: Vector, contributors: int, min_weight: int) -> bool:
    """Return whether a header in the clear can be that of an average of so many honest members' chunks."""
    weight, loss, steps, has_metrics = chunk[:HEADER].tolist()
    is_possible_weight = contributors * min_weight / WEIGHT_ONE <= weight <= contributors
    are_possible_metrics = -MAX_LOSS <= loss <= MAX_LOSS and 0 <= steps <= MAX_STEPS and 0 <= has_metrics <= 1
    return bool(is_possible_weight and are_possible_metrics)


@dataclass(frozen=True, slots=True)
class Format:
    """How the chunks and results of one group's sum are encoded.

    Attributes:
        parameters: length of the vector.
        chunks: how many chunks it is cut into.
        ring: the encoding of masked values; None if chunks are summed in the clear.
        min_weight: the smallest weight that a member may have, in units of 1 / WEIGHT_ONE.
        base: the digest of the base, if changes from it are summed; empty if whole models are summed.
        ranges: if changes are compressed to 8 bits, how many values at the end of the base say how they are scaled
            (`p2pfl.crypto.masking.scales`); else 0.
        cuts_off: what happens to a word of a result that is too large for an honest sum. If true, it is clipped. If
            false, the result is refused, so one wrong word loses the chunk, and nobody can tell who sent it.
    """

    parameters: int
    chunks: int
    ring: Ring | None
    min_weight: int
    base: bytes = b""
    ranges: int = 0
    cuts_off: bool = False

    def size(self, chunk: int) -> int:
        """Return the size of a chunk or its result, in bytes."""
        bits = 32 if self.ring is None else self.ring.bits
        return Layout(self.parameters, self.chunks, bits).chunk(chunk).size

    @property
    def length(self) -> int:
        """The bytes in which a whole average is sent: the base, if changes from it are summed, and all results."""
        base_bytes = 4 * self.parameters if self.base else 0
        return base_bytes + sum(map(self.size, range(self.chunks)))

    def units(self, base: Vector | None, chunk: int) -> Vector | None:
        """Return the divisors that scale a chunk's changes for 8 bits, float32 [its values]; None without `ranges`."""
        if base is None or not self.ranges:
            return None
        return units(base, self.ranges, *bounds(self.parameters, self.chunks, chunk))

    def read(self, payload: bytes | Block | Bytes) -> Payload:
        """Return the bytes of a chunk or result as an array, without copying them."""
        if self.ring is None:
            return np.frombuffer(payload, np.dtype("<f4"))
        return np.frombuffer(payload, np.uint8)

    def decode_into(
        self,
        out: Vector,
        chunk: int,
        result: Payload,
        contributors: int,
        own: Vector | None = None,
        base: Vector | None = None,
    ) -> tuple[Totals, float]:
        """Decode a result, and write its part of the average.

        Args:
            out: float32 [parameters], the average; if changes are summed, the base with the average change.
            chunk: the result's number.
            result: what `read` returned.
            contributors: how many members' chunks are in the result.
            own: float32 [parameters], this peer's model or change, to measure its distance. It may be `out` itself.
            base: float32 [parameters], if changes from it are summed; it must have the digest in `self.base`.

        Returns:
            What the header says, and the squared L2 distance of this part of `own` to the average; 0 without `own`.

        Raises:
            RemoteError: the result cannot be the sum of so many chunks. `out` is unchanged.
        """
        place = slice(*bounds(self.parameters, self.chunks, chunk))
        own_part = None if own is None else own[place]
        if self.ring is None:
            return self._decode_plain(out[place], result, contributors, own_part)
        data = result.data.cast("B")
        totals = read_header(data, contributors, self.ring.members, self.min_weight)
        divisor = totals.weight / WEIGHT_ONE
        base_part = None if base is None else base[place]
        scale = self.units(base, chunk)
        distance = decode_into(
            self.ring, data, contributors, divisor, out[place], own_part, base_part, scale, cuts_off=self.cuts_off
        )
        return totals, distance

    def _decode_plain(
        self, out: Vector, result: Payload, contributors: int, own: Vector | None
    ) -> tuple[Totals, float]:
        """Do `decode_into` for a result in the clear. Here `out` and `own` have only the chunk's values."""
        plain: Vector = np.asarray(result, np.float32)
        # A dishonest aggregator could send NaN, huge values or an impossible weight.
        if not (is_sane(plain) and _has_possible_header(plain, contributors, self.min_weight)):
            raise RemoteError(f"a result that cannot be the average of {contributors} members' chunks")
        weight, loss, steps, has_metrics = plain[:HEADER].tolist()
        distance = 0.0 if own is None else squared_distance(own, plain[HEADER:])
        out[:] = plain[HEADER:]
        total_weight = round(weight * WEIGHT_ONE)
        if has_metrics < 1:  # The members' flags were averaged, so at least one member has reported no metrics.
            return Totals(total_weight), distance
        return Totals(total_weight, loss, steps), distance
