"""Simplifies a failing schedule of faults until only those are left that matter."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from p2pfl.simulation.faults import (
    Crash,
    Cut,
    Delay,
    Duplicate,
    Fault,
    Freeze,
    Loss,
    Partition,
    Reorder,
    Schedule,
    Slow,
    Stall,
)


def shrink(schedule: Schedule, fails: Callable[[Schedule], bool], tries: int = 300) -> Schedule:
    """Return a simpler schedule that still fails.

    Faults are removed by delta debugging (Zeller and Hildebrandt 2002). Those that are left are then made simpler and
    shorter, until nothing more can be removed.

    Args:
        schedule: a schedule that fails.
        fails: runs a schedule, and returns whether it fails.
        tries: how often `fails` is called at most.
    """
    budget = _Budget(fails, tries)
    faults = _fewer(list(schedule.faults), budget)
    changed = True
    while changed:
        changed = False
        for index in range(len(faults)):
            for simpler in _simpler(faults[index]):
                if budget.fails([*faults[:index], simpler, *faults[index + 1 :]]):
                    faults[index] = simpler
                    changed = True
                    break
    return Schedule(tuple(_fewer(faults, budget)))


class _Budget:
    """Counts the runs. When none are left, every schedule counts as one that does not fail."""

    def __init__(self, fails: Callable[[Schedule], bool], tries: int) -> None:
        self._fails = fails
        self._left = tries

    def fails(self, faults: Sequence[Fault]) -> bool:
        self._left -= 1
        return self._left >= 0 and self._fails(Schedule(tuple(faults)))


def _fewer(faults: list[Fault], budget: _Budget) -> list[Fault]:
    """Remove faults, half of them at first, then fewer at a time, as long as the rest still fails."""
    size = max(1, len(faults) // 2)
    while faults:
        for begin in range(0, len(faults), size):
            rest = faults[:begin] + faults[begin + size :]
            if budget.fails(rest):
                faults = rest
                break
        else:  # No run of this many faults can be removed.
            if size == 1:
                return faults
            size = max(1, size // 2)
    return faults


def _simpler(fault: Fault) -> Iterator[Fault]:
    """Yield simpler variants of a fault, the simplest first."""
    if isinstance(fault, Crash):
        if fault.silent:
            yield replace(fault, silent=False)
        if not fault.keep_disk:
            yield replace(fault, keep_disk=True)
        if fault.restart_after is not None and fault.restart_after > 1.0:
            yield replace(fault, restart_after=_rounder(fault.restart_after / 2))
    if isinstance(fault, Cut) and not fault.one_way:
        yield replace(fault, one_way=True)
    if isinstance(fault, Freeze | Stall | Slow | Cut | Partition | Loss | Delay | Duplicate | Reorder):
        length = fault.until - fault.at
        if length > 1.0:
            yield replace(fault, until=fault.at + _rounder(length / 2))
            yield replace(fault, at=fault.until - _rounder(length / 2))
    if fault.at != round(fault.at, 1):
        yield replace(fault, at=round(fault.at, 1))


def _rounder(seconds: float) -> float:
    return round(seconds, 1)
