"""Recognizes a model in a file by excerpts: a few adjacent values from some of its arrays.

The files of torch, safetensors, Keras, numpy, pickle and msgpack all have an array's values as plain bytes. So a search
for these bytes needs no parser and unpickles nothing, however a checkpoint is nested or has named its arrays.
"""

import math
import re
import zipfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.script.model.leaves import is_instance, shape_of

Excerpts = frozenset[bytes]
"""Those of one model, each as the bytes of float64 values."""
_VALUES = 16
_WORD = 8
_CHUNK_BYTES = 1 << 20
_ROUNDING = 2 * float(np.finfo(np.float32).eps)
_QUANTIZED = re.compile(rb'CharStorage|QU?Int\d|float8|wrapper_subclass|"(I8|U8|F8_\w+)"')
_FILTER_BITS = 24
_MIXER = np.uint64(0x9E3779B97F4A7C15)
"""Any large odd number mixes a word's bytes into the product's upper bits."""


def excerpts_of(arrays: Sequence[Any]) -> Excerpts:
    """Return the values in the middle of each array, or of this rank's shard."""
    middles = [each for array in arrays for each in _middles(array)]
    if tensors := [each for each in middles if is_instance(each, "torch", "Tensor")]:
        from p2pfl.learning.tensors.copies import to_cpu  # noqa: PLC0415 - imports torch

        others = [each for each in middles if not is_instance(each, "torch", "Tensor")]
        middles = [*others, *(each.double().numpy() for each in to_cpu(tensors))]
    return frozenset(np.asarray(each, np.float64).tobytes() for each in middles)


def _middles(array: Any) -> Iterator[Any]:
    if not is_instance(array, "torch", "Tensor"):
        values = array if is_instance(array, "jax", "Array") else np.asarray(array)
        yield values.reshape(-1)[_middle(math.prod(shape_of(array)))]
        return
    from p2pfl.script.model.shards import shard_of  # noqa: PLC0415 - imports torch

    orders = [shard := shard_of(array)]
    if not shard.is_contiguous():  # torch.save keeps the order in memory, as with `channels_last`.
        orders.append(shard.permute(sorted(range(shard.ndim), key=shard.stride, reverse=True)))
    for order in orders:
        yield _flat_part(order, _middle(shard.numel()))


def _flat_part(tensor: Any, part: slice) -> Any:
    """Return `tensor.reshape(-1)[part]`, but copy only the rows that it lies in. A GPU may lack the room for all."""
    if tensor.is_contiguous():
        return tensor.view(-1)[part]
    width = tensor.numel() // len(tensor)
    first, start = divmod(part.start, width)
    return tensor[first : math.ceil(part.stop / width)].reshape(-1)[start : start + part.stop - part.start]


def _middle(size: int) -> slice:
    start = max(size - _VALUES, 0) // 2
    return slice(start, start + _VALUES)


def is_telling(excerpt: bytes) -> bool:
    """Return whether an excerpt is worth a search. Any file may have a run of zeros or ones."""
    values = np.frombuffer(excerpt)
    return 2 * len(np.unique(values)) > len(values)


def are_among(excerpts: Excerpts, others: Excerpts) -> bool:
    """Return whether each excerpt is one of the others, but for rounding, as by an optimizer's `train` and `eval`."""
    known = [np.frombuffer(each) for each in others]
    return all(
        any(len(each) == len(own) and np.allclose(own, each, 0, _ROUNDING * abs(each).max(initial=0)) for each in known)
        for own in map(np.frombuffer, excerpts - others)
    )


def has_floats_named(path: Path, names: Sequence[str]) -> bool:
    """Return whether the index of a file of torch or safetensors has these names, and nothing quantized."""
    with path.open("rb") as file:
        head = file.read(_CHUNK_BYTES)
    if head[8:9] == b"{":
        index = head[8 : 8 + int.from_bytes(head[:8], "little")]
    else:
        index = head.partition(b"data.pkl")[2].partition(b"PK\x03\x04")[0]  # the first entry of the archive
    return all(name.encode() in index for name in names) and not _QUANTIZED.search(index)


class ExcerptSearch:
    """Searches for all excerpts of these models, cast to any of four precisions, in one pass over a file.

    A file is read as 8-byte words. Wherever an excerpt lies, it covers whole words from one of its first 8 bytes on.
    """

    def __init__(self, models: Sequence[Excerpts]) -> None:
        by_length = defaultdict(list)
        for excerpt in set[bytes]().union(*models):
            if is_telling(excerpt):
                by_length[len(excerpt)].append(excerpt)
        self._patterns = [(group, words) for group in by_length.values() for words in _words_of(group)]
        self._words = np.sort(np.concatenate([np.zeros(1, np.uint64), *(words.ravel() for _, words in self._patterns)]))
        self._filter = np.zeros(1 << _FILTER_BITS, bool)
        self._filter[_hashes(self._words)] = True

    def in_file(self, path: Path, max_bytes: int) -> Excerpts:
        """Return the excerpts in a file's first `max_bytes`."""
        seen = {0}
        for chunk in _chunks(path):
            words = np.frombuffer(chunk, np.uint64, len(chunk) // _WORD)
            likely = np.sort(words[self._filter.take(_hashes(words)) & (words != 0)])  # Sorted look-ups are faster.
            nearest = self._words.take(np.searchsorted(self._words, likely), mode="clip")
            seen.update(np.unique(likely[nearest == likely]).tolist())
            if (max_bytes := max_bytes - len(chunk)) <= 0:
                break
        if seen == {0}:
            return frozenset()
        known = np.fromiter(seen, np.uint64)
        return frozenset(
            group[row]
            for group, words in self._patterns
            for row in np.flatnonzero(np.isin(words, known).all(axis=1) & words.any(axis=1))
        )


def _words_of(excerpts: Sequence[bytes]) -> Iterator[NDArray[np.uint64]]:
    """Yield the whole words of equally long excerpts, [excerpts, words], for each precision and alignment."""
    double = np.frombuffer(b"".join(excerpts)).reshape(len(excerpts), -1)
    with np.errstate(all="ignore"):
        single = double.astype(np.float32)
        half = double.astype(np.float16)
    bits = single.view(np.uint32)
    bfloat = ((bits + 0x7FFF + (bits >> 16 & 1)) >> 16).astype(np.uint16)  # rounded to the nearest, ties to even
    widened_again = (half.astype(np.float32), bfloat.astype(np.uint32) << 16)
    for values in (double, single, half, bfloat, *widened_again):
        content = values.view(np.uint8)
        for start in range(_WORD):
            if (count := (content.shape[1] - start) // _WORD) > 0:
                yield content[:, start : start + count * _WORD].copy().view(np.uint64)


def _hashes(words: NDArray[np.uint64]) -> NDArray[np.int64]:
    return (words * _MIXER >> np.uint64(64 - _FILTER_BITS)).view(np.int64)


def _chunks(path: Path) -> Iterator[bytes]:
    if path.suffix != ".npz" or not zipfile.is_zipfile(path):
        yield from _read(path.open("rb"))
        return
    with zipfile.ZipFile(path) as archive:  # It may be compressed.
        for entry in archive.infolist():
            yield from _read(archive.open(entry))


def _read(file: IO[bytes]) -> Iterator[bytes]:
    with file:
        while chunk := file.read(_CHUNK_BYTES):
            yield chunk
