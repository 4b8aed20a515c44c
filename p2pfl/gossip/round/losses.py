"""Pauses: leave a member out of some sums if chunks get lost because of it, again and again.

A member can be in a sum although an aggregator lacks its upload, or else each aggregator could leave out whom it likes.
If that member then never sends the upload, the chunk is lost. Silence cannot be proven, and a bad link looks the same.
So nobody is accused. Instead, each peer that has seen this twice stops acknowledging the member's uploads for a while.
The member still adopts the averages. Peers need not agree on this: survivors follow from the signed acknowledgements.
"""

from collections.abc import Collection
from dataclasses import dataclass

from p2pfl.core.statements import Challenge, Products, Result, Reveal, Vote
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.holdings import Holdings
from p2pfl.gossip.round.survivors import acknowledged

LENGTHS = 0, 4, 16, 64
"""For how many sums a member pauses after its first loss, its second, and so on. A guess: an accident costs nothing,
and a member that always withholds costs one round in 65 a chunk."""
FORGIVEN = 64
"""After so many sums without a loss or a pause, a member's losses are forgotten."""


def causes_of_loss(context: Context, holdings: Holdings) -> set[int]:
    """Return the members of which one has cost a session a chunk; nobody if two deaths explain the loss."""
    terms = context.terms
    enrolled = holdings.enrolled
    survivors = set(() if holdings.certificate is None else holdings.certificate.survivors)
    lost = [chunk for chunk in holdings.chunks if chunk not in holdings.results]
    if not terms.guards.suspends_for_losses or not lost or not holdings.is_member:
        return set()
    if terms.center is not None:
        return _causes_in_star(context, holdings, survivors - {terms.me}) if terms.center == terms.me else set()
    if len(set(enrolled.members) - context.linked) > 1:
        return set()
    lists = acknowledged(context.statements, enrolled.id)
    found = set[int]()
    if holdings.certificate is None:
        # Votes are split if members differ on an upload: its sender withheld it, or an aggregator denies it.
        voted = [set(each.survivors) for each in context.statements.of(Vote, enrolled.id).values()]
        disputed = {who for each in voted for other in voted for who in each - other if who in enrolled.members}
        pairs = [(who, lacking) for who, held in lists.items() for lacking in disputed - held]
        return {lacking for _, lacking in pairs} | {
            who for who, lacking in pairs if lacking not in holdings.withholders
        }
    summed = {(chunk, each.signer) for chunk, each in context.statements.signed(Result, enrolled.id).items()}
    summed |= {(chunk, each.signer) for chunk, each in holdings.refuted.items()}
    for chunk in lost:
        aggregator, deputy = enrolled.holders(chunk)
        if (chunk, aggregator) not in summed:  # Who signs a sum claims to have all uploads, whatever it acknowledged.
            found |= survivors - lists.get(aggregator, survivors)
        found |= (survivors & {aggregator}) - lists.get(deputy, survivors)
    return found - {terms.me}


def _causes_in_star(context: Context, holdings: Holdings, leaves: set[int]) -> set[int]:
    """Return the leaves that were silent, or may have signed false checksums. The center knows its sum is right."""
    if not context.terms.checks_all:
        return leaves if any(not each.is_unchecked for each in holdings.refuted.values()) else set()
    for kind in (Reveal, Challenge, Products):
        if silent := leaves.difference(context.statements.signed(kind, holdings.enrolled.id)):
            return silent
    return set()  # `p2pfl.gossip.group.suspension` finds whose checksums are wrong.


@dataclass
class _Record:
    losses: int = 0
    left: int = 0
    """How many sums the pause still lasts; below zero, how many there were since."""


class Losses:
    """Whom one peer leaves out, and for how long."""

    def __init__(self) -> None:
        self._records: dict[int, _Record] = {}
        self._splitters: set[int] = set()
        """The members that can have caused all split votes, this peer included."""
        self._splits = 0

    @property
    def suspended(self) -> tuple[int, ...]:
        """The members that pause now, the latest first."""
        return tuple(who for who, record in reversed(self._records.items()) if record.left > 0)

    def end(self) -> None:
        """End all pauses, because a session found no survivors: a member that pauses cannot have caused that."""
        for record in self._records.values():
            record.left = min(record.left, 0)

    def turn_after_split(self, causes: set[int]) -> set[int]:
        """Return which one of these members answers for split votes; nobody if there are none.

        Peers that pause different members find no survivors, which ends all pauses. So all must choose the same one,
        and the choice does not depend on who makes it.
        """
        if not causes:
            return set()
        left = self._splitters & causes or causes
        self._splitters, self._splits = left, self._splits + 1 if left == self._splitters else 0
        return {sorted(left)[self._splits % len(left)]}

    def note(self, members: Collection[int], causes: Collection[int]) -> tuple[int, int] | None:
        """Count a sum. If several members can have caused a loss, they take turns, until the losses end.

        Args:
            members: of the session, if this peer has acknowledged uploads in it.
            causes: what `causes_of_loss` returned.

        Returns:
            The member whose pause begins, and for how many sums; None if none does.
        """
        for member in self._records.keys() & members:
            self._records[member].left -= 1
        self._records = {who: record for who, record in self._records.items() if record.left > -FORGIVEN}
        if not causes:
            return None
        who = min(sorted(causes), key=lambda each: self._records.get(each, _Record()).losses)
        losses = self._records.pop(who, _Record()).losses
        sums = LENGTHS[min(losses, len(LENGTHS) - 1)]
        self._records[who] = _Record(losses + 1, sums)
        return (who, sums) if sums else None
