"""What the protocol of real peers adds to a group's sum: messages that follow each other, and signed statements.

The numbers are fitted to what the engine simnet counts in rounds without faults. `benchmarks/engines.py` and
`tests/lab/test_costs.py` compare the engines, and fail if a change of the protocol has outdated them.
"""

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.gossip.group.state import MIN_WAIT
from p2pfl.gossip.round.stages.pull import QUIET_INTERVAL
from p2pfl.lab.settings.tables.rounds import Averaging

Floats = NDArray[np.floating[Any]]

PING = 40
"""The bytes of a heartbeat. Each member of a consortium also sends one to all others in each round."""
ANNOUNCING_LATENCIES = 7
"""How many latencies it takes until each member has the averages of all other groups."""
ANNOUNCING_BYTES = 530
"""What the proof of such an average has for each member of its group."""
RELAYING_LATENCIES = 3
"""What a star adds, whose center passes on what the leaves say."""
CENTER_VECTORS = 2
"""For each member of a star, about so many vectors pass the center's link one after the other."""

CONGESTED_SECONDS = 0.5
"""If a round's statements alone take longer to send, members take them for lost, and ask all others for them again.
Measured: groups of 8 at 100 kB/s (0.37 s) repeat nothing, and groups of 12 (0.77 s) send four times their bytes."""

_QUESTION = 105
"""The bytes with which a member that waits for others' training asks one of them what is new."""
_EAGER_SECONDS = 2.0
"""For so long it asks at the shortest interval, and then as often as it sends heartbeats."""


class _Part(NamedTuple):
    """A part of the protocol. In a group of m, each member sends each other one `fixed + per_member * m` bytes."""

    latencies: int
    fixed: int
    per_member: int


_SUM = _Part(10, 1390, 6)
_CHECK = _Part(2, 240, 140)
_MASKS = _Part(2, 200, 286)


class GroupProtocol:
    """The overhead of a round in groups, under a scenario's `[averaging]`.

    Attributes:
        latencies: how many messages follow each other in a round.
    """

    def __init__(self, terms: Averaging) -> None:
        self._parts = [_SUM]
        if terms.masks == "on":
            self._parts.append(_MASKS)
        if terms.audit == "full" and (terms.masks == "on" or terms.colluders):
            self._parts.append(_CHECK)
        self.latencies = sum(part.latencies for part in self._parts) + (RELAYING_LATENCIES if terms.has_stars else 0)

    def statement_bytes(self, sizes: Floats) -> Floats:
        """Return the bytes that members of groups of these sizes send beside their vectors, [n]."""
        fixed = sum(part.fixed for part in self._parts)
        per_member = sum(part.per_member for part in self._parts)
        return (sizes - 1) * (fixed + per_member * sizes)

    def waiting_bytes(self, sizes: Floats, seconds: Floats) -> Floats:
        """Return the bytes that members send while they wait so many seconds for the slowest of their group, [n]."""
        eager = np.minimum(seconds, _EAGER_SECONDS)
        questions: Floats = np.floor(eager / MIN_WAIT) + np.floor((seconds - eager) / QUIET_INTERVAL)
        return (sizes - 1) * questions * _QUESTION
