"""Checks what the neighbors on a fixed graph send, and keeps their *updates*: their models for one round.

An update is offered first, by a header. `machine.py` asks `offer_error` whether that breaks the protocol, and then
`answer_offer`. Only if that accepts it, the model follows, and `keep_update` gets it. So a peer holds one update of
each neighbor for its own round and the next `LOOKAHEAD` ones, and allocates no memory for any other.
"""

import numpy as np

from p2pfl.core.errors import (
    Malformed,
    NotAMember,
    RemoteError,
    TooLarge,
    WrongCharter,
)
from p2pfl.core.ids import PeerId
from p2pfl.core.machine import (
    AcceptBulk,
    Block,
    Effect,
    RefuseBulk,
)
from p2pfl.core.wire import Message, Update
from p2pfl.gossip.overlay.neighborhood import NeighborUpdate
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.overlay.settle import Claim
from p2pfl.gossip.overlay.state import LOOKAHEAD, PeerState


def sender_error(state: PeerState, peer: PeerId, message: Message) -> RemoteError | None:
    """Return an error if the sender of a message is no member, or runs under another charter."""
    if peer not in state.neighborhood.members:
        return NotAMember("is not a member", peer)
    if message.charter != state.plan.charter:
        theirs, ours = message.charter.hex()[:12], state.plan.charter.hex()[:12]
        return WrongCharter(f"sent a message under charter {theirs}, ours is {ours}", peer)
    return None


def offer_error(plan: Plan, peer: PeerId, header: Update) -> RemoteError | None:
    """Return an error if an update does not have the model's size, or too small a weight."""
    model_bytes = 4 * plan.parameters  # float32
    if header.length != model_bytes:
        kind = TooLarge if header.length > model_bytes else Malformed
        return kind(f"sent a model of {header.length / 4:g} values, the charter's has {plan.parameters}", peer)
    if header.weight < plan.min_weight:
        return Malformed("sent a weight below the charter's minimum", peer)
    return None


def answer_offer(state: PeerState, peer: PeerId, header: Update, *, is_wait_over: bool) -> Effect:
    """Accept or refuse an update, and note its sender's round.

    `is_wait_over` says whether this peer is already averaging the updates of its round, and takes no further one.
    """
    neighbor = state.neighborhood.members[peer]
    neighbor.claim = max(neighbor.claim, header.round)  # the round that the sender says it is in
    is_neighbor = peer in state.neighborhood.weights
    if not is_neighbor:
        return RefuseBulk("this peer does not average with the sender now")
    neighbor.offered_round = max(neighbor.offered_round, header.round)
    has_just_missed = header.round == state.round and is_wait_over
    if header.round < state.round or has_just_missed:
        neighbor.note_late()
        return RefuseBulk(f"late: it is of round {header.round}, but this peer is in round {state.round}")
    if is_early(state, peer, header):
        return RefuseBulk(f"early: it is of round {header.round}, but this peer is in round {state.round}")
    if header.round in neighbor.updates:
        return RefuseBulk(f"the update of round {header.round} has already arrived")
    return AcceptBulk()


def is_early(state: PeerState, peer: PeerId, header: Update) -> bool:
    """Return whether an update is a neighbor's, and too many rounds ahead to be kept."""
    return header.round > state.round + LOOKAHEAD and peer in state.neighborhood.weights


def keep_update(state: PeerState, peer: PeerId, header: Update, payload: Block) -> bool:
    """Keep an update that has arrived, unless it is no longer needed. Return whether it was kept."""
    neighbor = state.neighborhood.members[peer]
    if header.round < state.round or header.round in neighbor.updates:
        return False
    vector = np.frombuffer(payload, np.dtype("<f4"))
    agreement = Claim(header.spread, header.complete)  # the sender's view of how far apart the models are
    neighbor.updates[header.round] = NeighborUpdate(vector, agreement, header.weight)
    if header.round == state.round:
        neighbor.misses = 0  # It has met this round's deadline.
    neighbor.in_step = True  # Rounds wait for its updates again.
    return True
