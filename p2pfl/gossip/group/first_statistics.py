"""Lets the statistics of a member's columns enter sums with one set of members only.

A model of a table does not train in its first rounds. It *measures*: it computes the statistics of its columns, by
which they are scaled. They are the same in every round. So two sums that differ by one member give its exact means, and
so does one sum in which all others contribute statistics that are known. A liar can bring about both, by spoiling the
first sum.

A member measures only while its *base*, the model that it trains from, is the initial model, bit for bit; see
`p2pfl.learning.trainers.ranges`. Once it must not measure again, `guard` changes one value of that base a little. It
then tells its group of another base, so that members who still measure do not count on it to hide them. If no average
with statistics comes, it trains without scaling. `contributor.py` and `adopter.py` call this.
"""

from dataclasses import replace

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import Effect, Emit, Vector
from p2pfl.core.upload_log import Resume
from p2pfl.gossip.group import events
from p2pfl.gossip.group.model_state import read_only
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.round.rules import Terms

MARK = 2.0**-20
"""Too small to matter to a model, and large enough to change a float32."""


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
        if round >= self._plan.rounds or not self.are_due(carried.base) or self._may_measure(self._plan.terms(round)):
            return []
        marked = carried.base.copy()
        marked[0] -= np.float32(MARK) * max(1.0, abs(marked[0]))
        self._state.carried = replace(carried, base=read_only(marked), update=None)
        return [Emit(events.unscaled(round))] if self.are_computed else []

    def _may_measure(self, terms: Terms) -> bool:
        """Return whether the other members' statistics would hide this peer's in the sum of a round."""
        plan = self._plan
        # Later, others may have an average. Only `AnonymitySets` make sure then that enough members measure.
        do_enough_measure = terms.round < plan.all_member_rounds or (terms.may_stop and terms.guards.ends_together)
        # If every sum needs all members, a second sum has the same ones and shows nothing new.
        needs_all = len(plan.roster) <= plan.min_survivors
        return do_enough_measure and (needs_all or not self.is_spent)


def _may_have_uploaded(resume: Resume) -> bool:
    """Return whether a peer may have sent a vector before its restart."""
    took_part_after_checkpoint = resume.above >= resume.checkpoint.round
    has_adopted_an_average = resume.checkpoint.released > NO_ROUND
    return took_part_after_checkpoint or has_adopted_an_average
