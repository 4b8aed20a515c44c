"""Suspends a member from some sums if parts of the average get lost because of it, again and again.

Silence cannot be proven, and a bad link looks the same, so nobody is accused. Instead, a peer that has blamed a member
twice does not acknowledge its uploads for a while, which keeps them out of the sum.

After split votes, only those members take turns that can have caused all splits so far. An aggregator is not among them
for lacking an upload that the others did not get either.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

SUSPENDED_SUMS = 0, 4, 16, 64
"""For how many sums a member is suspended after its first loss, its second, and so on. A guess. A single accident has
no consequence, and a member that always withholds its upload can spoil only one round in 65."""
FORGIVEN = 64
"""After so many sums without a loss or a suspension, a member's losses are forgotten."""


class Suspension(NamedTuple):
    """A suspension that begins now: of the member `who`, for so many `sums`."""

    who: int
    sums: int


@dataclass
class _Record:
    """How many losses a member has caused, for how many sums the last one suspends it, and how many were made since."""

    losses: int = 0
    suspended_sums: int = 0
    sums_since: int = 0

    @property
    def is_suspended(self) -> bool:
        return self.sums_since < self.suspended_sums

    @property
    def is_forgiven(self) -> bool:
        return self.sums_since >= self.suspended_sums + FORGIVEN


class Losses:
    """Whom one peer suspends because of lost chunks, and for how long."""

    def __init__(self) -> None:
        self._records: dict[int, _Record] = {}
        """By member, in the order of their last losses."""
        self._split_suspects: set[int] = set()
        """The members that were suspects in each of the recent split votes. This peer may be among them."""
        self._turn = 0
        """Which of these suspects is blamed, as an index into their sorted list that wraps around."""

    @property
    def suspended(self) -> tuple[int, ...]:
        """The members that are suspended now, the latest first."""
        return tuple(who for who, record in reversed(self._records.items()) if record.is_suspended)

    def note(self, members: Collection[int], causes: Collection[int]) -> Suspension | None:
        """Count a sum, and blame one member if a chunk was lost. Return the suspension that follows, if any.

        Args:
            members: those of the session; none if this peer has not got as far as to acknowledge uploads.
            causes: what `causes_of_loss` returned. The one with the fewest losses so far is blamed, so that several
                suspects are suspended in turn, until the losses end.
        """
        for member in self._records.keys() & members:
            self._records[member].sums_since += 1
        self._records = {who: record for who, record in self._records.items() if not record.is_forgiven}
        if not causes:
            return None
        who = min(sorted(causes), key=self._losses_of)
        earlier_losses = self._losses_of(who)
        sums = SUSPENDED_SUMS[min(earlier_losses, len(SUSPENDED_SUMS) - 1)]
        self._records.pop(who, None)  # so that its new record is the last one
        self._records[who] = _Record(earlier_losses + 1, suspended_sums=sums)
        return Suspension(who, sums) if sums else None

    def _losses_of(self, who: int) -> int:
        return self._records[who].losses if who in self._records else 0

    def end(self) -> None:
        """End all suspensions, because a session found no survivors: a suspended member cannot have caused that."""
        for record in self._records.values():
            if record.is_suspended:  # Shorten the suspension to the sums that the member has missed already.
                record.suspended_sums = record.sums_since

    def turn_after_split(self, causes: set[int]) -> set[int]:
        """Narrow the `causes` of a split vote down to one member to blame; to none if there are none.

        If peers suspended different members, their next vote would fail, too. So all peers must blame the same one, and
        follow the same rule: keep those that were also suspects in the earlier split votes, and try them in turn.
        """
        if not causes:
            return set()
        repeated_suspects = self._split_suspects & causes
        suspects = repeated_suspects or causes
        if suspects == self._split_suspects:
            self._turn += 1  # Blaming the last one has not helped, so try the next.
        else:
            self._turn = 0
        self._split_suspects = suspects
        return {sorted(suspects)[self._turn % len(suspects)]}
