"""Begins the faults of a simulated run at the moment when a member reaches a given stage of a round.

The simulated network shows the director all *effects* of a peer, such as messages and writes to disk, before it carries
them out. Most effects belong to a *stage* of the round, such as "Vote". A `Plan` has one of two kinds of faults:

- *Strikes.* Each names a stage and its victim's role, as in "the proposer crashes after its vote".
- A *kill*. One member crashes after a given number of its effects in the round, and restarts.

Members are named by their *place* in the roster. A round begins with an *enrollment*, which lists who takes part in its
*session*, the secure sum. Both have leaders, in an order that is drawn by a hash. A strike's victim has one of these
*roles*:

    anybody     a member that the strike names by a number
    enroller    the first leader of the enrollment
    proposer    the first leader of the session
    last        the session's last member
    deputy      the member after the first victim in the session, who checks that victim's part of the sum
    charge      the member before the first victim, whose part that victim checks
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.core.canonical import canonical
from p2pfl.core.ids import Round
from p2pfl.core.machine import Effect, Input, Persist, Send, SendBulk
from p2pfl.core.upload_log import NewEntries
from p2pfl.core.wire import Chunk, Part, StatementMessage
from p2pfl.simulation.case_plans import plans_of
from p2pfl.simulation.faults import Crash, Fault
from p2pfl.simulation.matrix.cases import BY_LEADERS, RESTART, Plan, Strike
from p2pfl.simulation.matrix.witness import Witness
from p2pfl.simulation.network.host import Host
from p2pfl.simulation.simnet import Network
from p2pfl.simulation.standard import Case

_FIRST_ATTEMPT = 0
"""If an enrollment fails, the members make further attempts. Roles refer to the first."""
_STAGE_OF_PAYLOAD = {Part.UPLOAD: "chunk", Part.RESULT: "average"}
_OTHER_PAYLOAD = ""
"""The stage of any other large payload. No strike names it, but it counts towards a kill."""


@dataclass(frozen=True)
class Victim:
    """A member that failed: its place, the fault, and the virtual time at which the fault began."""

    place: int
    strike: Strike
    at: float


class DueFault(NamedTuple):
    """A fault that begins after so many of a step's effects have been carried out."""

    effects_before: int
    fault: Fault


class MatrixDirector:
    """Begins a plan's faults, and lets a witness record the run; a `p2pfl.simulation.simnet.Director`.

    Attributes:
        witness: what happened so far.
        victims: the members that have failed so far.
    """

    def __init__(self, plan: Plan, case: Case) -> None:
        self.plan = plan
        self.case = case
        self.witness = Witness(case)
        self.victims: list[Victim] = []
        self._effects_seen = 0
        """How many effects the member of `Plan.kill` has produced in the plan's round."""
        self._waiting = list(plan.strikes)
        """The strikes that have not begun."""

    def step(self, network: Network, peer: Host, input: Input, effects: Sequence[Effect]) -> list[DueFault]:
        """Look at the effects with which a peer answers one input, and return the faults that begin now, in order."""
        self.witness.see(network.now, peer, input, effects)
        faults = self._kill(network.now, peer.place, effects)
        for strike in list(self._waiting):
            indices = _indices_of_stage(strike.stage, peer.place, self.plan.round, effects)
            if not indices:
                continue
            victim = self._victim(strike)
            if victim is None:
                continue
            # A victim fails when it reaches the stage itself. If only leaders reach that, it fails when a leader does.
            if victim != peer.place and strike.stage not in BY_LEADERS:
                continue
            self._waiting.remove(strike)
            at = network.now + strike.delay
            self.victims.append(Victim(victim, strike, at))
            faults.append(DueFault(_effects_before(strike.moment, indices), strike.fault(at, victim)))
        return sorted(faults, key=lambda due: due.effects_before)

    def _kill(self, now: float, place: int, effects: Sequence[Effect]) -> list[DueFault]:
        """Return the crash of `Plan.kill` if it is due among these effects of the peer at `place`; else nothing."""
        kill = self.plan.kill
        if kill is None or place != kill.place or self.victims:
            return []
        for index, effect in enumerate(effects):
            stage = stage_of(effect, place)
            if stage is None:
                continue
            name, round = stage
            if round != self.plan.round:
                continue
            self._effects_seen += 1
            if self._effects_seen == kill.effects:
                self.victims.append(Victim(place, _kill_as_strike(name), now))
                kept_records = 1 if kill.kept else 0  # of those that were just being written to the disk
                return [DueFault(index + 1, Crash(now, place, restart_after=RESTART, kept=kept_records))]
        return []

    def _victim(self, strike: Strike) -> int | None:
        """Return the place of the member that a strike hits; None while nobody has the strike's role."""
        # Nobody is hit twice, and a liar counts as hit before all others.
        hit = [*sorted(self.case.schedule().liars), *(victim.place for victim in self.victims)]
        unharmed = [place for place in range(self.plan.members) if place not in hit]
        if strike.role == "anybody":
            return unharmed[strike.member % len(unharmed)]
        if strike.role == "enroller":
            return self._first_leader(unharmed, context=_FIRST_ATTEMPT)

        # The other roles exist only once a session has begun.
        first_session = self._first_session()
        if first_session is None:
            return None
        session, members = first_session
        candidates = [place for place in members if place not in hit] or unharmed
        if strike.role == "proposer":
            return self._first_leader(candidates, context=session)
        first_victim = hit[0] if hit else None
        if strike.role in ("deputy", "charge") and first_victim is not None and first_victim in members:
            offset = 1 if strike.role == "deputy" else -1
            return members[(members.index(first_victim) + offset) % len(members)]
        return candidates[-1]  # the role "last"; also the two above, if no first victim is in the session

    def _first_session(self) -> tuple[bytes, Sequence[int]] | None:
        """Return the id and the members of the session of the round's first attempt; None if it has not begun."""
        for session, enrollment in self.witness.enrollments.items():
            if enrollment.round == self.plan.round and enrollment.attempt == _FIRST_ATTEMPT:
                return session, enrollment.members
        return None

    def _first_leader(self, places: Sequence[int], context: bytes | int) -> int:
        """Return the one of these members whose turn to lead comes first in the plan's round; see `leader_rank`."""
        return min(places, key=lambda place: leader_rank(self.case, Round(self.plan.round), context, place))


def _effects_before(moment: str, indices_of_stage: Sequence[int]) -> int:
    """Return how many of a step's effects are carried out before a strike, by its moment within the stage."""
    first, last = indices_of_stage[0], indices_of_stage[-1]
    return {"before": first, "amid": first + 1, "after": last + 1}[moment]


def _kill_as_strike(stage: str) -> Strike:
    """Describe a kill for the list of victims: some member crashes after a stage, and comes back."""
    return Strike(stage, "after", role="anybody", member=0, fate="back", delay=0.0, seconds=RESTART, silent=False)


def leader_rank(case: Case, round: Round, context: bytes | int, place: int) -> bytes:
    """Return the hash by which the protocol orders members as leaders, the lowest first.

    For the leaders of an enrollment, `context` is the number of the attempt. For those of a session, it is its id.
    """
    beacon = plans_of(case).rounds[0].beacon
    return hashlib.sha256(canonical([beacon, round, context, place])).digest()


def _indices_of_stage(stage: str, place: int, round: int, effects: Sequence[Effect]) -> list[int]:
    """Return the indices of the effects that belong to a stage of a round."""
    return [index for index, effect in enumerate(effects) if stage_of(effect, place) == (stage, round)]


def stage_of(effect: Effect, place: int) -> tuple[str, int] | None:
    """Return the stage and the round to which an effect of the peer at `place` belongs; None if it has no stage."""
    # Most stages are named after the class of the record that is written, or of the statement that the peer signs.
    if isinstance(effect, Persist) and not isinstance(effect.record, NewEntries):
        record = effect.record
        name = type(record).__name__
        if name == "Checkpoint":  # It names the round that follows.
            return name, record.round - 1
        return name, record.round
    if isinstance(effect, SendBulk) and isinstance(effect.message, Chunk):
        return _STAGE_OF_PAYLOAD.get(effect.message.part, _OTHER_PAYLOAD), effect.message.round
    if isinstance(effect, Send) and isinstance(effect.message, StatementMessage):
        statement = effect.message.statement
        if statement.signer == place:
            return type(statement.content).__name__, statement.content.round
    return None
