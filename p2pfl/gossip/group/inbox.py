"""Checks what other members send, and routes it. Nothing here begins or ends a round.

Signature checks and long answers are charged to the sender's budget. An unwanted payload is refused by its header,
before memory is allocated. A comment that begins with the name of an attack says what the check below it prevents.
"""

from p2pfl.core.errors import Malformed, NotAMember, OutOfTurn, RemoteError, TooLarge, WrongCharter
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import AcceptBulk, Block, BulkOffered, BulkReceived, Effect, Received, RefuseBulk, Send
from p2pfl.core.statements import MAX_GROUP, MAX_KEPT_BYTES, Adopted, Statement
from p2pfl.core.wire import Bye, Chunk, Have, Hello, Message, Part, Ping, Proof, StatementMessage, Want, Withheld
from p2pfl.crypto.masking.sum_header import HEADER_BYTES
from p2pfl.gossip.group.answers import ROUNDS_AHEAD, Announcements, EarlyStatements, PastRounds
from p2pfl.gossip.group.members import MESSAGE_BURST
from p2pfl.gossip.group.plan import GraphEnd
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.round.blame.accusations import convict, is_accusation
from p2pfl.gossip.round.release_proof import verified_release
from p2pfl.gossip.round.session import AggregationRound

PROOF_CHECK_COST = MESSAGE_BURST / 8
"""What a proof costs of its sender's budget: each of its signatures is checked."""

HAVE_COST = 10.0
"""What a `Have` costs of its sender's budget: the answer is up to some hundred statements, sent as they are stored."""


class Inbox:
    """Takes what other members send.

    Attributes:
        past: keeps the sessions of earlier rounds, and sends their averages to members that have missed them.
        announced: sends this group's average to members of other groups, if all groups' averages are combined.
    """

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._plan = state.plan
        self._members = state.members
        self.past = PastRounds(state.plan, state.members)
        self.announced = Announcements(state.plan, state.members)
        self._early = EarlyStatements()
        self._latest_statements: dict[int, Statement] = {}
        """By member, its latest statement; see `remind`."""

    @property
    def held(self) -> int:
        """How many statements and chunks are in memory."""
        return self.past.held + len(self._early) + len(self._latest_statements)

    @property
    def begun(self) -> int:
        """How many members have begun a round that this peer has not entered yet, and expect it there."""
        return self._early.senders

    def take(self, input: Received | BulkOffered | BulkReceived, now: Seconds) -> list[Effect]:
        """Take what a peer sends. Whoever sends what it must not loses its link."""
        peer = input.peer
        message = input.message
        place = self._state.places.get(input.peer)
        # A stranger, or a reflection of this peer's own messages.
        if place is None or place == self._plan.me:
            return self._state.drop(peer, NotAMember("is not a member", peer))
        # Replay from another consortium, or from an earlier charter.
        if message.charter != self._plan.charter:
            theirs, ours = message.charter.hex()[:12], self._plan.charter.hex()[:12]
            return self._state.drop(peer, WrongCharter(f"sent a message under charter {theirs}, ours is {ours}", peer))
        self._members[place].heard_at = now
        if isinstance(input, BulkReceived):
            return _on_payload(self._state, place, message, input.payload, now)
        try:
            if isinstance(input, Received):
                return self._on_message(place, message, now)
            return _on_offer(self._state, place, message, now)
        except RemoteError as error:
            return self._state.drop_sender(place, error)

    def remind(self, place: int) -> list[Effect]:
        """Send a member its own latest statement, in case its disk has lost it; see `_on_own_statement`."""
        return [self._send_statement(place, self._latest_statements[place])] if place in self._latest_statements else []

    def replay(self, now: Seconds) -> list[Effect]:
        """Take the statements that came before this round began."""
        effects: list[Effect] = []
        for place, statement in self._early.take(self._state.round):
            try:
                effects += self._on_statement(place, statement, now)
            except RemoteError as error:
                effects += self._state.drop_sender(place, error)
        return effects

    def _session_of(self, round: Round) -> AggregationRound | None:
        return self._state.session if round == self._state.round else self.past.get(round)

    def _send_statement(self, place: int, statement: Statement) -> Effect:
        return Send(self._plan.roster[place], StatementMessage(self._plan.charter, statement.content.round, statement))

    def _on_message(self, place: int, message: Message, now: Seconds) -> list[Effect]:
        member = self._members[place]
        match message:
            case Hello() | Ping():
                member.claim = max(member.claim, message.round)
            case Bye():
                member.left_after = message.round
            case StatementMessage(_, round, statement):
                # Flooding: each statement can cost the check of a signature.
                if not self._members.may_send(place, now):
                    return []
                # Replay of an old statement in a new message.
                if statement.content.round != round:
                    raise Malformed("sent a statement whose round differs from the message's")
                return self._on_statement(place, statement, now)
            case Have():
                member.claim = max(member.claim, message.round)
                return self._on_have(place, message, now)
            case Want() if message.part is Part.AVERAGE:  # The member has missed rounds.
                return self.past.answer(place, message, now)
            case Want() if message.part is Part.ANNOUNCED:  # It collects the averages of all groups.
                session = self._session_of(message.round)
                is_over = message.round < self._state.round or (session is not None and session.outcome is not None)
                return self.announced.answer(place, message, session, now, is_over=is_over)
            case Want():
                session = self._session_of(message.round)
                return [] if session is None else session.answer_want(place, message, now)
            case Withheld() if self._state.session is not None and message.round == self._state.round:
                self._state.session.take_withheld(place, message)
            case Proof():
                return _on_proof(self._state, place, message, now)
        return []

    def _on_statement(self, place: int, statement: Statement, now: Seconds) -> list[Effect]:
        """Take a statement that the member at `place` has signed or passed on."""
        round = statement.content.round
        signer = statement.signer
        # Invented signer: its place would be outside every table of members.
        if signer >= len(self._plan.roster):
            members = len(self._plan.roster)
            raise Malformed(f"passed on a statement of member {signer}, but there are only {members} members")
        # Padding: an oversized statement would fill memory, and fit into no proof.
        if len(statement.body) > MAX_KEPT_BYTES:
            return []
        if signer == self._plan.me:
            self._on_own_statement(statement)
            return []
        # Replay: a statement that is passed on says nothing of where its signer is now.
        if signer == place:
            self._members[place].claim = max(self._members[place].claim, round)
        if isinstance(statement.content, Adopted) and self._state.ending.is_common(round):
            # Rounds after training give all members one common average. This peer notes who has adopted it, to know
            # when it may leave. It does so even if it has no session for that round.
            self._state.keyring.verify(signer, statement.body, statement.signature)
            self._state.ending.holders.note_adopted(signer, statement.content)
        return self._give_to_its_round(place, statement, now)

    def _give_to_its_round(self, place: int, statement: Statement, now: Seconds) -> list[Effect]:
        """Give another member's statement to the session of its round, or keep it until that begins."""
        round = statement.content.round
        signer = statement.signer
        session = self._session_of(round)
        if session is None:
            if self._state.round <= round <= self._state.round + ROUNDS_AHEAD:
                self._early.add(place, statement)
            return []
        if session.outcome is not None:
            # The round is over. But if the signer has signed something different before, that convicts it of a lie.
            session.compare(statement)
            return self._state.convict(session.convictions[signer]) if signer in session.convictions else []
        if not session.take_statement(statement, now):
            return []  # The session has refused it, or had it already.
        self._latest_statements[signer] = statement
        return self._pass_on(session, statement)

    def _pass_on(self, session: AggregationRound, statement: Statement) -> list[Effect]:
        """Forward a statement if this peer is the center of a star: a group that consists of it and its neighbors.

        The statement goes to the members of the group that have no link with its signer.
        """
        if session.terms.center != self._plan.me:
            return []
        have_it = (self._plan.me, statement.signer, *self._plan.neighbors_of(statement.signer))
        return [self._send_statement(who, statement) for who in session.terms.group if who not in have_it]

    def _on_own_statement(self, statement: Statement) -> None:
        """Handle a statement of this peer that another member sends back.

        If this peer does not remember it, then it signed it before its disk was lost or restored. To sign again in that
        round could contradict it, which would count as a lie. So this peer skips all rounds up to that one.
        """
        round = statement.content.round
        if round < self._state.round or (self._state.session is not None and self._state.session.holds(statement)):
            return
        # Forgery in this peer's name, which would keep it out of all rounds up to that one.
        self._state.keyring.verify(self._plan.me, statement.body, statement.signature)
        self._state.bar_rounds_through(round)
        if self._state.session is not None:
            self._state.session.give_up()

    def _on_have(self, place: int, have: Have, now: Seconds) -> list[Effect]:
        session = self._session_of(have.round)
        if session is not None:
            return session.answer_have(place, have, now) if self._members.may_send(place, now, HAVE_COST) else []
        # The member is in a round that this peer has forgotten. A ping tells it that it is behind.
        if have.round < self._state.round and self._members.may_send(place, now):
            return [self._state.ping(place)]
        return []


def _on_offer(state: GroupState, place: int, message: Message, now: Seconds) -> list[Effect]:
    """Accept or refuse a payload by its header. Raises `RemoteError` if no honest member would offer it."""
    if not isinstance(message, Chunk):
        raise Malformed("announced a kind of payload that groups do not use")
    limit = _longest_payload(state)
    # Memory exhaustion: the length is checked before anything is allocated.
    if message.length > limit:
        raise TooLarge(f"announced {message.length} bytes; no payload has more than {limit}")
    if (refusal := _refusal(state, place, message)) is not None:
        return [RefuseBulk(refusal)]
    if message.part is Part.ANNOUNCED:
        state.median.fetcher.accepted(place, message, now)
    elif message.part is Part.AVERAGE:
        state.catch_up.accepted(place, message, now)
    elif state.session is not None:
        state.session.accepted(place, message, now)
    return [AcceptBulk()]


def _longest_payload(state: GroupState) -> int:
    """Return the bytes of a whole average, with a header for each of its chunks."""
    # An average has 4 bytes for each value. If members sum only their changes to a model, the average is sent
    # together with that model, which makes 6.
    has_changes = state.masks is not None and state.masks.change_clip is not None
    bytes_per_value = 6 if has_changes else 4
    halves = None if state.masks is None else state.masks.halves
    halved_sum = 0 if halves is None else halves.ranges_bytes + 4 * halves.words
    return bytes_per_value * state.plan.parameters + halved_sum + (HEADER_BYTES + 4) * MAX_GROUP


def _refusal(state: GroupState, place: int, chunk: Chunk) -> str | None:
    """Return why an offered payload is refused; None to take it."""
    if chunk.part is Part.AVERAGE:
        return state.catch_up.refusal(place, chunk)
    if chunk.part is Part.ANNOUNCED:
        return state.median.fetcher.refusal(place, chunk)
    if (session := state.running_session(chunk.round)) is not None:
        return session.wants_chunk(place, chunk)
    return f"it is of round {chunk.round}, but this peer is in round {state.round}"


def _on_payload(state: GroupState, place: int, message: Message, payload: Block, now: Seconds) -> list[Effect]:
    """Pass on a payload that was accepted, and has now arrived."""
    if not isinstance(message, Chunk):
        raise OutOfTurn("a payload was received that was never accepted")
    if message.part not in (Part.AVERAGE, Part.ANNOUNCED):
        # Also if the session wants it no more: it has to know that the transfer is over.
        session = state.running_session(message.round)
        return [] if session is None else session.received(place, message, payload)
    if _refusal(state, place, message) is not None:
        return []
    if message.part is Part.ANNOUNCED:
        return state.median.fetcher.received(place, message, payload, now)
    return state.catch_up.received(place, payload)


def _on_proof(state: GroupState, place: int, proof: Proof, now: Seconds) -> list[Effect]:
    """Handle a proof, which is one of three things.

    1. An accusation that a member has lied.
    2. An announcement of the sender's group's average, if peers take the median or mean of all groups' averages. The
       `fetcher` then downloads that average.
    3. The proof of the last average, or of one that this peer has asked for because it has fallen behind.
    """
    # An empty proof says that the member has missed a graph's join, or has no average to announce.
    if state.plan.end is GraphEnd.ONE_GROUP and not proof.statements:
        state.joins.note(place, proof.round)
        return []
    if (state.plan.has_median or state.plan.combines) and not proof.statements:
        state.median.fetcher.on_proof(place, proof)
        return []
    if is_accusation(proof.statements):
        return _on_accusation(state, place, proof, now)
    was_announcement = state.median.fetcher.on_proof(place, proof)
    if was_announcement:
        return []
    return _on_proof_of_average(state, place, proof, now)


def _on_proof_of_average(state: GroupState, place: int, proof: Proof, now: Seconds) -> list[Effect]:
    """Check a proof if this peer has asked for it to catch up, or if it is of the last average, common to all."""
    is_asked = state.catch_up.is_asked(place)
    is_last_average = state.ending.is_common(proof.round)
    if is_last_average:
        # `holders` records which last average each member has. Record none for now, in case the check is skipped.
        state.ending.holders.note_proof(place, None)
    if not (is_asked or is_last_average) or not state.members.may_send(place, now, PROOF_CHECK_COST):
        return []
    terms = state.plan.all_terms(proof.round)
    masks = state.plan.masks_in(proof.round, state.masks)
    checked_before = state.ending.holders.checked_before(proof)
    released = checked_before or verified_release(terms, state.keyring, proof.statements, masks)
    if is_last_average:
        state.ending.holders.note_proof(place, released)
    if is_asked:
        state.catch_up.on_proven(place, released, state.wanted)
    return []


def _on_accusation(state: GroupState, place: int, proof: Proof, now: Seconds) -> list[Effect]:
    """Check the proof that a member has lied, unless it is known."""
    if state.excluded.knows(proof.statements) or not state.members.may_send(place, now, PROOF_CHECK_COST):
        return []
    terms = state.plan.all_terms(proof.round)
    masks = state.plan.masks_in(proof.round, state.masks)
    conviction = convict(terms, state.keyring, masks, proof.statements)
    if conviction.round != proof.round:  # Others would check it under other terms, and blame who passed it on.
        raise Malformed("sent a proof of another round than it says")
    return state.convict(conviction)
