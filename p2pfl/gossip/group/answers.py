"""Handles messages about other rounds than this peer's: requests for averages, and statements that come early.

A `Want` without a session's id gets a proof. A second one names that proof's session, and gets the values.

Memory and traffic are bounded, whatever others send: only two past and two future rounds are kept, and since a short
request gets a long answer, each answer is charged to the asker's budget.
"""

from collections.abc import Iterable
from typing import NamedTuple

from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Effect, Payload, Send, SendBulk
from p2pfl.core.statements import Advert, Enrollment, Statement
from p2pfl.core.wire import Chunk, Part, Proof, Want
from p2pfl.gossip.group.members import MESSAGE_BURST, Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.proven import proven_last
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.round.enrolled import NO_SESSION
from p2pfl.gossip.round.release import Released
from p2pfl.gossip.round.session import AggregationRound

ROUNDS_AHEAD = 2
"""The number of rounds after this peer's own of which statements are kept."""
PAST_ROUNDS = 2
"""The number of past rounds that others can ask about."""
MAX_EARLY = 8 * ROUNDS_AHEAD
"""The number of statements that are kept from one member, for all later rounds together."""

# What answers cost of the asker's budget, in messages.
CATCH_UP_PROOF_COST = MESSAGE_BURST / 8
"""The proof of the newest average, for a member that catches up."""
AVERAGE_COST = MESSAGE_BURST / 4
"""That average itself, a whole model."""
PROOF_COST = 10.0
"""The proof of an announced average, which members ask for in every round. It has up to some hundred statements."""
BYTES_PER_COST = 1e5
"""How many bytes are sent for one message's worth of the asker's budget: as many as take 0.1 ms at 1 GB/s."""


class SettledAverage(NamedTuple):
    """The final average of a large consortium, which a committee computes for all members; or a graph's join.

    Attributes:
        released: its round, session and proof.
        values: the encoded average.
    """

    released: Released
    values: Payload


class PastRounds:
    """Answers questions about rounds that are over, and sends their averages to peers that catch up.

    Ordinarily the answers come from the sessions that this peer has kept. A peer outside the committee has no session
    for the final average, so it keeps that in `last`.

    Attributes:
        last: the final average, if a committee without this peer has computed it and this peer has it; else None.
        join: this peer's first average of all members of a graph, while another member may still lack one.
    """

    def __init__(self, plan: GroupPlan, members: Members) -> None:
        self._plan = plan
        self._members = members
        self._sessions: dict[Round, AggregationRound] = {}
        self.last: SettledAverage | None = None
        self.join: SettledAverage | None = None

    def proven_join(self) -> tuple[bytes | Payload, ...]:
        """Return the pieces of `join` for a checkpoint. If all holders restarted without it, nobody else could join."""
        return () if self.join is None else proven_last(self._plan, *self.join)

    @property
    def held(self) -> int:
        """How many statements and chunks are in memory."""
        return sum(session.held for session in self._sessions.values())

    def add(self, round: Round, session: AggregationRound) -> None:
        """Keep the session of a round that has just ended; forget the oldest, but never the newest average."""
        session.retire()
        have_all_entered = session.is_released and len(session.enrolled) == len(self._plan.roster)
        if self.join is not None and round > self.join.released.round and have_all_entered:
            self.join = None
        self._sessions[round] = session
        newest = max((each for each, past in self._sessions.items() if past.is_released), default=NO_ROUND)
        kept = {*sorted(self._sessions)[-PAST_ROUNDS:], newest}
        self._sessions = {each: past for each, past in self._sessions.items() if each in kept}

    def get(self, round: Round) -> AggregationRound | None:
        """Return the session of a past round, if it is kept."""
        return self._sessions.get(round)

    def link_up(self, place: int) -> None:
        """Let a member ask at once for the results that were lost with its last link."""
        for session in self._sessions.values():
            session.link_up(place)

    def _may_have(self, place: int, session: AggregationRound) -> bool:
        """Return whether a session has an average that a member may get. A group's average is for all members."""
        if self._plan.is_group(session.terms.round):
            return session.is_released
        # Differencing: whoever collects the averages of overlapping stars can solve for single updates.
        if place not in session.terms.group:
            return False
        # A sum of changes would come with its base, which is the average of another star.
        released = session.output.release()
        return released is not None and not released.format.base

    def answer(self, place: int, want: Want, now: Seconds) -> list[Effect]:
        """Send a member that catches up the proof of the newest average, or the average that it names."""
        if want.session == NO_SESSION:
            return self._send_proof(place, want, now)
        for kept in (self.last, self.join):
            if kept is not None and kept.released.session == want.session:
                return self._send_kept_average(place, want, now, kept.values)
        return self._send_sessions_average(place, want, now)

    def _send_proof(self, place: int, want: Want, now: Seconds) -> list[Effect]:
        """Send the proof of the newest average that the member may have, unless it is older than it asks for."""
        final = self.last  # If the committee's final average is here, it is sent in place of a session's.
        rounds = (round for round, past in self._sessions.items() if self._may_have(place, past))
        newest = max(rounds, default=NO_ROUND)
        if self.join is not None and (newest <= self.join.released.round or not self._sessions[newest].output.proof()):
            final = self.join
        if final is not None:
            newest = final.released.round
        if newest < want.round or not self._members.may_send(place, now, CATCH_UP_PROOF_COST):
            return []
        proof = self._sessions[newest].output.proof() if final is None else final.released.proof
        return [Send(self._plan.roster[place], Proof(self._plan.charter, newest, proof))] if proof else []

    def _send_kept_average(self, place: int, want: Want, now: Seconds, values: Payload) -> list[Effect]:
        if not self._members.may_send(place, now, AVERAGE_COST):
            return []
        return self._average_message(place, want, values)

    def _send_sessions_average(self, place: int, want: Want, now: Seconds) -> list[Effect]:
        session = self._sessions.get(want.round)
        if session is None or session.id != want.session:
            return []
        if not self._members.may_send(place, now, AVERAGE_COST) or not self._may_have(place, session):
            return []
        return self._average_message(place, want, values=session.output.released())

    def _average_message(self, place: int, want: Want, values: Payload) -> list[Effect]:
        message = Chunk(self._plan.charter, want.round, want.session, Part.AVERAGE, 0, values.nbytes)
        return [SendBulk((self._plan.roster[place],), message, values)]


class Announcements:
    """Announces the averages of this peer's groups to members of other groups, which combine them.

    A request that comes before its round is over is remembered, and `end_round` answers it.
    """

    def __init__(self, plan: GroupPlan, members: Members) -> None:
        self._plan = plan
        self._members = members
        self._asked: dict[int, Round] = {}
        """By member, the round whose proof it has asked for before that round was over."""

    def answer(
        self, place: int, want: Want, session: AggregationRound | None, now: Seconds, *, is_over: bool
    ) -> list[Effect]:
        """Send a member the proof of a round's average, or one chunk of it.

        Args:
            place: the member's place in the roster.
            want: what it asks for.
            session: this peer's session of that round; None if it is not kept, or there was none.
            now: the time.
            is_over: whether the round is over for this peer.
        """
        if not (self._plan.has_median or self._plan.combines):  # No member needs another group's average.
            return []
        if want.session == NO_SESSION:
            if not self._members.may_send(place, now, PROOF_COST):
                return []
            if is_over:
                return [self._proof(place, want.round, session)]
            self._asked[place] = want.round
            return []
        return self._send_chunk(place, want, session, now)

    def _send_chunk(self, place: int, want: Want, session: AggregationRound | None, now: Seconds) -> list[Effect]:
        """Send one chunk of the average, if the request names this session and the chunk exists."""
        results = () if session is None or session.id != want.session else session.output.results()
        if want.chunk >= len(results):
            return []
        result = results[want.chunk]
        if not self._members.may_send(place, now, 1 + result.nbytes / BYTES_PER_COST):
            return []
        message = Chunk(self._plan.charter, want.round, want.session, Part.ANNOUNCED, want.chunk, result.nbytes)
        return [SendBulk((self._plan.roster[place],), message, result)]

    def end_round(self, round: Round, session: AggregationRound | None) -> list[Effect]:
        """Answer everybody who has asked about this round, which is over now, or about an earlier one."""
        answerable = {place: asked for place, asked in self._asked.items() if asked <= round}
        self._asked = {place: asked for place, asked in self._asked.items() if asked > round}
        return [self._proof(place, asked, session if asked == round else None) for place, asked in answerable.items()]

    def _proof(self, place: int, round: Round, session: AggregationRound | None) -> Effect:
        """Send the proof of a session's average, or an empty one, which says that this peer has none to announce."""
        statements = session.output.proof() if session is not None and session.is_released else ()
        return Send(self._plan.roster[place], Proof(self._plan.charter, round, statements))


class EarlyStatements:
    """Keeps statements of rounds that this peer has not entered yet, by the member that sent them."""

    def __init__(self) -> None:
        self._statements: dict[int, list[Statement]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._statements.values()))

    @property
    def senders(self) -> int:
        """The number of members of which statements are kept."""
        return sum(map(bool, self._statements.values()))

    def add(self, place: int, statement: Statement) -> None:
        """Keep a statement if it is of the two kinds that open a round. Others are of no use before it has begun."""
        early = self._statements.setdefault(place, [])
        opens_round = isinstance(statement.content, Advert | Enrollment)
        if opens_round and len(early) < MAX_EARLY and statement not in early:
            early.append(statement)

    def take(self, round: Round) -> Iterable[tuple[int, Statement]]:
        """Return all statements of this round and of later ones, with their senders, and forget all."""
        taken = self._statements
        self._statements = {}
        return [(place, each) for place, early in taken.items() for each in early if each.content.round >= round]
