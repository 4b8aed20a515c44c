"""What a member knows of another one's copy of the *ledger*, the log of signed entries. `exchange.py` keeps these.

Members compare their entries in *buckets*, by a hash for each (`shelf.py`). An entry's *place* is its index in this
member's ledger, which only grows. Unless a version of the consortium's charter is named, the present one is meant.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pfl.gossip.consortium.messages import BUCKETS_PULLED
from p2pfl.gossip.consortium.shelf import BUCKETS

PATIENCE = 20.0
"""Seconds after which this member stops waiting to catch up with a linked one."""


@dataclass
class Neighbor:
    """Another member.

    Attributes:
        is_up: whether there is a link with it.
        since: when the link came up.
        heard: when its last message came.
        linked_before: for how many seconds it was heard on earlier links.
        messages: how many of its messages have come since the last tick.
        unanswered: the versions for which it has sent a differing digest while the link was not up here.
        differing_earlier: the earlier versions for which its last digest differed from ours.
        pulls: for each version, how often entries were requested of it.
        in_step_at: for each bucket, the length of our ledger when both members last had the same hash for that bucket.
        is_compared: whether we have caught up with its ledger at least once since this peer began. Jobs wait for that.
    """

    name: str
    is_up: bool = False
    since: float = 0.0
    heard: float = 0.0
    linked_before: float = 0.0
    messages: int = 0
    unanswered: set[str] = field(default_factory=set)
    differing_earlier: set[str] = field(default_factory=set)
    pulls: Counter[str] = field(default_factory=Counter)
    in_step_at: list[int] = field(default_factory=lambda: [0] * BUCKETS)
    is_compared: bool = False

    def has(self, bucket: int, place: int) -> bool:
        """Return whether it is known to have our entry at this place: the bucket was equal when that was in it."""
        return place < self.in_step_at[bucket]

    def note_equal(self, buckets: Sequence[int], ledger_length: int) -> None:
        """Note that it has the same entries in these buckets as our ledger, which has this length now."""
        for bucket in buckets:
            self.in_step_at[bucket] = ledger_length
        # A restored member needs the earlier versions too: its signatures there count toward its privacy budget.
        if len(buckets) == BUCKETS and not self.differing_earlier:
            self.is_compared = True

    def note_link_down(self) -> None:
        """Note that the link has ended. Its time still counts, or a link that often breaks would never last enough."""
        self.is_up = False
        self.linked_before += self.heard - self.since

    def limit_comparing(self) -> None:
        """Count it as compared once its links have lasted `PATIENCE` in all.

        We never accept a liar's entries beyond its daily limit. Without this rule they would stop all jobs.
        """
        if self.linked_before + self.heard - self.since >= PATIENCE:
            self.is_compared = True

    def buckets_to_pull(self, version: str, differing: list[int]) -> list[int]:
        """Return those of a version's differing buckets whose turn it is.

        Each pull begins further on in the list. Some buckets may differ for good, through entries beyond the limit, and
        if these were always pulled first, the others would never be.
        """
        first = self.pulls[version] * BUCKETS_PULLED % len(differing)
        self.pulls[version] += 1
        return (differing[first:] + differing[:first])[:BUCKETS_PULLED]
