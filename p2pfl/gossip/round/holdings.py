"""The store for the large payloads of one session at one peer: which it holds, and which it still needs.

A *session* sums the vectors of a group's members, who are named by their index. The stages of a round (`session.py`)
share one `Holdings`, and `incoming_chunks.py` decides which payloads from the network get in. The usual course is:

1. Each member cuts its vector into chunks. It *uploads* each to that chunk's *aggregator*, and signs their hashes, the
   *commitments*. Each chunk also has a *deputy*, who sums it if the aggregator fails. These two are its *holders*.
2. Aggregators sign an *acknowledgement* of the uploads that they have. Members then vote on the *survivors*, whose
   vectors are summed. Enough votes are a *certificate*.
3. Each aggregator signs the sum of its chunk, the *result*, and sends it to all.
4. Members check the results by checksums. If that is inconclusive, they *recount*: they fetch all uploads of the chunk,
   its *summands*, and add them up themselves.

Signed statements travel apart from payloads, and are kept in `context.statements`. Either may arrive first.

A *star* is a group in which one member, the *center*, sums the whole vector as a single chunk for the others, the
*leaves*. One leaf, the *witness*, gets the center's own upload, so that it can compute that upload's checksum.
"""

import hashlib
from collections import Counter
from collections.abc import Sequence
from functools import cached_property

import numpy as np

from p2pfl.core.canonical import Value, canonical
from p2pfl.core.machine import Payload, Vector
from p2pfl.core.statements import DIGEST_BYTES, Challenge, Commitments, Headers, Result, Statement
from p2pfl.crypto.masking.sum_header import HEADER_BYTES
from p2pfl.gossip.round.audit import has_digest_of
from p2pfl.gossip.round.check_verdicts import Refuted, Verdict
from p2pfl.gossip.round.chunks import Hashed, digest, sane_digest
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.statement_store import content_as

MAX_COPIES = 4
"""How often a member may deliver the result of one chunk, or forward one upload. Deadlines are extended while payloads
come in, so a liar could stall a round with endless wrong ones. An honest member may have to send again, because its
payload can arrive before its signature."""

STAR_CHUNK = 0
"""The only chunk of a star."""


class Holdings:
    """What a peer holds of one session's payloads. The stages put in what they make, and take out what they need.

    The constructor explains the other attributes, grouped by the step that uses them.

    Attributes:
        enrolled: the session: its members, and the holders of each chunk.
        is_member: whether this peer takes part; else it only follows the session to get its average.
        certificate: who is in the sum; None until that is certified.
    """

    def __init__(self, context: Context, enrolled: Enrolled, *, is_member: bool) -> None:
        self.context = context
        self.enrolled = enrolled
        self.is_member = is_member
        self.certificate: Certificate | None = None

        # Uploads. Keys are chunks, or pairs (chunk, uploader).
        self.sent: dict[int, Payload] = {}  # this peer's own uploads, while others may still ask for them
        self.hashing_uploads: set[tuple[int, int]] = set()  # have arrived, and are being hashed
        self.uploads: dict[tuple[int, int], Hashed] = {}  # are hashed, and wait to be summed
        self.is_closed = False  # This peer has signed its acknowledgement, and takes only survivors' uploads now.
        self.is_deputy = False  # This peer stands in for an aggregator, and needs all uploads of that chunk, too.
        self.summing: set[int] = set()  # the chunks that this peer sums, or has summed
        self._wanted: dict[tuple[bool, frozenset[int]], list[tuple[int, int]]] = {}  # the cache of `wanted`

        # Third members forward an upload that has not come; see `stages/forward.py`.
        self.withholders: set[int] = set()  # members that did not give this peer an upload in time
        self.is_asking = False  # An upload that this peer lacks for its acknowledgement may still be forwarded.
        self.answered_at = 0.0  # when even the slowest honest member will have answered a request to forward

        # Results, by chunk. Each moves through these five in order.
        self.hashing_results: set[int] = set()
        self.arrived: dict[int, Hashed] = {}  # hashed, but not yet compared with the signed digest
        self.unchecked: dict[int, Payload] = {}  # waiting for the check, if the charter has one
        self.decoding: set[int] = set()
        self.results: dict[int, Payload] = {}  # part of the average

        # Both holders of a chunk may sign a result, and only one can count.
        self.result_copies = Counter[tuple[int, int]]()  # by (chunk, sender), how often a result has come
        self.spare: dict[int, Statement] = {}  # by chunk, the other holder's statement, which is not in use
        self.rejected: set[tuple[int, int]] = set()  # (chunk, signer) of the results that no longer count
        self.settled: dict[int, bytes] = {}  # by chunk, the digest that counts because enough others have adopted it
        self.differing: set[int] = set()  # signers whose result names other uploads, until this peer answers them

        # The check of results, by chunk.
        self.verdicts: dict[int, Verdict] = {}  # how it ended; only a settled result can still change `LOST`
        self.refuted: dict[int, Refuted] = {}  # the first result that was found to be wrong
        self.are_held_back = False  # Checked results stay in `unchecked` until `checks/lengths.py` calls `let_go`.

        # Recounts. A star's center shows one upload at a time, so there the uploader's position stands for the chunk.
        self.recounting: set[int] = set()  # the chunks whose summands this peer needs
        self.asked: set[tuple[int, int]] = set()  # (chunk, member): this peer has asked that member for the summands
        self.answered: set[tuple[int, int]] = set()  # (chunk, member): they have come, which they may only once
        self.shown: dict[int, Hashed] = {}  # by uploader, what the center of a star has shown as its upload

    @cached_property
    def chunks(self) -> range:
        """The numbers of all chunks."""
        return range(len(self.enrolled.aggregators))

    @property
    def survivors(self) -> tuple[int, ...]:
        """Whose vectors are in the sum; nobody until that is certified."""
        return () if self.certificate is None else self.certificate.survivors

    # What is here, and what is still needed

    def size(self, number: int) -> int:
        """Return the length of a chunk in bytes. In a star, any number stands for its only chunk."""
        return self.enrolled.format.size(number if self.context.terms.center is None else STAR_CHUNK)

    def has_result(self, chunk: int) -> bool:
        """Return whether a chunk's result is here, checked or not."""
        return chunk in self.results or chunk in self.unchecked

    def is_result_coming(self, chunk: int) -> bool:
        """Return whether a chunk's result has arrived and is being hashed or decoded."""
        return chunk in self.decoding or chunk in self.hashing_results

    def has_upload(self, chunk: int, uploader: int) -> bool:
        """Return whether an upload has arrived."""
        return (chunk, uploader) in self.uploads or (chunk, uploader) in self.hashing_uploads

    def is_lost(self, chunk: int) -> bool:
        """Return whether no result of a chunk counts any more, no matter who signs it."""
        return self.verdicts.get(chunk) is Verdict.LOST

    def is_summed(self, chunk: int) -> bool:
        """Return whether a chunk has a result here, or this peer has already begun its own sum of it."""
        is_rejected = (chunk, self.context.terms.me) in self.rejected
        return self.has_result(chunk) or chunk in self.summing or is_rejected

    def other_holder(self, chunk: int, signer: int) -> int | None:
        """Return who else holds the upload of a result's signer; None if nobody does."""
        if self.context.terms.center is None:
            return self.enrolled.other_holder(chunk, signer)
        return None if self.certificate is None else self.certificate.witness

    @property
    def is_witness(self) -> bool:
        """Whether this peer is the witness of a star whose result has not been checked yet."""
        return self.certificate is not None and self.certificate.witness == self.context.terms.me and not self.verdicts

    @property
    def own_witness(self) -> int | None:
        """The leaf that gets this peer's upload, if this peer is the center of a star; else None."""
        terms = self.context.terms
        return self.other_holder(STAR_CHUNK, terms.me) if terms.center == terms.me else None

    def awaits_center(self) -> bool:
        """Return whether this peer is the witness of a star, and lacks the center's upload."""
        return self.is_witness and not self.is_whole(STAR_CHUNK, self.enrolled.aggregators[STAR_CHUNK])

    def needs_uploads(self, chunk: int) -> bool:
        """Return whether a chunk's uploads are still of use: to sum them, to recount, or as the witness."""
        return not self.is_summed(chunk) or chunk in self.recounting or self.is_witness

    def is_missing(self, chunk: int, uploader: int) -> bool:
        """Return whether an upload that is in the certified sum is not here, and this peer has to sum its chunk."""
        if self.certificate is None or not self.needs_uploads(chunk):
            return False
        return uploader in self.certificate.survivors and (chunk, uploader) not in self.uploads

    def is_for_me(self, chunk: int, uploader: int) -> bool:
        """Return whether this peer is to hold this uploader's chunk.

        A deputy always holds its aggregator's own chunk, which nobody else could give if the aggregator died.
        """
        me = self.context.terms.me
        aggregator, deputy = self.enrolled.holders(chunk)
        if chunk in self.recounting or (uploader == aggregator and self.is_witness):
            return True
        return aggregator == me or (deputy == me and (uploader == aggregator or self.is_deputy))

    def wanted(self) -> list[tuple[int, int]]:
        """Return every (chunk, uploader) that this peer is to hold."""
        if self.is_witness:
            return [(STAR_CHUNK, self.enrolled.aggregators[STAR_CHUNK])]
        key = self.is_deputy, frozenset(self.recounting)  # The answer changes only with these.
        if key not in self._wanted:
            chunks = dict.fromkeys((*self.enrolled.own_chunks, *sorted(self.recounting)))
            pairs = [(chunk, who) for chunk in chunks for who in self.enrolled.members]
            self._wanted[key] = [each for each in pairs if self.is_for_me(*each)]
        return self._wanted[key]

    def is_whole(self, chunk: int, uploader: int) -> bool:
        """Return whether an upload is here and matches its uploader's commitment.

        If it contradicts the commitment, the uploader is added to the suspects.
        """
        upload = self.uploads.get((chunk, uploader))
        if upload is None:
            return False
        is_committed = self.is_committed(chunk, uploader, upload.payload, upload.commitment)
        if is_committed is None:
            return False
        if not is_committed:
            self.context.suspects.add(uploader)
        return is_committed

    def is_committed(self, chunk: int, uploader: int, payload: Payload, commitment: bytes) -> bool | None:
        """Return whether a payload is what an uploader has signed for a chunk; None if it has not signed that."""
        commitments = self.context.statements.of(Commitments, self.enrolled.id).get(uploader)
        if commitments is None or len(commitments.digests) != len(self.chunks):
            return None
        # Without this comparison, an uploader could give the two holders of a chunk different values.
        is_right = commitments.digests[chunk] == commitment
        if self.context.are_headers_signed:  # A chunk begins with a header of a few numbers, such as its weight.
            headers = self.context.statements.of(Headers, self.enrolled.id).get(uploader)
            if headers is None:
                return None
            header = payload.data.cast("B")[:HEADER_BYTES]
            is_right = is_right and headers.headers[chunk : chunk + 1] == (header.tobytes(),)
        return is_right

    def has_signed(self, uploader: int) -> bool:
        """Return whether the statements are here with which a member's uploads are compared."""
        kinds = (Commitments, Headers) if self.context.are_headers_signed else (Commitments,)
        return all(uploader in self.context.statements.signed(kind, self.enrolled.id) for kind in kinds)

    def lacking(self) -> list[tuple[int, int]]:
        """Return every (chunk, uploader) that this peer still needs from others for its acknowledgement, or to sum."""
        if self.certificate is not None:
            uploaders = set(self.certificate.survivors)
        elif self.is_closed:  # Between acknowledgement and certificate, it is open whose uploads will be needed.
            uploaders = set()
        else:
            uploaders = set(self.enrolled.members)
        uploaders.discard(self.context.terms.me)
        chunks = [chunk for chunk in self.enrolled.own_chunks if not self.is_summed(chunk)]
        needed = [(chunk, who) for chunk, who in self.wanted() if chunk in chunks and who in uploaders]
        return [(chunk, who) for chunk, who in needed if not self.is_whole(chunk, who)]

    # Which signed result counts

    def summands(self, chunk: int) -> bytes | None:
        """Return the hash over the survivors' commitments to a chunk. A `Result` carries it, to say what was summed.

        Returns:
            The hash; empty bytes if results carry none under this charter; None while the certificate or a survivor's
            signed commitments have not arrived.
        """
        if not self.context.is_recounted or not self.context.terms.guards.proves_false_sums:
            return b""
        statements = self.context.statements
        session = self.enrolled.id
        commitments = statements.of(Commitments, session)
        headers = statements.of(Headers, session)
        committed = commitments.keys() & headers.keys() if self.context.are_headers_signed else set(commitments)
        if self.certificate is None or not committed >= set(self.certificate.survivors):
            return None
        part = slice(chunk, chunk + 1)  # A slice, because a liar's list may be too short for an index.
        signed: list[Value] = []
        for who in self.certificate.survivors:
            header = headers[who].headers[part] if self.context.are_headers_signed else ()
            signed.append([who, *commitments[who].digests[part], *header])
        return hashlib.sha256(canonical(signed)).digest()

    def takes_result_of(self, content: Result, signer: int) -> bool:
        """Return whether a signed result counts: the aggregator's, or its deputy's once the aggregator is late."""
        chunk = content.chunk
        if content.session != self.enrolled.id or chunk not in self.chunks:
            return False
        if chunk in self.settled:
            return content.digest == self.settled[chunk] and signer in self.enrolled.holders(chunk)
        # The signer of a false result gets no second try.
        if (chunk, signer) in self.rejected or self.is_lost(chunk):
            return False
        # A result counts only if it names the uploads whose commitments this peer holds.
        if self.is_member:
            expected = self.summands(chunk)
            if content.summands != expected:
                if expected:
                    self.differing.add(signer)
                return False
        aggregator, deputy = self.enrolled.holders(chunk)
        # A deputy must wait, or it could sign first to put its own sum in place of the aggregator's.
        if signer == deputy and deputy != aggregator and self.is_member:
            is_late = self.context.deadlines.is_near(Wait.DEPUTY) or aggregator not in self.context.linked
            return is_late or self._is_checked_by_others(content)
        return signer in (aggregator, deputy)

    def _is_checked_by_others(self, content: Result) -> bool:
        """Return whether so many members have begun to check a deputy's result that one of them must be honest.

        A member begins a check by signing a `Challenge`. Its timeouts may be much shorter than this peer's, so this
        peer must join in now, or its checksums would come too late. Only charters with `keeps_step` have this rule.
        """
        terms = self.context.terms
        challenges = self.context.statements.of(Challenge, self.enrolled.id)
        checkers = [who for who in self.enrolled.members if who in challenges]
        count = sum(has_digest_of(challenges[who].digests, content) for who in checkers)
        return terms.guards.keeps_step and count > max(1, terms.colluders)

    def result_digests(self) -> tuple[bytes, ...]:
        """Return the commitment to each chunk's signed result; zeros where there is none."""
        results = self.context.statements.of(Result, self.enrolled.id)
        return tuple(results[chunk].digest if chunk in results else bytes(DIGEST_BYTES) for chunk in self.chunks)

    # Storing hashed payloads, and showing uploads to others

    def commitment_to(self, upload: Payload) -> bytes | None:
        """Return the hash of an upload; None if it is unmasked, and has values that are out of range.

        It runs in the background, and so reads nothing that changes during a round.
        """
        if self.context.masks is not None:
            return digest(upload)
        return sane_digest(np.asarray(upload, np.float32), self.context.terms.min_weight)

    def take_upload(self, chunk: int, uploader: int, payload: Payload, commitment: bytes | None) -> None:
        """Keep an upload that was hashed; without a commitment it must not enter a sum, and its uploader is suspect."""
        self.hashing_uploads.discard((chunk, uploader))
        if commitment is None:
            self.context.suspects.add(uploader)
        else:
            self.uploads.setdefault((chunk, uploader), Hashed(payload, commitment))

    def take_summands(self, chunk: int, summands: Sequence[tuple[Payload, bytes | None]]) -> None:
        """Keep the uploads that another member has shown for a recount, as far as they match their commitments.

        `summands` has each survivor's upload with its hash, in the order of `survivors`.
        """
        committed = self.context.statements.of(Commitments, self.enrolled.id)
        survivors = self.survivors if chunk in self.recounting else ()
        for who, (payload, commitment) in zip(survivors, summands, strict=False):
            # Otherwise a signer could show invented uploads that add up to its false sum.
            if commitment and who in committed and committed[who].digests[chunk : chunk + 1] == (commitment,):
                self.uploads[chunk, who] = Hashed(payload, commitment)

    def plain_uploads(self, chunk: int) -> list[Vector]:
        """Return all survivors' unmasked uploads of a chunk; an empty list under masks, or if one is missing.

        Each is float32 [4 + values]: a header of four numbers, and then the chunk's values.
        """
        if self.certificate is None or self.context.masks is not None:
            return []
        survivors = self.certificate.survivors
        if not all(self.is_whole(chunk, who) for who in survivors):
            return []
        return [np.asarray(self.uploads[chunk, who].payload, np.float32) for who in survivors]

    def to_show(self, number: int) -> Sequence[Payload]:
        """Return the uploads that another member has asked for, to recount; nothing unless all of them are here.

        In a group, `number` is a chunk, and all its uploads are shown. The center of a star shows one upload at a time,
        and `number` is the uploader's position among the session's members.
        """
        if not self.context.are_uploads_shown:
            return self.plain_uploads(number) if number in self.chunks else []
        if self.certificate is None or not self.summing or number >= len(self.enrolled.members):
            return []
        who = self.enrolled.members[number]
        is_here = who in self.certificate.survivors and (STAR_CHUNK, who) in self.uploads
        return [self.uploads[STAR_CHUNK, who].payload] if is_here else []

    def take_result(self, chunk: int, payload: Payload, commitment: bytes) -> None:
        """Keep a result that was hashed.

        If both holders have signed a result, the one counts whose payload arrives first. So if this payload belongs to
        the spare statement, that statement takes the place of the one in use.
        """
        self.hashing_results.discard(chunk)
        spare = self.spare.get(chunk)
        if spare is not None and not self.has_result(chunk) and chunk not in self.verdicts:
            result = content_as(Result, spare)
            if result.digest == commitment and self.takes_result_of(result, spare.signer):
                self.set_aside(chunk)
                self.context.statements.add(spare)
        self.arrived[chunk] = Hashed(payload, commitment)

    def set_aside(self, chunk: int) -> None:
        """Make a chunk's signed result the spare one, so that the other holder's can take its place."""
        if held := self.context.statements.signed(Result, self.enrolled.id).get(chunk):
            self.spare[chunk] = held
        self.context.statements.forget(Result, self.enrolled.id, chunk)

    def let_go(self) -> None:
        """End `are_held_back`: results that have a verdict return to `arrived`, from where they are decoded."""
        self.are_held_back = False
        digests = self.result_digests()
        for chunk in [each for each in self.unchecked if each in self.verdicts]:
            self.arrived[chunk] = Hashed(self.unchecked.pop(chunk), digests[chunk])

    # Freeing memory

    @property
    def payload_count(self) -> int:
        """How many uploads and results are in memory."""
        return len(self.uploads) + len(self.results) + len(self.unchecked)

    def _awaits_verdict(self, chunk: int) -> bool:
        """Return whether a chunk's result still has to pass its check."""
        return self.context.is_checked and chunk not in self.verdicts

    def forget(self, chunk: int) -> None:
        """Forget this peer's own upload of a chunk and the others' uploads, once the chunk's result is here."""
        # The check may still need this peer's upload. A masked one can be computed again, so only a plain one is kept.
        if self.context.masks is not None or not self._awaits_verdict(chunk):
            self.sent.pop(chunk, None)
        self.forget_uploads(chunk)

    def forget_uploads(self, chunk: int) -> None:
        """Forget a chunk's uploads. While the result is being checked, keep those that the check may need."""
        kept = None
        if self._awaits_verdict(chunk):
            if self.context.masks is None or self.context.are_uploads_shown:
                return  # A recount may need all of them.
            # If the chunk's other holder signs the result, this peer computes the checksum of that holder's upload.
            kept = (chunk, self.enrolled.other_holder(chunk, self.context.terms.me))
        self.uploads = {
            (number, uploader): upload
            for (number, uploader), upload in self.uploads.items()
            if number != chunk or (number, uploader) == kept
        }

    def retire(self) -> None:
        """Forget everything but the results, which others may still ask for."""
        self.sent = {}
        self.uploads = {}
        self.arrived = {}
        self.unchecked = {}
        self.shown = {}
