"""The threads behind `p2pfl.core.cores`."""

from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager

from p2pfl.core.cores import POOL, Task

MAX_CORES = 16
"""A guess at how many fill the memory's bandwidth."""


@contextmanager
def using_cores(cores: int) -> Iterator[None]:
    """Spread large computations, also in the tasks and threads that trio starts inside this context."""
    token = POOL.set(CorePool(min(cores, MAX_CORES)) if cores > 1 else None)
    try:
        yield
    finally:
        POOL.reset(token)


class CorePool:
    """A `p2pfl.core.cores.Pool`. Its threads end with its last reference, which a stopped peer's steps may hold."""

    def __init__(self, cores: int) -> None:
        self.cores = cores
        self._threads = ThreadPoolExecutor(cores, "p2pfl-core")

    def run(self, tasks: Sequence[Task], most: int, meanwhile: Task | None) -> None:
        """See `p2pfl.core.cores.run_all`. The caller takes tasks too, so it never waits behind another's."""
        left = deque(tasks)

        def work() -> None:
            while (task := _next_of(left)) is not None:
                task()

        helpers = [self._threads.submit(work) for _ in range(most - 1 if meanwhile is None else most)]
        try:
            if meanwhile is None:
                _without_pool(work)
            else:
                meanwhile()
                wait(helpers)
        finally:
            left.clear()
            begun = [helper for helper in helpers if not helper.cancel()]
            wait(begun)  # also after an error, since they write to the caller's memory
        for helper in begun:
            helper.result()


def _next_of(left: deque[Task]) -> Task | None:
    try:
        return left.popleft()
    except IndexError:
        return None


def _without_pool(work: Task) -> None:
    token = POOL.set(None)
    try:
        work()
    finally:
        POOL.reset(token)
