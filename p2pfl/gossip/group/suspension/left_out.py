"""Whom a peer leaves out of sums without a proof: for a while, and without an accusation."""

from p2pfl.core.machine import Effect, Emit, Vector
from p2pfl.gossip.group import events
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.suspension.common_cause import CommonCause
from p2pfl.gossip.group.suspension.standstill import Standstill
from p2pfl.gossip.group.suspension.unready import Unready
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.context import Suspended
from p2pfl.gossip.round.pauses import Pauses
from p2pfl.gossip.round.rules import Terms
from p2pfl.gossip.round.session import Session


class LeftOut:
    """The pauses after lost chunks (`Pauses`), spoiled sums (`CommonCause`) and failed rounds (`Standstill`).

    And those after failed attempts to enroll (`Unready`).
    """

    def __init__(self, plan: GroupPlan) -> None:
        self._plan, self._lost, self._spoiled, self._standstill = plan, Pauses(), CommonCause(), Standstill()
        self._has_failed, self.unready = False, Unready()
        self._far = b""
        """The digest of the last average, if it was far and members may stop; else empty."""

    def suspended(self, terms: Terms, resting: frozenset[int]) -> Suspended:
        """Return whom a new session leaves out. Members pause in this order, as far as the sum can spare them."""
        paused = tuple(dict.fromkeys((*self._lost.paused, *self._spoiled.paused(terms))))
        return Suspended(resting, self._standstill.aside(terms), self.unready.left_out(terms), self._has_failed, paused)

    def note(self, session: Session, *, far: Vector | None) -> list[Effect]:
        """Count a session that has ended, given its average if that was far away; return notes on pauses that begin."""
        plan, terms, notes = self._plan, session.terms, list[Effect]()
        self._has_failed = not session.is_released
        was_tried = terms.may_begin([who for who in terms.group if session.took_part(who)])
        causes, averaged = session.causes_of_loss(), session.enrolled if session.is_released else ()
        # `AnonymitySets` can forbid to pause a liar whose far averages keep the bases apart, so such rounds count as
        # failed. But if enough members have adopted the last one as it was, this peer's limit is merely narrower than
        # theirs.
        is_lost = far is not None and terms.may_stop and not (self._far and session.is_base_of_enough(self._far))
        self._far = digest(far) if far is not None and terms.may_stop else b""
        averaged, has_cause = () if is_lost else averaged, is_lost or bool(causes)
        if kept := self._standstill.note(terms, averaged, was_tried=was_tried, has_cause=has_cause):
            notes.append(Emit(events.stands_aside(terms.round, plan.names[kept[0]], kept[1])))
        for (who, is_star), rounds in self.unready.note(session):
            notes.append(Emit(events.unready(terms.round, plan.names[who], rounds, is_star=is_star)))
        if session.survivors is None:
            causes = self._lost.turn_after_split(causes) - {plan.me}
        if session.acknowledged_for and session.survivors is None:
            self._lost.end()
            self._spoiled.note_void(terms)
        if pause := self._lost.note(session.acknowledged_for, causes):
            notes.append(Emit(events.paused(terms.round, plan.names[pause[0]], pause[1])))
        if not plan.guards.pauses or terms.center not in (None, plan.me) or session.survivors is None:
            return notes
        # Without a check, an aggregator that is not in the sum could have led it away.
        is_spoiled = (far is not None and bool(session.audit) and not plan.has_median) or session.has_wrong_products
        if found := self._spoiled.note(terms, session.survivors, is_spoiled=is_spoiled):
            notes.append(Emit(events.common_cause(terms.round, [plan.names[who] for who in found[0]], found[1])))
        return notes
