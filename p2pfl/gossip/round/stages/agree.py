"""The stage of a round in which a group decides, without a coordinator, whose vectors go into the sum.

1. `acknowledge`: each aggregator signs the list of members whose uploads it has.
2. `propose`: a leader proposes the members that are on all lists. It may disregard up to a quarter of the lists. All
   members are leaders in a fixed order; if one stays silent, the next proposes.
3. `vote`: each member votes once, for a justified proposal: one that follows from the signed lists.

A lying leader may choose the lists so that an honest member is left out. So each peer compares a proposal that lacks
somebody with the `best` survivors, those that it would propose itself.

For two stages after the last awaited acknowledgement, it votes for no worse proposal. By then the next leader has
proposed too. If no leader has made a better proposal, a member proposes out of turn.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import partial

from p2pfl.core.machine import Effect, Persist
from p2pfl.core.statements import Acknowledged, Commitments, Headers, Proposal, Vote
from p2pfl.core.upload_log import Voted
from p2pfl.gossip.round.anonymity_sets import AnonymitySets
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import ReadyCertificate
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.rules import threshold
from p2pfl.gossip.round.steps import Step
from p2pfl.gossip.round.survivors import acknowledged, largest, shared
from p2pfl.gossip.round.traffic import forwarding_seconds

Acknowledgements = Mapping[int, set[int]]
"""For each aggregator that has signed its list, the members whose chunks it has received."""
Survivors = tuple[int, ...]


class Agree:
    """One peer's part in the agreement on the survivors.

    Attributes:
        context: the round's terms, its deadlines, and the signed statements that this peer has received.
        holdings: the chunks that this peer has received. It `is_closed` once this peer has stopped waiting for them.
        enrolled: the members and aggregators of this sum.
        voted: the survivors that this peer votes for; None before. It votes once.
    """

    def __init__(self, context: Context, holdings: ChunkStore, began: ReadyCertificate) -> None:
        self.context = context
        self.holdings = holdings
        self.enrolled = began.enrolled
        self.voted: Survivors | None = None
        self._anonymity_sets = AnonymitySets.of(began.enrolled, context.statements)
        self._compared: set[int] = set()
        """The members to which `compare` has sent this peer's statements already."""

    # Acknowledging the uploads

    def await_needed_uploads(self) -> None:
        """Put off the deadline for uploads while too few for a sum are here. A signed list cannot be taken back."""
        context = self.context
        holdings = self.holdings
        if holdings.certificate is not None or not context.deadlines.is_near(Wait.COLLECT):
            return
        missing = {who for who in self.enrolled.members if not holdings.uploads.has_signed(who)}
        missing.update(who for chunk, who in holdings.wanted() if not holdings.uploads.is_whole(chunk, who))
        uploaders = set(self.enrolled.members) - missing
        if not self._are_enough(uploaders) and self._are_enough(uploaders | context.may_be_pausing(missing)):
            context.deadlines.allow_pause(Wait.COLLECT)

    def _are_enough(self, uploaders: set[int]) -> bool:
        has_center = self.context.terms.center in (None, *uploaders)
        return has_center and len(self._anonymity_sets.hidden(uploaders)) >= self.enrolled.min_survivors

    def acknowledge(self) -> list[Effect]:
        """Close the uploads and acknowledge them, once all chunks have arrived or their deadline has passed."""
        context = self.context
        enrolled = self.enrolled
        if self.holdings.is_closed:
            return []
        has_timed_out = context.deadlines.is_over(Wait.COLLECT) and not self.holdings.forwarding.is_asking
        missing: set[int] = set()
        for chunk, who in self.holdings.wanted():
            if not self.holdings.uploads.is_whole(chunk, who):
                if not has_timed_out:
                    return []
                missing.add(who)
        self.holdings.is_closed = True
        if context.terms.forwards:
            self.holdings.forwarding.withholders |= missing - {context.terms.me}
        self._set_deadlines()
        if context.terms.me not in enrolled.aggregators:
            return []
        uploaders = self._without_suspended(set(enrolled.members) - missing)
        return [
            *self._pass_on_commitments(missing & context.suspects),
            *context.publish(Acknowledged(context.terms.round, enrolled.id, tuple(sorted(uploaders)))),
        ]

    def _without_suspended(self, uploaders: set[int]) -> set[int]:
        """Leave out the members that made earlier sums lose a chunk, as long as enough members remain for a sum."""
        for who in self.context.suspended.for_losses:
            would_survive = self._anonymity_sets.hidden(uploaders - {who})
            if len(would_survive) >= self.enrolled.min_survivors:
                uploaders = uploaders - {who}
        return uploaders

    def _set_deadlines(self) -> None:
        """Set when to propose survivors without further acknowledgements, and until when the vote may last.

        Both deadlines leave even the slowest member time to acknowledge, since its vote may be needed.
        """
        deadlines = self.context.deadlines
        forwards = self.context.terms.forwards
        others_done_in = deadlines.latest(Wait.COLLECT)
        deadlines.set(Wait.PROPOSE_ANYWAY, others_done_in + 2 * deadlines.longest_stage)
        if forwards:
            chunk_bytes = self.enrolled.format.size(chunk=0)
            others_done_in += forwarding_seconds(chunk_bytes)
        deadlines.set(Wait.CERTIFY, others_done_in + _voting_stages(self.enrolled) * deadlines.longest_stage)
        if forwards:
            # Once its request to forward is answered, a member may wait two stages for acknowledgements, and two for a
            # better proposal. Its vote then takes one more to arrive.
            stages_to_last_vote = 2 + 2 + 1
            last_vote_at = self.holdings.forwarding.answered_at + stages_to_last_vote * deadlines.longest_stage
            deadlines.put_off(Wait.CERTIFY, last_vote_at)

    def _pass_on_commitments(self, suspects: Collection[int]) -> list[Effect]:
        """Send all members what suspects have signed about their uploads, so that two versions of it are noticed."""
        context = self.context
        statements = []
        for kind in (Commitments, Headers):
            by_signer = context.statements.signed(kind, self.enrolled.id)
            statements += [by_signer[who] for who in suspects if who in by_signer]
        return context.pass_on(statements, context.terms.group)

    # Proposing and voting

    def propose(self) -> list[Effect]:
        """Propose who survives, when it is this peer's turn."""
        context = self.context
        terms = self.context.terms
        session = self.enrolled.id
        if not self.holdings.is_closed or self.holdings.certificate is not None:
            return []
        has_proposed = terms.me in context.statements.of(Proposal, session)
        lists = acknowledged(context.statements, session)
        if has_proposed or not (self._is_my_turn(lists) or self._must_object(lists)):
            return []
        counted_aggregators, best = self._own_proposal(lists)
        earlier = self._proposal_with_votes(best, lists)
        if earlier is not None:  # Repeating it has the best chance of a certificate.
            return context.publish(earlier)
        if len(best) < self.enrolled.min_survivors:
            return []
        return context.publish(Proposal(terms.round, session, counted_aggregators, best))

    def _proposal_with_votes(self, best: Survivors, lists: Acknowledgements) -> Proposal | None:
        """Return a justified proposal of another leader that members have voted for already; None if there is none."""
        statements = self.context.statements
        session = self.enrolled.id
        votes = Counter(vote.survivors for vote in statements.of(Vote, session).values())
        for proposal in statements.of(Proposal, session).values():
            # Liars vote for their own proposals, so a worse one needs more votes than there can be liars.
            is_worse = self._is_worse(proposal.survivors, best, lists)
            least_votes = self.context.terms.colluders + 1 if is_worse else 1
            if votes[proposal.survivors] >= least_votes and self._is_justified(proposal):
                return proposal
        return None

    def _is_my_turn(self, lists: Acknowledgements) -> bool:
        """Return whether this peer has enough acknowledgements, and the leaders before it have had their time.

        Its clock runs only while no acknowledgement is still to be expected. Otherwise a fast peer would leave out
        members that are merely slower, and a peer that was cut off would take the others for dead.
        """
        context = self.context
        deadlines = context.deadlines
        members = self.enrolled.members
        aggregators = self.enrolled.aggregators
        leaders = sorted(members, key=lambda who: context.rank(self.enrolled.id, who))
        leaders_before = leaders.index(context.terms.me)
        are_enough = len(lists) >= threshold(len(aggregators))
        is_ready = are_enough and not self._awaits_acknowledgement(lists)
        # Each leader before this peer gets a stage. If anybody is missing, all wait one more, in case it still comes.
        is_nobody_missing = len(lists) == len(aggregators) and all(map(context.is_here, members))
        stages = leaders_before if is_nobody_missing else leaders_before + 1
        has_waited = deadlines.lasts(Wait.PROPOSE, holds=is_ready, seconds=stages * deadlines.step_timeout)
        return has_waited or (are_enough and deadlines.is_due(Wait.PROPOSE_ANYWAY))

    def _must_object(self, lists: Acknowledgements) -> bool:
        """Return whether this peer must propose out of turn, since otherwise it would vote for an unfair proposal.

        That happens if a liar leads, and the next leader is late because it has measured longer stages.
        """
        is_about_to_vote = self.voted is None and self.context.deadlines.is_due(Wait.LARGER)  # see `_has_wait_ended`
        if not is_about_to_vote:
            return False
        _, best = self._own_proposal(lists)
        return self._is_unfair(_preferred(self._justified(), best), best)

    def _awaits_acknowledgement(self, lists: Acknowledgements) -> bool:
        """Return whether an aggregator that is here has not acknowledged yet."""
        return any(self.context.is_here(who) for who in self.enrolled.aggregators if who not in lists)

    def vote(self) -> list[Effect]:
        """Choose the justified proposal with the most survivors, and store that vote. `sign_vote` then sends it."""
        context = self.context
        terms = self.context.terms
        session = self.enrolled.id
        # Two votes of one member could certify two sums, whose difference is somebody's update.
        if self.voted is not None or not self.holdings.is_closed or context.deadlines.is_due(Wait.CERTIFY):
            return []
        justified = self._justified()
        if not justified:
            return []
        lists = acknowledged(context.statements, session)
        _, best = self._own_proposal(lists)
        choice = _preferred(justified, best)
        if self._awaits_better(choice, best, lists):
            return []
        self.voted = choice
        return [Persist(context.key(Step.VOTED), Voted(terms.round, session, choice))]

    def _awaits_better(self, choice: Survivors, best: Survivors, lists: Acknowledgements) -> bool:
        """Return whether to put off the vote for `choice`, because it lacks somebody and a better proposal may come."""
        is_list_missing = self._awaits_acknowledgement(lists)
        has_all_members = len(choice) >= len(self.enrolled.members)
        if self._has_wait_ended(is_list_missing=is_list_missing) or has_all_members:
            return False
        would_propose_others = choice != best and len(choice) <= len(best)
        return is_list_missing or would_propose_others

    def _has_wait_ended(self, *, is_list_missing: bool) -> bool:
        """Run the clock of the wait for a better proposal. It lasts two stages, in which the next leader proposes."""
        deadlines = self.context.deadlines
        # The next leader itself waits for missing lists, until `PROPOSE_ANYWAY`, and a liar can keep a list missing.
        # The two stages therefore begin only when that leader is free to propose.
        is_leader_free = not is_list_missing or deadlines.is_due(Wait.PROPOSE_ANYWAY)
        return deadlines.lasts(Wait.LARGER, holds=is_leader_free, seconds=2 * deadlines.step_timeout)

    def sign_vote(self) -> list[Effect]:
        """Sign the vote, now that it is on the disk."""
        if self.voted is None:
            return []
        return self.context.publish(Vote(self.context.terms.round, self.enrolled.id, self.voted))

    def compare(self) -> list[Effect]:
        """Send this peer's statements to members that voted differently. A liar may have sent them other versions."""
        context = self.context
        session = self.enrolled.id
        if self.voted is None:
            return []
        votes = context.statements.of(Vote, session).items()
        others = {who for who, vote in votes if vote.survivors != self.voted} - self._compared
        self._compared |= others
        return context.show((Acknowledged, Proposal, Vote), session, others)

    def are_votes_missing(self) -> bool:
        """Return whether too few members for a certificate are left, and have been for as long as a vote takes."""
        context = self.context
        members = self.enrolled.members
        # Those who have voted, and those whose votes can still reach this peer.
        may_vote = context.reached
        if context.terms.reconnect:
            if context.terms.center == context.terms.me:  # Nobody passes a dead leaf's vote on to its center.
                may_vote = context.linked
            # A member that has restarted is linked, but in the next round.
            may_vote = frozenset(who for who in may_vote if who == context.terms.me or not context.is_ahead(who))
        voters = may_vote.union(context.statements.signed(Vote, self.enrolled.id))
        are_few = self.holdings.is_closed and len(voters.intersection(members)) < threshold(len(members))
        seconds = _voting_stages(self.enrolled) * context.deadlines.step_timeout
        if are_few and len(context.may_be_pausing(members)) >= threshold(len(members)):
            context.deadlines.allow_pause(Wait.VOTERS)
        is_in_vain = are_few and not context.deadlines.is_anybody_busy()
        return context.deadlines.lasts(Wait.VOTERS, holds=is_in_vain, seconds=seconds)

    # Judging proposals

    def _own_proposal(self, lists: Acknowledgements) -> tuple[tuple[int, ...], Survivors]:
        """Return this peer's own proposal: the aggregators whose lists it would count, and the `best` survivors."""
        here = frozenset(filter(self.context.is_here, self.enrolled.members))
        # Ties between lists are broken by a random order of the members that all share. It is drawn with a fixed label,
        # and not with the session's id, which the last member to enroll can choose.
        tie_break_key = partial(self.context.rank, b"acknowledged")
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

    def _is_justified(self, proposal: Proposal) -> bool:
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

    def _justified(self) -> list[Survivors]:
        """Return the survivors of the proposals that this peer could vote for, those of the first leader first."""
        return [
            proposal.survivors
            for _, proposal in self.context.by_rank(Proposal, self.enrolled.id)
            if len(proposal.survivors) >= self.enrolled.min_survivors and self._is_justified(proposal)
        ]

    def _is_unfair(self, survivors: Survivors, best: Survivors) -> bool:
        """Return whether survivors exclude a member needlessly: it is here, and `best` has it and is no smaller."""
        omits_member_that_is_here = any(self.context.is_here(who) for who in best if who not in survivors)
        return self.context.terms.forwards and omits_member_that_is_here and len(survivors) <= len(best)

    def _is_worse(self, proposed: Survivors, best: Survivors, lists: Acknowledgements) -> bool:
        """Return whether proposed survivors are worse than the best ones that this peer finds."""
        if len(proposed) < len(best):
            return True
        # A tie is broken by a common random order, so that voting first gains a liar nothing. `best` follows that
        # order, and is the same at all peers once they have all acknowledgements.
        is_tie_break_common = len(lists) == len(self.enrolled.aggregators)
        if is_tie_break_common and len(proposed) == len(best) and proposed != best:
            return True
        return self._is_unfair(proposed, best)


def _voting_stages(enrolled: Enrolled) -> int:
    """Return how many stages a vote may take: one for each of up to four leaders, and three more."""
    return min(len(enrolled.members), 4) + 3


def _preferred(justified: Sequence[Survivors], best: Survivors) -> Survivors:
    """Return the largest proposed set of survivors. `best` wins a tie, and is returned if none was proposed."""
    return max(justified, key=lambda survivors: (len(survivors), survivors == best), default=best)
