"""Keeps a member's table statistics out of several sums with different members (a differencing attack).

They are the same in every round. So they follow from two sums that differ only by this member, or from one sum whose
other terms are known. A liar can bring about either by spoiling the first sum.

A member measures them only while its base is the initial model, bit for bit
(`p2pfl.learning.trainers.sum_encoding`). To stop that, `guard` *marks* the base: it changes one value a little. The
others then see that its base differs, and no longer rely on its statistics to hide their own. If no average with
statistics ever arrives, it trains without scaling.
"""

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import Effect, Emit, Vector
from p2pfl.core.upload_log import Resume
from p2pfl.gossip.group import events
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.round.rules import RoundConfig

MARK = 2.0**-20
"""The change that marks a base: too small to matter to a model, and large enough to change a float32."""


class FirstStatistics:
    """Decides whether a peer may still contribute its statistics. `state` must still hold the initial model.

    Attributes:
        are_computed: whether this peer has measured since it started.
        is_spent: whether any vector has left this peer in this training, so that its statistics may be in a sum.
    """

    def __init__(self, state: GroupState, resume: Resume | None) -> None:
        self._state = state
        self._plan = state.plan
        self.are_computed = False
        self.is_spent = resume is not None and _may_have_uploaded(resume)
        self._initial = state.carried.base if state.masks is not None and state.plan.all_member_rounds else None
        """The initial model; None if the members sum no statistics under masks, so that nothing needs this guard."""

    def are_due(self, base: Vector) -> bool:
        """Return whether this peer measures if it trains from this base."""
        return self._initial is not None and np.array_equal(base, self._initial)

    def guard(self, round: Round) -> list[Effect]:
        """Keep this peer from measuring in a round whose sum could reveal its statistics, by marking its base."""
        carried = self._state.carried
        would_measure = round < self._plan.rounds and self.are_due(carried.base)
        if not would_measure or self._may_measure(self._plan.terms(round)):
            return []
        marked = carried.base.copy()
        marked[0] -= np.float32(MARK) * max(1.0, abs(marked[0]))
        self._state.replace_base(marked)
        self._state.drop_update()
        return [Emit(events.unscaled(round))] if self.are_computed else []

    def _may_measure(self, terms: RoundConfig) -> bool:
        """Return whether the other members' statistics would hide this peer's in the sum of a round."""
        plan = self._plan
        # In the first rounds, all members measure. Later, some may have an average already, and train instead. Then
        # measuring is safe only if the round takes a vector into its sum just with enough others of the same base.
        is_among_first_rounds = terms.round < plan.all_member_rounds
        do_enough_measure = is_among_first_rounds or terms.may_stop  # See `AnonymitySets.of`.
        # If every sum needs all members, a second sum has the same ones and shows nothing new.
        needs_all = len(plan.roster) <= plan.min_survivors
        return do_enough_measure and (needs_all or not self.is_spent)


def _may_have_uploaded(resume: Resume) -> bool:
    """Return whether a peer may have sent a vector before its restart."""
    last_round_taken_part = resume.above
    took_part_after_checkpoint = last_round_taken_part >= resume.checkpoint.round
    has_adopted_an_average = resume.checkpoint.released > NO_ROUND
    return took_part_after_checkpoint or has_adopted_an_average
