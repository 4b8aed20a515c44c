"""Lets the statistics of a member's columns enter sums with one set of members only.

They are the same in every round. So two sums that differ by one member give its exact means, and so does one sum in
which all others contribute statistics that are known. A liar can bring about both, by spoiling the first sum.

A member measures only while its base is the initial model, bit for bit; see `p2pfl.learning.trainers.ranges`. Once it
must not measure again, it changes one value of that base a little. Its adverts then name another base, so that members
who still measure do not count on it to hide them. If no average with statistics comes, it trains without scaling.
"""

import numpy as np

from p2pfl.core.machine import Vector
from p2pfl.gossip.group.model_state import read_only
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.rules import Terms

MARK = 2.0**-20
"""Too small to matter to a model, and large enough to change a float32."""


class FirstStatistics:
    """Decides whether a peer may still contribute its statistics.

    Attributes:
        is_spent: whether any vector has left this peer in this training, so that its statistics may be in a sum.
    """

    def __init__(self, plan: GroupPlan, initial: Vector, *, is_masked: bool) -> None:
        self._plan = plan
        self.is_spent = False
        self._initial = initial if is_masked and plan.all_member_rounds else None
        """The initial model; None if the members sum no statistics under masks, so that nothing needs this guard."""

    def are_due(self, base: Vector) -> bool:
        """Return whether this peer measures if it trains from this base."""
        return self._initial is not None and np.array_equal(base, self._initial)

    def base_for(self, terms: Terms, base: Vector) -> Vector:
        """Return the base for a round: the same object, or a marked one if this peer must not measure in it."""
        if terms.round >= self._plan.rounds or not self.are_due(base) or self._may_measure(terms):
            return base
        marked = base.copy()
        marked[0] -= np.float32(MARK) * max(1.0, abs(marked[0]))
        return read_only(marked)

    def _may_measure(self, terms: Terms) -> bool:
        """Return whether the other members' statistics would hide this peer's in the sum of a round."""
        plan = self._plan
        # Later, others may have an average. Only `AnonymitySets` make sure then that enough members measure.
        do_enough_measure = terms.round < plan.all_member_rounds or (terms.may_stop and terms.guards.ends_together)
        # If every sum needs all members, a second sum has the same ones and shows nothing new.
        needs_all = len(plan.roster) <= plan.min_survivors
        return do_enough_measure and (needs_all or not self.is_spent)
