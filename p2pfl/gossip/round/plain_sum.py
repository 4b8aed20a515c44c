"""Combines unmasked chunks of the members' vectors, and checks that the member who combined them did not lie.

A member that has all uploads can compute the result again (`is_result`). The others use random checksums (`multiply`
and `add_up_to`). For these, a chunk's values are written row by row into a matrix Z, below a row for the header. The
checksum is weight · u' Z v, where the vectors u and v are uniformly random in [-1, 1]. That is linear, so the uploads'
checksums add up to that of their average, but for its rounding to float32.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Payload, Vector
from p2pfl.crypto.masking.checksums import CHECKSUM_BYTES
from p2pfl.crypto.masking.sum_header import MAX_LOSS, MAX_STEPS
from p2pfl.gossip.round.chunk_format import Format
from p2pfl.gossip.round.chunks import HEADER, Checksums, averaged
from p2pfl.gossip.vectors import write_median

TOLERANCE = 2.0**-22
"""How much checksums may differ, as a share of the result's L2 norm. Rounding changes a value by at most 2^-24 of it,
so this is at least 12 standard deviations of what it does to a checksum."""
_TINY = 1e-30
"""Differences below this do not count: processors can be set to take the smallest numbers for zero."""
_CHECKSUM = np.dtype("<f8")
_CHECKSUMS = CHECKSUM_BYTES // _CHECKSUM.itemsize
"""How many checksums a chunk gets, each with its own u and v."""
_COLUMNS, _ROWS = 512, 32
"""The width of Z, and how many rows are multiplied at a time: so few that BLAS starts no threads."""


class _RandomVectors(NamedTuple):
    """The vectors u and v. The last axis of each array has one entry for each checksum.

    Attributes:
        v: [_COLUMNS, _CHECKSUMS].
        u: for the rows of values, [rows, _CHECKSUMS].
        u_of_header: for the header's row, [_CHECKSUMS].
    """

    v: NDArray[np.float64]
    u: NDArray[np.float64]
    u_of_header: NDArray[np.float64]


def combined(uploads: Sequence[Vector], *, takes_median: bool) -> Vector:
    """Return the uploads' weighted average. With `takes_median`, only the header is averaged; values are medians."""
    result = averaged(uploads)
    if takes_median:
        write_median(result[HEADER:], [each[HEADER:] for each in uploads])
    return result


def is_result(form: Format, chunk: int, result: Payload, uploads: Sequence[Vector], *, takes_median: bool) -> bool:
    """Return whether a result is what `combined` makes of the uploads of the chunk with this number."""
    right = combined(uploads, takes_median=takes_median)
    if np.array_equal(result, right):
        return True
    return _is_readable(form, chunk, result, len(uploads)) and np.allclose(result, right, rtol=0.0, atol=_TINY)


def _is_readable(form: Format, chunk: int, result: Payload, survivors: int) -> bool:
    """Return whether the sum's format accepts a result as the average of so many uploads."""
    try:
        form.decode_into(np.empty(form.parameters, np.float32), chunk, result, survivors)
    except RemoteError:
        return False
    return True


def multiply(
    form: Format,
    chunk: int,
    survivors: int,
    key: bytes,
    result: Payload,
    own_upload: Payload | None,
    signers_upload: Payload | None,
) -> Checksums:
    """Return the checksums that this peer computes for a chunk, as bytes.

    Those of the result are followed by their tolerance. They are NaN if the result is unreadable, so the check fails.

    Args:
        form: how the sum's chunks are encoded.
        chunk: the chunk's number.
        survivors: how many uploads are in the result.
        key: the seed of u and v, which the members drew after the result was signed.
        result: what the signer claims to be the average.
        own_upload: this peer's upload; None if it has none.
        signers_upload: None unless this peer computes the signer's checksum, which the signer itself could forge.
    """
    random = _random_vectors(key, rows=math.ceil((len(result) - HEADER) / _COLUMNS))

    def of_upload(upload: Payload | None) -> bytes:
        if upload is None:
            return b""
        checksums, _ = _checksums(upload, random)
        return checksums.astype(_CHECKSUM).tobytes()

    if _is_readable(form, chunk, result, survivors):
        checksums, tolerance = _checksums(result, random)
        of_result = np.append(checksums, tolerance)
    else:
        of_result = np.full(_CHECKSUMS + 1, np.nan)
    return Checksums(of_upload(own_upload), of_upload(signers_upload), of_result.astype(_CHECKSUM).tobytes())


def _random_vectors(key: bytes, rows: int) -> _RandomVectors:
    """Return u and v for a matrix with so many rows of values."""
    count = _CHECKSUMS * (_COLUMNS + rows + 1)  # The header is one more row.
    random_bytes = blake3(key, derive_key_context="p2pfl 1 plain products").digest(4 * count)
    uniform = np.frombuffer(random_bytes, "<i4").reshape(-1, _CHECKSUMS) / 2.0**31
    return _RandomVectors(v=uniform[:_COLUMNS], u=uniform[_COLUMNS:-1], u_of_header=uniform[-1])


def _checksums(chunk: Payload, random: _RandomVectors) -> tuple[NDArray[np.float64], float]:
    """Return the checksums of a chunk, float64 [_CHECKSUMS], and their tolerance."""
    v, u, u_of_header = random
    # The header's row of Z, with entries scaled to at most 1. It has a 1 in place of the weight, because the whole
    # checksum is multiplied by the weight at the end.
    weight, loss, steps, has_metrics = chunk[:HEADER].tolist()
    header = np.array([1.0, loss / MAX_LOSS, steps / MAX_STEPS, has_metrics])
    total = u_of_header * (header @ v[:HEADER])
    squared_norm = float(header @ header)

    # The other rows of Z, `_ROWS` at a time. Zeros fill up the last block.
    block = np.empty(_ROWS * _COLUMNS)
    for row in range(0, len(u), _ROWS):
        start = HEADER + row * _COLUMNS
        values = chunk[start : start + block.size]
        block[: len(values)] = values
        block[len(values) :] = 0.0
        u_of_block = u[row : row + _ROWS]
        z = block.reshape(_ROWS, _COLUMNS)[: len(u_of_block)]
        total += ((z @ v) * u_of_block).sum(axis=0)
        squared_norm += float(np.einsum("i,i", block, block))
    return weight * total, weight * (TOLERANCE * squared_norm**0.5)


def add_up_to(summands: Sequence[bytes], result: bytes) -> bool:
    """Return whether the uploads' checksums add up to those of a result, as `multiply` returned them."""
    if not result:
        return False
    values = np.frombuffer(result, _CHECKSUM)
    of_result, tolerance = values[:-1], values[-1]
    with np.errstate(all="ignore"):  # a member may sign any bytes
        total = np.sum([np.frombuffer(each, _CHECKSUM) for each in summands], axis=0)
        return bool((np.abs(total - of_result) <= tolerance).all())
