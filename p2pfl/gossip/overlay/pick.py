"""The last rounds of settling, in which peers pick one of their nearly equal models, so that all have the same bits."""

import hashlib
from dataclasses import replace

from p2pfl.core.machine import Compute, Vector
from p2pfl.gossip.overlay.average import Average
from p2pfl.gossip.overlay.own_model import OwnModel
from p2pfl.gossip.overlay.state import PeerState
from p2pfl.gossip.vectors import is_sane, squared_distance


def picking(state: PeerState, model: OwnModel, settled: Vector) -> Compute:
    """Return the work that takes the model with the lowest hash, among this peer's and its neighbors', as `Average`.

    `settled` is the model with which this peer found that all are within the tolerance, float32 [parameters].
    """
    plan, round = state.plan, state.round
    own = model.vector
    sent = {peer: each.updates[round].vector for peer, each in state.neighborhood if round in each.updates}

    def work() -> Average:
        distances = {peer: squared_distance(vector, settled) for peer, vector in sent.items() if is_sane(vector)}
        # Poisoning: anybody can search for a low hash, so only models within the tolerance count.
        near = {peer: sent[peer] for peer, distance in distances.items() if distance <= plan.tolerance}
        near[plan.me] = own
        first = min(near, key=lambda peer: hashlib.sha256(near[peer].data).digest())
        return replace(
            model.bounds.adopted(own, {first: near[first]}, {first: 1.0}, round),
            spread=max(distances.values(), default=0.0),
            heard=tuple(distances),
            rejected=tuple(peer for peer in sent if peer not in distances),
        )

    return Compute("average", work, own.nbytes * (1 + len(sent)))
