"""A list whose items are loaded when they are asked for, so that going through it holds only one at a time."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar, overload

T = TypeVar("T")


class LazyList(Sequence[T]):
    """The results of `load` for each of `keys`. It keeps none of them, and its slices are lazy too."""

    def __init__(self, load: Callable[[Any], T], keys: Sequence[Any]) -> None:
        self._load = load
        self._keys = keys

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[T]:
        return map(self._load, self._keys)

    @overload
    def __getitem__(self, at: int) -> T: ...

    @overload
    def __getitem__(self, at: slice) -> "LazyList[T]": ...

    def __getitem__(self, at: int | slice) -> "T | LazyList[T]":
        if isinstance(at, slice):
            return LazyList(self._load, self._keys[at])
        return self._load(self._keys[at])
