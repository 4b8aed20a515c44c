"""Recount: decides on a result by comparing it with the uploads, if checksums did not show that it is their sum.

Checksums are missing if a survivor dies, and a lying signer could wait for that. So a few survivors, the recounters,
add up the uploads again, and sign which results are right. A result counts once more members than may collude vouch for
it, its signer among them. Otherwise it is given up, and another member may sum the chunk again.

One witness makes all survivors compare a result, and enough convict its signer.

One masked upload may be missing: the result less all others must match the commitment to it.
"""

from collections.abc import Callable, Iterable
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

import numpy as np

from p2pfl.core.machine import Compute, Effect, Send
from p2pfl.core.statements import DIGEST_BYTES, Adopted, Commitments, FalseSum, Result, Statement
from p2pfl.core.wire import Part, Want
from p2pfl.crypto.masking.masks import Mask
from p2pfl.gossip.round.blame.conviction import witnesses_needed
from p2pfl.gossip.round.check_verdicts import CheckResult
from p2pfl.gossip.round.checks.exchange import FIRST_RUN
from p2pfl.gossip.round.checks.rulings import Rulings
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.plain_sum import is_result
from p2pfl.gossip.round.secure_sum import MaskTerms, is_sum
from p2pfl.gossip.round.statement_store import content_as
from p2pfl.gossip.round.steps import recount_key
from p2pfl.gossip.round.sum_check import CHALLENGES, CHECKSUMS, RECOUNTS, has_digest_of

COMPARE_STAGES = 4
"""The stages after which a recounter signs what it has found so far."""
DECIDE_STAGES = 6
"""The stages after which a result that too few recounters have found right is given up."""
EXTRA_VECTORS = 2
"""While uploads still come in, both deadlines are put off, by at most the time to transfer so many whole vectors."""


class _Answers(NamedTuple):
    """The members that have found a result right, and those that lacked the uploads to compare it."""

    confirming: set[int]
    unable: set[int]


class Recount:
    """Decides on the results that `Check` could not settle. For star-shaped groups, see `star_recount.py`.

    Args:
        context: the round's terms, deadlines and signed statements.
        holdings: the uploads and results that this peer has received.
        certificate: the agreed list of the survivors.
        rulings: carries out each decision. Its `doubts` are the chunks to decide on. Those that
            checksums or witnesses have disagreed with are also in its set `contradicted`.
    """

    def __init__(self, context: Context, holdings: ChunkStore, certificate: Certificate, rulings: Rulings) -> None:
        self.context = context
        self.holdings = holdings
        self.enrolled = certificate.enrolled
        self.survivors = certificate.survivors
        self._rulings = rulings
        self._comparisons = _Comparisons(context, holdings, certificate, rulings)

    def advance(self, masks: tuple[Mask, ...] | None, own_chunk: Callable[[int], list[Effect]]) -> list[Effect]:
        """Compare the results that are this peer's part, and decide on all as far as possible.

        Args:
            masks: to take off the survivors' sum; None until they are known, and for a peer that is not in the session.
            own_chunk: puts this peer's own chunk of this number among the uploads.
        """
        effects: list[Effect] = []
        for run in range(len(RECOUNTS)):
            chunks = [chunk for chunk, doubt in self._rulings.doubts.items() if doubt.run == run]
            if not chunks or not self._rulings.is_judged(run):  # A recount begins when its run of the check is over.
                continue
            self._set_deadlines(run)
            if self._lacks_two(chunks, run):
                self.context.deadlines.allow_pause(Wait.RECOUNT, Wait.RECOUNTED, run=run)
            effects += self._show_checksums()
            if masks is not None:
                effects += self._compare_and_sign(chunks, run, masks, own_chunk)
            for chunk in chunks:
                effects += self._decide(chunk, run)
        self.holdings.recounts.chunks &= self._rulings.doubts.keys()  # Decided chunks need no more uploads.
        return effects

    def _set_deadlines(self, run: int) -> None:
        context = self.context
        stage = context.deadlines.step_timeout
        context.set_for_transfer(Wait.RECOUNT, self.enrolled, COMPARE_STAGES * stage, EXTRA_VECTORS, run)
        # A liar can make this peer stop waiting for checksums early, by seeming dead to it alone. The other members
        # begin their recount only at the deadline for checksums, so add the time that is left until then.
        others_lag = context.deadlines.left(Wait.VERDICTS, run)
        context.set_for_transfer(Wait.RECOUNTED, self.enrolled, others_lag + DECIDE_STAGES * stage, EXTRA_VECTORS, run)

    def _lacks_two(self, chunks: list[int], run: int) -> bool:
        """Return whether two survivors may be pausing, while nothing contradicts the results. One can be spared."""
        statements = self.context.statements
        answered = statements.signed(RECOUNTS[run], self.enrolled.id)
        silent = set(self.survivors).difference(statements.signed(CHECKSUMS[run], self.enrolled.id))
        silent.update(who for chunk in chunks for who in self._recounters(chunk, run) if who not in answered)
        return self._rulings.contradicted.isdisjoint(chunks) and len(self.context.may_be_pausing(silent)) >= 2

    def _show_checksums(self) -> list[Effect]:
        """If a result is contradicted, forward all signed checksums to the survivors, at most once a stage.

        A liar may have signed other checksums for other members. Whoever gets both versions can prove its lie.
        """
        context = self.context
        deadlines = context.deadlines
        if not self._rulings.contradicted:
            return []
        if not context.traffic.may_answer((context.terms.me, "checksums"), deadlines.now, deadlines.step_timeout):
            return []
        return context.show((*CHALLENGES, *CHECKSUMS), self.enrolled.id, self.survivors)

    def _signed(self, chunk: int) -> Statement:
        """Return the signed result of a chunk."""
        return self.context.statements.signed(Result, self.enrolled.id)[chunk]

    def _witnesses(self, chunk: int) -> list[Statement]:
        return witnesses_against(self.context, self._signed(chunk))

    # Deciding

    def _decide(self, chunk: int, run: int) -> list[Effect]:
        """Adopt a result, give it up, or go on waiting. The first rule that applies decides.

        1. Enough witnesses have found it false: convict its signer.
        2. This peer has found it false: give it up, whatever the others say.
        3. Enough others have found it right: adopt it. This is the usual end.
        4. Late checksums show that it is right: adopt it.
        5. Nobody will find it right any more: give it up.
        """
        witnesses = self._witnesses(chunk)
        # More witnesses are needed than may collude, so that liars cannot frame an honest signer.
        if len(witnesses) >= witnesses_needed(self.context.terms):
            self._convict_signer(chunk, witnesses)
            return []
        if self._has_found_false(chunk, run):
            if not self._may_others_need_upload(chunk, run):  # Ending the check would drop this peer's upload.
                self._rulings.give_up(chunk)
            return []
        answers = self._answers(chunk, run)
        if len(answers.confirming) >= confirmations_needed(self.context):
            return self._adopt(chunk, run, answers.confirming)
        if chunk not in self._rulings.contradicted and self._rulings.passes_late(chunk):
            self._rulings.close(chunk, CheckResult.PASSED)
            return []
        is_over = self.context.deadlines.is_over(Wait.RECOUNTED, run)
        if is_over or self._can_nobody_compare(chunk, run, answers):
            self._rulings.give_up(chunk)
        return []

    def _convict_signer(self, chunk: int, witnesses: list[Statement]) -> None:
        self.context.accuse((self._signed(chunk), *witnesses))
        self._rulings.contradicted.add(chunk)
        self._rulings.give_up(chunk)

    def _may_others_need_upload(self, chunk: int, run: int) -> bool:
        """Return whether others may still be comparing a result, for which they need this peer's upload."""
        if self.context.deadlines.is_over(Wait.RECOUNTED, run):
            return False
        answered = self.context.statements.of(RECOUNTS[run], self.enrolled.id).keys()
        do_all_survivors_compare = bool(self._witnesses(chunk))
        return do_all_survivors_compare or any(who not in answered for who in self._recounters(chunk, run))

    def _answers(self, chunk: int, run: int) -> _Answers:
        """Return what the recounters have signed about a result."""
        recounts = self.context.statements.of(RECOUNTS[run], self.enrolled.id)
        digest = self.holdings.results.digests()[chunk]
        judges = set(self.enrolled.members) - {self._signed(chunk).signer}  # A signer cannot confirm its own result.
        answers = _Answers(confirming=set(), unable=set())
        for who in judges.intersection(recounts):
            right_digests = recounts[who].digests  # by chunk; a liar may have signed too few
            if chunk < len(right_digests) and right_digests[chunk] == digest:
                answers.confirming.add(who)
            if recounts[who].unchecked & (1 << chunk):  # It has a bit for each chunk.
                answers.unable.add(who)
        return answers

    def _adopt(self, chunk: int, run: int, confirming: set[int]) -> list[Effect]:
        """Let a result count that these members have found right.

        The verdict is `AGREED` if they agree with the signer against the checksums, and `COMPARED` otherwise.
        """
        context = self.context
        # `contradicted` lists chunks, not results. After a replacement, the entry may be that of the earlier result.
        replaces_refuted_result = chunk in self.holdings.results.refuted
        overrules_checksums = chunk in self._rulings.contradicted and not replaces_refuted_result
        self._rulings.close(chunk, CheckResult.AGREED if overrules_checksums else CheckResult.COMPARED)
        # Forward the confirmations, so that the others can adopt it too: a liar may have confirmed to this peer alone.
        signed = context.statements.signed(RECOUNTS[run], self.enrolled.id)
        return context.pass_on([signed[who] for who in sorted(confirming - {context.terms.me})], self.survivors)

    def _can_nobody_compare(self, chunk: int, run: int, answers: _Answers) -> bool:
        """Return whether waiting is useless, because two survivors are gone, and their uploads with them.

        A recounter can infer one missing upload, but not two. So the round need not last until its deadline. If the
        signer may have cheated, this peer still waits.
        """
        have_enough_tried = len(answers.confirming | answers.unable) >= confirmations_needed(self.context)
        return have_enough_tried and not self._may_signer_have_cheated(chunk, run) and self._are_two_gone(chunk, run)

    def _may_signer_have_cheated(self, chunk: int, run: int) -> bool:
        is_replacement = run > FIRST_RUN  # An earlier result of this chunk was refuted.
        may_have_blocked_check = chunk in self._rulings.withheld
        is_contradicted = chunk in self._rulings.contradicted or bool(self._witnesses(chunk))
        return is_replacement or may_have_blocked_check or is_contradicted

    def _are_two_gone(self, chunk: int, run: int) -> bool:
        """Return whether at least two survivors are gone: dead before they signed checksums, or convicted of a lie.

        The result's signer never counts as dead. If it is convicted, the answer is no, whoever else is gone.
        """
        context = self.context
        with_checksums = context.statements.of(CHECKSUMS[run], self.enrolled.id).keys()
        silent = self._silent(chunk, run) - with_checksums
        # A member that is already in a later round is silent, too, but not dead.
        dead = {who for who in silent if not context.is_here(who) and not context.is_ahead(who)}
        convicted = context.convictions.keys() & self.survivors
        if self._signed(chunk).signer in convicted:
            return False
        return len(dead | convicted) >= 2

    # Who compares

    def _recounters(self, chunk: int, run: int) -> tuple[int, ...]:
        """Return who compares a result: the next survivors after its signer that took part in its check."""
        signer = self._signed(chunk).signer
        silent = self._silent(chunk, run)
        members = self.enrolled.members
        place = members.index(signer)
        from_signer_on = (*members[place:], *members[:place])
        able = set(self.survivors) - silent - {signer}
        candidates = [who for who in from_signer_on if who in able]
        count = 2 * confirmations_needed(self.context)  # Enough remain if all colluders are among them.
        return tuple(candidates[:count])

    def _silent(self, chunk: int, run: int) -> set[int]:
        """Return the survivors that took no part in the check of a result; never its signer."""
        statements = self.context.statements
        session = self.enrolled.id
        signer = self._rulings.doubts[chunk].signer
        result = statements.of(Result, session)[chunk]
        with_checksums = statements.of(CHECKSUMS[run], session)
        challenges = statements.of(CHALLENGES[run], session)
        checked_this_result = {who for who, each in challenges.items() if has_digest_of(each.digests, result)}
        took_part = checked_this_result.intersection(with_checksums)
        return set(self.survivors) - took_part - {signer}

    # This peer's part

    def _compare_and_sign(
        self, chunks: list[int], run: int, masks: tuple[Mask, ...], own_chunk: Callable[[int], list[Effect]]
    ) -> list[Effect]:
        """Compare the results that are assigned to this peer or that somebody found false, and sign the findings.

        Args:
            chunks: those whose results are in doubt.
            run: the check that has left them in doubt.
            masks: what has to be added to the sum of the uploads to unmask it.
            own_chunk: puts a chunk of this peer's own vector among the uploads.
        """
        effects: list[Effect] = []
        assigned = [chunk for chunk in chunks if self.context.terms.me in self._recounters(chunk, run)]
        for chunk in chunks:
            if chunk in assigned or witnesses_against(self.context, self._signed(chunk)):
                effects += self._comparisons.advance(chunk, run, masks, own_chunk)
                effects += self._testify(chunk, run)
        own_results = self._own_results(chunks)
        for chunk in own_results:
            self._comparisons.set_right(chunk, run)
        return effects + self._sign_findings(assigned + own_results, run)

    def _own_results(self, chunks: Iterable[int]) -> list[int]:
        """Return the chunks whose result this peer has made itself, and so confirms without a comparison.

        Nobody counts the confirmation of a result's own signer. But a chunk's aggregator and its deputy may both have
        signed the same sum. Then each may take itself for the signer, and wait for the other to confirm it.
        """
        return [chunk for chunk in chunks if self._signed(chunk).signer == self.context.terms.me]

    def compared(self, chunk: int, run: int, *, is_right: bool) -> None:
        """Take the outcome of a computation that `_Comparisons` has started."""
        self._comparisons.end(chunk, run, State.RIGHT if is_right else State.FALSE)

    def _has_found_false(self, chunk: int, run: int) -> bool:
        """Return whether this peer has compared a result, and it is not the sum of the uploads."""
        return self._comparisons.state(chunk, run) is State.FALSE

    def _testify(self, chunk: int, run: int) -> list[Effect]:
        """Sign that a result is false, if this peer has found so; once in a session."""
        context = self.context
        session = self.enrolled.id
        signed = self._signed(chunk)
        if not self._has_found_false(chunk, run) or context.terms.me in context.statements.of(FalseSum, session):
            return []
        summands = content_as(Result, signed).summands
        # A result has a digest of the uploads that it sums. Testify only if this peer has added up the same ones: an
        # uploader that gave different uploads to different members would make an honest sum look false.
        if not summands or summands != self.holdings.choice.summands(chunk, self.holdings.certificate):
            return []
        return context.publish(FalseSum(context.terms.round, session, signed.digest()))

    def _sign_findings(self, chunks: list[int], run: int) -> list[Effect]:
        """Sign which results are right, once all of this peer's part are compared, or the others wait no longer."""
        context = self.context
        session = self.enrolled.id
        kind = RECOUNTS[run]
        is_done = all(self._comparisons.has_ended(chunk, run) for chunk in chunks)
        is_late = context.deadlines.is_over(Wait.RECOUNT, run) and not self._comparisons.is_computing
        has_signed = context.terms.me in context.statements.of(kind, session)
        if not chunks or has_signed or not (is_done or is_late):
            return []
        right = []  # By chunk, the digest of its result if that is right, else zeros.
        unchecked = 0  # A bit for each chunk that could not be compared, although its signer's upload is here.
        for chunk, digest in enumerate(self.holdings.results.digests()):
            state = self._comparisons.state(chunk, run)
            right.append(digest if state is State.RIGHT else bytes(DIGEST_BYTES))
            if state is State.LACKS_OTHERS:
                unchecked |= 1 << chunk
        return context.publish(kind(context.terms.round, session, tuple(right), unchecked))


def confirmations_needed(context: Context) -> int:
    """Return how many others have to find that a result is right: with its signer, more than may collude."""
    return max(1, context.terms.colluders)


class State(Enum):
    """How far this peer is with comparing one result. It waits, may compute, and ends in one of the other states."""

    WAITING = auto()  # The uploads are not here yet, or this peer has no reason to compare.
    COMPUTING = auto()
    RIGHT = auto()
    FALSE = auto()
    LACKS_SIGNER = auto()  # Too many uploads are missing to compare, that of the result's signer among them.
    LACKS_OTHERS = auto()  # Too many are missing, and the signer's is here.


def witnesses_against(context: Context, result: Statement) -> list[Statement]:
    """Return the statements in which members, other than its signer, say that a signed result is false."""
    testimonies = context.statements.signed(FalseSum, content_as(Result, result).session)
    return [
        each
        for who, each in testimonies.items()
        if who != result.signer and content_as(FalseSum, each).digest == result.digest()
    ]


class _Comparisons:
    """The comparisons that this peer makes in one sum.

    Args:
        context: the round's settings, deadlines and signed statements.
        holdings: stores the uploads and results that this peer has received.
        certificate: says who the survivors are, and has the session's id and members (`enrolled`).
        rulings: has the results that are in doubt.
    """

    def __init__(self, context: Context, holdings: ChunkStore, certificate: Certificate, rulings: Rulings) -> None:
        self.context = context
        self.holdings = holdings
        self.enrolled = certificate.enrolled
        self.survivors = certificate.survivors
        self._rulings = rulings
        self._states: dict[tuple[int, int], State] = {}
        """By chunk and run."""
        self._waits_since: dict[tuple[int, int], float] = {}
        """By chunk and run, since when this peer waits for unmasked uploads."""

    def state(self, chunk: int, run: int) -> State:
        """Return how far a comparison is."""
        return self._states.get((chunk, run), State.WAITING)

    def has_ended(self, chunk: int, run: int) -> bool:
        """Return whether a comparison has its outcome."""
        return self.state(chunk, run) not in (State.WAITING, State.COMPUTING)

    @property
    def is_computing(self) -> bool:
        """Whether the computation of any comparison is under way."""
        return State.COMPUTING in self._states.values()

    def advance(
        self, chunk: int, run: int, leftover: tuple[Mask, ...], store_own_upload: Callable[[int], list[Effect]]
    ) -> list[Effect]:
        """Collect the uploads of a chunk, and start the computation once they are here.

        Args:
            chunk: the chunk's number.
            run: the number of the run, from 0.
            leftover: the masks that must be added to the sum of masked uploads to unmask it.
            store_own_upload: puts this peer's own upload of a chunk into the holdings, by work in the background.
        """
        context = self.context
        holdings = self.holdings
        if self.state(chunk, run) is not State.WAITING or self._signed(chunk).signer == context.terms.me:
            return []
        self._fetch_uploads(chunk)
        has_own_upload = (chunk, context.terms.me) in holdings.uploads.hashed
        if not has_own_upload:
            return store_own_upload(chunk)
        has_result = chunk in holdings.results.unchecked
        if not has_result:
            return []
        if context.masks is None:
            return self._compare_plain(chunk, run)
        mask_terms = context.masks.of(self.enrolled.base)
        return self._compare_masked(chunk, run, mask_terms, leftover)

    def _fetch_uploads(self, chunk: int) -> None:
        """Have the survivors asked for their uploads. `stages/pull.py` sends all requests, at each `Wait.REPEAT`."""
        chunks_to_fetch = self.holdings.recounts.chunks
        if chunk not in chunks_to_fetch:
            chunks_to_fetch.add(chunk)
            self.context.deadlines.restart(Wait.REPEAT, seconds=0.0)

    def end(self, chunk: int, run: int, state: State) -> None:
        """End a comparison, and free its uploads unless this peer may have to sum the chunk itself."""
        self._states[chunk, run] = state
        self.holdings.recounts.chunks.discard(chunk)
        may_have_to_sum = state is not State.RIGHT and chunk in self.enrolled.own_chunks
        if not may_have_to_sum:
            self.holdings.forget_uploads(chunk)

    def set_right(self, chunk: int, run: int) -> None:
        """Count a result as right without comparing it, because this peer has made it."""
        self._states[chunk, run] = State.RIGHT

    def _signed(self, chunk: int) -> Statement:
        """Return the signed result of a chunk."""
        return self.context.statements.signed(Result, self.enrolled.id)[chunk]

    def _compare_masked(self, chunk: int, run: int, mask_terms: MaskTerms, leftover: tuple[Mask, ...]) -> list[Effect]:
        """Add up the masked uploads of a chunk, once at most one is missing. Give up if more stay missing."""
        context = self.context
        holdings = self.holdings
        enrolled = self.enrolled
        missing = {who for who in self.survivors if not holdings.uploads.is_whole(chunk, who)}
        if len(missing) > 1 and self._may_still_come(missing, run):
            return []
        committed = context.statements.of(Commitments, enrolled.id)
        can_infer_missing = len(missing) <= 1 and missing <= committed.keys()
        if not can_infer_missing:
            signer = self._rulings.doubts[chunk].signer
            self.end(chunk, run, State.LACKS_SIGNER if signer in missing else State.LACKS_OTHERS)
            return []
        commitment_to_missing = b""
        if missing:
            (uploader,) = missing
            digests = committed[uploader].digests  # one for each chunk, unless the uploader lies
            commitment_to_missing = digests[chunk] if chunk < len(digests) else b""
        layout = enrolled.format.layout
        ring = mask_terms.ring(len(enrolled.members))
        result = np.asarray(holdings.results.unchecked[chunk], np.uint8)
        uploaders = [who for who in self.survivors if who not in missing]
        uploads = [np.asarray(holdings.uploads.hashed[chunk, who].payload, np.uint8) for who in uploaders]
        task = partial(is_sum, mask_terms, ring, layout, chunk, result, uploads, leftover, commitment_to_missing)
        return self._start(chunk, run, task, input_bytes=(len(uploads) + 1) * result.nbytes)

    def _may_still_come(self, uploaders: set[int], run: int) -> bool:
        """Return whether one of these members can still send its upload in time."""
        context = self.context
        # Members that have adopted an average have written it over what they uploaded.
        have_adopted = context.statements.of(Adopted, self.enrolled.id)
        here = set(filter(context.is_here, uploaders))
        can_send = any(who not in have_adopted for who in here | context.may_be_pausing(uploaders))
        return can_send and not context.deadlines.is_over(Wait.RECOUNT, run)

    def _compare_plain(self, chunk: int, run: int) -> list[Effect]:
        """Compute a result again from unmasked uploads. If their senders are slow, ask members that have them all."""
        if uploads := self.holdings.uploads.plain(chunk, self.holdings.survivors):
            result = self.holdings.results.unchecked[chunk]
            takes_median = self.context.terms.takes_median
            task = partial(is_result, self.enrolled.format, chunk, result, uploads, takes_median=takes_median)
            return self._start(chunk, run, task, input_bytes=(len(uploads) + 1) * result.nbytes)
        deadlines = self.context.deadlines
        waits_since = self._waits_since.setdefault((chunk, run), deadlines.now)
        if deadlines.now < waits_since + deadlines.patience.seconds:
            return []
        return self._request_all_uploads(chunk)

    def _request_all_uploads(self, chunk: int) -> list[Effect]:
        """Request a chunk's uploads from the result's signer, and from one member that says it is false.

        Both have added up the uploads, so they have them all.
        """
        context = self.context
        terms = context.terms
        deadlines = context.deadlines
        result = self._signed(chunk)
        holders = {result.signer}
        if witnesses := witnesses_against(context, result):
            holders.add(witnesses[0].signer)
        effects: list[Effect] = []
        for who in sorted(holders - {terms.me}):
            # `may_answer` is a rate limit: it is true at most once in so many seconds, for each key.
            may_ask_again = context.traffic.may_answer((who, "ask", chunk), deadlines.now, deadlines.patience.seconds)
            is_sending = who in context.traffic.coming
            has_answered = (chunk, who) in self.holdings.recounts.answered
            if may_ask_again and not is_sending and not has_answered:
                self.holdings.recounts.asked.add((chunk, who))
                want = Want(terms.charter, terms.round, self.enrolled.id, Part.SUMMANDS, chunk)
                effects.append(Send(terms.roster[who], want))
        return effects

    def _start(self, chunk: int, run: int, task: Callable[[], bool], input_bytes: int) -> list[Effect]:
        """Have the comparison computed in the background. The session hands its outcome to `Recount.compared`."""
        self._states[chunk, run] = State.COMPUTING
        return [Compute(recount_key(self.context.terms.round, chunk, run), task, input_bytes)]
