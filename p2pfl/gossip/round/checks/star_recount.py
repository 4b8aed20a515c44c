"""The recount of a star: if checksums did not show that the center's result is the sum, the center shows the uploads.

1. Each leaf requests the other survivors' uploads from the center, one at a time, because leaves may lack links with
   each other. It learns only what the center knows anyway.
2. If the uploads match their commitments, the leaf adds them up, and signs whether they give the result (`Recount`) or
   not (`FalseSum`). An honest center is safe: leaves add up only what it has shown them.
3. Every member counts these signatures, and accepts the result, convicts the center, or gives the result up.
"""

from collections.abc import Callable, Iterable
from enum import Enum, auto
from functools import partial

import numpy as np

from p2pfl.core.machine import Compute, Effect, Send
from p2pfl.core.statements import Adopted, Challenge, Commitments, FalseSum, Products, Recount, Result, Statement
from p2pfl.core.wire import Part, Want
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masks import Mask
from p2pfl.gossip.round.blame.conviction import witnesses_needed
from p2pfl.gossip.round.check_verdicts import CheckResult
from p2pfl.gossip.round.checks.exchange import FIRST_RUN
from p2pfl.gossip.round.checks.rulings import Rulings
from p2pfl.gossip.round.chunks import Hashed
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import VERDICT_STAGES, Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.release import adopters, results_digest
from p2pfl.gossip.round.secure_sum import MaskTerms, is_sum
from p2pfl.gossip.round.steps import recount_key
from p2pfl.gossip.round.traffic import usual_seconds
from p2pfl.gossip.transfers import MIN_RATE

CHUNK = 0
"""Other groups sum a vector in several chunks. A star sums it whole, as its only chunk."""
RECOUNT_STAGES = 4
"""The stages that a recount may take, beside the time for sending the uploads."""


class _Finding(Enum):
    """Whether the uploads add up to the result."""

    RIGHT = auto()
    FALSE = auto()


class StarRecount:
    """Decides on a center's result that `Check` could not settle. It has the methods of `recount.Recount`.

    Args:
        context: the round's terms, deadlines and signed statements.
        holdings: the vectors that this peer has received, and what it has requested.
        certificate: the agreed list of the survivors.
        rulings: carries out the decision. The chunk is in its set `contradicted` once
            checksums or a witness have disagreed with the result, which means that somebody has lied.
    """

    def __init__(self, context: Context, holdings: ChunkStore, certificate: Certificate, rulings: Rulings) -> None:
        self.context = context
        self.holdings = holdings
        self.certificate = certificate
        self.enrolled = certificate.enrolled
        self._rulings = rulings
        self._center = self.enrolled.aggregators[CHUNK]
        self._others = [who for who in certificate.survivors if who != context.terms.me]
        self._has_seen_uploads = False
        """Whether all uploads were shown, so that this peer requests and compares no more."""
        self._unsigned_finding: _Finding | None = None
        """What the comparison found, until `_sign_finding` has signed it."""

    def advance(self, masks: tuple[Mask, ...] | None, _own_chunk: Callable[[int], list[Effect]]) -> list[Effect]:
        """Compare the result with the uploads, or as the center wait until the leaves have.

        `masks` are what must be taken off the sum of the uploads; None until they are known.
        """
        effects: list[Effect] = []
        if masks is not None and not self._is_center and not self._has_seen_uploads:
            effects += self._compare(masks)
        effects += self._sign_finding() + self._show_checksums()
        self._decide()
        return effects

    @property
    def _is_center(self) -> bool:
        return self.context.terms.me == self._center

    @property
    def _signed_result(self) -> Statement:
        return self.context.statements.signed(Result, self.enrolled.id)[CHUNK]

    @property
    def _false_sum(self) -> FalseSum:
        """What a witness against the result signs."""
        return FalseSum(self.context.terms.round, self.enrolled.id, self._signed_result.digest())

    # Comparing, as a leaf

    def _compare(self, masks: tuple[Mask, ...]) -> list[Effect]:
        """Request the next upload from the center. Once all are here, start a computation for `compared`."""
        context = self.context
        holdings = self.holdings
        enrolled = self.enrolled
        if missing := [who for who in self._others if who not in holdings.recounts.shown]:
            return self._request(missing[0])
        committed = context.statements.of(Commitments, enrolled.id)
        has_all_commitments = committed.keys() >= set(self.certificate.survivors)
        mask_terms = context.masks
        if mask_terms is None or not has_all_commitments:
            return []
        self._has_seen_uploads = True
        shown = holdings.recounts.shown  # by uploader
        holdings.recounts.shown = {}
        # If an upload differs from its commitment, either the center has invented it, or its uploader has signed two
        # commitments. This peer cannot tell which, so it accuses nobody, and sends the center its commitments.
        if any(committed[who].digests != (upload.commitment,) for who, upload in shown.items()):
            return context.show((Commitments,), enrolled.id, [self._center])
        return [self._comparison(mask_terms.of(enrolled.base), masks, shown.values())]

    def _comparison(self, terms: MaskTerms, masks: tuple[Mask, ...], shown: Iterable[Hashed]) -> Compute:
        """Return the computation that tells whether the result is the sum of the `shown` uploads and this peer's."""
        context = self.context
        enrolled = self.enrolled
        own_commitment = context.statements.of(Commitments, enrolled.id)[context.terms.me].digests[CHUNK]
        ring = terms.ring(len(enrolled.members))
        chunk_count = 1
        layout = Layout(context.terms.parameters, chunk_count, terms.bits)
        result = np.asarray(self.holdings.results.unchecked[CHUNK], np.uint8)
        uploads = [np.asarray(upload.payload, np.uint8) for upload in shown]
        # This peer's own upload is not among `uploads`. So `is_sum` subtracts the others from the result, and compares
        # the rest with `own_commitment`.
        task = partial(is_sum, terms, ring, layout, CHUNK, result, uploads, masks, own_commitment)
        input_bytes = (len(uploads) + 1) * result.nbytes
        return Compute(recount_key(context.terms.round, CHUNK, FIRST_RUN), task, input_bytes)

    def _request(self, uploader: int) -> list[Effect]:
        """Request one member's upload from the center, unless it has come, is under way, or was just requested."""
        number = self.enrolled.members.index(uploader)  # A request names the uploader by this position.
        context = self.context
        terms = self.context.terms
        deadlines = self.context.deadlines
        center = self._center
        is_center_sending = center in context.traffic.coming
        if is_center_sending or (number, center) in self.holdings.recounts.answered:
            return []
        # `may_answer` is a rate limit. Here it spaces out this peer's own requests.
        may_ask_again = context.traffic.may_answer((center, "ask", number), deadlines.now, deadlines.patience.seconds)
        if not may_ask_again:
            return []
        self.holdings.recounts.asked.add((number, center))
        return [Send(terms.roster[center], Want(terms.charter, terms.round, self.enrolled.id, Part.SUMMANDS, number))]

    def compared(self, _chunk: int, _run: int, *, is_right: bool) -> None:
        """Take the outcome of the computation that `_compare` has started."""
        self._unsigned_finding = _Finding.RIGHT if is_right else _Finding.FALSE

    def _sign_finding(self) -> list[Effect]:
        """Sign what the comparison found, once."""
        context = self.context
        finding = self._unsigned_finding
        if finding is None:
            return []
        self._unsigned_finding = None
        if finding is _Finding.RIGHT:
            digests = self.holdings.results.digests()
            return context.publish(Recount(context.terms.round, self.enrolled.id, digests, unchecked=0))
        if self.certificate.is_second:
            # The members have voted on the survivors twice. An honest center may have summed those of the first vote.
            return []
        self._rulings.contradicted.add(CHUNK)
        return context.publish(self._false_sum)

    def _show_checksums(self) -> list[Effect]:
        """Send the center all signed checksums, once a stage. A lying leaf may have given it different ones."""
        context = self.context
        deadlines = self.context.deadlines
        if not context.traffic.may_answer((self._center, "checksums"), deadlines.now, deadlines.step_timeout):
            return []
        return context.show((Challenge, Products), self.enrolled.id, [self._center])

    # Deciding

    def _decide(self) -> None:
        """Convict the center, let its result count, wait, or give the result up. The first rule that applies decides.

        1. Enough leaves have found the result false: convict the center.
        2. Enough have found it right, or late checksums show that it is: it counts.
        3. Nobody is left to wait for: give it up.
        """
        rulings = self._rulings
        witnesses = self._witnesses()
        # More witnesses are needed than may collude, so that liars cannot frame an honest center.
        if len(witnesses) >= witnesses_needed(self.context.terms):
            self.context.accuse((self._signed_result, *witnesses))
            rulings.contradicted.add(CHUNK)
            rulings.give_up(CHUNK)
            return
        agreeing = self._agreeing()
        if self._is_quorum(agreeing):
            self._accept(agreeing)
            return
        if CHUNK not in rulings.contradicted and rulings.passes_late(CHUNK):
            # This must suffice: a center that got all checksums in time has ended its check, and shows no uploads.
            rulings.close(CHUNK, CheckResult.PASSED)
            return
        self._await_needed_members(agreeing)
        is_waiting = self._awaits_leaves(agreeing) if self._is_center else self._awaits_center()
        if not is_waiting:
            rulings.give_up(CHUNK)

    def _await_needed_members(self, agreeing: set[int]) -> None:
        """Put off giving up a result that nothing contradicts, while silent members could still make a quorum."""
        context = self.context
        pausing = context.may_be_pausing(self.enrolled.members)
        may_get_quorum = self._center in pausing and self._is_quorum(agreeing | pausing)
        if may_get_quorum and CHUNK not in self._rulings.contradicted:
            context.deadlines.allow_pause(Wait.RECOUNTED)
            context.deadlines.allow_pause(Wait.RECOUNTERS_GONE)

    def _accept(self, agreeing: set[int]) -> None:
        """Let the result count, which the `agreeing` members have found right. The center may have to wait first."""
        # The center forgets the uploads when it accepts. But honest leaves may still need them, if a liar has sent its
        # signature only to the center. Once enough members have adopted the result, `adopt.py` ends this wait.
        if self._is_center and self._awaits_leaves(agreeing):
            return
        overrules_checksums = CHUNK in self._rulings.contradicted
        self._rulings.close(CHUNK, CheckResult.AGREED if overrules_checksums else CheckResult.COMPARED)

    def _witnesses(self) -> list[Statement]:
        """Return the statements of the leaves that have found the result false."""
        signed = self.context.statements.signed(FalseSum, self.enrolled.id)
        return [each for who, each in signed.items() if who != self._center and each.content == self._false_sum]

    def _agreeing(self) -> set[int]:
        """Return the members that have found the result right, or have adopted it."""
        statements = self.context.statements
        session = self.enrolled.id
        digests = self.holdings.results.digests()
        have_compared = {who for who, each in statements.of(Recount, session).items() if each.digests == digests}
        have_adopted = {each.signer for each in adopters(statements, session, results_digest(digests))}
        return have_compared | have_adopted

    def _is_quorum(self, leaves: set[int]) -> bool:
        """Return whether these leaves and the center are a quorum: so many that no other result can have as many.

        A quorum also shows that the center did not choose its own upload after seeing the sum. It includes an honest
        leaf, which has kept its masks secret until the center had signed its commitment.
        """
        survivors = self.certificate.survivors
        backers = len({*leaves, self._center}.intersection(survivors))
        # Two sets of so many survivors must share an honest member, who does not back two results.
        least_overlap = 2 * backers - len(survivors)
        return least_overlap > self.context.terms.colluders

    def _awaits_leaves(self, agreeing: set[int]) -> bool:
        """Return whether this peer, the center, keeps the uploads for leaves that may still compare them."""
        context = self.context
        deadlines = self.context.deadlines
        shown_bytes = len(self._others) ** 2 * self.enrolled.format.size(CHUNK)  # about each upload to each leaf
        # Only the center sees that a leaf is gone. The other leaves wait `VERDICT_STAGES` for that leaf's checksums
        # before they begin their recount.
        stages = VERDICT_STAGES + RECOUNT_STAGES
        if context.terms.reconnect:
            context.set_while_busy(Wait.RECOUNTED, stages * deadlines.step_timeout, shown_bytes / MIN_RATE)
        else:
            context.set_while_busy(Wait.RECOUNTED, stages * deadlines.step_timeout + usual_seconds(shown_bytes))
        # A leaf is undecided until it has signed which result it adopts.
        undecided = set(self._others) - context.statements.of(Adopted, self.enrolled.id).keys()
        if deadlines.is_over(Wait.RECOUNTED) or context.are_gone(undecided - agreeing, Wait.RECOUNTERS_GONE):
            return False
        is_honest_leaf_undecided = len(undecided) > context.terms.colluders
        could_undecided_make_quorum = not self._is_quorum(agreeing) and self._is_quorum(agreeing | undecided)
        return is_honest_leaf_undecided or could_undecided_make_quorum

    def _awaits_center(self) -> bool:
        """Return whether this peer, a leaf, still waits for the center's uploads or the other leaves' signatures."""
        context = self.context
        deadlines = self.context.deadlines
        seconds = RECOUNT_STAGES * deadlines.step_timeout
        context.set_for_transfer(Wait.RECOUNTED, self.enrolled, seconds, vectors=len(self._others))
        return not deadlines.is_over(Wait.RECOUNTED) and not context.are_gone([self._center], Wait.RECOUNTERS_GONE)
