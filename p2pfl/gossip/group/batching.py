"""Saves processor time by letting a peer advance its round once for several inputs, and not after each.

To *advance* is to look for all steps of the round that have become possible, which is expensive. A *session* is the sum
of one round. A *payload* is a chunk of a vector: it is offered, received, and then hashed in the background.
"""

from p2pfl.core.machine import AcceptBulk, BulkOffered, BulkReceived, Compute, Computed, Effect, Input, Received
from p2pfl.core.wire import Ping
from p2pfl.gossip.group.state import GroupState


class Batching:
    """Decides after each input whether the advance may wait for a later input.

    It may wait after:

    1. a ping from another group, which changes nothing for this peer's sum;
    2. an input without effects, if the next input is queued already;
    3. a step of a payload on its way to being hashed, since another input will report the hash.

    Case 2 only postpones an advance that is needed. While one is postponed, cases 1 and 3 do not apply.
    """

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._owes_advance = False
        """Whether an advance is postponed by case 2."""

    def may_wait(self, input: Input, effects: list[Effect]) -> bool:
        """Return whether the advance may be skipped after this input, which had these effects."""
        waits = self._may_wait(input, effects)
        if not waits:  # The caller advances now.
            self._owes_advance = False
        return waits

    def _may_wait(self, input: Input, effects: list[Effect]) -> bool:
        session = self._state.session
        combines_groups = self._state.plan.combines
        if combines_groups and not self._owes_advance and self._is_ping_of_other_group(input):  # case 1
            return True
        # A peer that is not a member of a session must advance to find one, or it would drop that session's results.
        if session is None or not session.is_member:
            return False
        if not effects:  # Case 2. `has_more` says that the next input is queued already.
            self._owes_advance = True
            return isinstance(input, (Received, Computed)) and input.has_more
        # Case 3: the input's last effect starts the payload's next step, which is to receive it or to compute on it.
        is_of_payload = isinstance(input, (BulkOffered, BulkReceived, Computed))
        starts_next_step = isinstance(effects[-1], (AcceptBulk, Compute))
        return is_of_payload and starts_next_step and not self._owes_advance and session.outcome is None

    def _is_ping_of_other_group(self, input: Input) -> bool:
        """Return whether the input is a ping from another group, at most one round ahead, during a training's sum."""
        state = self._state
        session = self._state.session
        if not isinstance(input, Received) or not isinstance(input.message, Ping) or session is None:
            return False
        is_summing = session.outcome is None and state.round < state.plan.rounds
        is_of_other_group = state.places.get(input.peer) not in session.terms.group
        return is_summing and is_of_other_group and input.message.round <= state.round + 1
