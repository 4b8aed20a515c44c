"""Keeps a job that the network has split from going on in both parts, which would give it two results.

A sum begins only in a part with more than (n + c) / 2 of the job's n members, of which c may collude. Two such parts
share an honest member. Where a sum does not have all members, the other groups' members count if they are linked.
"""

from collections.abc import Collection
from dataclasses import dataclass, field


@dataclass
class Quorum:
    """One peer's count of a job's members, by their places. `Quorum()` is always met.

    Attributes:
        members: how many have signed the job.
        colluders: how many of them may collude.
        linked: the members that have a link with this peer, and this peer.
        gone: the members that were removed or excluded, or have ended without a result.
        is_rejoining: whether a split has just ended, and further links are awaited.
    """

    members: int = 0
    colluders: int = 0
    linked: set[int] = field(default_factory=set)
    gone: set[int] = field(default_factory=set)
    is_rejoining: bool = False

    @property
    def needed(self) -> int:
        """The fewest members of a part that goes on."""
        return (self.members - len(self.gone) + self.colluders) // 2 + 1 if self.members else 0

    def is_met(self, present: Collection[int], group: Collection[int]) -> bool:
        """Return whether these members of a group are enough, with the linked members of other groups."""
        if not self.members:
            return True
        # A liar could end its part to lower the quorum, and then help to fill it. So those that are gone never count.
        return len(self.linked.difference(group).union(present) - self.gone) >= self.needed

    @property
    def has_enough_links(self) -> bool:
        """Whether the linked members are a quorum."""
        return self.is_met((), ())

    @property
    def is_cut_off(self) -> bool:
        """Whether this peer waits for links, and neither proposes a sum nor skips one."""
        return self.is_rejoining or not self.has_enough_links

    @property
    def unlinked(self) -> list[int]:
        """The members that have no link, and may come back."""
        return sorted(set(range(self.members)) - self.linked - self.gone)
