"""Judges proposals for the *survivors*, the members whose vectors go into a sum. `agree.py` asks this; nothing is sent.

Each *aggregator*, a member that sums one chunk of all vectors, signs the list of the members whose chunks it has. A
leader counts at least three quarters of these lists (`threshold`), and proposes the members that are on all of them.
Such a proposal is *justified*. But a lying leader may choose the lists so that an honest member is left out. So each
peer compares proposals with the `best` survivors, those that it would propose itself (`survivors.py` finds them).

A member *is here* if it has just given a sign of life. With `terms.forwards`, members fetch missing uploads for each
other, so a member that is here need not be left out.
"""

from collections.abc import Mapping, Sequence
from functools import partial

from p2pfl.core.statements import Proposal
from p2pfl.gossip.round.anonymity_sets import AnonymitySets
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.rules import threshold
from p2pfl.gossip.round.survivors import acknowledged, largest, shared

Acknowledgements = Mapping[int, set[int]]
"""For each aggregator that has signed its list, the members whose chunks it has received."""
Survivors = tuple[int, ...]


class Proposals:
    """What one peer makes of the proposals for one sum.

    Args:
        holdings: the session's uploads, and who is known to withhold them.
        anonymity_sets: among which other members each one's update would be hidden in the sum.
    """

    def __init__(self, holdings: ChunkStore, anonymity_sets: AnonymitySets) -> None:
        self.context = holdings.context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self._anonymity_sets = anonymity_sets

    def own(self, lists: Acknowledgements) -> tuple[tuple[int, ...], Survivors]:
        """Return this peer's own proposal: the aggregators whose lists it would count, and the `best` survivors."""
        here = frozenset(filter(self.context.is_here, self.enrolled.members))
        # Ties between lists are broken by a random order of the members that all share. It is drawn with a fixed label,
        # and not with the session's id, which the last member to enroll can choose.
        draws_lots = self.context.terms.guards.draws_lots
        tie_break_key = partial(self.context.rank, b"acknowledged") if draws_lots else None
        members = self.enrolled.members
        aggregators = self.enrolled.aggregators
        return largest(
            lists,
            members,
            aggregators,
            here,
            self._anonymity_sets,
            lot=tie_break_key,
            withholders=self.holdings.forwarding.withholders,
        )

    def is_justified(self, proposal: Proposal) -> bool:
        """Return whether a proposal follows from the acknowledgements that it names, and these are enough."""
        members = self.enrolled.members
        aggregators = self.enrolled.aggregators
        lists = acknowledged(self.context.statements, self.enrolled.id)
        counted = proposal.live  # the aggregators whose lists the leader has counted
        # With only a few lists of its own choice, a leader could decide whose updates are summed.
        if not set(counted) <= set(lists) & set(aggregators) or len(counted) < threshold(len(aggregators)):
            return False
        counted_lists = {who: lists[who] for who in counted}
        return proposal.survivors == shared(counted_lists, members, aggregators, self._anonymity_sets)

    def justified(self) -> list[Survivors]:
        """Return the survivors of the proposals that this peer could vote for, those of the first leader first."""
        return [
            proposal.survivors
            for _, proposal in self.context.by_rank(Proposal, self.enrolled.id)
            if len(proposal.survivors) >= self.enrolled.min_survivors and self.is_justified(proposal)
        ]

    def is_unfair(self, survivors: Survivors, best: Survivors) -> bool:
        """Return whether survivors exclude a member needlessly: it is here, and `best` has it and is no smaller."""
        omits_member_that_is_here = any(self.context.is_here(who) for who in best if who not in survivors)
        return self.context.terms.forwards and omits_member_that_is_here and len(survivors) <= len(best)

    def is_worse(self, proposed: Survivors, best: Survivors, lists: Acknowledgements) -> bool:
        """Return whether proposed survivors are worse than the best ones that this peer finds."""
        if len(proposed) < len(best):
            return True
        # A tie is broken by a common random order, so that voting first gains a liar nothing. `best` follows that
        # order, and is the same at all peers once they have all acknowledgements.
        is_tie_break_common = self.context.terms.guards.draws_lots and len(lists) == len(self.enrolled.aggregators)
        if is_tie_break_common and len(proposed) == len(best) and proposed != best:
            return True
        return self.is_unfair(proposed, best)


def preferred(justified: Sequence[Survivors], best: Survivors) -> Survivors:
    """Return the largest proposed set of survivors. `best` wins a tie, and is returned if none was proposed."""
    return max(justified, key=lambda survivors: (len(survivors), survivors == best), default=best)
