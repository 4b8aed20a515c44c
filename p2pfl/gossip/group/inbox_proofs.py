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
    """Handle a proof, which is one of three things.

    1. An accusation that a member has lied.
    2. An announcement of the sender's group's average, if peers take the median or mean of all groups' averages. The
       `fetcher` then downloads that average.
    3. The proof of the last average, or of one that this peer has asked for because it has fallen behind.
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
    is_last_average = state.ending.is_common(proof.round)
    if is_last_average:
        # `holders` records which last average each member has. Record none for now, in case the check is skipped.
        state.ending.holders.note_proof(place, None)
    if not (is_asked or is_last_average) or not state.members.may_send(place, now, PROOF_CHECK_COST):
        return []
    terms = state.plan.all_terms(proof.round)
    masks = state.plan.masks_in(proof.round, state.masks)
    checked_before = state.ending.holders.checked_before(proof)
    released = checked_before or verified_release(terms, state.keyring, proof.statements, masks)
    if is_last_average:
        state.ending.holders.note_proof(place, released)
    if is_asked:
        state.catch_up.on_proven(place, released, state.wanted)
    return []


def _on_accusation(state: GroupState, place: int, proof: Proof, now: Seconds) -> list[Effect]:
    """Check the proof that a member has lied, unless it is known."""
    if state.excluded.knows(proof.statements) or not state.members.may_send(place, now, PROOF_CHECK_COST):
        return []
    terms = state.plan.all_terms(proof.round)
    masks = state.plan.masks_in(proof.round, state.masks)
    conviction = convict(terms, state.keyring, masks, proof.statements)
    if conviction.round != proof.round:  # Others would check it under other terms, and blame who passed it on.
        raise Malformed("sent a proof of another round than it says")
    return state.convict(conviction)
