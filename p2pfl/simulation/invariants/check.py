"""What an invariant of the simulated network is, and what it may look at.

An *invariant* is something that honest peers must never do, whatever goes wrong. Each is a subclass of `Check`. The
network shows it every *step*: one input of a peer's state machine, with the effects that the machine returns, such as
messages to send. A violation is reported in one line: the peer, the round and the rule. A peer's *place* is its number
in the network.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple, Protocol

from p2pfl.core.errors import P2pflError
from p2pfl.core.ids import Round
from p2pfl.core.machine import (
    Effect,
    Input,
    Vector,
)
from p2pfl.core.upload_log import Record


class InvariantViolated(P2pflError):
    """A peer broke an invariant, or the network did not come to an end. `reason` is one line."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class PeerView(Protocol):
    """What a check may ask about a peer.

    Attributes:
        place: its place in the network.
        name: its name.
        lying: whether it lies at any time of the run.
    """

    place: int
    name: str
    lying: bool

    def timer_count(self) -> int:
        """Return how many timers are set."""

    def held(self) -> int:
        """Return how many statements, chunks and the like its machine stores; 0 if the machine does not tell."""

    def contribution(self) -> Vector | None:
        """Return the vector that it contributes to the average, without masks; None if its machine does not tell."""

    def base(self) -> Vector | None:
        """Return the last average that it has adopted; None if its machine does not tell."""

    def changed_from(self) -> Vector | None:
        """Return the model from which its contribution is a difference; None if the contribution is a whole model."""

    def weight(self) -> int:
        """Return its weight in an average, in units of 2^-16."""

    def undelivered(self) -> int:
        """Return how many of its messages are under way or queued on its fullest link."""

    def suspects(self) -> Collection[tuple[Round, int]]:
        """Return (round, place) for each member that it leaves out of its current round for breaking the protocol."""


class Step(NamedTuple):
    """An input of a peer's machine, and the effects."""

    peer: PeerView
    input: Input
    effects: Sequence[Effect]


class Check:
    """An invariant. By default, nothing is checked.

    Attributes:
        watches_liars: whether it also sees the steps of lying peers.
    """

    watches_liars = False

    def step(self, step: Step) -> None:
        """Check a step before its effects are carried out.

        Raises:
            InvariantViolated: the peer broke the invariant.
        """

    def durable(self, peer: PeerView, record: Record) -> None:
        """Take note that a record is on the peer's disk, and survives crashes from now on."""

    def disk_lost(self, peer: PeerView) -> None:
        """Take note that a peer has lost everything on its disk."""
