"""Chooses the members that forward a connection to one that cannot be dialed. See docs/design/forwarding.md.

Each member lists those to which it is connected directly. A link counts only if both ends list it, so nobody can
attract connections by inventing a link to an honest member. The first path is a shortest one. If it fails, the ends
cannot tell who is at fault. So nobody is blamed, and the next path shares as few forwarders with it as possible.
"""

import heapq
from collections import Counter
from collections.abc import Iterable

from p2pfl.core.ids import PeerId

Path = tuple[PeerId, ...]
"""The forwarders between two members, in order. It is empty for a direct link."""

MAX_FORWARDERS = 62
"""The longest path: that between the ends of a chain of 64 members."""
REMEMBERED_SECONDS = 3600.0
"""A failure that follows the last one within this time adds to it, so that two bad paths do not take turns. A guess."""


class Paths:
    """One member's view of the network, and its memory of failed paths. The caller verifies who has listed what."""

    def __init__(self, me: PeerId) -> None:
        self._me = me
        self._listed: dict[PeerId, frozenset[PeerId]] = {}
        self._failures: dict[PeerId, Counter[PeerId]] = {}
        """For each target, on how many failed paths each forwarder was."""
        self._failed_at: dict[PeerId, float] = {}
        self._reachable = {me}

    def set_neighbors(self, member: PeerId, neighbors: Iterable[PeerId]) -> None:
        """Replace the list of a member, which may be this one."""
        before = self._linked_to(member)
        self._listed[member] = frozenset(neighbors) - {member}
        after = self._linked_to(member)
        if before <= after and after | {member} <= self._reachable:
            return
        self._reachable = {self._me}
        unvisited = [self._me]
        while unvisited:
            current = unvisited.pop()
            for other in self._listed.get(current, frozenset()) - self._reachable:
                if current in self._listed.get(other, ()):
                    self._reachable.add(other)
                    unvisited.append(other)
        for target in self._failures.keys() - self._reachable:  # Its absence explains the failures.
            del self._failures[target]

    def reaches(self, target: PeerId) -> bool:
        """Return whether a chain of links leads to a member."""
        return target in self._reachable

    def links(self) -> set[tuple[PeerId, PeerId]]:
        """Return the links among the members that can be reached, each with the smaller id first."""
        return {(one, other) for one in self._reachable for other in self._linked_to(one) if one < other}

    def choose(self, target: PeerId) -> Path | None:
        """Return the shortest of the paths that share the least with failed ones; None if there is no path."""
        if not self.reaches(target):
            return None
        for failures in (self._failures.get(target, Counter()), Counter[PeerId]()):
            path = self._cheapest(target, failures)
            if len(path) <= MAX_FORWARDERS:
                return path
        return None

    def failed(self, target: PeerId, path: Path, now: float) -> None:
        """Record that a path was refused, has broken, or has not carried a transfer in time."""
        if not self.reaches(target):
            return
        self.forget(now)
        self._failures.setdefault(target, Counter()).update(path)
        self._failed_at[target] = now

    def forget(self, now: float) -> None:
        """Drop the failures of each target that has had none for `REMEMBERED_SECONDS`."""
        for target in list(self._failures):
            if now - self._failed_at[target] > REMEMBERED_SECONDS:
                del self._failures[target]

    def _linked_to(self, member: PeerId) -> set[PeerId]:
        return {other for other in self._listed.get(member, ()) if member in self._listed.get(other, ())}

    def _cheapest(self, target: PeerId, failures: Counter[PeerId]) -> Path:
        """Run Dijkstra's search for a reachable target. Costs lie on members, so the first path to each is its best."""
        queue: list[tuple[int, int, Path]] = [(0, 0, (self._me,))]
        seen = {self._me}
        while True:
            shared, length, members = heapq.heappop(queue)
            onward = self._linked_to(members[-1]) - seen
            if target in onward:
                return members[1:]
            seen |= onward
            for other in onward:
                heapq.heappush(queue, (shared + failures[other], length + 1, (*members, other)))
