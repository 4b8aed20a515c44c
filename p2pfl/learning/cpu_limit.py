"""The number of cores that this process may use."""

import math
import os
from contextlib import suppress
from pathlib import Path

CPU_LIMIT_FILE = Path("/sys/fs/cgroup/cpu.max")
"""Where a container sees its limit: so many microseconds, or `max`, in each period of so many."""


def usable_cores() -> int:
    """Return how many cores this process may use, by its affinity and its container's limit."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    with suppress(OSError, ValueError):
        quota, period = map(int, CPU_LIMIT_FILE.read_text().split())
        cores = min(cores, math.ceil(quota / period))
    return cores
