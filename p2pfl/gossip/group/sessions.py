"""Opens each round's session without excluded and suspended members, and remembers what it shows of the others."""

from dataclasses import replace

from p2pfl.core.ids import Seconds
from p2pfl.core.machine import (
    Effect,
    Emit,
    Vector,
)
from p2pfl.gossip.group import events
from p2pfl.gossip.group.plan import GraphEnd
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.group.suspension import Suspensions
from p2pfl.gossip.round.blame.accusations import convict
from p2pfl.gossip.round.blame.elimination import Elimination
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.gossip.round.suspended import NOBODY


class Sessions:
    """The sessions of one peer, one after the other.

    Args:
        weight: this peer's weight in a sum, in units of 1 / WEIGHT_ONE.

    Attributes:
        session_type: the class of the sessions. Simulations replace it by one that lies.
        elimination: finds a member that lies about the length of its update.
    """

    def __init__(self, state: GroupState, weight: int) -> None:
        self._state = state
        self.weight = weight
        self._suspensions = Suspensions(state.plan)
        self.session_type: type[AggregationRound] = AggregationRound
        self.elimination = Elimination()
        self._has_joined = False
        self._reported_idle: set[int] = set()

    @property
    def unready(self) -> frozenset[int]:
        """The members that have repeatedly kept sessions from beginning."""
        return self._suspensions.unready.members

    def open(self, now: Seconds) -> AggregationRound:
        """Return a new session for the round that this peer is in."""
        state = self._state
        plan = state.plan
        masks = plan.masks_in(state.round, state.masks)
        terms = replace(plan.terms(state.round), quorum=state.quorum)
        # The base is the last average. A round may sum only a part of the vector, and then needs only that part of it.
        base = plan.part(state.round).of(state.carried.base)
        for conviction in state.excluded.convictions:
            self.elimination.exclude(conviction.who)
        suspects_of_norm_check = self.elimination.suspended(state.round)
        if plan.end is GraphEnd.ONE_GROUP and state.round >= plan.first_of_all and not self._has_joined:
            self._forget_stars()
        suspended = self._suspensions.suspended(terms, suspects_of_norm_check)
        if state.lacks_join and state.is_joining and masks is not None:
            terms = replace(terms, logs_reveal=True)
            masks = masks.for_whole_models()
        if state.is_joining:  # Without this sum the job would fail, or settle without masks.
            terms = replace(terms, must_open=True, has_corrections=plan.corrects_drift)
        if plan.ends_stars(state.round) and state.waits is not None:
            terms = replace(terms, training_timeout=state.waits.longest_lag(plan.diameter))
            suspended = NOBODY  # Only a member's neighbors know of its suspension, and all must propose the same.
        session = self.session_type(terms, state.keyring, state.patience, now, masks, self.weight, base, suspended)
        session.offer_halving(state.carried.ranges)
        if terms.reconnect:
            session.wait_for_busy(state.transfers)
        session.heard_at = lambda who: state.presence.heard_in_round_at(who, state.round)
        for conviction in state.excluded.convictions:
            session.convict(conviction)
        return session

    def _forget_stars(self) -> None:
        """Begin each join, and the group after it, with a clean record. Members have seen different stars."""
        state = self._state
        self._suspensions = Suspensions(state.plan)
        for _, member in state.members.items():
            member.note_round(state.round, took_part=True)
        self._has_joined = not state.lacks_join

    def note(self, session: AggregationRound, far_average: Vector | None, *, has_sat_out: bool) -> list[Effect]:
        """Learn from a session that has ended.

        Args:
            session: the session.
            far_average: its average if that is so far away that a member may have sent a false update; else None.
            has_sat_out: whether this peer took no part, because too few of its neighbors on a fixed graph were there.
        """
        effects = self._suspensions.note(session, far=far_average) + self._note_lengths(session)
        self._note_attendance(session, has_sat_out=has_sat_out)
        self._state.learn_from(session)
        return effects + self._report_idle(session)

    def _report_idle(self, session: AggregationRound) -> list[Effect]:
        """Name each idle member once, when it first keeps updates out of a sum."""
        cover = session.cover
        if not (session.is_closed or cover.exposed) or cover.idle <= self._reported_idle:
            return []
        self._reported_idle |= cover.idle
        return [Emit(events.too_few_trained(self._state.plan, session.terms, cover.idle))]

    def _note_lengths(self, session: AggregationRound) -> list[Effect]:
        """Record the result of the norm check, in which members prove that their updates are not too long.

        A failed check, a *mismatch*, does not show who lied. Once only one member was in all sessions with a mismatch,
        that member is convicted.
        """
        round = self._state.round
        effects: list[Effect] = [Emit(events.unmeasured(round))] if session.findings.is_unmeasured else []
        # All members must count the same mismatches. If the sum gave an average, the check has passed for some of
        # them, so everybody ignores this round's mismatches.
        mismatches = {} if session.is_released else session.findings.mismatches
        self.elimination.note(round, mismatches)
        has_norm_check = bool(session.terms.max_update)
        if has_norm_check and (proof := self.elimination.proof()):
            conviction = convict((session.terms,), self._state.keyring, None, proof)
            effects += self._state.convict(conviction)
        return effects

    def _note_attendance(self, session: AggregationRound, *, has_sat_out: bool) -> None:
        """Note which members of the group have missed the round, so that later rounds wait less for them."""
        state = self._state
        me = state.plan.me
        # Absent members are not to blame if this peer sat the round out, or if the round was *cut short*: it ended
        # without a sum before this peer itself was ready.
        is_cut_short = session.survivors is None and not session.took_part(me)
        # The latter excuses them only where uploads are forwarded, which is in groups.
        is_absence_excused = has_sat_out or (is_cut_short and session.terms.forwards)
        for who in session.terms.group:
            if who == me:
                continue
            took_part = session.took_part(who)
            if took_part or not is_absence_excused:
                state.members[who].note_round(state.round, took_part)
