"""Checks the *proofs* that other members send, and passes them on. `inbox.py` calls `on_proof`.

A proof is a list of signed statements. It shows that a member has lied, or that a group has *released* an average,
which means that its members have agreed on it. The *last average* is the one that all members adopt after training.

Signatures are dear to check. So each member has a rate limit, its *budget*: `Members.may_send` charges it, or says that
it is used up. The sender is named by its `place` in the roster.
"""

from p2pfl.core.errors import Malformed
from p2pfl.core.ids import Seconds
from p2pfl.core.machine import Effect
from p2pfl.core.wire import Proof
from p2pfl.gossip.group.members import MESSAGE_BURST
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.round.blame.accusations import convict, is_accusation
from p2pfl.gossip.round.release_proof import verified_release

PROOF_CHECK_COST = MESSAGE_BURST / 8
"""What a proof costs of its sender's budget: each of its signatures is checked."""


def on_proof(state: GroupState, place: int, proof: Proof, now: Seconds) -> list[Effect]:
    """Take a proof. It is one of three things, which are tried in this order.

    It accuses a member of a lie; or it announces a group's average for the median or mean; or it proves an average
    that this peer has asked for to catch up, or the last average.
    """
    # An empty proof says that the member has no average to announce.
    if (state.plan.has_median or state.plan.combines) and not proof.statements:
        state.median.fetcher.on_proof(place, proof)
        return []
    if state.plan.guards.proves_lies and is_accusation(proof.statements):
        return _on_accusation(state, place, proof, now)
    was_announcement = state.median.fetcher.on_proof(place, proof)
    if was_announcement:
        return []
    return _on_proof_of_average(state, place, proof, now)


def _on_proof_of_average(state: GroupState, place: int, proof: Proof, now: Seconds) -> list[Effect]:
    """Check a proof if this peer has asked for it to catch up, or if it is of the last average, common to all."""
    is_asked = state.catch_up.is_asked(place)
    is_common = state.ending.is_common(proof.round)
    if is_common:
        # The member counts as having proved nothing, unless its proof is checked below, and is right.
        state.ending.holders.note_proof(place, None)
    # Flooding with proofs, each of which has many signatures to check.
    if not (is_asked or is_common) or not state.members.may_send(place, now, PROOF_CHECK_COST):
        return []
    terms = state.plan.all_terms(proof.round)
    masks = state.plan.masks_in(proof.round, state.masks)
    checked_before = state.ending.holders.checked_before(proof)
    released = checked_before or verified_release(terms, state.keyring, proof.statements, masks)
    if is_common:
        state.ending.holders.note_proof(place, released)
    if is_asked:
        state.catch_up.on_proven(place, released, state.wanted)
    return []


def _on_accusation(state: GroupState, place: int, proof: Proof, now: Seconds) -> list[Effect]:
    """Check the proof that a member has lied, unless it is known."""
    # Flooding with accusations, which are expensive to check.
    if state.excluded.knows(proof.statements) or not state.members.may_send(place, now, PROOF_CHECK_COST):
        return []
    terms = state.plan.all_terms(proof.round)
    masks = state.plan.masks_in(proof.round, state.masks)
    conviction = convict(terms, state.keyring, masks, proof.statements)
    if conviction.round != proof.round:  # Others would check it under other terms, and blame who passed it on.
        raise Malformed("sent a proof of another round than it says")
    return state.convict(conviction)
