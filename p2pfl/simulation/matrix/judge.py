"""Checks that a case of the fault matrix went as the protocol promises.

A case runs one simulated group in which chosen members fail or lie (`cases.py`), and a `Witness` records the run.
Members are named by their place in the group. In each round they try to sum their updates in a session. The vector is
cut into one chunk for each member: that member, the chunk's aggregator, sums it, and the next member is its deputy, who
checks or replaces that sum. A member's base is its model after a round.

The survivors of a session are the members whose updates are in its sum, and a certificate is enough votes for them.
Victims are the members that a fault has hit. The other honest members are spared, and most promises are about them.

`Judge.verify` checks three things: each adopted average, the outcome of the round in which the faults began, and the
end of the run. An outcome is full, partial (some chunks of the average are lost), late (the member adopted an average
without its update), skip or void (no average). Lies are named by their keys in `liars.LIES`.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import product

from p2pfl.core.guards import guards_of
from p2pfl.core.machine import Vector
from p2pfl.core.trace import RoundEnded
from p2pfl.gossip.round.chunks import bounds
from p2pfl.simulation.case_plans import plans_of
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.matrix.cases import DISPUTING, TO_HALF, Plan
from p2pfl.simulation.matrix.director import Victim
from p2pfl.simulation.matrix.outcomes import (
    HINDERING,
    LEVELS,
    LIARS_OUTCOMES,
    VOID_BESIDE_A_DEATH,
    integer_average,
    outcomes_beside_liar,
    possible_outcomes,
    votes_needed,
)
from p2pfl.simulation.matrix.witness import Witness
from p2pfl.simulation.simnet import Network
from p2pfl.simulation.standard import Case

PATIENCE = 400.0
"""Virtual seconds within which a case has to end."""
FEW_WAIT = 60.0
"""The shorter time for which a case runs if too few members are left to go on, so that it cannot end."""


@dataclass(frozen=True)
class Judge:
    """Compares what happened in a case with what the protocol promises.

    Attributes:
        network: the network.
        plan: the plan of the case.
        case: the settings of the network.
        witness: what happened.
        victims: the members that failed.
    """

    network: Network
    plan: Plan
    case: Case
    witness: Witness
    victims: list[Victim]

    @property
    def spared(self) -> list[int]:
        """The places of the honest members that did not fail."""
        hit = {victim.place for victim in self.victims} | self.network.faults.liars
        return [place for place in range(self.plan.members) if place not in hit]

    @property
    def min_survivors(self) -> int:
        """The smallest number of members in a sum."""
        return plans_of(self.case).rounds[0].min_survivors

    def run(self) -> None:
        """Run the network, and check everything.

        Raises:
            InvariantViolated: something went wrong.
        """
        killed = sum(strike.fate == "killed" for strike in self.plan.strikes)
        self.network.run(FEW_WAIT if self.plan.members - killed < self.min_survivors else PATIENCE)
        self.verify()

    def verify(self) -> None:
        """Check everything, after the network has run.

        Raises:
            InvariantViolated: something went wrong.
        """
        for session in self.witness.votes:
            self.witness.certificate(session)  # raises if two sets of survivors are certified
        for place in range(self.plan.members):
            if place not in self.network.faults.liars:
                for record, base in self.witness.records.get(place, []):
                    self._verify_average(place, record, base)
        for place in self.spared:
            self._verify_outcomes(place)
        self._verify_end()

    def _name(self, place: int) -> str:
        return self.network.peers[place].name

    def _places(self, names: Iterable[str]) -> list[int]:
        places = {peer.name: peer.place for peer in self.network.peers}
        return sorted(places[name] for name in names)

    def _verify_average(self, place: int, record: RoundEnded, base: Vector) -> None:
        """Check that an adopted average is exactly the survivors' sum, and that the record names all other members."""
        if record.outcome not in ("full", "partial", "late"):
            return
        session = bytes.fromhex(record.evidence)
        survivors = self.witness.certificate(session)
        who = f"{self._name(place)} in round {record.round}"
        # After training, members may end with a base that enough of them have, without a session for another sum.
        ends_without_sum = session not in self.witness.enrollments and record.settling
        if ends_without_sum and guards_of(self.case.protection).ends_together:
            if len(record.heard) + 1 < votes_needed(self.plan.members):
                raise InvariantViolated(f"{who}: only {len(record.heard) + 1} members have the base that it ends with")
            return
        if survivors is None:
            raise InvariantViolated(f"{who}: {record.outcome} without a certificate")
        if self._places(record.heard) != [each for each in survivors if each != place]:
            raise InvariantViolated(f"{who}: the record names other survivors than were certified")
        unnamed = set(range(self.plan.members)) - {place} - set(survivors) - set(self._places(record.absent))
        if unnamed:
            raise InvariantViolated(f"{who}: the record does not mention {sorted(unnamed)}")
        if record.round >= self.case.rounds:
            return  # Later rounds average earlier averages; `AveragesComputed` checks those.
        self._verify_chunks(place, record, base, survivors)

    def _verify_chunks(self, place: int, record: RoundEnded, base: Vector, survivors: tuple[int, ...]) -> None:
        """Check that each chunk of an average is the survivors' sum, unless a fault explains that it is lost."""
        session = bytes.fromhex(record.evidence)
        members = self.witness.enrollments[session].members
        liars = self.network.faults.liars
        is_liar_in_sum = not liars.isdisjoint(survivors)
        added = 2**31 if self.plan.lie == "overflow" and is_liar_in_sum else 0  # That lie flips each highest bit.
        right = integer_average([self.witness.contributions[session, each] for each in survivors], len(members), added)
        lost = {victim.place for victim in self.victims} | liars
        too_many_lost = len(members) - len(lost & set(members)) < votes_needed(len(members))
        is_group_split = self.plan.lie in (*TO_HALF, "double")  # Members were told different things.
        may_lose_any = place in lost or is_group_split or too_many_lost or self._is_unprovable(survivors)
        for chunk in range(len(members)):
            part = slice(*bounds(len(base), len(members), chunk))
            if base[part].tobytes() == right[part].tobytes():
                continue
            may_be_lost = may_lose_any or self._who_can_lose(chunk, members) & lost
            if record.outcome != "partial" or not may_be_lost:
                who = f"{self._name(place)} in round {record.round}"
                raise InvariantViolated(f"{who}: chunk {chunk} is not the survivors' sum")

    def _who_can_lose(self, chunk: int, members: tuple[int, ...]) -> set[int]:
        """Return the members whose failure or lie may cost a chunk."""
        # The deputy of a dead aggregator may be too late, and nobody replaces a signed result that is wrong.
        causes = {members[chunk]}
        # With these lies, the deputy contradicts the aggregator. Then neither's sum of the chunk counts.
        if self.plan.lie in ("accuse", "rival", "deny", "frame"):
            causes.add(members[(chunk + 1) % len(members)])
        if self.plan.lie == "starve":
            causes.add(members[chunk - 1])
        return causes

    def _is_unprovable(self, survivors: tuple[int, ...]) -> bool:
        """Return whether the group may be unable to check the sums of chunks, and so may discard right ones.

        The check needs the help of all survivors but one. It can fail if one survivor is dead and a liar hinders the
        check, or if two are dead and the protection level checks every sum.
        """
        dead = sum(victim.place in survivors for victim in self.victims)
        is_hindered = dead > 0 and self.plan.lie in HINDERING
        return is_hindered or (dead > 1 and guards_of(self.case.protection).checks_all)

    def _verify_outcomes(self, place: int) -> None:
        """Check how rounds ended for a member that did not fail, up to the round of the faults."""
        records = {record.round: record for record, _ in self.witness.records.get(place, [])}
        for round in range(self.plan.round):
            if round not in records or records[round].outcome != "full":
                raise InvariantViolated(f"{self._name(place)}: round {round} is not full, though no fault had begun")
        record = records.get(self.plan.round)
        outcome = "waits" if record is None else record.outcome
        session = b"" if record is None else bytes.fromhex(record.evidence)
        expected = self.expected(session) | self.weak()
        if outcome not in expected:
            raise InvariantViolated(
                f"{self._name(place)}: round {self.plan.round} is {outcome}, and not {' or '.join(sorted(expected))}"
            )
        if record is not None and outcome in ("full", "partial"):
            self._verify_absent(place, record, session)

    def _ends(self) -> Iterator[RoundEnded]:
        """Yield how the round of the faults ended for each member that did not fail."""
        for place in self.spared:
            yield from (record for record, _ in self.witness.records.get(place, []) if record.round == self.plan.round)

    def is_weak(self) -> bool:
        """Return whether the round of the faults ended in a way that only `weak` excuses."""
        return any(record.outcome not in self.expected(bytes.fromhex(record.evidence)) for record in self._ends())

    def outcome(self) -> str:
        """Return how the round of the faults ended for the members that did not fail."""
        return " and ".join(sorted({record.outcome for record in self._ends()})) or "waits"

    def expected(self, session: bytes) -> set[str]:
        """Return how the round of the faults may end in this session for the members that did not fail."""
        if self.plan.lie and not self.victims:
            return set(LIARS_OUTCOMES[self.plan.lie])
        enrollment = self.witness.enrollments.get(session)
        members = enrollment.members if enrollment is not None else ()
        survivors = self.witness.certificate(session) or ()
        # From here on, each cause adds the outcomes that it allows.
        places = [victim.place for victim in self.victims]
        outcomes = set(LIARS_OUTCOMES[self.plan.lie]) if self.plan.lie else set[str]()
        if self.plan.lie in VOID_BESIDE_A_DEATH:
            outcomes.add("void")
        if self.plan.lie in DISPUTING:
            outcomes.add("late")  # `_verify_absent` allows that for one member
        if self._is_unprovable(survivors):
            outcomes |= {"partial", "void"}
        liars = self.network.faults.liars
        # Each combination of how far the victims may have got allows some outcomes.
        for levels in product(*(self._levels(session, victim) for victim in self.victims)):
            lost = {who: level for who, level in zip(places, levels, strict=True) if level is not None}
            situation = members, survivors, self.min_survivors, self.plan.members, lost
            outcomes |= outcomes_beside_liar(*situation, min(liars)) if liars else possible_outcomes(*situation)
        return outcomes

    def weak(self) -> set[str]:
        """Return further outcomes that are excused as a known weakness of the protocol.

        If the members enroll a second time, one that is late with its second advert misses the session.
        """
        return {"skip", "late"} if self._enrolled_twice() else set()

    def _enrolled_twice(self) -> bool:
        return any(each.round == self.plan.round and each.attempt > 0 for each in self.witness.enrollments.values())

    def _levels(self, session: bytes, victim: Victim) -> list[int | None]:
        """Return each level at which the other members may have lost a victim.

        A level is the number of the statements in `LEVELS` that had arrived from it. The list also has None if the
        victim is not dead, since the others may then not lose it at all.
        """
        lowest = self.witness.level(session, victim.place, self.spared, victim.at)
        if victim.strike.fate != "killed":
            return [*range(lowest, len(LEVELS) + 1), None]
        highest = self.witness.level(session, victim.place, range(self.plan.members), math.inf)
        return list(range(lowest, highest + 1))

    def _verify_absent(self, place: int, record: RoundEnded, session: bytes) -> None:
        """Check that a record names the members that are not in the sum, with the stage at which they were lost."""
        for victim in self.victims:
            reason = record.absent.get(self._name(victim.place))
            if reason is None or victim.strike.fate != "killed":
                continue
            was_ready = self.witness.level(session, victim.place, self.spared, math.inf) > 0
            stage = "upload" if was_ready else "enroll"
            if not reason.startswith(stage):
                raise InvariantViolated(f"{self._name(place)}: {reason}, though it was lost in {stage}")
        wrongly_absent = set(self._places(record.absent)) & set(self.spared)
        # If a liar disputes an upload and another member fails too, the group may leave out the honest disputant.
        allowed = 1 if self.victims and self.plan.lie in DISPUTING else 0
        if len(wrongly_absent) > allowed and self.plan.lie not in TO_HALF and not self._enrolled_twice():
            raise InvariantViolated(f"{self._name(place)}: {sorted(wrongly_absent)} absent, though they did not fail")

    def _verify_end(self) -> None:
        """Check that the members that are left go on together, and end with one model."""
        peers = self.network.peers
        waiting = [peer for peer in peers if not (peer.gone or peer.finished or peer.lying)]
        if len(waiting) >= self.min_survivors:
            raise InvariantViolated(f"{len(waiting)} members wait, though {self.min_survivors} are enough")
        for peer in peers:
            if peer.error is not None and not peer.lying:
                raise InvariantViolated(f"{peer.name} failed: {peer.error}")
        if len(self.spared) < self.min_survivors:
            return
        may_miss_rounds = self.plan.lie in TO_HALF or self.is_weak()
        for place in self.spared:
            after = [record for record, _ in self.witness.records[place] if record.round > self.plan.round]
            if not any(record.outcome == "full" for record in after) and not may_miss_rounds:
                raise InvariantViolated(f"{peers[place].name}: no round after {self.plan.round} is full")
            if not peers[place].finished:
                raise InvariantViolated(f"{peers[place].name} has not finished, though enough others are left")
        if len({peers[place].last_model.tobytes() for place in self.spared}) > 1:
            raise InvariantViolated("members that did not fail end with different models")
