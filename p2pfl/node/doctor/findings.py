"""The findings of `p2pfl doctor`, and the environment that its checks look at."""

import importlib
import os
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

from p2pfl.core.errors import P2pflError
from p2pfl.core.wire import SPOKEN, Versions
from p2pfl.node.monitoring.doctor_messages import RELEASE
from p2pfl.node.monitoring.status import free_bytes
from p2pfl.node.network.interfaces import own_addresses


class Level(StrEnum):
    """How serious a finding is. With `FAIL` this member cannot take part, or not with the member that is named."""

    OK = "ok"
    WARN = "warn"
    FAIL = "FAIL"


@dataclass(frozen=True)
class Finding:
    """One line of the doctor's report.

    Attributes:
        check: the name of the check: settings, versions, extras, keys, crypto, charter, masks, signatures, disk,
            port, announce, data, training, peer, policy, notices, retention, reach, link, clock or firewall. These
            names never change.
        level: how serious it is.
        what: what was found.
        todo: what to do about it; empty if there is nothing to do.
        member: the other member that it concerns; empty for this member.
    """

    check: str
    level: Level
    what: str
    todo: str = ""
    member: str = ""

    def to_json(self) -> dict[str, Any]:
        """Return the finding as values that JSON can hold."""
        return asdict(self)

    def line(self) -> str:
        """Return the finding as a line of text."""
        where = f"{self.check} of {self.member}" if self.member else self.check
        line = f"{self.level:<5}{where}: {self.what}"
        return f"{line}; {self.todo}" if self.todo else line


def failed(check: str, error: P2pflError, member: str = "") -> Finding:
    """Return the finding for an error."""
    return Finding(check, Level.FAIL, error.problem, error.advice, member)


def _can_import(name: str) -> bool:
    # Imported rather than searched for: a library that it needs may be missing.
    try:
        importlib.import_module(name)
    except ImportError:
        return False
    return True


def usable_cores() -> int:
    """Return how many processor cores this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def own_ips() -> frozenset[str]:
    """Return the IP addresses of this machine's network interfaces."""
    return frozenset((*own_addresses(4), *own_addresses(6)))


@dataclass(frozen=True)
class Environment:
    """The environment that the checks look at; tests replace parts of it.

    Attributes:
        now: returns this machine's time, in seconds since 1970.
        stopwatch: returns a time in seconds that never jumps.
        free: returns the number of free bytes on the disk of a path.
        can_import: returns whether a module can be imported.
        cores: returns how many cores this process may use.
        release: this version of p2pfl.
        wire: the versions of the peers' messages that it understands.
        ips: returns this machine's own IP addresses.
    """

    now: Callable[[], float] = time.time
    stopwatch: Callable[[], float] = time.perf_counter
    free: Callable[[Path], int] = free_bytes
    can_import: Callable[[str], bool] = _can_import
    cores: Callable[[], int] = usable_cores
    release: str = RELEASE
    wire: Versions = SPOKEN
    ips: Callable[[], frozenset[str]] = own_ips
