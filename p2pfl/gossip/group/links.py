"""Tracks a peer's links. Each heartbeat pings them with its round, and drops those that have been silent too long."""

from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import DropLink, Effect, Send, SetTimer
from p2pfl.core.wire import Activity, LinkReport, Ping
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.neighbor_waits import NeighborWaits
from p2pfl.gossip.transfers import Transfers

HEARTBEAT = "heartbeat"
"""The key of the timer that calls `Links.on_heartbeat`."""


class Links:
    """One peer's links. It notes their state in `members`."""

    def __init__(self, plan: GroupPlan, members: Members, transfers: Transfers, waits: NeighborWaits | None) -> None:
        self._transfers = transfers
        self._report = LinkReport.IDLE
        """What the last heartbeat said of this peer's transfers."""
        self.defers_in: Round | None = None
        """The round in which pings say that this peer has trained, because its advert may come much later."""
        self._waits = waits
        self._plan = plan
        self._members = members
        self._heartbeat_due = 0.0
        self._cut_off_at: float | None = None
        """When the last of all links fell; None while there is one, and before the first."""

    def link_up(self, place: int, now: Seconds) -> None:
        """Note a new link with a member."""
        member = self._members[place]
        member.linked = True
        member.heard_at = now
        member.left_after = None
        self._cut_off_at = None

    def link_down(self, place: int, now: Seconds) -> None:
        """Note that a link fell."""
        self._members[place].linked = False
        if not self._members.linked():
            self._cut_off_at = now

    @property
    def gone_at(self) -> float | None:
        """When all others count as gone; None while there is a link. That takes a while, as links may come back."""
        seconds = max(self._plan.deadlines.round, self._plan.deadlines.reconnect or 0.0)
        return None if self._cut_off_at is None else self._cut_off_at + seconds

    def ping(self, place: int, round: Round) -> Effect:
        """Tell a member that this peer is there, and in which round."""
        activity = None if self._waits is None or self._plan.is_group(round) else self._waits.activity
        if round == self.defers_in:
            activity = Activity.WAITING
        return Send(self._plan.roster[place], Ping(self._plan.charter, round, activity, self._report))

    def announce(self, round: Round) -> list[Effect]:
        """Tell the linked members that this peer enters a round. Those who are left out learn it from a heartbeat."""
        return [self.ping(place, round) for place in self._members_to_tell(round)]

    def _members_to_tell(self, round: Round) -> list[int]:
        """Return all linked members; in a large federation only those who may be waiting for this peer."""
        plan = self._plan
        previous = Round(max(0, round - 1))
        linked = self._members.linked()
        has_too_many_for_one_sum = plan.combines
        # All wait for all if each member collects every group's average, or if one group, the committee, decides.
        do_all_wait = plan.collects(previous) or plan.collects(round) or plan.has_committee(round)
        if do_all_wait or not has_too_many_for_one_sum:
            return linked
        # A new group waits for its members to finish their previous groups. So each group that includes somebody from
        # this peer's previous group needs to hear that this one is done (`presence.py`).
        previous_group = set(plan.terms(previous).group)
        waiting_groups = [group for group in plan.groups(round) if not previous_group.isdisjoint(group)]
        waiting = {who for group in waiting_groups for who in group}
        return [who for who in linked if who in waiting]

    def set_heartbeat(self, now: Seconds) -> Effect:
        """Set the timer for the next heartbeat."""
        self._heartbeat_due = Seconds(now + self._plan.deadlines.heartbeat)
        return SetTimer(HEARTBEAT, self._heartbeat_due)

    def on_heartbeat(self, round: Round, now: Seconds) -> list[Effect]:
        """Ping all members that have a link, and drop the links that have been silent for too long."""
        # A timer that fires late means that this peer was suspended. What its neighbors sent is still to be read.
        was_suspended = now - self._heartbeat_due > self._plan.deadlines.heartbeat
        effects = [self.set_heartbeat(now)]
        adjacent = () if self._plan.is_group(round) else self._plan.adjacent
        self._report = self._transfers.report(self._plan.roster[who] for who in adjacent)
        for place in self._members.linked():
            member = self._members[place]
            if was_suspended:
                member.heard_at = now
            silent = now - member.heard_at
            if silent > self._plan.deadlines.silence:
                effects.append(DropLink(self._plan.roster[place], f"no sign of life for {silent:.0f} s"))
            else:
                effects.append(self.ping(place, round))
        return effects
