"""Records what peers said, heard and wrote to disk in a case of the fault matrix.

A case runs one simulated group in which chosen members fail or lie (`cases.py`). The simulator calls `Witness.see` at
each step of a peer, and `judge.py` checks the record afterwards. The record has only what can be seen from outside a
peer, and the vector that each peer contributes.

Members are named by their *place* in the group. A *statement* is a signed message, and a member's *base* is its model
after a round. A *session* is one attempt of the group to make a sum, and its *enrollment* names its members. They vote
on the *survivors*, whose updates are in the sum, and enough votes *certify* these. Then each survivor *reveals* what
removes its masks. If a survivor is proven to have lied, the others vote and reveal a second time, without it.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile

from p2pfl.core.machine import Effect, Emit, Input, Persist, Received, Send, Vector
from p2pfl.core.statements import Enrollment, SecondVote, Statement, Vote
from p2pfl.core.trace import MemberConvicted, RoundEnded
from p2pfl.core.upload_log import Uploading
from p2pfl.core.wire import StatementMessage
from p2pfl.gossip.round.enrolled import session_id
from p2pfl.simulation.case_plans import plans_of
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.matrix.outcomes import LEVELS, votes_needed
from p2pfl.simulation.network.host import Host
from p2pfl.simulation.standard import Case


@dataclass
class Witness:
    """What happened in a run.

    Attributes:
        case: the run's case.
        heard: (session, signer, kind of statement) -> receiver -> the time at which it first received the statement.
        enrollments: by session.
        votes: session -> survivors -> the members that voted for them.
        second_votes: the same for second votes.
        contributions: (session, place) -> float32 [parameters], the vector that the member uploaded.
        records: place -> for each round, how it ended for the member, and the member's base after it.
        ends: (place, round) of all these records, in the order of time.
        convictions: those that honest members have reported.
    """

    case: Case
    heard: dict[tuple[bytes, int, str], dict[int, float]] = field(default_factory=dict)
    enrollments: dict[bytes, Enrollment] = field(default_factory=dict)
    votes: dict[bytes, dict[tuple[int, ...], set[int]]] = field(default_factory=dict)
    second_votes: dict[bytes, dict[tuple[int, ...], set[int]]] = field(default_factory=dict)
    contributions: dict[tuple[bytes, int], Vector] = field(default_factory=dict)
    records: dict[int, list[tuple[RoundEnded, Vector]]] = field(default_factory=dict)
    ends: list[tuple[int, int]] = field(default_factory=list)
    convictions: list[MemberConvicted] = field(default_factory=list)

    def see(self, now: float, peer: Host, input: Input, effects: Sequence[Effect]) -> None:
        """Record an input of a peer's machine, and its effects."""
        if isinstance(input, Received) and isinstance(input.message, StatementMessage):
            statement = input.message.statement
            session: bytes = getattr(statement.content, "session", b"")
            key = session, statement.signer, type(statement.content).__name__
            self.heard.setdefault(key, {}).setdefault(peer.place, now)
        for effect in effects:
            if isinstance(effect, Send) and isinstance(effect.message, StatementMessage):
                if effect.message.statement.signer == peer.place:
                    self._record_statement(effect.message.statement)
            elif isinstance(effect, Persist) and isinstance(effect.record, Uploading):
                vector = peer.contribution()
                if vector is not None:
                    self.contributions[effect.record.session, peer.place] = vector.copy()
            elif isinstance(effect, Emit) and isinstance(effect.event, RoundEnded) and peer.disk.checkpoint is not None:
                self.records.setdefault(peer.place, []).append((effect.event, peer.disk.checkpoint.base))
                self.ends.append((peer.place, effect.event.round))
            elif isinstance(effect, Emit) and isinstance(effect.event, MemberConvicted) and not peer.lying:
                self.convictions.append(effect.event)

    def ahead_of(self, place: int, round: int) -> set[int]:
        """Return the members that had ended a later round when the member at `place` ended `round`."""
        earlier = takewhile(lambda end: end != (place, round), self.ends)
        return {who for who, ended in earlier if ended > round}

    def _record_statement(self, statement: Statement) -> None:
        content = statement.content
        if isinstance(content, Enrollment):
            terms = plans_of(self.case).rounds[0].terms(content.round)
            self.enrollments.setdefault(session_id(terms, content), content)
        elif isinstance(content, Vote):
            votes = self.second_votes if isinstance(content, SecondVote) else self.votes
            votes.setdefault(content.session, {}).setdefault(content.survivors, set()).add(statement.signer)

    def certificate(self, session: bytes) -> tuple[int, ...] | None:
        """Return a session's final survivors: those of its second vote if that succeeded, else those of its first."""
        return self.certified_by_vote(session, is_second=True) or self.certified_by_vote(session, is_second=False)

    def certified_by_vote(self, session: bytes, *, is_second: bool) -> tuple[int, ...] | None:
        """Return the survivors that enough members chose in a session's first or second vote; None if there are none.

        Raises:
            InvariantViolated: there are two such sets.
        """
        if session not in self.enrollments:
            return None
        members = self.enrollments[session].members
        votes = self.second_votes if is_second else self.votes
        sets = [
            survivors
            for survivors, voters in votes.get(session, {}).items()
            if members and len(voters & set(members)) >= votes_needed(len(members))
        ]
        if len(sets) > 1:
            raise InvariantViolated(f"two sets of survivors are certified in one session: {sets}")
        return sets[0] if sets else None

    def level(self, session: bytes, who: int, by: Iterable[int], until: float) -> int:
        """Return how far the member `who` had got in a session, as far as the members `by` knew at the time `until`.

        A member sends the statements in `LEVELS` one after another: Ready, Acknowledged, Vote, Reveal. Its level is 1
        if its Ready had reached any of `by`, 2 if its Acknowledged had, and so on. It is 0 if none had.
        """
        receivers = set(by)
        kinds = list(LEVELS)
        if self.certified_by_vote(session, is_second=True) is not None:
            kinds[-1] = "SecondReveal"  # The first reveal does not complete the sum any more.
        highest = 0
        for level, kind in enumerate(kinds, start=1):
            arrivals = self.heard.get((session, who, kind), {})
            if any(at <= until for place, at in arrivals.items() if place in receivers):
                highest = level
        return highest
