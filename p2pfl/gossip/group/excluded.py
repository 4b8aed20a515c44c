"""Keeps the list of excluded members, and passes the proofs against them on to the others."""

from collections.abc import Iterable

from p2pfl.core.errors import Convicted
from p2pfl.core.machine import Disconnect, Effect, Emit, Send
from p2pfl.core.statements import Statement
from p2pfl.core.trace import MemberConvicted
from p2pfl.core.wire import Proof
from p2pfl.gossip.group import events
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.blame.conviction import Conviction


class Excluded:
    """The excluded members that one peer knows of. It sums with them no more, and closes its connections to them."""

    def __init__(self, plan: GroupPlan, members: Members) -> None:
        self._plan = plan
        self._members = members
        self._convictions: dict[int, Conviction] = {}

    def __contains__(self, who: object) -> bool:
        return who in self._convictions

    @property
    def convictions(self) -> Iterable[Conviction]:
        """The conviction of each excluded member."""
        return self._convictions.values()

    def knows(self, proof: tuple[Statement, ...]) -> bool:
        """Return whether this very proof has excluded a member."""
        return any(each.proof == proof for each in self._convictions.values())

    def add(self, conviction: Conviction) -> list[Effect]:
        """Exclude a member, and show the proof to all others."""
        who = conviction.who
        names = self._plan.names
        self._convictions[who] = conviction
        return [
            Emit(MemberConvicted(names[who], conviction.lie, conviction.round)),
            *(self._show(conviction, place) for place in self._members.linked()),
            self._end_link(conviction),
        ]

    def meet(self, place: int) -> list[Effect]:
        """Send all proofs to a member that has just connected. If it is excluded itself, then disconnect it."""
        effects = [self._show(conviction, place) for conviction in self._convictions.values()]
        if place in self._convictions:
            effects.append(self._end_link(self._convictions[place]))
        return effects

    def _show(self, conviction: Conviction, place: int) -> Effect:
        return Send(self._plan.roster[place], Proof(self._plan.charter, conviction.round, conviction.proof))

    def _end_link(self, conviction: Conviction) -> Effect:
        peer = self._plan.roster[conviction.who]
        return Disconnect(peer, Convicted(events.why(conviction), peer))
