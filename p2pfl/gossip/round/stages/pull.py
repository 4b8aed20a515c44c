"""Repairs the loss of messages in a round: a peer asks again for what it lacks, and answers others that do.

At regular intervals a peer sends its group a `Have`, with a bit mask for each kind of statement: bit i is set if it has
that of the group's i-th member, or the `Result` of chunk i. Each member answers with the statements that the peer
lacks, no matter who signed them, so these get around a broken link. A payload is requested by a `Want`, and only if it
is not under way.

A peer does not wait for its interval if a member says twice that it holds a `Ready` that the peer lacks: that member
may have begun the session, and would not wait so long for the uploads. The same holds for a `Deal`, which a liar could
hide from one member to make it seem unready.

Under `deadlines.training`, a peer asks only one interval after its own last statement. While adverts are missing and
nothing new has come for two stages, it asks every 5 s. Under `deadlines.reconnect` it does the same while the payloads
of a large model move.
"""

from collections.abc import Iterable
from typing import NamedTuple

from p2pfl.core.machine import Effect, Send
from p2pfl.core.statements import Advert, Commitments, Content, Deal, Enrollment, Ready, Result
from p2pfl.core.wire import Have, Part, Want
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.traffic import ANSWER_PAUSE, usual_seconds

_KINDS_BEFORE_SESSION = (Advert, Enrollment)
"""These statements belong to an attempt. All other kinds belong to a session."""
QUIET_INTERVAL = 5.0
"""Seconds between two `Have` while others train, which can take hours. The default heartbeat is as frequent."""


class _Request(NamedTuple):
    """A missing upload or result, and the member to ask for it."""

    member: int
    part: Part
    chunk: int


class Pull:
    """Asks for lost statements and chunks, and answers such questions, beside all stages of a round."""

    def __init__(self, context: Context) -> None:
        self.context = context
        self._lacked_bits: dict[int, int] = {}
        """For `_ask_back`, by member: the bits of the statements that its last `Have` showed and this peer lacked."""
        # Without `deadlines.reconnect`, a member that asks so rarely would seem to be gone.
        terms = context.terms
        longest = min(QUIET_INTERVAL, context.deadlines.patience.longest)
        self._transfer_interval = min(usual_seconds(terms.parameters), longest) if terms.reconnect else 0.0
        """The longest interval while payloads move. For a small model it is below the usual one, and so unused."""
        self._seen: object = 0
        """What `_seconds_unchanged` was given at `_news_at`."""
        self._news_at = context.deadlines.now

    def advance(self, attempt: int, session: bytes, holdings: ChunkStore | None, *, began: bool) -> list[Effect]:
        """Tell the group what this peer holds, and ask for chunks that are missing, if it is time to.

        Args:
            attempt: the number of the current attempt.
            session: the session's id; zeros if there is none.
            holdings: the session's payloads; None if there is none.
            began: whether this peer is in the session and it has begun, so that uploads should arrive.
        """
        terms = self.context.terms
        deadlines = self.context.deadlines
        interval = deadlines.patience.seconds
        if terms.training_timeout and attempt == 0 and holdings is None:
            interval = self._pace_while_others_train()
        if terms.quorum.is_cut_off and holdings is None:  # That can last for a day.
            interval = max(interval, min(QUIET_INTERVAL, terms.patience / 2))
        if holdings is not None and self._transfer_interval > interval:
            interval = self._pace_during_transfers()
        if not deadlines.is_due(Wait.REPEAT):
            return []
        deadlines.restart(Wait.REPEAT, interval)
        have = self._have(attempt, session, holdings)
        effects: list[Effect] = [Send(terms.roster[who], have) for who in terms.group if who != terms.me]
        if holdings is None:
            return effects
        missing = list(self._missing_results(holdings))
        if began:
            missing += self._missing_uploads(holdings)
        for member, part, chunk in missing:
            effects.append(Send(terms.roster[member], Want(terms.charter, terms.round, session, part, chunk)))
        return effects

    def _pace_while_others_train(self) -> float:
        """Return the interval between questions: long once nothing new has come for a while, and short after news."""
        context = self.context
        deadlines = context.deadlines
        usual = deadlines.patience.seconds
        count = sum(len(context.statements.signed(kind, 0)) for kind in _KINDS_BEFORE_SESSION)
        lacks_adverts = len(context.statements.signed(Advert, 0)) < len(context.terms.group)
        is_quiet = self._seconds_unchanged(count) >= 2 * deadlines.step_timeout and lacks_adverts
        return max(usual, QUIET_INTERVAL) if is_quiet else usual

    def _pace_during_transfers(self) -> float:
        """Return the interval in a session with large payloads, which brings no new statement for minutes."""
        context = self.context
        is_receiving = bool(context.traffic.coming)
        unchanged = self._seconds_unchanged((len(context.statements), context.linked, is_receiving))
        is_quiet = is_receiving or unchanged >= context.deadlines.step_timeout
        return self._transfer_interval if is_quiet else context.deadlines.patience.seconds

    def _seconds_unchanged(self, seen: object) -> float:
        """Return for how long `seen` has been the same. After news, ask soon: other news may have been lost."""
        deadlines = self.context.deadlines
        if seen != self._seen:
            self._seen = seen
            self._news_at = deadlines.now
            if deadlines.left(Wait.REPEAT) > deadlines.patience.seconds:
                deadlines.restart(Wait.REPEAT, deadlines.patience.seconds)
        return deadlines.now - self._news_at

    def _have(self, attempt: int, session: bytes, holdings: ChunkStore | None) -> Have:
        terms = self.context.terms
        held = tuple(self._held_bits(kind, attempt, session, holdings) for kind in terms.kinds)
        return Have(terms.charter, terms.round, attempt, session, held)

    def _held_bits(self, kind: type[Content], attempt: int, session: bytes, holdings: ChunkStore | None) -> int:
        """Return the bit mask of the statements of one kind that this peer has."""
        signed = self.context.statements.signed(kind, attempt if kind in _KINDS_BEFORE_SESSION else session)
        if kind is Result and holdings is not None and self.context.is_recounted:
            # Here two members may each sign a result for one chunk: its aggregator and its deputy. Both statements have
            # the same bit. This peer may hold the statement of one, whose payload never comes, and then needs that of
            # the other. Members send a statement only while its bit is 0, so it is set only once a payload is here.
            return sum(1 << chunk for chunk in signed if holdings.results.has(chunk))
        return sum(1 << self._bit_number(kind, key) for key in signed)

    def _bit_number(self, kind: type[Content], key: int) -> int:
        """Return the bit of a statement, given the key under which it is stored: its chunk or its signer."""
        return key if kind is Result else self.context.terms.group.index(key)

    def _missing_results(self, holdings: ChunkStore) -> Iterable[_Request]:
        """Yield a request for each result that is announced, but neither here nor under way."""
        context = self.context
        results = context.statements.signed(Result, holdings.enrolled.id)
        under_way = {each.chunk for each in context.traffic.coming.values() if each.part is Part.RESULT}
        for chunk in results:
            has_arrived = holdings.results.has(chunk) or holdings.results.is_coming(chunk)
            # A sum of changes is of no use to a peer that lacks the model to which they apply, the base.
            if not has_arrived and chunk not in under_way and not context.lacks_base(holdings.enrolled):
                member = self._whom_to_ask(holdings, chunk, results[chunk].signer)
                if member is not None:
                    yield _Request(member, Part.RESULT, chunk)

    def _whom_to_ask(self, holdings: ChunkStore, chunk: int, signer: int) -> int | None:
        """Return whom to ask for a result; None for nobody at the moment.

        At first that is its signer. If the result takes longer than usual, all members that may have it take turns.
        """
        context = self.context
        traffic = context.traffic
        enrolled = holdings.enrolled
        if self._awaits_queue(signer):
            return None
        missing_since = traffic.signed_at.setdefault(chunk, context.deadlines.now)
        usual_wait = 2 * context.deadlines.patience.seconds + usual_seconds(enrolled.format.size(chunk))
        if self._can_ask(signer) and context.deadlines.now < missing_since + usual_wait:
            is_signer_sending = signer in traffic.coming
            return None if is_signer_sending else signer
        is_star = context.terms.center is not None  # In a star, not all members have links to each other.
        others = enrolled.aggregators if is_star else enrolled.members
        candidates = [member for member in (signer, *others) if self._can_ask(member)]
        traffic.fallback_requests += 1
        return candidates[traffic.fallback_requests % len(candidates)] if candidates else None

    def _awaits_queue(self, signer: int) -> bool:
        """Return whether to wait for a result that may be queued behind its signer's other payloads."""
        context = self.context
        terms = context.terms
        if not context.may_have_queued(signer) or context.deadlines.is_over(Wait.DEPUTY):
            return False
        # Stalling: with useless payloads, a liar could keep this peer in a round that the group has left.
        ahead = sum(context.is_ahead(who) for who in terms.group if who != terms.me)
        return terms.center is not None or ahead <= terms.colluders

    def _can_ask(self, member: int) -> bool:
        return member != self.context.terms.me and member in self.context.linked

    def _missing_uploads(self, holdings: ChunkStore) -> Iterable[_Request]:
        """Yield a request for each upload that this peer needs for a sum, and that its sender is no longer sending."""
        context = self.context
        # A member signs its `Commitments` after it has cut all chunks. Until then it sends one after the other.
        committed = context.statements.signed(Commitments, holdings.enrolled.id)
        for chunk, uploader in holdings.wanted():
            has_stopped_sending = uploader in committed and uploader not in context.traffic.coming
            # Once this peer has told the group which uploads it got, it needs only those that were voted into the sum.
            is_needed = not holdings.is_closed or holdings.is_missing(chunk, uploader)
            is_lost = has_stopped_sending and not holdings.uploads.has(chunk, uploader)
            if self._can_ask(uploader) and is_lost and is_needed and not context.may_have_queued(uploader):
                yield _Request(uploader, Part.UPLOAD, chunk)

    # Answers

    def answer_have(self, sender: int, have: Have, now: float, attempt: int, session: bytes) -> list[Effect]:
        """Send a member of the group the statements that it does not have."""
        context = self.context
        effects: list[Effect] = []
        is_member = sender in context.terms.group
        # Answers are limited in rate, because one short request is answered with many statements.
        if not is_member or not context.traffic.may_answer((sender, "have"), now, ANSWER_PAUSE):
            return []
        for kind, held in zip(context.terms.kinds, have.held, strict=False):
            if kind in _KINDS_BEFORE_SESSION:
                signed = context.statements.signed(kind, attempt)
                is_same = have.attempt == attempt
            else:
                signed = context.statements.signed(kind, session)
                is_same = have.session == session
            # Bits about another attempt or session say nothing of these statements.
            their_bits = held if is_same else 0
            missing = [each for key, each in signed.items() if not their_bits & (1 << self._bit_number(kind, key))]
            effects += context.pass_on(missing, [sender])
        return effects + self._ask_back(sender, have, attempt, session)

    def _ask_back(self, sender: int, have: Have, attempt: int, session: bytes) -> list[Effect]:
        """Answer a member's `Have` with this peer's own, if the member has a statement that this peer is waiting for.

        The member then sends that statement at once, and not only after this peer's next interval. This is done only
        if two `Have` in a row show the statement, since after the first it may still be under way.

        It concerns the two statements with which a session begins. Each member signs a `Deal`, with shares of its
        masks' secrets. When it has the deals of all members, it signs `Ready`.

        - Without a member's `Ready`, this peer begins later than the others. It takes that delay for the group's usual
          answer time, and lengthens its intervals. They would grow in each round, until its uploads come too late.
        - A liar can withhold its `Deal` from this peer alone. The others would then give the attempt up before this
          peer is ready, and blame this peer.
        """
        terms = self.context.terms
        if have.session != session:
            return []
        is_ready = terms.me in self.context.statements.of(Ready, session)
        kind = Ready if is_ready else Deal
        their_bits = dict(zip(terms.kinds, have.held, strict=False)).get(kind, 0)
        lacking_bits = their_bits & ~self._held_bits(kind, attempt, session, None)
        lacked_last_time = self._lacked_bits.pop(sender, 0)
        if lacking_bits & lacked_last_time:
            return [Send(terms.roster[sender], self._have(attempt, session, None))]
        self._lacked_bits[sender] = lacking_bits
        return []

    def may_answer_want(self, sender: int, want: Want, holdings: ChunkStore, now: float) -> bool:
        """Return whether to answer a `Want`. It is ignored while the payload may still be under way."""
        pause = self.context.deadlines.patience.shortest / 2 + usual_seconds(holdings.size(want.chunk))
        return self.context.traffic.may_answer((sender, want.part, want.chunk), now, pause)
