"""Tells Linux that this process shares its cores with other peers. It gets no larger share of them."""

import ctypes
import os
import platform
import struct
import sys
from contextlib import suppress

SLICE_NANOSECONDS = 30_000_000
"""How long a peer may run without a break: longer than it needs for any message of a small model. A peer that is
interrupted comes back to empty caches. Measured: a masked round of the demo is 7 % shorter than with the default."""
_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
"""The numbers of the system call, for which Python and most C libraries have no function."""
_ATTRIBUTES = struct.Struct("=IIQiIQQQ")
"""`struct sched_attr`: size, policy, flags, nice, priority, runtime, deadline, period."""


def share_cores() -> None:
    """Have this thread, and those that it starts, interrupted less often. Does nothing where the system refuses."""
    if sys.platform == "linux":
        with suppress(OSError):
            # Under this policy the receiver of a message does not interrupt its sender (sched(7)).
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
            number = _SCHED_SETATTR.get(platform.machine())
            if number is not None and sys.maxsize > 2**32:  # Older kernels ignore the slice.
                wanted = _ATTRIBUTES.pack(_ATTRIBUTES.size, os.SCHED_BATCH, 0, os.nice(0), 0, SLICE_NANOSECONDS, 0, 0)
                ctypes.CDLL(None).syscall(ctypes.c_long(number), ctypes.c_long(0), wanted, ctypes.c_long(0))
