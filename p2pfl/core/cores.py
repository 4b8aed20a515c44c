"""Spreads a computation over the cores, if the engine has a `POOL` of threads. It starts none itself.

Invariant: no result depends on the number of threads. Tasks write to separate memory, and results keep their order.
"""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Protocol

MIN_PART = 2 << 20
"""The fewest bytes for one thread. A guess: they take several times as long as waking it."""

Task = Callable[[], None]


class Pool(Protocol):
    """Threads for tasks that release the interpreter lock. A task sees no pool, so it cannot wait for itself."""

    cores: int

    def run(self, tasks: Sequence[Task], most: int, meanwhile: Task | None) -> None:
        """See `run_all`."""


POOL: ContextVar[Pool | None] = ContextVar("pool", default=None)


def run_all(tasks: Sequence[Task], most: int | None = None, meanwhile: Task | None = None) -> None:
    """Call all tasks, wait for them, and raise what one of them has raised.

    Args:
        tasks: they begin in this order.
        most: how many may run at a time; None for one on each core.
        meanwhile: is called in this thread while they run, or without a pool before them.
    """
    pool = POOL.get()
    if pool is not None and tasks:
        pool.run(tasks, min(len(tasks), most or pool.cores, pool.cores), meanwhile)
        return
    if meanwhile is not None:
        meanwhile()
    for task in tasks:
        task()


def parts_for(size: int) -> int:
    """Return into how many parts to divide the work on so many bytes."""
    pool = POOL.get()
    return 1 if pool is None else max(1, min(pool.cores, size // MIN_PART))


def map_all[Item, Result](work: Callable[[Item], Result], items: Sequence[Item], most: int) -> list[Result]:
    """Return what `work` makes of each item, in order. So many may run at a time."""
    if most == 1:
        return [work(item) for item in items]
    results: dict[int, Result] = {}

    def task_for(place: int) -> Task:
        return lambda: results.update({place: work(items[place])})

    run_all([task_for(place) for place in range(len(items))], most)
    return [results[place] for place in range(len(items))]


def over_parts[Result](work: Callable[[slice], Result], length: int, parts: int) -> list[Result]:
    """Divide `range(length)` into so many parts, and return what `work` makes of each, in order."""
    if parts == 1:
        return [work(slice(0, length))]
    return map_all(work, [slice(part * length // parts, (part + 1) * length // parts) for part in range(parts)], parts)
