"""Tells what a round has found out about its members: who led the vote, and who may have lied or spoiled the sum.

The group's machine reads this as `Session.findings` when a round ends, for the log and to decide whom later rounds
leave out. Nothing here moves the round forward.

A *session* is one attempt to sum the members' vectors. The *survivors* are those whose vectors are in the sum. The
signed sum of one chunk is its *result*. Survivors test each result with checksums, and *refute* it if these do not fit.
In a *star*, one member, the center, sums alone. Members are named by their index in the roster.
"""

from collections.abc import Mapping

from p2pfl.core.statements import (
    Acknowledged,
    Mismatch,
    Proposal,
    Statement,
)
from p2pfl.gossip.round.check_verdicts import Refuted, Verdict
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.loss_causes import causes_of_loss
from p2pfl.gossip.round.session_stages import SessionStages


class Findings:
    """What one round shows about the members of its session.

    Args:
        context: has the terms and the signed statements.
        stages: of the session that this peer is in, or follows; None if there is none.
        session: that session's id.
        members: its members.
        survivors: None before they are certain.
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
        """The session's members, if this peer has said whose uploads it holds; else nobody."""
        acknowledgements = self._context.statements.of(Acknowledged, self._session)
        return self._members if self._context.terms.me in acknowledgements else ()

    def causes_of_loss(self) -> set[int]:
        """Return the members of which one has cost the round a chunk, unless a bad link did."""
        return set() if self._stages is None else causes_of_loss(self._context, self._stages.holdings)

    # The check of the results

    @property
    def audit(self) -> str:
        """How the check of the results ended, in words for the log; empty if there was none."""
        if self._stages is None or not self._context.is_checked or self._survivors is None:
            return ""
        return self._stages.summation.check.summary

    @property
    def refutations(self) -> tuple[tuple[int, Refuted, Verdict | None], ...]:
        """Each chunk whose result was refuted, that result, and how the chunk's check ended (None if it has not)."""
        return () if self._stages is None else self._stages.summation.check.refutations

    @property
    def has_wrong_checksums(self) -> bool:
        """Whether a survivor has signed checksums that failed a right sum, and nobody knows which one."""
        terms = self._context.terms
        is_liar_known = not self._context.convictions.keys().isdisjoint(self._survivors or ())
        if not terms.checks_all or is_liar_known:
            return False
        if terms.center == terms.me and not self._is_released:
            # This peer made the sum itself, and knows that it is right. So a refutation comes from wrong checksums.
            return bool(self.refutations) and not self.causes_of_loss()
        for _, refuted, verdict in self.refutations:
            was_refuted_by_checksums = not refuted.is_unchecked and refuted.rival is None
            was_right = verdict in (Verdict.AGREED, Verdict.SETTLED)
            if was_refuted_by_checksums and was_right:
                return True
        return False

    # The norm check, in which members prove that their updates are not too long

    @property
    def is_unmeasured(self) -> bool:
        """Whether the session sums without the norm check that the charter asks for; known until the round retires."""
        if self._stages is None or self._stages.summation.reduce is None:
            return False
        return bool(self._context.terms.max_update) and self._stages.summation.lengths is None

    @property
    def mismatches(self) -> Mapping[int, Statement]:
        """Who has signed that a member lied about the length of its update."""
        return self._context.statements.signed(Mismatch, self._session)
