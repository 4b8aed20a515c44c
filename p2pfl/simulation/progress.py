"""Checks after a simulated run that no round was lost without a cause. A protocol that does nothing is safe, too."""

import math
from collections import defaultdict

from p2pfl.core.trace import TOO_FEW_TRAINED, PeerFinished, RoundEnded
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.simulation.faults import Idle
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.invariants.no_round_lost import verify_sums
from p2pfl.simulation.simnet import Network


def verify_progress(network: Network, plan: GroupPlan, *, has_rate_0: bool = False) -> None:
    """Check that each group or star has its sum in the training rounds that no fault has touched.

    These are the rounds that all have ended before the first fault. With `deadlines.reconnect` and no liar, they are
    also those that all have begun after the last fault. Without faults, all members must end as done.

    Args:
        network: after its run. Its schedule must have all faults, so it has no director.
        plan: that of any member.
        has_rate_0: whether all members are idle in some rounds, except one that has kept an update after a fault.

    Raises:
        InvariantViolated: such a round was lost.
    """
    schedule = network.faults
    outcomes: dict[tuple[int, int], str] = {}
    ended_at: defaultdict[int, dict[int, float]] = defaultdict(dict)  # by round and place
    closed: set[int] = set()  # the rounds in which a sum lacked members that had trained
    may_be_idle = has_rate_0 or any(isinstance(each, Idle) for each in schedule.faults)
    for peer in network.peers:
        ending = "unfinished"
        for at, event in peer.events:
            if isinstance(event, RoundEnded):
                outcomes.setdefault((event.round, peer.place), event.outcome)
                ended_at[event.round].setdefault(peer.place, at)
                if event.reason == TOO_FEW_TRAINED and may_be_idle:
                    closed.add(event.round)
            elif isinstance(event, PeerFinished):
                ending = event.outcome
        if ending != "done" and not schedule.faults:
            raise InvariantViolated(f"{peer.name} ends as {ending} without a fault")
    first_fault = min((fault.at for fault in schedule.faults), default=math.inf)
    recovers = bool(plan.deadlines.reconnect) and not schedule.liars
    places = range(len(network.peers))
    for round in range(plan.rounds):
        is_before = all(ended_at[round].get(place, math.inf) <= first_fault for place in places)
        is_after = all(ended_at[round - 1].get(place, -math.inf) > schedule.healed_at for place in places)
        if is_before or (recovers and is_after and round not in closed):
            verify_sums(plan, round, outcomes, "without a fault")
