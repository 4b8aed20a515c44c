"""Stores the parts of a study's sums for `sums.py`: those that have come, and those that may have to be sent again.

A *part* is one member's masked upload, or its result for one piece of a sum. An *attempt* is one run of the study under
one set of keys; its sums are numbered from 0. A part's *tag* begins with the id of its attempt.
"""

from typing import NamedTuple

from p2pfl.core.ids import PeerId
from p2pfl.core.machine import Block, SendBulk
from p2pfl.gossip.exact_sum.messages import attempt_of

FIRST_SUM = 0


class PartKey(NamedTuple):
    """Names a part. `peer` is the other member: the sender of a received part, the receiver of a sent one."""

    peer: PeerId
    sum_number: int
    topic: int


class Part(NamedTuple):
    """A part as it has come."""

    tag: bytes
    payload: Block


class Parts:
    """One member's received and sent parts.

    Attributes:
        sent: the effect that sent each part, so that it can be repeated.
    """

    def __init__(self) -> None:
        self.sent: dict[PartKey, SendBulk] = {}
        self._received: dict[PartKey, Part] = {}
        self._attempt_id = b""

    def begin_attempt(self, attempt_id: bytes) -> None:
        """Forget all parts, except those of the new attempt that faster members have sent already."""
        self._attempt_id = attempt_id
        self.sent = {}
        self._received = {key: part for key, part in self._received.items() if self.has(key)}

    def add(self, key: PartKey, part: Part) -> None:
        """Store a received part, unless it is of another attempt and would replace one of the present attempt."""
        if attempt_of(part.tag) == self._attempt_id or not self.has(key):
            self._received[key] = part

    def has(self, key: PartKey) -> bool:
        """Return whether this part has come, and is of the present attempt."""
        part = self._received.get(key)
        return part is not None and attempt_of(part.tag) == self._attempt_id

    def pop(self, key: PartKey) -> Part:
        """Remove a received part, and return it."""
        return self._received.pop(key)

    def begin_sum(self, number: int) -> None:
        """Forget the parts that nobody needs once the sum with this number is under way."""
        # A slower member may still ask for the previous sum.
        self.sent = {key: effect for key, effect in self.sent.items() if key.sum_number >= number - 1}
        # A part of the first sum may belong to the next attempt.
        self._received = {
            key: part for key, part in self._received.items() if key.sum_number >= number or key.sum_number == FIRST_SUM
        }
