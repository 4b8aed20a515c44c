"""Lets a peer say goodbye at the end of its run, and stay for members that still need it. `phases.py` calls this.

After training, all members are to leave with one *common average* (`ending.py`).

1. A goodbye could be a lie, so evidence goes with it: the peer's own signature that it adopted the common average, or
   the average's *proof*, the signed statements of those who computed it.
2. The peer stays a while for members that have not said goodbye, because they may still ask for the average.

Members are named by their *place* in the roster. `Member.left_after` is the round that a member's goodbye names, or
None before it.
"""

from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Effect, Send
from p2pfl.core.wire import Bye, Message, Proof, StatementMessage
from p2pfl.gossip.group.state import GroupState


class Goodbyes:
    """The goodbyes of one peer.

    Attributes:
        linger: the seconds that it stays for members that do not have the common average yet.
    """

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._plan = state.plan
        self._members = state.members
        self._ending = state.ending
        self.linger = 2 * state.plan.deadlines.round
        self._reminded: set[int] = set()
        """The members to which `remind` has sent the proof since this peer last said goodbye to them."""

    def say(self, place: int) -> list[Effect]:
        """Send a member the evidence, and then the goodbye."""
        last_round = self._state.round - 1
        last_training_round = self._plan.rounds - 1
        has_common_average = self._state.carried.released > last_training_round
        if not has_common_average:
            # A goodbye that names a round after the training would say that this peer holds the common average.
            last_round = min(last_round, last_training_round)
        self._reminded.discard(place)
        messages: list[Message] = [*self._evidence(), Bye(self._plan.charter, Round(max(0, last_round)))]
        return [Send(self._plan.roster[place], message) for message in messages]

    def _evidence(self) -> list[Message]:
        """Return the message that shows that this peer holds the common average; none if it has or needs none."""
        plan = self._plan
        common = self._ending.common
        if (adoption := self._ending.signed_adoption) is not None:
            return [StatementMessage(plan.charter, adoption.content.round, adoption)]
        if common is None or not common.proof:
            return []
        # Under charters of p2pfl's first release nobody signs an adoption. There, a member whose update is in the sum
        # (a survivor) needs no evidence.
        if not plan.guards.signs_adoption and plan.me in common.survivors:
            return []
        return [Proof(plan.charter, common.round, common.proof)]

    def remind(self) -> list[Effect]:
        """Send the proof of the common average to linked members that have not said goodbye, once on each link.

        They cannot trust a single goodbye, but they can check the proof.
        """
        plan = self._plan
        common = self._ending.common
        if common is None or not common.proof or not plan.guards.signs_adoption:
            return []
        staying = {who for who in self._members.linked() if self._members[who].left_after is None}
        to_remind = staying - self._reminded
        self._reminded |= to_remind
        return [Send(plan.roster[who], Proof(plan.charter, common.round, common.proof)) for who in sorted(to_remind)]

    def is_awaited(self, now: Seconds) -> bool:
        """Return whether this peer should stay: a member that has not said goodbye is linked, or was heard lately."""
        if self._members.present_count > 0:  # A shortcut: these members are linked, and have not said goodbye.
            return True
        staying = (member for _, member in self._members.items() if member.left_after is None)
        return any(member.linked or now < member.heard_at + self.linger for member in staying)

    def changes_at(self, now: Seconds) -> float | None:
        """Return when to ask `is_awaited` again: the next time that `linger` runs out for a member without a link."""
        if self._plan.combines and self._members.present_count > 0:
            return None  # This peer stays anyway. Members are many here, so spare the pass over all of them.
        times = [member.heard_at + self.linger for _, member in self._members.items() if not member.linked]
        return min((at for at in times if at > now), default=None)
