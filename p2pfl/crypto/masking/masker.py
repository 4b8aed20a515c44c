"""Adds masks to an array of words, in place. A mask may have a separate key for the header.

The compiled loop is used if it was built and supports the cipher. The fallback expands the keystreams piece by piece
into a buffer, and gives the same words.
"""

from collections.abc import Sequence
from typing import Any

from numpy.typing import NDArray

from p2pfl.crypto.loops import MASKS, PARTS, add_words, aligned, compiled
from p2pfl.crypto.masking.masks import Mask
from p2pfl.crypto.masking.ring import Floats
from p2pfl.crypto.providers import first_counter
from p2pfl.crypto.suite import Keystream, Suite

PIECE_BYTES = 3 << 16
"""How many bytes the fallback masks at a time. Measured: pieces of 64 KiB and of 512 KiB are a third slower."""


class Masker:
    """Adds masks to words. It has a scratch buffer, so each thread needs its own."""

    def __init__(self, suite: Suite, masks: Sequence[Mask]) -> None:
        self._suite = suite
        self._masks = masks
        self._streams: dict[bytes, Keystream] = {}
        self._scratch: NDArray[Any] | None = None

    def add_to_header(self, words: NDArray[Any], position: int) -> None:
        """Add every mask to a chunk's header, in place. `position` is where the chunk begins in the mask streams."""
        if not self.add_compiled(words, position, is_header=True):
            self._add_piece(words, position, is_header=True)

    def add(self, words: NDArray[Any], position: int) -> None:
        """Add every mask to `words`, in place. `position` is where they begin in the mask streams, in bytes."""
        if self._masks and not self.add_compiled(words, position):
            step = PIECE_BYTES // words.itemsize
            for begin in range(0, words.size, step):
                self._add_piece(words[begin : begin + step], position + begin * words.itemsize, is_header=False)

    def add_compiled(
        self,
        words: NDArray[Any],
        position: int,
        to_encode: tuple[Floats, float, float] | tuple[()] = (),
        *,
        is_header: bool = False,
    ) -> bool:
        """Add every mask in the compiled loop. Return False, and do nothing, if there is no such loop or no mask.

        Args:
            words: changed in place.
            position: where the words begin in the mask streams, in bytes.
            to_encode: empty, or (values, factor, largest). The loop then first overwrites the words with
                clip(round(values * factor), -largest, largest). That saves the caller a pass over the memory.
            is_header: whether the words are a header, and so get the masks' header keys.

        Raises:
            ValueError: a key has the wrong length.
        """
        loops = compiled()
        algorithm = self._suite.compiled_keystream
        if loops is None or algorithm is None or not self._masks:
            return False
        keys = [mask.key_for(is_header) for mask in self._masks]
        if set(map(len, keys)) != {self._suite.key_bytes}:
            raise ValueError(f"the keys of masks must have {self._suite.key_bytes} bytes")
        is_added = bytes([mask.sign > 0 for mask in self._masks])
        counter = first_counter(position)
        for first in range(0, len(keys), MASKS):  # One call takes at most `MASKS` keys.
            batch = slice(first, first + MASKS)
            loops.mask(words.itemsize, words, algorithm, b"".join(keys[batch]), is_added[batch], counter, *to_encode)
            to_encode = ()  # Only the first call writes the words; further ones add their masks to them.
        return True

    def _add_piece(self, words: NDArray[Any], position: int, *, is_header: bool) -> None:
        """Add every mask to one piece, by the fallback.

        `add_words` adds up to `PARTS` arrays in one pass. So the scratch buffer has a row for each of so many masks.
        """
        if self._scratch is None or self._scratch.shape[1] < words.size or self._scratch.dtype != words.dtype:
            self._scratch = aligned(min(PARTS, len(self._masks)), words.size, words.dtype)
        for first in range(0, len(self._masks), PARTS):
            parts = []
            for index, mask in enumerate(self._masks[first : first + PARTS]):
                key = mask.key_for(is_header)
                if key not in self._streams:  # For a small chunk, setting up a cipher takes longer than using it.
                    self._streams[key] = self._suite.keystream(key)
                stream = self._scratch[index, : words.size]
                self._streams[key].expand_into(position, stream.data)
                parts.append((mask.sign, stream))
            add_words(words, parts)
