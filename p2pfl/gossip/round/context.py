"""What all stages of a round share: the terms, the signed statements, the deadlines, and how to reach the others.

In a round, some members of a group *enroll* in a session, which sums their vectors. They move it forward by signed
*statements*. `session.py` lists the stages, makes one `Context` for a round, and gives it to each of them.

These words recur:

    place        a member's index in the list of all members, the roster; `who` is always a place
    advert       the statement with which a member comes to a round
    base         the last average that a member adopted. A session sums whole models, or changes from a common base.
    chunk        a part of the vector. One member sums it for all, and signs the *result*.
    survivors    the members whose vectors are in the sum. The votes that fix them are a *certificate*.
    star         a group in which one member, the *center*, sums alone and passes on what the others say
    stage        a step of the protocol, and also the unit of time in which deadlines are given; see `deadlines.py`
    guards       `terms.guards`, the protections that the charter switches on. Older charters have fewer.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import TypeVar

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Effect, Payload, Send, SendBulk, Vector, WorkKey
from p2pfl.core.privacy import Noise
from p2pfl.core.statements import (
    Advert,
    Content,
    Enrollment,
    ReturnedShares,
    Reveal,
    SecondReturnedShares,
    SecondReveal,
    SecondVote,
    Statement,
    decode_statement,
    encode_body,
)
from p2pfl.core.wire import Chunk, Part, StatementMessage
from p2pfl.gossip.round.accusations import convict
from p2pfl.gossip.round.conviction import Conviction
from p2pfl.gossip.round.deadlines import REPEATS, Timeouts, Wait
from p2pfl.gossip.round.patience import Patience
from p2pfl.gossip.round.release import Keyring
from p2pfl.gossip.round.rules import ANY_BASES, AnonymitySets, Certificate, Enrolled, Terms
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.statement_store import Statements, content_as
from p2pfl.gossip.round.traffic import MIN_RATE, MIN_WORK, Traffic

_Content = TypeVar("_Content", bound=Content)


class Step(StrEnum):
    """The kinds of background work in a round. The answer to each comes back to `Session` under its `WorkKey`."""

    BASE = "base"  # hash the base
    MASK = "hide"  # prepare the masking of the own vector
    UPLOADING = "uploading"  # write to disk that the own vector is about to leave this peer
    CUT = "cut"  # make one chunk of the own vector, to upload it
    AGAIN = "again"  # mask such a chunk once more, for a member that asks for it
    UPLOAD = "upload"  # hash a chunk that another member has uploaded
    FORWARD = "forward"  # hash a chunk that a third member passes on
    VOTED = "voted"  # write the own vote to disk
    REDUCE = "reduce"  # sum the uploads of one chunk
    RESULT = "result"  # hash a result that has arrived
    DECODE = "decode"  # turn a result into a part of the average
    MULTIPLY = "multiply/0"  # compute checksums, in the first run of the check
    MULTIPLY_AGAIN = "multiply/1"  # the same, in the second run
    RECOUNT = "recount"  # compare a result with the sum of its uploads
    SUMMANDS = "summands"  # hash the unmasked uploads that a member shows to justify its result
    SHOWN = "shown"  # hash an upload that the center of a star shows
    PROJECT = "project"  # compute the random projections that prove the length of an update


@dataclass(frozen=True, slots=True)
class Suspended:
    """Whom a session leaves out or waits for, because of what happened in earlier rounds.

    Attributes:
        for_mismatch: members that are left out to find out who lies about the length of its update; see `Elimination`.
        for_standstill: the member whose turn it is to pause, after several rounds without a sum; see
            `p2pfl.gossip.group.standstill`.
        unready: the member that has kept earlier sessions from beginning; see `p2pfl.gossip.group.unready`.
        follows_failure: whether the last round of this peer gave it no whole average.
        for_losses: members that may have caused the loss of chunks. This peer does not acknowledge their uploads; see
            `p2pfl.gossip.round.losses`.
    """

    for_mismatch: frozenset[int] = frozenset()
    for_standstill: int | None = None
    unready: int | None = None
    follows_failure: bool = False
    for_losses: tuple[int, ...] = ()


class Context:
    """What the stages of one round share. Stages do not know each other; they meet in what is signed and held.

    Attributes:
        terms: what the charter fixes for this peer's group in this round.
        masks: how vectors are masked; None if they are summed in the clear.
        base: this peer's base, float32 [parameters], if the charter sums changes; None if it sums whole models.
        last_average: the same vector, if members compare their bases by the digests in their adverts; else None. They
            do so to sum changes, to end after training, to prove the length of updates, and if they may stop training.
        base_digest: the hash of `last_average`; empty if that is None, and None until it is computed.
        statements: all signed statements of the round.
        traffic: payloads under way.
        deadlines: all waits, with the current time and the measured patience.
        suspects: members that broke the protocol; no session that this peer proposes or joins has them.
        grounds: the statements that made members suspects, until this peer has sent them to the others.
        convictions: the suspects that are proven to have lied, in this round or before.
        suspended: whom this round leaves out or waits for.
        linked: the members of the group that have a link to this peer, and this peer.
        heard_at: when a member last gave a sign of life in this round; minus infinity if it is in a later round.
    """

    def __init__(
        self,
        terms: Terms,
        keyring: Keyring,
        patience: Patience,
        now: float,
        masks: MaskTerms | None,
        base: Vector | None,
        suspended: Suspended = Suspended(),
    ) -> None:
        self.terms = terms
        self.masks = masks
        self.base = None if masks is None or masks.change_clip is None else base
        are_bases_compared = terms.after_training or terms.max_update or terms.may_stop
        self.last_average = base if are_bases_compared else self.base
        # Without a last average there is nothing to hash, so the digest is known at once.
        self.base_digest: bytes | None = b"" if self.last_average is None else None
        self.statements = Statements()
        self.traffic = Traffic(now)
        self.deadlines = Timeouts(now, patience, self.traffic)
        self.suspects: set[int] = set()
        self.grounds: list[Statement] = []
        self.convictions: dict[int, Conviction] = {}
        self.suspended = suspended if self.remembers_unready else replace(suspended, unready=None)
        self.linked = frozenset(terms.group)
        # Until the machine gives its own function, everybody counts as here.
        self.heard_at: Callable[[int], float] = dict.fromkeys(terms.group, math.inf).__getitem__
        self._keyring = keyring
        self._ranks: dict[tuple[bytes | int, int], bytes] = {}
        self._sessions: dict[Enrollment, Enrolled] = {}

    @property
    def noise(self) -> Noise | None:
        """The noise that each member adds to its update; None if none does."""
        return None if self.masks is None else self.masks.noise

    @property
    def is_checked(self) -> bool:
        """Whether results are checked before anybody adopts them."""
        return self.terms.checks_all if self.masks is None else self.masks.audit

    @property
    def is_recounted(self) -> bool:
        """Whether members of a group, not a star, compare a result with the uploads if checksums leave it open."""
        return self.is_checked and self.terms.guards.recounts and self.terms.center is None

    @property
    def are_uploads_shown(self) -> bool:
        """Whether the center of a star shows the uploads to its leaves if checksums do not settle its result."""
        return self.is_checked and self.terms.checks_all and self.terms.center is not None

    @property
    def are_headers_signed(self) -> bool:
        """Whether members sign the masked headers of their chunks, so that a wrong one is found."""
        return self.masks is not None and self.terms.guards.proves_lies

    @property
    def remembers_unready(self) -> bool:
        """Whether members leave out one that has kept earlier sessions from beginning."""
        return self.masks is not None and self.terms.guards.suspends_for_failures and not self.terms.after_training

    def lacks_base(self, enrolled: Enrolled) -> bool:
        """Return whether a session sums changes from a base that this peer does not have, so it cannot use the sum."""
        sums_changes = enrolled.base != b""
        return sums_changes and enrolled.base != self.base_digest

    def enrolled(self, enrollment: Enrollment) -> Enrolled:
        """Return the session of an enrollment."""
        if enrollment not in self._sessions:
            self._sessions[enrollment] = Enrolled.of(self.terms, self.masks, enrollment)
        return self._sessions[enrollment]

    def anonymity_sets(self, enrolled: Enrolled) -> AnonymitySets:
        """Return whose updates hide each other in a session that this peer has joined.

        Usually all do (`ANY_BASES`). But where members may stop training, one that has stopped uploads its base, which
        others know, and so hides nobody. Then only members with the same base count as hiding each other.
        """
        if not self.terms.may_stop or not self.terms.guards.ends_together:
            return ANY_BASES
        adverts = self.statements.of(Advert, enrolled.attempt)
        least = self.terms.min_survivors
        by_base: dict[bytes, set[int]] = {}
        for who in enrolled.members:
            by_base.setdefault(adverts[who].base, set()).add(who)
        return AnonymitySets(tuple(frozenset(each) for each in by_base.values() if len(each) >= least), least)

    # Who leads, who is there

    def rank(self, about: bytes | int, place: int) -> bytes:
        """Return the key by which a member sorts in the order of leaders; see `Terms.leader_rank`.

        `about` is what is being led: the number of an attempt to enroll, or the id of a session.
        """
        if (about, place) not in self._ranks:
            self._ranks[about, place] = self.terms.leader_rank(about, place)
        return self._ranks[about, place]

    def by_rank(self, kind: type[_Content], about: bytes | int) -> list[tuple[int, _Content]]:
        """Return the contents of all statements of a kind with their signers, leaders first."""
        contents: Mapping[int, _Content] = self.statements.of(kind, about)
        return sorted(contents.items(), key=lambda item: self.rank(about, item[0]))

    def is_here(self, who: int) -> bool:
        """Return whether a member was heard lately. A live member is, as it regularly asks for what it lacks."""
        lately = REPEATS * self.deadlines.patience.unmeasured
        return who == self.terms.me or (who in self.linked and self.deadlines.now <= self.heard_at(who) + lately)

    def is_ahead(self, who: int) -> bool:
        """Return whether a member is in a later round."""
        return self.heard_at(who) == -math.inf

    def are_gone(self, members: Collection[int], wait: Wait, run: int = 0) -> bool:
        """Return whether none of these members gave a sign of life for a whole stage; False if there are none.

        The caller asks again and again. `wait` and `run` name the timer that measures the silence across these calls.
        """
        are_gone = bool(members) and not any(self.is_here(self._sender_for(who)) for who in members)
        return self.deadlines.lasts(wait, are_gone, self.deadlines.stage, run)

    def _sender_for(self, who: int) -> int:
        """Return from whom this peer gets a member's statements. In a star the center passes them on."""
        center = self.terms.center
        if who in self.linked or center is None or center == self.terms.me:
            return who
        return center

    @property
    def reached(self) -> frozenset[int]:
        """The members whose statements reach this peer: in a star the center passes on those of all others."""
        return frozenset(self.terms.group) if self.terms.center in self.linked else self.linked

    def suspect(self, error: RemoteError) -> None:
        """Note that the peer that an error names broke the protocol."""
        if error.peer in self.terms.roster:
            self.suspects.add(self.terms.roster.index(error.peer))

    def convict(self, conviction: Conviction) -> None:
        """Keep a conviction, and let no session have that member."""
        self.convictions.setdefault(conviction.who, conviction)
        self.suspects.add(conviction.who)

    def accuse(self, proof: Sequence[Statement]) -> None:
        """Convict a member by statements that prove its lie. The peer's machine shows them to the others.

        Raises:
            RemoteError: they prove nothing.
        """
        self.convict(convict((self.terms,), self._keyring, self.masks, proof))

    @property
    def self_convicted(self) -> set[int]:
        """The members that their own signatures convict. Only these may be taken out of a certified sum.

        Taking a member out reveals its vector. So it is not enough that other members testify against it.
        """
        return {who for who, each in self.convictions.items() if not each.needs_witnesses}

    def vote_again(self, certificate: Certificate) -> list[Effect]:
        """Vote for the certified survivors without those that are convicted, unless these are too few for a sum."""
        session = certificate.enrolled.id
        remaining = tuple(who for who in certificate.survivors if who not in self.self_convicted)
        is_anybody_convicted = len(remaining) < len(certificate.survivors)
        # Without the minimum, liars could get themselves convicted until too few are left to hide each other.
        if not is_anybody_convicted or len(remaining) < certificate.enrolled.min_survivors:
            return []
        are_all_hidden = self.anonymity_sets(certificate.enrolled).hidden(remaining) == remaining
        if not are_all_hidden or self.terms.me in self.statements.of(SecondVote, session):
            return []
        return self.publish(SecondVote(self.terms.round, session, remaining))

    # What is signed

    def sign(self, content: Content) -> Statement:
        """Return a signed statement of this peer."""
        body = encode_body(content)
        return decode_statement(self.terms.me, body, self._keyring.sign(body))

    def enrollment_of(self, enrolled: Enrolled) -> Statement:
        """Return the signed enrollment of a session that this peer has joined or follows."""
        proposed = self.statements.signed(Enrollment, enrolled.attempt).values()
        return next(each for each in proposed if self.enrolled(content_as(Enrollment, each)).id == enrolled.id)

    def revealed(self, certificate: Certificate) -> tuple[Mapping[int, Reveal], Mapping[int, ReturnedShares]]:
        """Return, by signer, the two kinds of statements that take the masks off the sum of these survivors."""
        statements = self.statements
        session = certificate.enrolled.id
        returned_first = statements.of(ReturnedShares, session)
        if not certificate.is_second:
            return statements.of(Reveal, session), returned_first
        # After a second vote, the shares that were returned after either vote count.
        returned_again = statements.of(SecondReturnedShares, session)
        returned = {}
        for who in {*returned_first, *returned_again}:
            returned[who] = _joined([each[who] for each in (returned_first, returned_again) if who in each])
        return statements.of(SecondReveal, session), returned

    # Deadlines that depend on the session's size

    def set_for_transfer(self, wait: Wait, enrolled: Enrolled, seconds: float, vectors: float, run: int = 0) -> None:
        """Set a deadline for payloads that members first have to compute.

        Args:
            wait: what the deadline is for.
            enrolled: the session.
            seconds: the time within which the members begin to compute.
            vectors: how many whole vectors may come in, at the lowest rate, before the deadline ends in any case.
            run: which run of the check it is, from 0.
        """
        work_seconds = len(enrolled.members) * self.terms.parameters / MIN_WORK
        vector_bytes = 8 * self.terms.parameters  # an upper bound
        transfer_seconds = vectors * (vector_bytes / MIN_RATE)
        self.deadlines.set_for_transfer(wait, seconds + work_seconds, transfer_seconds, run)

    def await_results(self, enrolled: Enrolled) -> None:
        """Set the deadline for results, after which those that are missing count as lost."""
        self.set_for_transfer(Wait.RESULTS, enrolled, 10 * self.deadlines.longest_stage, vectors=2)

    # Sending

    def key(self, step: Step, chunk: int | None = None, peer: int | None = None) -> WorkKey:
        """Return the key of a computation or record of this round."""
        return WorkKey(step, self.terms.round, chunk, peer)

    def verify(self, statement: Statement) -> None:
        """Check a statement's signature.

        Raises:
            BadSignature: it is not the signer's.
        """
        self._keyring.verify(statement.signer, statement.body, statement.signature)

    def publish(self, content: Content) -> list[Effect]:
        """Sign a statement, keep it, and send it to the group."""
        statement = self.sign(content)
        self.statements.add(statement)
        return self.pass_on([statement], self.terms.group)

    def pass_on(self, statements: Iterable[Statement], members: Iterable[int]) -> list[Effect]:
        """Send signed statements of any members to these members, except to this peer."""
        terms = self.terms
        messages = [StatementMessage(terms.charter, terms.round, each) for each in statements]
        return [Send(terms.roster[who], each) for who in members if who != terms.me for each in messages]

    def show(self, kinds: Iterable[type[Content]], session: bytes, members: Collection[int]) -> list[Effect]:
        """Send members all statements of these kinds, so that they notice if somebody has signed others for them."""
        held = (each for kind in kinds for each in self.statements.signed(kind, session).values())
        return self.pass_on(held, members) if members else []

    def send_chunk(self, who: int, session: bytes, part: Part, chunk: int, payload: Payload) -> list[Effect]:
        """Send a chunk or a result to a member."""
        if who == self.terms.me:  # This happens in a group of one, where the peer has every role.
            return []
        self.traffic.sent.add((who, part, chunk))
        message = Chunk(self.terms.charter, self.terms.round, session, part, chunk, payload.nbytes)
        return [SendBulk((self.terms.roster[who],), message, payload)]


def _joined(given: Sequence[ReturnedShares]) -> ReturnedShares:
    """Return the shares of one member's statements as one."""
    shares = {owner: share for each in given for owner, share in zip(each.owners, each.shares, strict=False)}
    return ReturnedShares(given[0].round, given[0].session, tuple(shares), tuple(shares.values()))
