"""Cuts a vector into chunks. Each chunk has its own range of each mask's keystream."""

from dataclasses import dataclass

from p2pfl.core.errors import InvalidConfig, LocalError
from p2pfl.crypto.masking.ring import WORDS
from p2pfl.crypto.masking.sum_header import HEADER_BYTES

_ALIGNMENT = 16
"""The bytes of a cipher block. Chunks begin at multiples of it in the mask streams."""


@dataclass(frozen=True, slots=True)
class Span:
    """A part of a vector, as it is masked and sent.

    Attributes:
        first: the index in the vector of the chunk's first value.
        count: how many values the chunk has.
        position: where the chunk begins in every mask stream, in bytes; a multiple of 16.
        size: the chunk's bytes, including the header.
    """

    first: int
    count: int
    position: int
    size: int


@dataclass(frozen=True, slots=True)
class Layout:
    """How a vector is cut: chunk p goes to member p, and begins with value floor(p * values / chunks).

    In the mask streams, chunks begin at equal distances, each at a cipher block. Bytes of the streams between two
    chunks are never used.

    Attributes:
        values: the vector's length.
        chunks: the number of chunks. If it exceeds `values`, some chunks are empty.
        bits: the size of a word: 32, 16 or 8.

    Raises:
        InvalidConfig: a number is out of range.
    """

    values: int
    chunks: int
    bits: int

    def __post_init__(self) -> None:
        if self.values < 0 or self.chunks < 1 or self.bits not in WORDS:
            raise InvalidConfig(
                f"{self.values} values cannot be cut into {self.chunks} chunks of {self.bits}-bit words"
            )

    def chunk(self, index: int) -> Span:
        """Return one chunk.

        Raises:
            LocalError: there is no chunk with this index.
        """
        if not 0 <= index < self.chunks:
            raise LocalError(f"there is no chunk {index}; there are {self.chunks} chunks")
        first = index * self.values // self.chunks
        count = (index + 1) * self.values // self.chunks - first
        size = HEADER_BYTES + count * self.bits // 8
        return Span(first, count, index * self._stride, size)

    @property
    def _stride(self) -> int:
        """The bytes between the starts of two chunks in a mask stream: the longest chunk, in whole cipher blocks."""
        most_values = (self.values + self.chunks - 1) // self.chunks
        most_bytes = HEADER_BYTES + most_values * self.bits // 8
        blocks = (most_bytes + _ALIGNMENT - 1) // _ALIGNMENT
        return blocks * _ALIGNMENT
