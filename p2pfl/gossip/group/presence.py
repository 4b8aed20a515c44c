"""Judges whom a round should wait for. This is one peer's view, so it never decides who belongs to a group.

In most rounds of a large federation, members wait only for their own group. Some groups may then be a few rounds ahead
of others, although nothing is wrong.

A peer that gives up a round first allows one stage to learn how the round ended, or four if other members of its group
are still in the round. For other groups the limit is two rounds (six among many members), so that a slower group does
not lose its round to a faster one. Where each cohort is a group of its own, no group waits for another. There a group
keeps its round while three quarters of its members are in it, until the others reach a round with all members. This
does not hold with a median. Afterwards its members catch up, so a cohort that a liar delays has fewer rounds, and takes
over the averages of faster ones. If a run is over before the cohort has enrolled three times, it has only its first and
the last sum. A peer that has uploaded stays until its wait for votes is over. It does not if those that are two rounds
ahead have finished training: they could leave with the last average meanwhile. It leaves a certified sum only then, or
if more members of its group than may collude are three rounds ahead, and only after a stage in which no payload came
in.
"""

import math
from dataclasses import dataclass

from p2pfl.core.ids import Round
from p2pfl.gossip.group.answers import PAST_ROUNDS
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.rules import RoundConfig, threshold

LEAD = 6
"""In a large federation, a group stays in its round until the others are so many rounds ahead. Smaller leads are
normal: with 256 members in groups of 3, it takes 5 rounds until a slow group has delayed all others."""


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """How the members of this peer's group seem at the moment.

    Attributes:
        linked: the members that have a link with this peer, and this peer.
        expected: the members that the round waits for.
        lagging: those of `expected` that are late because their whole previous group is, perhaps as a member died.
        may_skip: whether enough others have reached this round, so that this peer may pass it without a sum.
        is_behind: whether the others have gone on to later rounds. This peer then gives up its round after a wait
            (`rounds.py`), which the last three flags shorten or lengthen.
        is_forgotten: whether the others are too far ahead to answer questions about this round, so waiting is useless.
        is_together: whether the group is still in this round, so that it may finish it and the wait is longer.
        is_overtaken: whether the others are two rounds ahead and past training. They will leave soon, and nobody would
            use a sum of this round.
    """

    linked: frozenset[int]
    expected: frozenset[int]
    lagging: frozenset[int]
    may_skip: bool
    is_behind: bool
    is_forgotten: bool
    is_together: bool
    is_overtaken: bool


class Presence:
    """Says who is here, from what `members` knows of the others."""

    def __init__(self, plan: GroupPlan, members: Members) -> None:
        self._plan = plan
        self._members = members
        self._cached_status: tuple[object, GroupStatus] | None = None
        """The cache key and the result of the last call of `status`."""

    def heard_in_round_at(self, place: int, round: Round) -> float:
        """Return when a member last gave a sign of life; minus infinity if it is in a later round."""
        member = self._members[place]
        if member.claim > round:
            return -math.inf
        # The last sum also waits for a distant member that was never heard.
        return max(member.heard_at, 0.0) if self._plan.ends_stars(round) else member.heard_at

    def status(self, terms: RoundConfig, round: Round) -> tuple[GroupStatus, bool]:
        """Return how the group's members seem, and whether anything changed since the last call.

        `terms` describes this peer's group in the round. Most inputs change nothing, so the last answer is cached.
        """
        key = (self._members.changes, round, terms.group)
        if self._cached_status is not None:
            cached_key, cached_status = self._cached_status
            if cached_key == key:
                return cached_status, False
        status = self._new_status(terms, round)
        self._cached_status = key, status
        return status, True

    def _new_status(self, terms: RoundConfig, round: Round) -> GroupStatus:
        members = self._members
        colluders = self._plan.colluders
        expected = self._expected(terms, round)
        # How many others of the group are in a later round, in this one, and too far ahead to remember this one
        ahead = members.claiming(terms.group, Round(round + 1))
        in_this_round = members.claiming(terms.group, round) - ahead
        far_ahead = members.claiming(terms.group, Round(round + PAST_ROUNDS + 1))
        is_star = terms.center is not None
        spare = self._plan.closing_round - self._plan.rounds  # Those who skip it are not a further round ahead.
        return GroupStatus(
            linked=members.linked_in(terms.group, self._plan.me),
            expected=expected,
            lagging=self._lagging(expected, round),
            may_skip=self.are_enough_here(round),
            is_behind=self._is_behind(terms, round, ahead, in_this_round),
            is_forgotten=far_ahead > colluders,
            is_together=not self._plan.has_stars(round) and in_this_round > 0 and ahead <= colluders,
            is_overtaken=not is_star and members.front(colluders) >= max(round + 2 + spare, self._plan.rounds),
        )

    # Whom a round waits for

    def _expected(self, terms: RoundConfig, round: Round) -> frozenset[int]:
        """Return the other members of the group that the round waits for."""
        is_training = round < self._plan.rounds
        if is_training:
            return self._members.expected(terms.group, round) | self.still_connecting(terms)
        # All are to end with the same average, so the rounds after training also wait for members that are slow.
        return self._members.present(terms.group) | self.still_connecting(terms)

    def still_connecting(self, terms: RoundConfig) -> frozenset[int]:
        """Return the members that round 0 of a large federation waits for, although they have never had a link.

        With many members, it takes long until all have connected. Nobody is waited for if the charter sets a time
        (`plan.gather`) after which training begins without the absent ones.
        """
        begins_without_all = self._plan.gather < math.inf
        if not self._plan.combines or terms.round > 0 or begins_without_all:
            return frozenset()
        others = [who for who in terms.group if who != terms.me]
        return frozenset(who for who in others if self._members[who].heard_at == -math.inf)  # never heard

    def _lagging(self, expected: frozenset[int], round: Round) -> frozenset[int]:
        """Return the expected members that are late because their whole group of the previous round is."""
        members = self._members
        late = {who for who in expected if members[who].claim < round}
        if not self._plan.is_group(round) or not late or round == 0:
            return frozenset()
        lagging: set[int] = set()
        for previous_group in self._plan.groups(Round(round - 1)):
            if late.isdisjoint(previous_group):
                continue
            arrived = members.claiming(previous_group, round)
            if self._plan.me in previous_group:
                arrived += 1
            has_finished = arrived > self._plan.colluders
            if not has_finished:
                lagging |= late.intersection(previous_group)
        return frozenset(lagging)

    # Whether the others have gone on

    def _is_behind(self, terms: RoundConfig, round: Round, ahead: int, in_this_round: int) -> bool:
        """Return whether this peer's group, or the federation as a whole, has gone on to later rounds.

        `ahead` and `in_this_round` count the other members of the group that are in a later round, and in this one.
        """
        if terms.center is not None and terms.center != terms.me:  # A leaf cannot go on without its center.
            has_group_gone_on = self._members.claiming((terms.center,), Round(round + 1)) > 0
        else:
            has_group_gone_on = ahead > self._plan.colluders
        if has_group_gone_on:
            return True

        front = self._members.front(self._plan.colluders)
        has_federation_gone_on = front >= round + 2
        if not has_federation_gone_on or self.is_awaited_in(round):
            return False
        # If groups are fixed, the others never wait for this one, and a liar could make it fall behind in every round.
        # So such a group finishes its round as long as a quorum of its members is still there.
        has_quorum = 1 + in_this_round >= threshold(len(terms.group))  # with this peer
        finishes_by_itself = has_quorum and self._are_groups_fixed(terms.group, front)
        return not finishes_by_itself

    def _are_groups_fixed(self, group: tuple[int, ...], front: Round) -> bool:
        """Return whether groups never exchange members, and take no median of their averages: none needs another.

        Groups never change if each is a single cohort.
        """
        plan = self._plan
        return group in plan.cohorts and not plan.has_median and set(plan.groups(front)) == set(plan.cohorts)

    def is_awaited_in(self, round: Round) -> bool:
        """Return whether this peer should do a round for its group's sake, although others are a few rounds ahead.

        In a large federation, or while a group waits for local steps, some groups get ahead before the delay of a slow
        one reaches them. If the slow group hurried after them, the groups that wait for its members would lose their
        rounds, and then be the slow ones.
        """
        plan = self._plan
        members = self._members
        if plan.awaits_neighbors and not plan.is_group(round):
            return round < plan.rounds and self._does_star_wait(plan.terms(round))
        front = members.front(plan.colluders)
        is_lead_normal = plan.training_timeout(round) > 0 or (plan.combines and front < round + LEAD)
        if not is_lead_normal or front >= plan.rounds:
            return False
        # In some rounds, all members collect the averages of all groups. If the others have passed such a round, they
        # have already given up on this group.
        if any(plan.collects(Round(passed)) for passed in range(round, front)):
            return False
        group = plan.terms(round).group
        not_gone_on = len(members.present(group)) - members.claiming(group, Round(round + 1))
        return 1 + not_gone_on >= threshold(len(group))  # With this peer, they are still a quorum.

    def _does_star_wait(self, terms: RoundConfig) -> bool:
        """Return whether this peer is in a star whose members have not gone on, as far as it sees them."""
        remaining = {who for who in self._members.present(terms.group) if self._members[who].claim <= terms.round}
        return terms.may_begin({terms.me, *remaining}) if terms.center == terms.me else terms.center in remaining

    # Whether enough members are here

    def are_enough_here(self, round: Round) -> bool:
        """Return whether so many others have reached this round that this peer may pass it without a sum."""
        others_in_a_sum = self._plan.min_survivors - 1
        if not self._plan.has_stars(round):
            return self._members.reached(round) >= others_in_a_sum
        # On an overlay, a peer may have fewer neighbors than a sum needs. So half of them are enough.
        neighbors = self._plan.adjacent
        enough = min(others_in_a_sum, (len(neighbors) + 1) // 2)
        # Neighbors that have done this round and then left for good count too, although they have no link.
        last_rounds = {who: self._members[who].left_after for who in neighbors}
        gone = {who for who, last in last_rounds.items() if last is not None and last >= round}
        return len(gone) + self._members.claiming(set(neighbors) - gone, round) >= enough

    def can_still_sum(self, terms: RoundConfig) -> bool:
        """Return whether the group is the only one, and enough of its linked members have not passed the round.

        Skipping would then use up a round for nothing. Even a single member is believed to be ahead for some rounds:
        one that restarts after its upload is, and both sides would wait for each other.
        """
        members = self._members
        remaining = {who for who in members.present(terms.group) if not members[who].has_passed(terms.round)}
        return len(terms.group) == len(terms.roster) and terms.may_begin({terms.me, *remaining})

    def are_enough_for_sum(self, terms: RoundConfig, round: Round) -> bool:
        """Return whether enough members take part for a sum; for a leaf of a star, whether its center does."""
        expected = self._members.expected(terms.group, round)
        if terms.center is None:
            return terms.may_begin({terms.me, *expected})
        if terms.center != terms.me:
            return terms.center in expected
        # A leaf that is past this round does not return to it.
        leaves = [who for who in expected if self._members[who].claim <= round]
        return terms.may_begin({terms.me, *leaves})
