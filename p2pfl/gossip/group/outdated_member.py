"""Keeps a member with an outdated model from undoing the last rounds of training. `syncing.py` uses it.

In a large federation, a *committee* of a few members is drawn for each round after training. The average of their
models becomes everybody's final model. If most of a committee were cut off during training, that would be an old model.

So a committee member that lacks the mean of the last training round, and is thus *outdated*, first tries to fetch it.
If it gets none, it may *abstain*: it stays out of committees for a while, so that better informed members form one.

An example: rounds 0 to 9 have training. A member adopts the average of round 4, and is cut off in round 5. It returns
in round 10, whose committee it is in, and asks for the mean of round 9. If it gets that, it takes part. If not, it
abstains, because it has skipped rounds that are later than its model.
"""

from p2pfl.core.ids import Round, Seconds
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.membership import NO_ROUND

ABSTAINS = 4
"""For how many times `deadlines.round` an outdated member abstains at most. A guess."""


class OutdatedMember:
    """Decides whether this peer fetches the last mean before a committee's round, and whether it abstains."""

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._last_entered = NO_ROUND
        """The latest round that this peer has entered."""
        self._last_skipped = NO_ROUND
        """The latest training round that this peer has skipped."""
        self._asked_in = NO_ROUND
        """The latest committee round at whose start this peer has asked for the last mean."""
        self._abstains_until: float | None = None
        """When this peer stops abstaining; None until it first asks for the last mean."""

    def note_round(self) -> None:
        """Note that this peer enters `state.round`, and whether it has skipped training rounds on the way."""
        state = self._state
        previous_training_round = min(state.round - 1, state.last_training)
        if self._last_entered < previous_training_round:
            self._last_skipped = Round(previous_training_round)
        self._last_entered = state.round

    def must_ask(self) -> bool:
        """Return whether to ask for the last mean before this round begins. That happens at most once in a round."""
        return self._is_outdated_in_committee() and not self.has_asked

    @property
    def has_asked(self) -> bool:
        """Whether this peer has asked for the last mean at the start of its current round."""
        return self._asked_in == self._state.round

    def note_request(self, now: Seconds) -> None:
        """Note that this peer asks for the last mean. The time for abstaining begins with the first request."""
        self._asked_in = self._state.round
        if self._abstains_until is None:
            self._abstains_until = now + ABSTAINS * self._state.plan.deadlines.round

    def abstains(self, now: Seconds) -> bool:
        """Return whether this peer stays out of the round's committee, because others may have a newer model.

        It does so only for a while: if no committee forms without outdated members, nobody has anything newer.
        """
        state = self._state
        plan = state.plan
        if not self._is_outdated_in_committee() or self._abstains_until is None or now >= self._abstains_until:
            return False
        others = len(plan.roster) - 1
        is_cut_off_from_most = state.members.present_count < others / 2
        has_skipped_newer_round = self._last_skipped > state.carried.released  # the round of this peer's model
        # At most `settle_rounds` rounds follow training. In their second half, nobody abstains any more.
        rounds_since_training = state.round - plan.rounds
        has_time = rounds_since_training < plan.settle_rounds / 2
        return has_time and (is_cut_off_from_most or has_skipped_newer_round)

    def _is_outdated_in_committee(self) -> bool:
        """Return whether this peer is in the round's committee, and lacks the mean of the last training round."""
        state = self._state
        plan = state.plan
        lacks_last_mean = state.carried.released < state.last_training
        is_final_model_decided = state.ending.holders.settled is not None  # Enough members have proved to hold it.
        if not lacks_last_mean or is_final_model_decided or not plan.has_committee(state.round):
            return False
        (committee,) = plan.groups(state.round)
        return plan.me in committee
