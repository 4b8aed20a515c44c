"""Tracks how many rounds old a peer's *base* is, the last average that it has adopted.

`bounds.py` lets an average move an older base further, since the other members have trained on meanwhile. The age is 1
if the peer has adopted the average of the round before, and larger if it has missed rounds.

A model may be split into *parts*, of which each round averages only one. After missed rounds, the next average then
renews just one part. So the larger age stays in force until the other parts have been averaged, too. For example, with
three parts, a peer that returns in round 10 with the age 5 also has that age in rounds 11 and 12.
"""

from p2pfl.core.ids import Round
from p2pfl.gossip.group.model_state import Carried
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.membership import NO_ROUND


class BaseAge:
    """The age of one peer's base, in rounds."""

    def __init__(self, plan: GroupPlan) -> None:
        self._plan = plan
        self._last_adopted_in = NO_ROUND
        """The last round of which this peer adopted an average, or some chunks of it."""
        self._ages: dict[int, int] = {}
        """The ages that are in force, each under the last round in which it is."""

    def note_adopted(self, round: Round) -> None:
        """Record that this peer adopts the average of a round."""
        self._last_adopted_in = max(self._last_adopted_in, round)

    def advance(self, round: Round, before: Carried) -> int:
        """Record the age that the base of the model `before` has in this round; return the largest age in force."""
        round_of_base = max(before.released, self._last_adopted_in)
        age = max(1, round - round_of_base)
        if self._plan.parts <= 1:
            return age
        self._ages = {until: earlier_age for until, earlier_age in self._ages.items() if until >= round}
        until = self._all_parts_averaged_in(round)
        self._ages[until] = max(age, self._ages.get(until, 0))
        return max(self._ages.values())

    def _all_parts_averaged_in(self, first_round: Round) -> int:
        """Return the round by which each value of the model has been averaged, counting from `first_round`."""
        parts = self._plan.parts
        # Parts that are drawn at random differ in each cycle of `parts` rounds, so only a whole cycle has all values.
        rounds_to_next_cycle = -first_round % parts if self._plan.draws_parts else 0
        return first_round + rounds_to_next_cycle + parts - 1
