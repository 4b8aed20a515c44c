"""Adds up the uploads of a chunk again, to find out whether the chunk's signed sum, its *result*, is right.

Members cut their vectors into chunks, and *upload* each chunk to one member, the *signer*, who sums it. The members in
the sum are the *survivors*. If checksums leave a result in doubt, `recounter.py` calls `Comparisons.advance` after each
input. That collects the survivors' uploads, and then has their sum compared with the result in the background.

If the uploads are masked, one of them may be missing. Each member has signed a hash of its upload, its *commitment*. So
the result less all other uploads must match the commitment to the missing one.

A result that is given up may be made again, and is then checked in a second *run*, with a comparison of its own.
"""

from collections.abc import Callable
from enum import Enum, auto
from functools import partial

import numpy as np

from p2pfl.core.machine import Compute, Effect, Send
from p2pfl.core.statements import Adopted, Commitments, FalseSum, Result, Statement
from p2pfl.core.wire import Part, Want
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masks import Mask
from p2pfl.gossip.round.checks.rulings import Rulings
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.plain_sum import is_result
from p2pfl.gossip.round.secure_sum import MaskTerms, is_sum
from p2pfl.gossip.round.statement_store import content_as
from p2pfl.gossip.round.steps import recount_key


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


class Comparisons:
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
        layout = Layout(context.terms.parameters, len(enrolled.aggregators), mask_terms.bits)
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
        can_send = any(context.is_here(who) and who not in have_adopted for who in uploaders)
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
