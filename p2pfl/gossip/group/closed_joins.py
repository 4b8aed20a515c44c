"""Finds out which attempts at a graph's join nobody can ever open, so that a further one is safe.

Two opened joins that differ by one member would show its model. To open one takes the secrets of T - c honest members,
where T is three quarters of a quorum. If all but T - c - 1 members say that they have left it without revealing any,
it is *closed*. docs/design/protocol.md has the argument.
"""

from typing import NamedTuple

from p2pfl.core.ids import Round
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.round.quorum import Quorum
from p2pfl.gossip.round.rules import threshold


def needed_to_close(members: int, colluders: int) -> int:
    """Return how many members must have kept their secrets. Unlike the quorum, it does not fall as members depart."""
    return members + colluders + 1 - threshold(Quorum(members, colluders).needed)


class _Report(NamedTuple):
    """A member in `round` has no joined model, and helps to open no join before the round `first_open`."""

    round: Round
    first_open: Round


class ClosedJoins:
    """One peer's count of the members that lack the join.

    Attributes:
        revealed_in: the last join in which this peer may have revealed a secret.
        stored_round: a round before which this peer enters none, even after a restart.
    """

    def __init__(self, plan: GroupPlan, members: Members) -> None:
        self._members = members
        self._me = plan.me
        self._reports: dict[int, _Report] = {}
        self._closed_before = NO_ROUND
        self.needed = needed_to_close(len(plan.roster), plan.colluders)
        self.revealed_in = NO_ROUND
        self.stored_round = NO_ROUND

    @property
    def first_open(self) -> Round:
        """What this peer reports: the first round whose join it may help to open."""
        if self.revealed_in >= max(0, self._closed_before):
            return min(self.revealed_in, self.stored_round)
        return self.stored_round

    def note(self, place: int, first_open: Round) -> None:
        """Take a member's report."""
        self._reports[place] = _Report(self._members[place].claim, first_open)

    def are_closed_before(self, round: Round) -> bool:
        """Return whether all joins before a round are closed."""
        reported = sorted([self.first_open, *(report.first_open for report in self._reports.values())])
        if len(reported) >= self.needed:
            self._closed_before = max(self._closed_before, reported[-self.needed])
        return self._closed_before >= round

    def lacking(self, round: Round) -> dict[int, Round]:
        """Return the `first_open` of this peer, and of each member that has reached a round without a joined model."""
        current = {who: each for who, each in self._reports.items() if round <= each.round == self._members[who].claim}
        return {self._me: self.first_open} | {who: report.first_open for who, report in current.items()}
