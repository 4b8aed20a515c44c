"""Suspends members that seem to disturb a group's sums, where nothing can be proved against them.

A suspended member adds nothing to a sum, still adopts its average, and returns by itself. `sessions.py` asks
`suspended` before each round, and calls `note` after it. There are four rules, each in a file of its own. This file
tells each rule what it needs to know about a round, and turns its decisions into events for the trace:

    standstill.py          rounds fail, and nobody knows why
    unready.py             the member has kept sessions from beginning
    round/blame/losses.py  chunks, the pieces in which vectors are summed, were lost because of the member
    common_cause.py        the member was in all sums that were *spoiled*: by a far average, or by false checksums

A *session* is the sum of one round. Its members vote on its *survivors*, those whose vectors are in the sum. It is
*released* if it gave a whole average. An average is *far* if it is much further from this peer's model than honest
updates can explain (`gossip/norm_bound.py`). Members are named by their place in the roster.
"""

from p2pfl.core.machine import Effect, Emit, Vector
from p2pfl.gossip.group import events
from p2pfl.gossip.group.common_cause import CommonCause
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.standstill import Standstill
from p2pfl.gossip.group.unready import Unready
from p2pfl.gossip.round.blame.losses import Losses
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.gossip.round.suspended import Suspended


class Suspensions:
    """The four rules for suspending members, as one peer applies them."""

    def __init__(self, plan: GroupPlan) -> None:
        self._plan = plan
        self._losses = Losses()
        self._common_cause = CommonCause()
        self._standstill = Standstill()
        self._has_last_round_failed = False
        """Whether the last round gave this peer no whole average."""
        self.unready = Unready()
        self._previous_far_digest: bytes | None = None
        """The digest of the previous round's average, if it was far in a training that may stop early; else None."""

    def suspended(self, terms: RoundConfig, for_mismatch: frozenset[int]) -> Suspended:
        """Return whom a new session leaves out.

        Args:
            terms: the session's round, group and rules.
            for_mismatch: the members that a fifth rule suspends, the check of the updates' norms. They are passed on.
        """
        # The session treats the members of `Losses` and `CommonCause` alike. It leaves out as many as the sum can
        # spare, from the first on. So remove duplicates, and keep the order.
        for_losses = tuple(dict.fromkeys((*self._losses.suspended, *self._common_cause.suspended(terms))))
        return Suspended(
            for_mismatch=for_mismatch,
            for_standstill=self._standstill.suspended(terms),
            unready=self.unready.left_out(terms),
            follows_failure=self._has_last_round_failed,
            for_losses=for_losses,
        )

    def note(self, session: AggregationRound, *, far: Vector | None) -> list[Effect]:
        """Tell all rules about a session that has ended; return the events that report new suspensions.

        Args:
            session: the session.
            far: its average if that was far; else None.
        """
        is_far = far is not None
        self._has_last_round_failed = not session.is_released
        suspects = session.findings.causes_of_loss()  # the members that may have caused the loss of a chunk
        effects = [
            *self._note_standstill(session, is_far=is_far, has_suspects=bool(suspects)),
            *self._note_unready(session),
            *self._note_losses(session, suspects),
            *self._note_spoiled(session, is_far=is_far),
        ]
        self._previous_far_digest = digest(far) if far is not None and session.terms.may_stop else None
        return effects

    def _note_standstill(self, session: AggregationRound, *, is_far: bool, has_suspects: bool) -> list[Effect]:
        """Tell `Standstill` whether the round has failed, and whether another rule has an explanation for that."""
        terms = session.terms
        participants = [who for who in terms.group if session.took_part(who)]
        was_tried = terms.may_begin(participants)  # Enough members were there for a sum.
        is_far_failure = is_far and self._does_far_average_count_as_failure(session)
        has_succeeded = session.is_released and not is_far_failure
        averaged = session.enrolled if has_succeeded else ()  # the members of a successful sum
        has_cause = has_suspects or is_far_failure
        suspension = self._standstill.note(terms, averaged, was_tried=was_tried, has_cause=has_cause)
        if suspension is None:
            return []
        who, rounds = suspension
        return [Emit(events.suspended_for_standstill(terms.round, self._plan.names[who], rounds))]

    def _does_far_average_count_as_failure(self, session: AggregationRound) -> bool:
        """Return whether a round whose average was far counts towards a standstill, like a round without an average.

        Ordinarily it does not, because `CommonCause` finds the liar. But if training may stop early, a sum must keep
        enough members with the same model, so that their updates hide each other. That can forbid the suspension that
        `CommonCause` asks for, and then only `Standstill` helps.
        """
        if not session.terms.may_stop:
            return False
        if self._previous_far_digest is None:  # The previous round had no far average.
            return True
        # If enough members began this round from the previous far average, it was not far for them. Then this peer's
        # bound is merely narrower than theirs, and nothing has failed.
        return not session.is_base_of_enough(self._previous_far_digest)

    def _note_unready(self, session: AggregationRound) -> list[Effect]:
        return [
            Emit(events.unready(session.terms.round, self._plan.names[cause.who], rounds, is_star=cause.is_star))
            for cause, rounds in self.unready.note(session)
        ]

    def _note_losses(self, session: AggregationRound, suspects: set[int]) -> list[Effect]:
        """Let `Losses` blame one of the suspects, if there are any."""
        # A session counts as a sum of its members only if it got as far as this peer's acknowledgement of the uploads.
        members = session.findings.acknowledged_for
        counts_as_sum = bool(members)
        has_vote_failed = session.survivors is None
        if has_vote_failed:
            # All peers must blame the same member, or their next vote would fail as well. So only one suspect is kept,
            # whom all choose by the same rule.
            suspects = self._losses.turn_after_split(suspects) - {self._plan.me}
        if has_vote_failed and counts_as_sum:
            self._lift_suspensions(session.terms)
        suspension = self._losses.note(members, suspects)
        if suspension is None:
            return []
        who, sums = suspension
        return [Emit(events.suspended_for_losses(session.terms.round, self._plan.names[who], sums))]

    def _lift_suspensions(self, terms: RoundConfig) -> None:
        """Let the members in again that `Losses` and `CommonCause` suspend: a sum has failed even without them."""
        self._losses.end()
        self._common_cause.note_void(terms)

    def _note_spoiled(self, session: AggregationRound, *, is_far: bool) -> list[Effect]:
        """Tell `CommonCause` who was in a sum, and whether one of these members has spoiled it."""
        plan = self._plan
        # A group may be a star, whose center sums for the other members, its leaves. Only the center judges such a sum.
        is_leaf = session.terms.center not in (None, plan.me)
        if not plan.guards.suspends_for_losses or is_leaf or session.survivors is None:
            return []
        # A far average points to a survivor's update only if the sum was checked. Otherwise a member that summed a
        # chunk could have falsified it. And the median of several groups' averages is not this group's sum at all.
        was_sum_checked = bool(session.findings.audit)
        has_false_update = is_far and was_sum_checked and not plan.has_median
        is_spoiled = has_false_update or session.findings.has_wrong_checksums
        suspension = self._common_cause.note(session.terms, session.survivors, is_spoiled=is_spoiled)
        if suspension is None:
            return []
        members, sums = suspension
        return [Emit(events.common_cause(session.terms.round, [plan.names[who] for who in members], sums))]
