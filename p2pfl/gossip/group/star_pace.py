"""Keeps a peer in step with its neighbors on an overlay. It can be in no star in a round, so sums alone do not.

A star is *complete* if its center and enough leaves are present. Before a peer gives up an incomplete one, it waits
while neighbors are in earlier rounds, and then for one more timeout. After a round, it waits until its neighbors have
entered that round, or until a deadline. Without an overlay nothing waits here. Under `deadlines.training`,
`patient_pace.py` replaces these deadlines.

* Without `deadlines.training`, a peer trains in all rounds, and each wait lasts at most `deadlines.round`. A neighbor
  that stands still is then awaited when it is 2 rounds behind, then 4, 8 and so on.
* A center passes its round at once if too many leaves are past it. Peers also remember a neighbor that did not get
  ready in two attempts of one round. While it is left out, they do not wait for it to enter rounds, and pass a star at
  once that has no sum without it.
* A center can make any leaf look silent to the others. So a leaf counts attempts only against its center. If that was
  ready, and the star never began, the leaf passes only this star for a while.
"""

from collections.abc import Iterable
from typing import NamedTuple

from p2pfl.core.ids import Round, Seconds
from p2pfl.core.trace import Waiting
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.presence import GroupStatus, Presence
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.session import AggregationRound


class _TimedOutWait(NamedTuple):
    """A wait for a neighbor to enter `round` that reached its deadline, with the neighbor in `neighbor_round`."""

    round: Round
    neighbor_round: Round


class StarPace:
    """Decides when a peer gives up its star, and when it may enter the next round.

    The peer is woken at the two deadlines. After each round, `rounds.py` sets `enter_at` and `unready`, and it clears
    `skip_at` for the next one.

    Attributes:
        skip_at: when this peer gives up its incomplete star. None while it does not wait for one.
        enter_at: when this peer stops waiting for neighbors that are in earlier rounds. Both waits above use it.
        unready: neighbors that have repeatedly kept stars from beginning (`Unready`). This peer does not wait for
            them, or it could never make up for the delay that they cause.
    """

    def __init__(self, plan: GroupPlan, members: Members, presence: Presence) -> None:
        self._plan = plan
        self._members = members
        self._presence = presence
        self.skip_at: float | None = None
        self.enter_at = 0.0
        self.unready: frozenset[int] = frozenset()
        self._last_incomplete_round: Round | None = None
        """The last round in which this peer began to wait for an incomplete star."""
        self._timed_out_waits: dict[int, _TimedOutWait] = {}
        """For each neighbor, the last wait for it that timed out."""

    def deadlines(self) -> Iterable[float]:
        """Return further times at which the peer must be woken."""
        return ()

    def expected(self, session: AggregationRound, status: GroupStatus, now: Seconds) -> frozenset[int]:  # noqa: ARG002
        """Return the members that a session waits for. Call this before `sits_out`."""
        return status.expected

    def training_left(self, session: AggregationRound, since: float, now: Seconds) -> float:
        """Return the seconds that a session still waits for local steps, if this peer adverted at `since`."""
        return since + session.terms.training_timeout - now

    def sits_out(self, session: AggregationRound, round: Round, now: Seconds, step_timeout: float) -> bool:
        """Return whether this peer should give up the round's sum, and update `skip_at`.

        Args:
            session: this peer's part in the round's sum. Its `terms` say who is in the star.
            round: the round.
            now: the time.
            step_timeout: the timeout of one stage of the sum's protocol, in seconds.
        """
        terms = session.terms
        has_joined_sum = session.is_member or session.spent  # `spent`: its update may have been sent
        is_over = session.outcome is not None
        if not self._plan.has_stars(round) or has_joined_sum or is_over:
            return False
        if terms.center is None:  # This peer is in no star.
            return True
        # Waiting cannot help if the star depends on one of the `unready`, or its leaves are past this round.
        if session.needs_unready or self._have_too_many_leaves_left(terms):
            self.skip_at = now
            return True
        if self._is_complete(session):
            self.skip_at = None
            return False
        return self._wait_for_star(round, now, step_timeout)

    def _is_complete(self, session: AggregationRound) -> bool:
        return self._presence.are_enough_for_sum(session.terms, session.terms.round)

    def _wait_for_star(self, round: Round, now: Seconds, step_timeout: float) -> bool:
        """Begin or continue the wait for an incomplete star; return whether it is over."""
        is_new_wait = self._last_incomplete_round != round
        if is_new_wait:
            self._last_incomplete_round = round
            self.enter_at = now + self._plan.deadlines.round
        # First, wait for neighbors that are in earlier rounds, since they may complete the star.
        if self._waits_for_neighbors(round, now):
            self.skip_at = self.enter_at
            return False
        return self._is_last_timeout_over(round, now, step_timeout)

    def _is_last_timeout_over(self, round: Round, now: Seconds, step_timeout: float) -> bool:
        """Give an incomplete star one more timeout. Later calls never put that deadline off."""
        self.skip_at = now + step_timeout if self.skip_at is None else min(self.skip_at, now + step_timeout)
        return now >= self.skip_at and self._has_company(round, now)

    def _has_company(self, round: Round, now: Seconds) -> bool:
        """Return whether enough neighbors have reached a round. A peer without a sum must not run on alone."""
        return self._presence.are_enough_here(round) and self.wait_for_quorum(round, now) is None

    def wait_for_quorum(self, round: Round, now: Seconds) -> Waiting | None:  # noqa: ARG002
        """Return whom this peer must reach before it may pass a round without a sum; None for nobody."""
        return None

    def _have_too_many_leaves_left(self, terms: RoundConfig) -> bool:
        """Return whether this peer is a center, and so many of its leaves are in later rounds that no sum can begin."""
        if terms.center != terms.me:
            return False
        remaining = [who for who in terms.group if who == terms.me or self._members[who].claim <= terms.round]
        return len(remaining) < len(terms.group) and not terms.may_begin(remaining)

    def has_sat_out(self, session: AggregationRound) -> bool:
        """Return whether a session has ended without this peer because its star was incomplete."""
        return self.skip_at is not None and not session.is_member

    def may_enter_next(self, round: Round, now: Seconds, *, had_sum: bool) -> bool:
        """Return whether the next round may begin: once all neighbors that are awaited have entered `round`.

        So no peer runs ahead of its neighbors. Neighbors that have not come after `deadlines.round` count as late.

        Args:
            round: the round that is over for this peer.
            now: the time.
            had_sum: whether its star produced an average. If not, enough neighbors must have reached this round.
        """
        if not self._plan.has_stars(round):
            return True
        others_round = self._members.front(self._plan.colluders)  # reported by more members than may lie
        is_far_behind = others_round >= round + 2
        if is_far_behind:
            return True
        return not self._waits_for_neighbors(round, now) and (had_sum or self._has_company(round, now))

    def waiting(self, round: Round, now: Seconds) -> Waiting:  # noqa: ARG002
        """Return the event that tells the operator which neighbors have not reached `round` yet."""
        plan = self._plan
        missing = tuple(plan.names[who] for who in plan.adjacent if not self._has_reached(who, round))
        return Waiting(round, missing, plan.min_survivors, plan.deadlines.absent or 0.0)

    def _has_reached(self, place: int, round: Round) -> bool:
        """Return whether a member is connected, and has reported this round or a later one."""
        return self._members.claiming((place,), round) > 0

    def _waits_for_neighbors(self, round: Round, now: Seconds) -> bool:
        """Return whether this peer still waits for neighbors to enter a round; at `enter_at`, note them as late."""
        present = self._members.present(self._plan.adjacent) - self.unready
        awaited = [who for who in present if self._is_awaited(who, round)]
        if now < self.enter_at:
            return bool(awaited)
        for who in awaited:
            # It may be honest, and delayed by a liar in another star. So it is marked as late, but not given up.
            self._members[who].in_step = False
            self._timed_out_waits[who] = _TimedOutWait(round, self._members[who].claim)
        return False

    def _is_awaited(self, place: int, round: Round) -> bool:
        """Return whether this peer should wait for a connected neighbor to enter `round`.

        A late neighbor catches up only while this peer waits. But one that is stuck must not cost a deadline in every
        round. So if it has not moved since the last wait, it is awaited only when it is 2, 4, 8, ... rounds behind.
        """
        claim = self._members[place].claim
        if claim >= round:  # It has arrived.
            return False
        last_wait = self._timed_out_waits.get(place)
        if last_wait is None:
            return True
        if last_wait.round == round:  # It has had its time in this round.
            return False
        has_moved_on = claim != last_wait.neighbor_round
        is_power_of_two = (round - claim).bit_count() == 1
        return has_moved_on or is_power_of_two
