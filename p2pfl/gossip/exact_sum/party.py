"""Who takes part in a study, as one member sees it. The machines of studies are made from a `Party`.

A *study* is a statistical analysis of all members' rows, of which the members learn only the answer.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.wire import JobMessage
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.exact_sum.messages import Topic
from p2pfl.gossip.exact_sum.study import StudyMember

Tell = Callable[[str, int, int], None]
"""Takes a study's reports of its progress; see `StudyMember`."""


@dataclass(frozen=True)
class Party:
    """One member's view of a study.

    Attributes:
        charter: the hash of the study's charter.
        names: the names of all members, in the order of the roster.
        min_rows: this member's lower limit on the rows behind a number; see `StudyMember` in `study.py`.
        start: how often this member has started the study before. It draws a new key at each start, and the others tell
            the newest by this count. So the count must survive a crash.
        table_bytes: the size of its table, so that the driver computes large ones in a thread.
        patience: the seconds that it waits for the others' messages before it gives up.
    """

    charter: bytes
    me: PeerId
    names: Mapping[PeerId, str]
    min_rows: int = 1
    start: int = 0
    table_bytes: int = 0
    patience: float = 600.0

    @cached_property
    def roster(self) -> tuple[PeerId, ...]:
        """All members."""
        return tuple(self.names)

    @cached_property
    def others(self) -> tuple[PeerId, ...]:
        """All members but this one."""
        return tuple(peer for peer in self.names if peer != self.me)

    def message(self, round: int, topic: Topic, body: bytes, length: int = 0) -> JobMessage:
        """Return a message of this study. `length` is the size in bytes of the payload that follows it, if any."""
        return JobMessage(self.charter, Round(round), topic, body, length)

    def member(self, suite: Suite, entropy: Callable[[int], bytes], tell: Tell) -> StudyMember:
        """Return the view of this member that the statistical code gets. `entropy(n)` returns n random bytes."""
        place = list(self.names).index(self.me)
        expand = partial(_expand, suite)
        return StudyMember(self.names[self.me], place, len(self.names), self.min_rows, entropy, expand, tell)


def _expand(suite: Suite, secret: bytes, length: int) -> bytes:
    """Return so many pseudorandom bytes, which are the same for all that know the secret."""
    out = bytearray(length)
    key = suite.hkdf(secret, bytes(32), b"p2pfl/study-stream/1", suite.key_bytes)
    suite.keystream(key).expand_into(0, memoryview(out))
    return bytes(out)
