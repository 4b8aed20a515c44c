"""Adding masks to a vector's chunks, and removing them from a sum.

A masked vector is a function of the position, so any block of it can be computed again, and none of it is stored. Work
is done in pieces that fit the second-level cache. This module starts no threads; callers may pass a function that does.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import LocalError
from p2pfl.crypto.loops import MASKS, PARTS, add_words, aligned, compiled
from p2pfl.crypto.masking.layout import Layout, Span
from p2pfl.crypto.masking.masks import Mask
from p2pfl.crypto.masking.ring import Floats, Ring
from p2pfl.crypto.masking.sum_header import HEADER_BYTES, HEADER_WORD, Metrics, header_of
from p2pfl.crypto.providers import first_counter
from p2pfl.crypto.suite import BLOCK_BYTES, Keystream, Suite

PIECE_BYTES = 3 << 16
"""The bytes of a piece. Measured: pieces of 64 KiB and of 512 KiB are a third slower."""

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
        values: float32 [layout.values]; or, for a ring with noise, int32 words that already have it.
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
        if (self.values.dtype == np.int32) != (self.ring.noise > 0):
            raise LocalError("a ring with noise takes int32 words that have the noise, any other ring takes float32")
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
            masks: use these masks instead of all. The result must not leave this peer.

        Raises:
            LocalError: the chunk has no such block.
        """
        chunk = self.layout.chunk(index)
        used = self.masks if masks is None else masks
        _verify_block(chunk, offset, out)
        if parts == 1 and run is serially and out:
            self._part(chunk, offset, out, used)
        else:
            run([partial(self._part, chunk, offset + a, out[a:b], used) for a, b in _split(len(out), parts)])

    def _part(self, chunk: Span, offset: int, out: memoryview, masks: Sequence[Mask]) -> None:
        """Write the masked bytes of a chunk from `offset` on. At offset 0 they begin with the header."""
        masker = Masker(self.suite, masks)
        data = np.frombuffer(out, np.uint8)
        if not offset:
            out[:HEADER_BYTES] = header_of(self.weight, self.metrics, self.ring.members)
            masker.add_to_header(data[:HEADER_BYTES].view(HEADER_WORD), chunk.position)
            data = data[HEADER_BYTES:]
            offset = HEADER_BYTES
        if data.size:
            words: NDArray[Any] = data.view(self.ring.word)
            first = chunk.first + (offset - HEADER_BYTES) // words.itemsize
            self._words(masker, words, self.values[first : first + words.size], chunk.position + offset)

    def _words(self, masker: "Masker", words: NDArray[Any], values: NDArray[Any], position: int) -> None:
        """Encode `values` into `words`, and add the masks from `position` of their streams on.

        There are three ways to the same words: one compiled loop for both steps; or, piece by piece, encoding by a
        compiled loop or by numpy, and then masking.
        """
        loops = compiled(values)
        factor = float(self.ring.factor(self.weight))
        largest = self.ring.largest
        if loops is not None and masker.add_at_once(words, position, (values, factor, largest)):
            return
        step = PIECE_BYTES // words.itemsize
        rounded = np.empty(min(step, words.size), np.float32)
        for begin in range(0, words.size, step):
            piece, given = words[begin : begin + step], values[begin : begin + step]
            if loops is not None:
                loops.encode(piece.itemsize, piece, given, factor, largest)
            else:
                if given.dtype == np.float32:
                    self.ring.round_into(given, self.weight, rounded[: piece.size], clip=self.clipped > 0)
                    given = rounded[: piece.size]
                np.copyto(piece.view(self.ring.signed), given, casting="unsafe")
            masker.add(piece, position + begin * words.itemsize)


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
    for word, part in ((HEADER_WORD, slice(HEADER_BYTES)), (ring.word, slice(HEADER_BYTES, None))):
        add_words(np.frombuffer(total[part], word), [(sign, np.frombuffer(chunk[part], word)) for chunk in chunks])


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
        if not begin:
            masker.add_to_header(data[:HEADER_BYTES].view(HEADER_WORD), chunk.position)
            data = data[HEADER_BYTES:]
            begin = HEADER_BYTES
        masker.add(data.view(word), chunk.position + begin)

    run([partial(part, begin, end) for begin, end in _split(len(total), parts)])


class Masker:
    """Adds masks to words. It has a scratch buffer, so each thread needs its own."""

    def __init__(self, suite: Suite, masks: Sequence[Mask]) -> None:
        self._suite = suite
        self._masks = masks
        self._streams: dict[bytes, Keystream] = {}
        self._scratch: NDArray[Any] | None = None

    def add_to_header(self, words: NDArray[Any], position: int) -> None:
        """Add every mask to a chunk's header, in place. `position` is where the chunk begins in the mask streams."""
        if not self.add_at_once(words, position, is_header=True):
            self._add(words, position, is_header=True)

    def add(self, words: NDArray[Any], position: int) -> None:
        """Add every mask to `words`, in place. `position` is where they begin in the mask streams, in bytes."""
        if self._masks and not self.add_at_once(words, position):
            step = PIECE_BYTES // words.itemsize
            for begin in range(0, words.size, step):
                self._add(words[begin : begin + step], position + begin * words.itemsize, is_header=False)

    def add_at_once(
        self,
        words: NDArray[Any],
        position: int,
        encoded: tuple[Floats, float, float] | tuple[()] = (),
        *,
        is_header: bool = False,
    ) -> bool:
        """Do what `add` does in a compiled loop; return False if there is none for it, and nothing was done.

        Args:
            words: see `add`.
            position: see `add`.
            encoded: the arguments with which `Loops.encode` first writes the words, in the same pass.
            is_header: whether to do what `add_to_header` does.

        Raises:
            ValueError: a key has the wrong length.
        """
        loops = compiled()
        algorithm = self._suite.compiled_keystream
        if loops is None or algorithm is None or not self._masks:
            return False
        keys = [mask.header_key if is_header and mask.header_key else mask.key for mask in self._masks]
        if set(map(len, keys)) != {self._suite.key_bytes}:
            raise ValueError(f"the keys of masks must have {self._suite.key_bytes} bytes")
        is_added = bytes([mask.sign > 0 for mask in self._masks])
        counter = first_counter(position)
        for first in range(0, len(keys), MASKS):
            some = slice(first, first + MASKS)
            loops.mask(words.itemsize, words, algorithm, b"".join(keys[some]), is_added[some], counter, *encoded)
            encoded = ()  # Only the first call writes the words; further ones add their masks to them.
        return True

    def _add(self, words: NDArray[Any], position: int, *, is_header: bool) -> None:
        if self._scratch is None or self._scratch.shape[1] < words.size or self._scratch.dtype != words.dtype:
            self._scratch = aligned(min(PARTS, len(self._masks)), words.size, words.dtype)
        for first in range(0, len(self._masks), PARTS):
            parts = []
            for index, mask in enumerate(self._masks[first : first + PARTS]):
                key = mask.header_key if is_header and mask.header_key else mask.key
                if key not in self._streams:  # For a small chunk, setting up a cipher takes longer than using it.
                    self._streams[key] = self._suite.keystream(key)
                stream = self._scratch[index, : words.size]
                self._streams[key].expand_into(position, stream.data)
                parts.append((mask.sign, stream))
            add_words(words, parts)


def _split(size: int, parts: int) -> list[tuple[int, int]]:
    """Divide `size` bytes into at most `parts` ranges that begin at multiples of a cipher block."""
    if parts < 1:
        raise LocalError(f"work cannot be divided into {parts} parts")
    stride = max(1, -(-size // (parts * BLOCK_BYTES))) * BLOCK_BYTES
    return [(begin, min(begin + stride, size)) for begin in range(0, size, stride)]


def _verify_block(chunk: Span, offset: int, out: memoryview) -> None:
    end = offset + len(out)
    if out.itemsize != 1 or out.readonly or not out.contiguous:
        raise LocalError("a block must be written into contiguous writable bytes")
    if offset < 0 or offset % BLOCK_BYTES or end > chunk.size or (end % BLOCK_BYTES and end != chunk.size):
        raise LocalError(f"a chunk of {chunk.size} bytes has no block from byte {offset} to {end}")
