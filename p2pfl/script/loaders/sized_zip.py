"""Gives `zip` and `enumerate` a length. Inside `federation.epoch`, they skip with the batches after a restart."""

import itertools
from collections.abc import Iterable, Iterator
from operator import length_hint
from typing import Any

from p2pfl.core.errors import RoundFailed


class OnePass:
    """An iterator with a length. `parts` are the lists, and the samplers of the `DataLoader`s, that it reads."""

    def __init__(self, iterator: Iterator[Any], length: int) -> None:
        self._iterator: Iterator[Any] | None = iterator
        self._length = length
        self.parts = list(map(_part_behind, _sources_of(iterator)))

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        iterator, self._iterator = self._iterator, None
        if iterator is None:
            raise RoundFailed(
                "federation.epoch: a zip or enumerate cannot go back to earlier batches; make one in each epoch, and "
                "start the script again"
            )
        return iterator


def with_length(loader: Iterable[Any]) -> Iterable[Any]:
    """Return a `zip` or `enumerate` as a `OnePass` if its sources tell their lengths, and anything else as it is."""
    if not isinstance(loader, zip | enumerate):
        return loader
    finite = [each for each in _sources_of(loader) if not isinstance(each, itertools.cycle | itertools.count)]
    length = min((length_hint(each, -1) for each in finite), default=-1)
    return loader if length < 0 else OnePass(loader, length)


def _sources_of(iterator: Any) -> list[Any]:
    if not isinstance(iterator, zip | enumerate):
        return [iterator]
    arguments = iterator.__reduce__()[1]
    return [source for each in arguments if isinstance(each, Iterator) for source in _sources_of(each)]


def _part_behind(source: Any) -> Any:
    is_of_list = type(source) is type(iter([]))
    return source.__reduce__()[1][0] if is_of_list else getattr(source, "_index_sampler", None)
