"""Adds masks to a vector's chunks, and removes them from a sum.

A masked vector is a function of the position, so any *block*, a byte range of a chunk, can be recomputed, and none is
stored. This module starts no threads: callers may pass a function that runs the *parts* of a block in parallel. Each
part is computed in *pieces* that fit the L2 cache.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import LocalError
from p2pfl.crypto.loops import add_words, compiled
from p2pfl.crypto.masking.layout import Layout, Span
from p2pfl.crypto.masking.masker import PIECE_BYTES, Masker
from p2pfl.crypto.masking.masks import Mask
from p2pfl.crypto.masking.ring import Floats, Ring
from p2pfl.crypto.masking.sum_header import HEADER_BYTES, HEADER_WORD, Metrics, header_of
from p2pfl.crypto.suite import BLOCK_BYTES, Suite

Run = Callable[[Sequence[Callable[[], None]]], None]
"""Calls every function, one after the other or at once, waits for all, and raises what one of them raised."""


def serially(tasks: Sequence[Callable[[], None]]) -> None:
    """Call one function after the other: the default `Run`."""
    for task in tasks:
        task()


@dataclass(frozen=True, slots=True, eq=False)
class MaskedVector:
    """A member's masked vector, computed block by block. Its `repr` shows neither the values nor the keys.

    The values must not change after the object is made. A block that is read before and after a change would reveal the
    change, because both have the same masks.

    Attributes:
        suite: the charter's suite.
        ring: the encoding of this sum.
        layout: how the vector is cut.
        values: float32 [layout.values]; or int32 words that are encoded already, as they must be with noise.
        weight: the member's weight, in units of 1 / WEIGHT_ONE.
        masks: the result of `own_masks`.
        metrics: what the header reports beside the weight.
        clipped: how many values are clipped, for `verify_clipped`; 0 for int32 words.

    Raises:
        LocalError: the arguments do not fit each other.
        RoundFailed: a value is NaN or infinite.
    """

    suite: Suite = field(repr=False)
    ring: Ring
    layout: Layout
    values: Floats | NDArray[np.int32] = field(repr=False)
    weight: int = field(repr=False)
    masks: tuple[Mask, ...] = field(repr=False)
    metrics: Metrics = field(repr=False, default=Metrics())
    clipped: int = field(init=False)

    def __post_init__(self) -> None:
        if self.values.dtype not in (np.float32, np.int32) or self.values.shape != (self.layout.values,):
            raise LocalError(
                f"values must be float32 [{self.layout.values}], got {self.values.dtype} {list(self.values.shape)}"
            )
        if self.ring.noise > 0 and self.values.dtype != np.int32:
            raise LocalError("a ring with noise takes int32 words that have the noise")
        if self.ring.bits != self.layout.bits:
            raise LocalError(f"the ring has {self.ring.bits} bits, but the layout has {self.layout.bits}")
        if not 0 < len(self.masks) <= self.ring.members:
            raise LocalError(f"a ring for {self.ring.members} members needs 1 to as many masks, got {len(self.masks)}")
        values: Any = self.values
        clipped = self.ring.count_clipped(values, self.weight) if values.dtype == np.float32 else 0
        object.__setattr__(self, "clipped", clipped)

    def block_into(
        self,
        index: int,
        offset: int,
        out: memoryview,
        run: Run = serially,
        parts: int = 1,
        masks: Sequence[Mask] | None = None,
    ) -> None:
        """Write the masked bytes of chunk `index` from `offset` on into `out`.

        Blocks of 1 MiB or more are the fastest, because every block sets up all ciphers, which takes microseconds. Each
        part needs up to 1.5 MiB of memory besides `out`.

        Args:
            index: the number of the chunk.
            offset: where the block begins in the chunk, in bytes; a multiple of 16.
            out: writable bytes. Their number is a multiple of 16, unless they reach the end of the chunk.
            run: calls the parts, for example in a thread pool. The ciphers release the interpreter lock.
            parts: into how many parts to divide the work.
            masks: add only these masks, to compute a checksum or projection. Such a block can reveal the values, and
                must not leave this peer.

        Raises:
            LocalError: the chunk has no such block.
        """
        chunk = self.layout.chunk(index)
        used = self.masks if masks is None else masks
        _verify_block(chunk, offset, out)
        if parts == 1 and run is serially and len(out) > 0:  # The usual case, without the cost of splitting.
            self._write_part(chunk, offset, out, used)
            return
        ranges = _split(len(out), parts)
        run([partial(self._write_part, chunk, offset + begin, out[begin:end], used) for begin, end in ranges])

    def _write_part(self, chunk: Span, offset: int, out: memoryview, masks: Sequence[Mask]) -> None:
        """Write the masked bytes of a chunk from `offset` on. At offset 0 they begin with the header."""
        masker = Masker(self.suite, masks)
        data = np.frombuffer(out, np.uint8)
        if offset == 0:
            out[:HEADER_BYTES] = header_of(self.weight, self.metrics, self.ring.members)
            masker.add_to_header(data[:HEADER_BYTES].view(HEADER_WORD), chunk.position)
            data = data[HEADER_BYTES:]
            offset = HEADER_BYTES
        if data.size:
            words: NDArray[Any] = data.view(self.ring.word)
            first = chunk.first + (offset - HEADER_BYTES) // words.itemsize
            self._write_words(masker, words, self.values[first : first + words.size], chunk.position + offset)

    def _write_words(self, masker: Masker, words: NDArray[Any], values: NDArray[Any], position: int) -> None:
        """Encode `values` into `words`, and add the masks from `position` of their streams on.

        There are three ways to the same words: one compiled loop for both steps; or, piece by piece, encoding by a
        compiled loop or by numpy, and then masking.
        """
        loops = compiled(values)
        factor = float(self.ring.factor(self.weight))
        largest = self.ring.largest
        if loops is not None and masker.add_compiled(words, position, (values, factor, largest)):
            return
        step = PIECE_BYTES // words.itemsize
        rounded = np.empty(min(step, words.size), np.float32)
        for begin in range(0, words.size, step):
            piece = words[begin : begin + step]
            piece_values = values[begin : begin + step]
            if loops is not None:
                loops.encode(piece.itemsize, piece, piece_values, factor, largest)
            else:
                self._encode_with_numpy(piece, piece_values, rounded[: piece.size])
            masker.add(piece, position + begin * words.itemsize)

    def _encode_with_numpy(self, words: NDArray[Any], values: NDArray[Any], scratch: Floats) -> None:
        if values.dtype == np.float32:  # Values of int32 are words already.
            self.ring.round_into(values, self.weight, scratch, clip=self.clipped > 0)
            values = scratch
        np.copyto(words.view(self.ring.signed), values, casting="unsafe")


def add_chunks(ring: Ring, total: memoryview, chunks: Sequence[memoryview], sign: int = 1) -> None:
    """Add masked chunks to a sum, in place, or subtract them.

    Args:
        ring: the encoding of the sum.
        total: the sum so far, writable bytes with the header; zeros before the first chunk.
        chunks: each of the same number of bytes.
        sign: -1 to subtract them.

    Raises:
        LocalError: the lengths differ, or no chunk has such a length.
    """
    for chunk in chunks:
        if len(total) != len(chunk) or len(total) < HEADER_BYTES or len(total) % ring.word.itemsize:
            raise LocalError(f"a chunk of {len(chunk)} bytes cannot be added to a sum of {len(total)} bytes")
    headers = [(sign, np.frombuffer(chunk[:HEADER_BYTES], HEADER_WORD)) for chunk in chunks]
    add_words(np.frombuffer(total[:HEADER_BYTES], HEADER_WORD), headers)
    bodies = [(sign, np.frombuffer(chunk[HEADER_BYTES:], ring.word)) for chunk in chunks]
    add_words(np.frombuffer(total[HEADER_BYTES:], ring.word), bodies)


def unmask(
    suite: Suite,
    layout: Layout,
    index: int,
    total: memoryview,
    masks: Sequence[Mask],
    run: Run = serially,
    parts: int = 1,
) -> None:
    """Remove the remaining masks from the sum of a chunk, in place.

    Args:
        suite: the charter's suite.
        layout: how the vectors are cut.
        index: the number of the chunk.
        total: the whole sum of the chunk, writable bytes.
        masks: the result of `leftover_masks`.
        run: see `MaskedVector.block_into`.
        parts: see `MaskedVector.block_into`.

    Raises:
        LocalError: `total` does not have the chunk's length.
    """
    chunk = layout.chunk(index)
    if len(total) != chunk.size:
        raise LocalError(f"the sum of chunk {index} must have {chunk.size} bytes, got {len(total)}")
    word = np.dtype(f"<u{layout.bits // 8}")

    def part(begin: int, end: int) -> None:
        masker = Masker(suite, masks)
        data = np.frombuffer(total[begin:end], np.uint8)
        if begin == 0:
            masker.add_to_header(data[:HEADER_BYTES].view(HEADER_WORD), chunk.position)
            data = data[HEADER_BYTES:]
            begin = HEADER_BYTES
        masker.add(data.view(word), chunk.position + begin)

    run([partial(part, begin, end) for begin, end in _split(len(total), parts)])


def _split(size: int, parts: int) -> list[tuple[int, int]]:
    """Divide `size` bytes into at most `parts` ranges that begin at multiples of a cipher block."""
    if parts < 1:
        raise LocalError(f"work cannot be divided into {parts} parts")
    cipher_blocks_per_part = -(-size // (parts * BLOCK_BYTES))  # rounded up
    stride = max(1, cipher_blocks_per_part) * BLOCK_BYTES
    return [(begin, min(begin + stride, size)) for begin in range(0, size, stride)]


def _verify_block(chunk: Span, offset: int, out: memoryview) -> None:
    end = offset + len(out)
    if out.itemsize != 1 or out.readonly or not out.contiguous:
        raise LocalError("a block must be written into contiguous writable bytes")
    is_aligned = offset % BLOCK_BYTES == 0 and (end % BLOCK_BYTES == 0 or end == chunk.size)
    if offset < 0 or end > chunk.size or not is_aligned:
        raise LocalError(f"a chunk of {chunk.size} bytes has no block from byte {offset} to {end}")
