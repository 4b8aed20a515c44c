"""Lets an `enumerate` around `federation.epoch` count the batches that a pass skips."""

import gc
from collections.abc import Iterator
from typing import Any


class CountedPass(Iterator[Any]):
    """The iterator that a script reads. It is no generator, since a generator cannot be read while it runs."""

    def __init__(self, batches: Iterator[Any]) -> None:
        self._batches = batches
        self._count = 0
        self._skips_to = 0

    def __next__(self) -> Any:
        batch = None if self._count < self._skips_to else next(self._batches)
        self._count += 1
        return batch

    def advance_enumerate(self, count: int) -> bool:
        """Bring an `enumerate` directly around the pass to so many batches, and return whether there is one.

        It may be waiting for a batch now, because it takes its number only after it has got that batch.
        """
        around = [each for each in gc.get_referrers(self) if type(each) is enumerate]
        if len(around) != 1 or count < self._count:
            return False
        self._skips_to = count
        while self._count < count:
            next(around[0])
        return True
