"""An invariant of the simulated network: liars and faults never get an honest member punished.

It is shown every *step* of an honest peer: one input of its state machine, with the effects that the machine returns.
A member offers to take part in a round by signing an *advert*. Its *place* is its number in the network.
"""

from collections.abc import Collection, Sequence

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import (
    Disconnect,
    Finish,
    Send,
    Started,
)
from p2pfl.core.statements import Advert, Statement
from p2pfl.core.wire import StatementMessage
from p2pfl.gossip.group.events import NO_JOIN
from p2pfl.gossip.group.machine import NOBODY_ANSWERED
from p2pfl.simulation.faults import TRAINING_FAILED
from p2pfl.simulation.invariants.check import Check, InvariantViolated, PeerView, Step

OWN_FAILURES = TRAINING_FAILED, NOBODY_ANSWERED, NO_JOIN, "no neighbor answered within"
"""An honest peer may end with an error only if its message begins with one of these."""


class HonestUnharmed(Check):
    """No honest member is accused, excluded or ended, whatever others do.

    An honest peer ends with an error only if its own training fails, if nobody answers it, or if a join fails.

    There are two exceptions. A peer that restarts may sign a second advert for a round, which looks like a lie, so the
    others may leave it out of that round. A peer that has lost its disk no longer counts as honest.

    Args:
        roster: the peer ids of all members, by place.
        liars: the places of those that lie.
    """

    def __init__(self, roster: Sequence[PeerId], liars: Collection[int]) -> None:
        self._honest = {place: peer for place, peer in enumerate(roster) if place not in liars}
        self._adverted: dict[int, set[Round]] = {}
        """By member, the rounds of its adverts since it last started."""
        self._excused: set[tuple[Round, int]] = set()
        """(round, place) of members that restarted after their advert, and may be left out of that round."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        who = step.peer.name
        place = step.peer.place
        if isinstance(step.input, Started):
            self._excused |= {(round, place) for round in self._adverted.pop(place, ())}
        for effect in step.effects:
            if isinstance(effect, Disconnect) and effect.peer in self._honest.values():
                raise InvariantViolated(f"{who} accuses {effect.peer}, which is honest: {effect.error}")
            if isinstance(effect, Finish) and effect.error and not str(effect.error).startswith(OWN_FAILURES):
                raise InvariantViolated(f"{who} ends, though it is honest: {effect.error}")
            if isinstance(effect, Send) and isinstance(effect.message, StatementMessage):
                self._note_advert(place, effect.message.statement)
        if not step.effects:
            return
        for round, other in step.peer.suspects():
            if other in self._honest and (round, other) not in self._excused:
                raise InvariantViolated(f"{who} excludes m{other} from round {round}, which is honest")

    def _note_advert(self, place: int, statement: Statement) -> None:
        if statement.signer == place and isinstance(statement.content, Advert):
            self._adverted.setdefault(place, set()).add(statement.content.round)

    def disk_lost(self, peer: PeerView) -> None:
        """See `Check`."""
        self._honest.pop(peer.place, None)
