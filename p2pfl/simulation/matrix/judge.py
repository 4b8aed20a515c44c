"""Checks that a case of the fault matrix went as the protocol promises.

A case runs one simulated group in which chosen members fail or lie (`cases.py`), and a `Witness` records the run.
Members are named by their place in the group. In each round they try to sum their updates in a *session*. Its
*survivors* are the members whose updates are in the sum, and a *certificate* is enough votes for them. *Victims* are
the members that a fault has hit. The other honest members are *spared*, and most promises are about them.

`Judge.verify` checks three things: each adopted average (`average_check.py`), the outcome of the round in which the
faults began, and the end of the run. An outcome is full, partial (some chunks of the average are lost), late (the
member adopted an average without its update), skip or void (no average), or waits (the round has not ended).

Which outcomes are allowed depends on each victim's *level*: how many of the statements in `LEVELS` it had sent when the
others lost it. Level 0 means that it was lost before the session began. `outcomes.py` has the rules.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product

from p2pfl.core.trace import RoundEnded
from p2pfl.simulation.case_plans import plans_of
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.matrix.average_check import AverageCheck, places_of
from p2pfl.simulation.matrix.cases import DISPUTING, TO_HALF, Plan
from p2pfl.simulation.matrix.director import Victim
from p2pfl.simulation.matrix.outcomes import (
    LEVELS,
    LIARS_OUTCOMES,
    VOID_BESIDE_A_DEATH,
    outcomes_beside_liar,
    possible_outcomes,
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
                for record, model in self.witness.records.get(place, []):
                    self._averages.verify(place, record, model)
        for place in self.spared:
            self._verify_outcomes(place)
        self._verify_end()

    def _name(self, place: int) -> str:
        return self.network.peers[place].name

    @property
    def _averages(self) -> AverageCheck:
        return AverageCheck(self.network, self.plan, self.case, self.witness, self.victims)

    def _verify_outcomes(self, place: int) -> None:
        """Check how rounds ended for a member that did not fail, up to the round of the faults."""
        records = {record.round: record for record, _ in self.witness.records.get(place, [])}
        for round in range(self.plan.round):
            if round not in records or records[round].outcome != "full":
                raise InvariantViolated(f"{self._name(place)}: round {round} is not full, though no fault had begun")
        record = records.get(self.plan.round)
        outcome = "waits" if record is None else record.outcome
        session = b"" if record is None else _session_of(record)
        expected = self.expected(session) | self._excused_outcomes(place, session)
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
        """Return whether the round of the faults ended in a way that is excused only as a known weakness."""
        return any(record.outcome not in self.expected(_session_of(record)) for record in self._ends())

    def outcome(self) -> str:
        """Return how the round of the faults ended for the members that did not fail."""
        return " and ".join(sorted({record.outcome for record in self._ends()})) or "waits"

    def expected(self, session: bytes) -> set[str]:
        """Return how the round of the faults may end in this session for the members that did not fail."""
        if self.plan.lie and not self.victims:
            return set(LIARS_OUTCOMES[self.plan.lie])
        survivors = self.witness.certificate(session) or ()
        outcomes = self._allowed_by_victims(session, survivors)
        if self.plan.lie:
            outcomes |= LIARS_OUTCOMES[self.plan.lie]
        if self.plan.lie in VOID_BESIDE_A_DEATH:
            outcomes.add("void")
        if self.plan.lie in DISPUTING:  # The honest member in the dispute may be left out of the sum.
            outcomes.add("late")
        if self._averages.is_unprovable(session):  # The group may be unable to check right sums, and discard them.
            outcomes |= {"partial", "void"}
        return outcomes

    def _allowed_by_victims(self, session: bytes, survivors: tuple[int, ...]) -> set[str]:
        """Return the outcomes that `outcomes.py` allows for any combination of the victims' possible levels."""
        enrollment = self.witness.enrollments.get(session)
        members = () if enrollment is None else enrollment.members
        liars = self.network.faults.liars
        places = [victim.place for victim in self.victims]
        possible_levels = [self._levels(session, victim) for victim in self.victims]
        outcomes: set[str] = set()
        for levels in product(*possible_levels):
            lost = {who: level for who, level in zip(places, levels, strict=True) if level is not None}
            if liars:
                liar = min(liars)  # A case has only one.
                outcomes |= outcomes_beside_liar(members, survivors, self.min_survivors, self.plan.members, lost, liar)
            else:
                outcomes |= possible_outcomes(members, survivors, self.min_survivors, self.plan.members, lost)
        return outcomes

    def _levels(self, session: bytes, victim: Victim) -> list[int | None]:
        """Return each level at which the other members may have lost a victim. None stands for not losing it at all."""
        # It had got at least as far as the spared members had seen when the fault began.
        lowest = self.witness.level(session, victim.place, by=self.spared, until=victim.at)
        if victim.strike.fate != "killed":  # It may have gone on to any later level, or recovered in time.
            return [*range(lowest, len(LEVELS) + 1), None]
        highest = self.witness.level(session, victim.place, by=range(self.plan.members), until=math.inf)
        return list(range(lowest, highest + 1))

    def _excused_outcomes(self, place: int, session: bytes) -> set[str]:
        """Return further outcomes that are excused as a known weakness of the protocol.

        If the members enroll a second time, one that is late with its second advert misses the session.
        If few members are spared, one may still wait for a lost chunk when victims have come back and gone on with
        the rest. It then gives up the round, and catches up.
        """
        excused = {"skip", "late"} if self._enrolled_twice() else set()
        may_wait_for_chunk = len(self.spared) < self.min_survivors and "partial" in self.expected(session)
        is_overtaken = len(self.witness.ahead_of(place, self.plan.round)) > 1  # One alone might be lying.
        if self.victims and may_wait_for_chunk and is_overtaken:
            excused.add("void")
        return excused

    def _enrolled_twice(self) -> bool:
        return any(each.round == self.plan.round and each.attempt > 0 for each in self.witness.enrollments.values())

    def _verify_absent(self, place: int, record: RoundEnded, session: bytes) -> None:
        """Check that a record names the members that are not in the sum, with the stage at which they were lost."""
        for victim in self.victims:
            reason = record.absent.get(self._name(victim.place))
            if reason is None or victim.strike.fate != "killed":
                continue
            was_ready = self.witness.level(session, victim.place, by=self.spared, until=math.inf) > 0
            stage = "upload" if was_ready else "enroll"
            if not reason.startswith(stage):
                raise InvariantViolated(f"{self._name(place)}: {reason}, though it was lost in {stage}")
        wrongly_absent = set(places_of(self.network, record.absent)) & set(self.spared)
        # If a liar disputes an upload and another member fails too, the group may leave out the honest disputant.
        allowed = 1 if self.victims and self.plan.lie in DISPUTING else 0
        # Any spared member may be absent if a liar has told half of the group a lie, or if a second enrollment came.
        may_any_be_absent = self.plan.lie in TO_HALF or self._enrolled_twice()
        if len(wrongly_absent) > allowed and not may_any_be_absent:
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


def _session_of(record: RoundEnded) -> bytes:
    """Return the id of the session that a record is about."""
    return bytes.fromhex(record.evidence)
