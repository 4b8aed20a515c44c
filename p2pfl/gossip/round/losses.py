"""Suspends a member from some sums if parts of the average get lost because of it, again and again.

A sum of the members' vectors (a *session*) goes like this:

1. Each member cuts its vector into *chunks*, and uploads each to that chunk's *aggregator*, or later to its *deputy*.
2. Each aggregator *acknowledges*, with its signature, whose uploads it has received.
3. From the acknowledgements, the members vote on the *survivors*: those whose vectors are in the sum. Enough equal
   votes make a *certificate*.
4. Each aggregator sums the survivors' uploads, and signs that *result*.

A member can be a survivor although one aggregator lacks its upload, or else each aggregator could leave out whom it
likes. If the member then never sends that upload, the chunk is *lost*. All chunks are lost if the votes are *split*, so
that there is no certificate.

After each round, `group/suspension.py` asks `causes_of_loss` who may be responsible, and hands the answer to `Losses`.
Silence cannot be proven, and a bad link looks the same, so nobody is accused. Instead, each peer that has blamed a
member twice *suspends* it: it stops acknowledging that member's uploads for a while. The member still gets the
averages.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.core.statements import Challenge, Products, Result, Reveal, Vote
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.holdings import Holdings
from p2pfl.gossip.round.survivors import acknowledged

LENGTHS = 0, 4, 16, 64
"""For how many sums a member is suspended after its first loss, its second, and so on. A guess. A single accident has
no consequence, and a member that always withholds its upload can spoil only one round in 65."""
FORGIVEN = 64
"""After so many sums without a loss or a suspension, a member's losses are forgotten."""


def causes_of_loss(context: Context, holdings: Holdings) -> set[int]:
    """Return the members that may have caused the loss of a chunk in a session; none if nothing was lost.

    Args:
        context: the round's terms, the signed statements, and this peer's links.
        holdings: the uploads and results that this peer has got in the session.
    """
    terms = context.terms
    lost = [chunk for chunk in holdings.chunks if chunk not in holdings.results]
    if not terms.guards.suspends_for_losses or not lost or not holdings.is_member:
        return set()
    survivors = set(holdings.survivors)
    # A group can also be a star, in which one member, the center, sums the whole vectors of the others, its leaves.
    if terms.center == terms.me:
        return _causes_in_star(context, holdings, survivors - {terms.me})
    if terms.center is not None:  # A leaf of a star cannot see what the other leaves do.
        return set()
    unlinked = set(holdings.enrolled.members) - context.linked
    if len(unlinked) > 1:  # Two crashed members explain a loss: they may be a chunk's aggregator and deputy.
        return set()
    if holdings.certificate is None:
        return _causes_of_split_votes(context, holdings)
    return _causes_of_lost_chunks(context, holdings, survivors, lost) - {terms.me}


def _causes_of_split_votes(context: Context, holdings: Holdings) -> set[int]:
    """Return who can have split the votes.

    Votes differ on a member whose upload some aggregator has not acknowledged. Then either that member has withheld the
    upload, or the aggregator denies that it got it.
    """
    enrolled = holdings.enrolled
    voted = [set(vote.survivors) for vote in context.statements.of(Vote, enrolled.id).values()]
    in_some_vote = {who for who in enrolled.members if any(who in survivors for survivors in voted)}
    disputed = in_some_vote - in_some_vote.intersection(*voted)
    causes: set[int] = set()
    for aggregator, received in acknowledged(context.statements, enrolled.id).items():
        for uploader in disputed - received:
            causes.add(uploader)
            if uploader not in holdings.withholders:  # Unless this peer saw it withhold, either of the two may lie.
                causes.add(aggregator)
    return causes


def _causes_of_lost_chunks(context: Context, holdings: Holdings, survivors: set[int], lost: list[int]) -> set[int]:
    """Return the survivors whose uploads the aggregator or the deputy of a lost chunk lacked."""
    enrolled = holdings.enrolled
    received_by = acknowledged(context.statements, enrolled.id)
    # Chunk and signer of each result that was signed, whether it counts or was refuted.
    summed = {(chunk, each.signer) for chunk, each in context.statements.signed(Result, enrolled.id).items()}
    summed |= {(chunk, each.signer) for chunk, each in holdings.refuted.items()}
    causes: set[int] = set()
    for chunk in lost:
        aggregator, deputy = enrolled.holders(chunk)
        # An aggregator that has signed a result must have had all uploads, whatever it acknowledged.
        if (chunk, aggregator) not in summed and aggregator in received_by:
            causes |= survivors - received_by[aggregator]
        # If the aggregator fails, its own upload would go with it. So it must give that to the deputy in advance.
        if aggregator in survivors and deputy in received_by and aggregator not in received_by[deputy]:
            causes.add(aggregator)
    return causes


def _causes_in_star(context: Context, holdings: Holdings, leaves: set[int]) -> set[int]:
    """Return the leaves that may have spoiled the sum of this peer, their center, which knows that its sum is right."""
    if not context.terms.checks_all:
        # With the older protections, only the leaves' checksums test the sum. If they refuted it, any may be false.
        was_refuted_by_checksums = any(not each.is_unchecked for each in holdings.refuted.values())
        return leaves if was_refuted_by_checksums else set()
    # Each leaf must sign these three statements in this order. Blame the leaves that were the first to fall silent.
    for kind in (Reveal, Challenge, Products):
        signers = context.statements.signed(kind, holdings.enrolled.id)
        if silent := leaves.difference(signers):
            return silent
    return set()  # `p2pfl.gossip.group.suspension` finds whose checksums are wrong.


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
        sums = LENGTHS[min(earlier_losses, len(LENGTHS) - 1)]
        self._records.pop(who, None)  # so that its new record is the last one
        self._records[who] = _Record(earlier_losses + 1, suspended_sums=sums)
        return Suspension(who, sums) if sums else None

    def _losses_of(self, who: int) -> int:
        return self._records[who].losses if who in self._records else 0

    def end(self) -> None:
        """End all suspensions, because a session found no survivors: a suspended member cannot have caused that."""
        for record in self._records.values():
            record.suspended_sums = min(record.suspended_sums, record.sums_since)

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
