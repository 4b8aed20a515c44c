"""The last rounds of settling, in which peers pick one of their nearly equal models, so that all have the same bits.

A peer that picks takes the model with the lowest hash, among its own and those of neighbors that pick. A peer that
still averages, as after a restart, takes such a model once it is near, and never offers its own: the members that have
left could no longer take it.

A crash makes paths longer, so peers do not count rounds. Each counts its `same_hops`: 0 if a neighbor has another
model or still averages, and else one more than the lowest count among itself and its neighbors. So all peers that it
hears over that many links have picked its model.

Only models within the tolerance of the one that a peer has settled on are candidates. It leaves at the end of a window.
If that was complete, with no spread and a count of at least the diameter, every member has had its model, and it
reports agreement. Without faults, that takes at most two windows. Otherwise it leaves with a count of n - 1, which
covers all that are still connected, and without the proof.
"""

import hashlib
from dataclasses import dataclass, replace

from p2pfl.core.machine import Compute, Vector
from p2pfl.gossip.overlay.average import Average
from p2pfl.gossip.overlay.own_model import OwnModel
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.overlay.settle import SettlingStatus
from p2pfl.gossip.overlay.state import PeerState
from p2pfl.gossip.vectors import is_sane, squared_distance


@dataclass(frozen=True, slots=True)
class Pick:
    """The state of a peer that picks.

    Attributes:
        settled: the model with which it began to pick, float32 [parameters].
        same_hops: see the module's docstring.
    """

    settled: Vector
    same_hops: int = 0

    def is_common(self, plan: Plan, verdict: SettlingStatus) -> bool:
        """Return whether all peers that this one hears, directly or through others, have picked its model."""
        if verdict.proven and self.same_hops <= plan.diameter:  # Nobody is missing, so a later window can prove it.
            return self.is_proven(plan, verdict)
        return self.is_proven(plan, verdict) or self.same_hops >= len(plan.roster) - 1

    def is_proven(self, plan: Plan, verdict: SettlingStatus) -> bool:
        """Return whether all members have picked this peer's model."""
        return verdict.proven and verdict.bound == 0 and self.same_hops >= plan.diameter


def picking(state: PeerState, model: OwnModel, pick: Pick | None) -> Compute:
    """Return the work of a settling round, whose result is an `Average`. `pick` is None if this peer still averages."""
    plan, round = state.plan, state.round
    own = model.vector
    sent = {peer: each.updates[round] for peer, each in state.neighborhood if round in each.updates}
    counts = {peer: update.same_hops for peer, update in sent.items() if update.same_hops is not None}
    averaging = model.averaging()
    if pick is None and not counts:
        return averaging
    settled = own if pick is None else pick.settled

    def work() -> object:
        heard = {peer: update.vector for peer, update in sent.items() if is_sane(update.vector)}
        picked = {peer: vector for peer, vector in heard.items() if peer in counts}
        # Poisoning: anybody can search for a low hash, so only models within the tolerance count.
        near = {peer: vector for peer, vector in picked.items() if squared_distance(vector, settled) <= plan.tolerance}
        candidates = near if pick is None else {**near, plan.me: own}
        if not candidates:
            return averaging.work()
        first = min(candidates, key=lambda peer: hashlib.sha256(candidates[peer].data).digest())
        distances = {peer: squared_distance(vector, own) for peer, vector in heard.items()}
        same_hops = 0
        # A neighbor that has picked a far model will keep it. That prevents the proof, but is no reason to stay.
        if pick is not None and len(picked) == len(heard) and not any(distances[peer] for peer in near):
            same_hops = 1 + min([pick.same_hops, *(counts[peer] for peer in near)])
        return replace(
            model.bounds.adopted(own, {first: candidates[first]}, {first: 1.0}, round),
            spread=max(distances.values(), default=0.0),
            heard=tuple(heard),
            rejected=tuple(peer for peer in sent if peer not in heard),
            same_hops=same_hops,
        )

    return replace(averaging, work=work)


def pick_after(pick: Pick | None, result: Average) -> Pick | None:
    """Return a peer's state after a round of `picking`."""
    if result.same_hops is None:
        return None
    return Pick(result.vector if pick is None else pick.settled, result.same_hops)
