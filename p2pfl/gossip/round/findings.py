"""Tells what a round has found out about its members: who led the vote, and who may have lied or spoiled the sum.

A member can be a survivor although one aggregator lacks its upload, or else each aggregator could leave out whom it
likes. If it never sends that upload, the chunk is lost. All chunks are lost if the votes are split. Silence cannot be
proven, so the possible causes of a loss may include honest members.
"""

from collections.abc import Mapping

from p2pfl.core.statements import (
    Acknowledged,
    Challenge,
    Mismatch,
    Products,
    Proposal,
    Result,
    Reveal,
    Statement,
    Vote,
)
from p2pfl.gossip.round.check_verdicts import CheckResult, Refuted
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.session_stages import SessionStages
from p2pfl.gossip.round.survivors import acknowledged


class Findings:
    """What one round shows about the members of its session.

    Args:
        context: has the terms and the signed statements.
        stages: the state of the session's stages, such as the check; None if no session came about.
        session: that session's id.
        members: its members.
        survivors: None until the members have voted on them.
        is_released: whether the whole average is here.
    """

    def __init__(
        self,
        context: Context,
        stages: SessionStages | None,
        session: bytes,
        members: tuple[int, ...],
        survivors: tuple[int, ...] | None,
        *,
        is_released: bool,
    ) -> None:
        self._context = context
        self._stages = stages
        self._session = session
        self._members = members
        self._survivors = survivors
        self._is_released = is_released

    def leader(self) -> int | None:
        """Return who proposed the survivors."""
        proposals = self._context.by_rank(Proposal, self._session)
        return next((who for who, proposal in proposals if proposal.survivors == self._survivors), None)

    @property
    def acknowledged_for(self) -> tuple[int, ...]:
        """The session's members; empty if it failed before this peer had acknowledged the uploads that it received."""
        acknowledgements = self._context.statements.of(Acknowledged, self._session)
        return self._members if self._context.terms.me in acknowledgements else ()

    def causes_of_loss(self) -> set[int]:
        """Return the members that may be to blame if a chunk of the sum was lost; empty if none was."""
        return set() if self._stages is None else _causes_of_loss(self._context, self._stages.holdings)

    # The check of the results

    @property
    def audit(self) -> str:
        """How the check of the results ended, in words for the log; empty if there was none."""
        if self._stages is None or not self._context.is_checked or self._survivors is None:
            return ""
        return self._stages.summation.check.summary

    @property
    def refutations(self) -> tuple[tuple[int, Refuted, CheckResult | None], ...]:
        """Each chunk whose result was refuted, that result, and how the chunk's check ended (None if it has not)."""
        return () if self._stages is None else self._stages.summation.check.refutations

    @property
    def has_wrong_checksums(self) -> bool:
        """Whether an unidentified survivor has signed false checksums, so that a correct result was refuted."""
        terms = self._context.terms
        if not terms.checks_all:
            return False
        is_liar_known = any(who in self._context.convictions for who in self._survivors or ())
        if is_liar_known:
            return False
        has_own_sum_failed = terms.center == terms.me and not self._is_released
        if has_own_sum_failed:  # This peer knows that its sum is right, so a refutation comes from wrong checksums.
            return bool(self.refutations) and not self.causes_of_loss()
        return any(_was_wrongly_refuted(refuted, verdict) for _, refuted, verdict in self.refutations)

    # The norm check, in which members prove that their updates are not too long

    @property
    def is_unmeasured(self) -> bool:
        """Whether the session sums without the norm check, although the charter asks for it.

        Read it before the round frees its memory, which drops the stages that it looks at.
        """
        if self._stages is None or self._stages.summation.reduce is None:  # Summing has not begun.
            return False
        has_norm_check = self._stages.summation.lengths is not None
        return bool(self._context.terms.max_update) and not has_norm_check

    @property
    def mismatches(self) -> Mapping[int, Statement]:
        """By signer, the statements that the norm check has failed. They do not say whose update was too long."""
        return self._context.statements.signed(Mismatch, self._session)


def _was_wrongly_refuted(refuted: Refuted, verdict: CheckResult | None) -> bool:
    """Return whether checksums have refuted a result that other members then confirmed."""
    # A result can also be refuted because it could not be checked, or because a rival result was signed.
    was_refuted_by_checksums = not refuted.is_unchecked and refuted.rival is None
    was_confirmed_by_others = verdict in (CheckResult.AGREED, CheckResult.SETTLED)
    return was_refuted_by_checksums and was_confirmed_by_others


def _causes_of_loss(context: Context, holdings: ChunkStore) -> set[int]:
    """Return the members that may have caused the loss of a chunk in a session; none if nothing was lost.

    Args:
        context: the round's terms, the signed statements, and this peer's links.
        holdings: the uploads and results that this peer has got in the session.
    """
    terms = context.terms
    lost = [chunk for chunk in holdings.chunks if chunk not in holdings.results.decoded]
    if not lost or not holdings.is_member:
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


def _causes_of_split_votes(context: Context, holdings: ChunkStore) -> set[int]:
    """Return who can have split the votes.

    Votes differ on a member whose upload some aggregator has not acknowledged. Then either that member has withheld the
    upload, or the aggregator denies that it got it.
    """
    enrolled = holdings.enrolled
    voted = [set(vote.survivors) for vote in context.statements.of(Vote, enrolled.id).values()]
    in_some_vote = {who for who in enrolled.members if any(who in survivors for survivors in voted)}
    in_every_vote = in_some_vote.intersection(*voted)
    disputed = in_some_vote - in_every_vote
    causes: set[int] = set()
    for aggregator, received in acknowledged(context.statements, enrolled.id).items():
        for uploader in disputed - received:
            causes.add(uploader)
            # Unless this peer saw the uploader withhold it, either of the two may lie.
            if uploader not in holdings.forwarding.withholders:
                causes.add(aggregator)
    return causes


def _causes_of_lost_chunks(context: Context, holdings: ChunkStore, survivors: set[int], lost: list[int]) -> set[int]:
    """Return the survivors whose uploads the aggregator or the deputy of a lost chunk lacked."""
    enrolled = holdings.enrolled
    received_by = acknowledged(context.statements, enrolled.id)
    # Chunk and signer of each result that was signed, whether it counts or was refuted.
    summed = {(chunk, each.signer) for chunk, each in context.statements.signed(Result, enrolled.id).items()}
    summed |= {(chunk, each.signer) for chunk, each in holdings.results.refuted.items()}
    causes: set[int] = set()
    for chunk in lost:
        aggregator, deputy = enrolled.holders(chunk)
        # An aggregator that has signed a result must have had all uploads, whatever it acknowledged.
        if (chunk, aggregator) not in summed and aggregator in received_by:
            causes |= survivors - received_by[aggregator]
        # The deputy can replace a failed aggregator only with the aggregator's own upload, which is due in advance.
        if aggregator in survivors and deputy in received_by and aggregator not in received_by[deputy]:
            causes.add(aggregator)
    return causes


def _causes_in_star(context: Context, holdings: ChunkStore, leaves: set[int]) -> set[int]:
    """Return the leaves that may have spoiled the sum of this peer, their center, which knows that its sum is right."""
    if not context.terms.checks_all:
        # Without `checks_all`, only the leaves' checksums test the sum. If they refuted it, any may be false.
        was_refuted_by_checksums = any(not each.is_unchecked for each in holdings.results.refuted.values())
        return leaves if was_refuted_by_checksums else set()
    # Each leaf must sign these three statements in this order. Blame the leaves that were the first to fall silent.
    for kind in (Reveal, Challenge, Products):
        signers = context.statements.signed(kind, holdings.enrolled.id)
        if silent := leaves.difference(signers):
            return silent
    return set()  # `p2pfl.gossip.group.suspension` finds whose checksums are wrong.
