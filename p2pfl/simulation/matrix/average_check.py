"""Checks each average that an honest member has adopted in a case of the fault matrix. `judge.py` calls this.

A case runs one simulated group in which chosen members lie, or are hit by a fault; the latter are its *victims*.
Members are named by their place in the group. In each round they sum their updates in a *session*. Its *survivors* are
the members whose updates are in the sum, and a *certificate* is enough votes for them.

The vector is cut into one chunk for each member. That member, the chunk's *aggregator*, sums it, and the next member is
its *deputy*, who checks or replaces that sum. Each chunk of an average must be exactly that of the survivors, unless
the round is recorded as partial, and a victim or a liar can have caused the loss of that chunk.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from p2pfl.core.machine import Vector
from p2pfl.core.trace import RoundEnded
from p2pfl.gossip.round.chunks import bounds
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.matrix.cases import TO_HALF, Plan
from p2pfl.simulation.matrix.director import Victim
from p2pfl.simulation.matrix.outcomes import HINDERING, integer_average, votes_needed
from p2pfl.simulation.matrix.witness import Witness
from p2pfl.simulation.simnet import Network
from p2pfl.simulation.standard import Case

# Lies, by their keys in `liars.LIES`.
_SPLITTING = TO_HALF | {"double"}
"""Lies that tell different members different things."""
_AGAINST_AGGREGATOR = frozenset({"accuse", "rival", "deny", "frame"})
"""Lies in which a deputy contradicts its aggregator. Then neither's sum of the chunk counts."""


@dataclass(frozen=True)
class AverageCheck:
    """Compares adopted averages with the updates that the `witness` has recorded. The attributes are as in `Judge`."""

    network: Network
    plan: Plan
    case: Case
    witness: Witness
    victims: list[Victim]

    def verify(self, place: int, record: RoundEnded, model: Vector) -> None:
        """Check a member's record of a round, and its model after that round.

        Raises:
            InvariantViolated: the record names the wrong members, or the model is not the survivors' average.
        """
        has_average = record.outcome in ("full", "partial", "late")
        if not has_average:
            return
        session = bytes.fromhex(record.evidence)  # the session's id
        survivors = self.witness.certificate(session)
        who = f"{self.network.peers[place].name} in round {record.round}"
        # After training, members may end with a model that enough of them have, without a session for another sum.
        ends_without_sum = session not in self.witness.enrollments and record.settling
        if ends_without_sum:
            holders = len(record.heard) + 1  # `heard` names the others that have it.
            if holders < votes_needed(self.plan.members):
                raise InvariantViolated(f"{who}: only {holders} members have the base that it ends with")
            return
        if survivors is None:
            raise InvariantViolated(f"{who}: {record.outcome} without a certificate")
        if places_of(self.network, record.heard) != [each for each in survivors if each != place]:
            raise InvariantViolated(f"{who}: the record names other survivors than were certified")
        unnamed = set(range(self.plan.members)) - {place} - set(survivors) - set(places_of(self.network, record.absent))
        if unnamed:
            raise InvariantViolated(f"{who}: the record does not mention {sorted(unnamed)}")
        if record.round >= self.case.rounds:
            return  # Rounds after training average earlier averages; `AveragesComputed` checks those.
        members = self.witness.enrollments[session].members
        for chunk in self._differing_chunks(model, session, members, survivors):
            if record.outcome != "partial" or not self._may_be_lost(chunk, place, members, session):
                raise InvariantViolated(f"{who}: chunk {chunk} is not the survivors' sum")

    def _differing_chunks(
        self, model: Vector, session: bytes, members: Sequence[int], survivors: Sequence[int]
    ) -> list[int]:
        """Return the chunks in which a model is not exactly the survivors' average."""
        is_liar_in_sum = not self.network.faults.liars.isdisjoint(survivors)
        added = 2**31 if self.plan.lie == "overflow" and is_liar_in_sum else 0  # That lie flips each highest bit.
        right = integer_average([self.witness.contributions[session, each] for each in survivors], len(members), added)
        parts = [slice(*bounds(len(model), len(members), chunk)) for chunk in range(len(members))]
        return [chunk for chunk, part in enumerate(parts) if model[part].tobytes() != right[part].tobytes()]

    def _may_be_lost(self, chunk: int, place: int, members: Sequence[int], session: bytes) -> bool:
        """Return whether the faults and lies of the case explain that the member at `place` has lost a chunk."""
        faulty = {victim.place for victim in self.victims} | self.network.faults.liars
        are_too_few_left = len(set(members) - faulty) < votes_needed(len(members))
        if place in faulty or self.plan.lie in _SPLITTING or are_too_few_left or self.is_unprovable(session):
            return True
        # A faulty aggregator can always cost its chunk: the deputy may be too late, or the signed sum may be wrong.
        aggregator = members[chunk]
        causes = {aggregator}
        if self.plan.lie in _AGAINST_AGGREGATOR:
            deputy = members[(chunk + 1) % len(members)]
            causes.add(deputy)
        if self.plan.lie == "starve":  # That liar withholds its upload from the member that follows it in the list.
            before_aggregator = members[chunk - 1]
            causes.add(before_aggregator)
        return not causes.isdisjoint(faulty)

    def is_unprovable(self, session: bytes) -> bool:
        """Return whether the group may be unable to check the sums of chunks, and so may discard right ones.

        The check needs the help of all survivors but one. It can fail if one survivor is dead and a liar hinders the
        check. It can also fail if one has failed before its checksums arrived, and a second one has failed or is
        convicted.
        """
        survivors = self.witness.certificate(session) or ()
        victims = [victim for victim in self.victims if victim.place in survivors]
        if victims and self.plan.lie in HINDERING:
            return True
        dead = [victim for victim in victims if victim.strike.fate != "slow"]
        lacks_checksums = not all(self._had_checksums_arrived(session, victim) for victim in dead)
        if not lacks_checksums:
            return False
        round = self.witness.enrollments[session].round
        convicted = places_of(self.network, {each.member for each in self.witness.convictions if each.round == round})
        return len(dead) > 1 or any(place in survivors for place in convicted)

    def _had_checksums_arrived(self, session: bytes, victim: Victim) -> bool:
        """Return whether all members that are no victims had this victim's checksums when its fault began."""
        arrivals = self.witness.heard.get((session, victim.place, "Products"), {})
        reached = {place for place, at in arrivals.items() if at <= victim.at}
        others = set(self.witness.enrollments[session].members) - {each.place for each in self.victims}
        return others <= reached


def places_of(network: Network, names: Iterable[str]) -> list[int]:
    """Return the places of the members with these names, ascending."""
    places = {peer.name: peer.place for peer in network.peers}
    return sorted(places[name] for name in names)
