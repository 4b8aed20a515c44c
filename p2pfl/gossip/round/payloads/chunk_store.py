"""The store for the large payloads of one session at one peer, and the rules for which uploads that peer still needs.

An upload and its commitment travel apart, and either may arrive first. Only whole uploads are summed.

A result moves through these places of `Results`, all keyed by chunk:

    hashing     it is being hashed in the background
    arrived     it is hashed, but not yet compared with the signed hash
    unchecked   it waits for the check that it really is the sum, if the charter has one. Then it returns to `arrived`
    decoding    it is being turned into a part of the average, in the background
    decoded     it is part of the average, and is kept for members that ask for it

One signed result counts for each chunk, and the other holder's may be kept as a spare. A result names its summands by a
hash over the survivors' commitments, so members notice an uploader that equivocates.
"""

import hashlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from p2pfl.core.canonical import Value, canonical
from p2pfl.core.machine import Payload, Vector
from p2pfl.core.statements import DIGEST_BYTES, Challenge, Commitments, Headers, Result, Statement
from p2pfl.crypto.masking.sum_header import HEADER_BYTES
from p2pfl.gossip.round.check_verdicts import CheckResult, Refuted
from p2pfl.gossip.round.chunks import Hashed, digest, sane_digest
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.statement_store import content_as
from p2pfl.gossip.round.sum_check import has_digest_of

_NO_SUMMANDS = b""
"""What a result has in place of that hash, in sessions whose results do not name their summands."""

STAR_CHUNK = 0
"""The only chunk of a star."""

MAX_COPIES = 4
"""How often a member may deliver the result of one chunk, or forward one upload. Deadlines are extended while payloads
come in, so a liar could stall a round with endless wrong ones. An honest member may have to send again, because its
payload can arrive before its signature."""


@dataclass
class Forwarding:
    """What the stages know of uploads that have not come, and that third members are asked to forward.

    Attributes:
        withholders: the members that did not give this peer an upload in time.
        is_asking: whether an upload that this peer lacks for its acknowledgement may still be forwarded.
        answered_at: when even the slowest honest member will have answered a request to forward.
    """

    withholders: set[int] = field(default_factory=set)
    is_asking: bool = False
    answered_at: float = 0.0


@dataclass
class Recounts:
    """The uploads that this peer fetches for recounts.

    Attributes:
        chunks: those whose uploads this peer needs.
        asked: the open requests, each as (number, asked member). The number is that of a chunk, all of whose uploads
            are requested. A star's center sends one upload at a time, so there it is the uploader's index.
        answered: the requests that have been answered. This peer does not make them again.
        shown: by uploader, what the center of a star has shown as its upload.
    """

    chunks: set[int] = field(default_factory=set)
    asked: set[tuple[int, int]] = field(default_factory=set)
    answered: set[tuple[int, int]] = field(default_factory=set)
    shown: dict[int, Hashed] = field(default_factory=dict, repr=False)


class ChunkStore:
    """What a peer holds of one session's payloads. The stages put in what they make, and take out what they need.

    Attributes:
        enrolled: the session: its members, and the holders of each chunk.
        is_member: whether this peer takes part; else it only follows the session to get its average.
        certificate: who is in the sum; None until that is certified.
        is_closed: whether this peer has signed its acknowledgement. It then takes only the survivors' uploads.
        is_deputy: whether it stands in for an aggregator, and needs all uploads of that chunk, too.
        summing: the chunks that it sums, or has summed.
    """

    def __init__(self, context: Context, enrolled: Enrolled, *, is_member: bool) -> None:
        self.context = context
        self.enrolled = enrolled
        self.is_member = is_member
        self.certificate: Certificate | None = None
        self.is_closed = False
        self.is_deputy = False
        self.summing: set[int] = set()

        self.uploads = Uploads(context, enrolled)
        self.results = Results(context, enrolled)
        self.choice = ResultChoice(context, enrolled, self.results, is_member=is_member)
        self.forwarding = Forwarding()
        self.recounts = Recounts()
        self._wanted: dict[tuple[bool, frozenset[int]], list[tuple[int, int]]] = {}  # the cache of `wanted`

    @cached_property
    def chunks(self) -> range:
        """The numbers of all chunks."""
        return range(len(self.enrolled.aggregators))

    @property
    def survivors(self) -> tuple[int, ...]:
        """Whose vectors are in the sum; nobody until that is certified."""
        return () if self.certificate is None else self.certificate.survivors

    def size(self, number: int) -> int:
        """Return the length of a chunk in bytes. In a star, any number stands for its only chunk."""
        return self.enrolled.format.size(number if self.context.terms.center is None else STAR_CHUNK)

    # Which uploads this peer needs

    def is_summed(self, chunk: int) -> bool:
        """Return whether a chunk has a result here, or this peer has already begun its own sum of it."""
        is_rejected = (chunk, self.context.terms.me) in self.choice.rejected
        return self.results.has(chunk) or chunk in self.summing or is_rejected

    def other_holder(self, chunk: int, signer: int) -> int | None:
        """Return who else holds the upload of a result's signer; None if nobody does."""
        if self.context.terms.center is None:
            return self.enrolled.other_holder(chunk, signer)
        return None if self.certificate is None else self.certificate.witness

    @property
    def is_witness(self) -> bool:
        """Whether this peer is the witness of a star whose result has not been checked yet."""
        witness = None if self.certificate is None else self.certificate.witness
        return witness == self.context.terms.me and not self.results.verdicts

    @property
    def own_witness(self) -> int | None:
        """The leaf that gets this peer's upload, if this peer is the center of a star; else None."""
        terms = self.context.terms
        return self.other_holder(STAR_CHUNK, terms.me) if terms.center == terms.me else None

    def awaits_center(self) -> bool:
        """Return whether this peer is the witness of a star, and lacks the center's upload."""
        return self.is_witness and not self.uploads.is_whole(STAR_CHUNK, self.enrolled.aggregators[STAR_CHUNK])

    def needs_uploads(self, chunk: int) -> bool:
        """Return whether a chunk's uploads are still of use: to sum them, to recount, or as the witness."""
        return not self.is_summed(chunk) or chunk in self.recounts.chunks or self.is_witness

    def is_missing(self, chunk: int, uploader: int) -> bool:
        """Return whether an upload that is in the certified sum is not here, and this peer has to sum its chunk."""
        if self.certificate is None or not self.needs_uploads(chunk):
            return False
        return uploader in self.certificate.survivors and (chunk, uploader) not in self.uploads.hashed

    def is_for_me(self, chunk: int, uploader: int) -> bool:
        """Return whether this peer is to hold this uploader's chunk."""
        me = self.context.terms.me
        aggregator, deputy = self.enrolled.holders(chunk)
        if aggregator == me or chunk in self.recounts.chunks:
            return True
        if uploader == aggregator:  # Nobody else would have this upload, to check it or to replace a dead aggregator.
            return deputy == me or self.is_witness
        return deputy == me and self.is_deputy

    def wanted(self) -> list[tuple[int, int]]:
        """Return every (chunk, uploader) that this peer is to hold, whether it has arrived or not."""
        if self.is_witness:
            return [(STAR_CHUNK, self.enrolled.aggregators[STAR_CHUNK])]
        key = self.is_deputy, frozenset(self.recounts.chunks)  # The answer changes only with these.
        if key not in self._wanted:
            chunks = dict.fromkeys((*self.enrolled.own_chunks, *sorted(self.recounts.chunks)))  # each once, in order
            pairs = [(chunk, who) for chunk in chunks for who in self.enrolled.members]
            self._wanted[key] = [each for each in pairs if self.is_for_me(*each)]
        return self._wanted[key]

    def lacking(self) -> list[tuple[int, int]]:
        """Return those of `wanted` that others have yet to send, for this peer's acknowledgement or for its sums."""
        if self.certificate is not None:
            uploaders = set(self.certificate.survivors)
        elif self.is_closed:  # Between acknowledgement and certificate, it is open whose uploads will be needed.
            uploaders = set()
        else:
            uploaders = set(self.enrolled.members)
        uploaders.discard(self.context.terms.me)
        chunks = [chunk for chunk in self.enrolled.own_chunks if not self.is_summed(chunk)]
        needed = [(chunk, who) for chunk, who in self.wanted() if chunk in chunks and who in uploaders]
        return [(chunk, who) for chunk, who in needed if not self.uploads.is_whole(chunk, who)]

    # Freeing memory

    @property
    def payload_count(self) -> int:
        """How many uploads and results are in memory."""
        return len(self.uploads.hashed) + len(self.results.decoded) + len(self.results.unchecked)

    def forget(self, chunk: int) -> None:
        """Forget this peer's own upload of a chunk and the others' uploads, once the chunk's result is here."""
        # The check of the result needs this peer's upload. A masked one can be computed again, and a plain one cannot.
        must_keep_own = self.context.masks is None and self.results.awaits_verdict(chunk)
        if not must_keep_own:
            self.uploads.sent.pop(chunk, None)
        self.forget_uploads(chunk)

    def forget_uploads(self, chunk: int) -> None:
        """Forget a chunk's uploads. While the result is being checked, keep those that the check may need."""
        if not self.results.awaits_verdict(chunk):
            self.uploads.forget(chunk)
            return
        if self.context.masks is None or self.context.are_uploads_shown:
            return  # In a plain sum or a star, this peer may have to send all of them to members that recount.
        # If the chunk's other holder signs the result, this peer computes the checksum of that holder's upload.
        self.uploads.forget(chunk, but_of=self.enrolled.other_holder(chunk, self.context.terms.me))

    def retire(self) -> None:
        """Forget everything but the decoded results, which others may still ask for."""
        self.uploads.retire()
        self.results.retire()
        self.recounts.shown = {}


class Uploads:
    """The uploads at one peer.

    Attributes:
        sent: by chunk, this peer's own uploads, while others may still ask for them.
        hashing: the (chunk, uploader) of those that have arrived, and are being hashed in the background.
        hashed: by (chunk, uploader), those that are hashed, and wait to be summed.
    """

    def __init__(self, context: Context, enrolled: Enrolled) -> None:
        self._context = context
        self._enrolled = enrolled
        self.sent: dict[int, Payload] = {}
        self.hashing: set[tuple[int, int]] = set()
        self.hashed: dict[tuple[int, int], Hashed] = {}

    def commitment_to(self, upload: Payload) -> bytes | None:
        """Return the hash of an upload; None if it is unmasked, and has values that are out of range.

        It runs in the background, and so reads nothing that changes during a round.
        """
        if self._context.masks is not None:
            return digest(upload)
        return sane_digest(np.asarray(upload, np.float32), self._context.terms.min_weight)

    def take(self, chunk: int, uploader: int, payload: Payload, commitment: bytes | None) -> None:
        """Keep an upload that was hashed; without a commitment it must not enter a sum, and its uploader is suspect."""
        self.hashing.discard((chunk, uploader))
        if commitment is None:
            self._context.suspects.add(uploader)
        else:
            self.hashed.setdefault((chunk, uploader), Hashed(payload, commitment))

    def has(self, chunk: int, uploader: int) -> bool:
        """Return whether an upload has arrived."""
        return (chunk, uploader) in self.hashed or (chunk, uploader) in self.hashing

    def has_signed(self, uploader: int) -> bool:
        """Return whether the statements are here with which a member's uploads are compared."""
        kinds = (Commitments, Headers) if self._context.are_headers_signed else (Commitments,)
        return all(uploader in self._context.statements.signed(kind, self._enrolled.id) for kind in kinds)

    def is_committed(self, chunk: int, uploader: int, payload: Payload, commitment: bytes) -> bool | None:
        """Return whether a payload is what an uploader has signed for a chunk; None if it has not signed that."""
        commitments = self._context.statements.of(Commitments, self._enrolled.id).get(uploader)
        if commitments is None or len(commitments.digests) != len(self._enrolled.aggregators):
            return None
        # Without this comparison, an uploader could send different values to the two members that may sum a chunk.
        is_right = commitments.digests[chunk] == commitment
        if self._context.are_headers_signed:  # A chunk begins with a header of a few numbers, such as its weight.
            headers = self._context.statements.of(Headers, self._enrolled.id).get(uploader)
            if headers is None:
                return None
            header = payload.data.cast("B")[:HEADER_BYTES]
            signed_header = headers.headers[chunk] if chunk < len(headers.headers) else None  # A liar may sign too few.
            is_right = is_right and signed_header == header.tobytes()
        return is_right

    def is_whole(self, chunk: int, uploader: int) -> bool:
        """Return whether an upload is here and matches its uploader's commitment.

        If it contradicts the commitment, the uploader is added to the suspects.
        """
        upload = self.hashed.get((chunk, uploader))
        if upload is None:
            return False
        is_committed = self.is_committed(chunk, uploader, upload.payload, upload.commitment)
        if is_committed is None:
            return False
        if not is_committed:
            self._context.suspects.add(uploader)
        return is_committed

    def plain(self, chunk: int, uploaders: Sequence[int]) -> list[Vector]:
        """Return these members' unmasked uploads of a chunk; an empty list under masks, or if one is not whole.

        Each is float32 [4 + values]: a header of four numbers, and then the chunk's values.
        """
        if self._context.masks is not None or not all(self.is_whole(chunk, who) for who in uploaders):
            return []
        return [np.asarray(self.hashed[chunk, who].payload, np.float32) for who in uploaders]

    def forget(self, chunk: int, but_of: int | None = None) -> None:
        """Forget the hashed uploads of a chunk, except that of the member `but_of`."""
        self.hashed = {
            (number, uploader): upload
            for (number, uploader), upload in self.hashed.items()
            if number != chunk or uploader == but_of
        }

    def retire(self) -> None:
        """Forget all uploads."""
        self.sent = {}
        self.hashed = {}


class Results:
    """The results at one peer, in the five places above, and what their check has found.

    Attributes:
        copies: by (chunk, sender), how often a result has come.
        verdicts: how the check of each chunk ended. `LOST` changes only if enough others have adopted a result.
        refuted: the first result of each chunk that was found to be wrong.
        are_held_back: whether checked results stay in `unchecked`, until `checks/lengths.py` has made sure that no
            update in them is too long, and calls `let_go`.
    """

    def __init__(self, context: Context, enrolled: Enrolled) -> None:
        self._context = context
        self._enrolled = enrolled
        self.hashing: set[int] = set()
        self.arrived: dict[int, Hashed] = {}
        self.unchecked: dict[int, Payload] = {}
        self.decoding: set[int] = set()
        self.decoded: dict[int, Payload] = {}

        self.copies = Counter[tuple[int, int]]()
        self.verdicts: dict[int, CheckResult] = {}
        self.refuted: dict[int, Refuted] = {}
        self.are_held_back = False

    def has(self, chunk: int) -> bool:
        """Return whether a chunk's result is here, checked or not."""
        return chunk in self.decoded or chunk in self.unchecked

    def is_coming(self, chunk: int) -> bool:
        """Return whether a chunk's result has arrived and is being hashed or decoded."""
        return chunk in self.decoding or chunk in self.hashing

    def awaits_verdict(self, chunk: int) -> bool:
        """Return whether a chunk's result still has to pass its check."""
        return self._context.is_checked and chunk not in self.verdicts

    def is_lost(self, chunk: int) -> bool:
        """Return whether no result of a chunk counts any more, no matter who signs it."""
        return self.verdicts.get(chunk) is CheckResult.LOST

    def digests(self) -> tuple[bytes, ...]:
        """Return the signed hash of each chunk's result; zeros where there is none."""
        results = self._context.statements.of(Result, self._enrolled.id)
        chunks = range(len(self._enrolled.aggregators))
        return tuple(results[chunk].digest if chunk in results else bytes(DIGEST_BYTES) for chunk in chunks)

    def let_go(self) -> None:
        """End `are_held_back`: results that have a verdict return to `arrived`, from where they are decoded."""
        self.are_held_back = False
        digests = self.digests()
        for chunk in [each for each in self.unchecked if each in self.verdicts]:
            self.arrived[chunk] = Hashed(self.unchecked.pop(chunk), digests[chunk])

    def retire(self) -> None:
        """Forget all payloads but the decoded ones."""
        self.arrived = {}
        self.unchecked = {}


class ResultChoice:
    """Which signed results one peer takes, has set aside, or has rejected.

    Attributes:
        spare: by chunk, the statement of the other member that may sign it, which is not in use.
        rejected: the (chunk, signer) of the results that no longer count.
        settled: by chunk, the hash of the result that counts because enough others have adopted it.
        differing: the signers whose result names other summands than this peer expects. `stages/reduce.py` sends them
            what the survivors have signed for this peer, and empties the set.
    """

    def __init__(self, context: Context, enrolled: Enrolled, results: Results, *, is_member: bool) -> None:
        """Begin without results. Unless `is_member`, this peer has no part in the session, and only wants its sum."""
        self._context = context
        self._enrolled = enrolled
        self._results = results
        self._is_member = is_member
        self.spare: dict[int, Statement] = {}
        self.rejected: set[tuple[int, int]] = set()
        self.settled: dict[int, bytes] = {}
        self.differing: set[int] = set()

    def counts(self, content: Result, signer: int, certificate: Certificate | None) -> bool:
        """Return whether a signed result counts: the aggregator's, or its deputy's once the aggregator is late.

        The certificate names the survivors; it is None until the members have voted on them. A signer whose result
        names other summands is added to `differing`.
        """
        chunk = content.chunk
        if content.session != self._enrolled.id or chunk not in range(len(self._enrolled.aggregators)):
            return False
        aggregator, deputy = self._enrolled.holders(chunk)
        if chunk in self.settled:
            return content.digest == self.settled[chunk] and signer in (aggregator, deputy)
        # The signer of a false result gets no second try.
        if (chunk, signer) in self.rejected or self._results.is_lost(chunk):
            return False
        if not self._is_member:  # This peer has no uploads or deadlines by which to judge.
            return signer in (aggregator, deputy)
        expected = self.summands(chunk, certificate)
        if expected is None:  # The result cannot be judged yet.
            return False
        if content.summands != expected:
            if expected != _NO_SUMMANDS:
                self.differing.add(signer)
            return False
        if signer == aggregator:
            return True
        # A deputy must wait, or it could sign first to put its own sum in place of the aggregator's.
        return signer == deputy and (self._is_late(aggregator) or self._is_checked_by_others(content))

    def _is_late(self, aggregator: int) -> bool:
        """Return whether the deadline for an aggregator's result has come or is near, or it has no link."""
        return self._context.deadlines.is_near(Wait.DEPUTY) or aggregator not in self._context.linked

    def summands(self, chunk: int, certificate: Certificate | None) -> bytes | None:
        """Return the hash by which a chunk's result must name its summands; None while its inputs are missing.

        These are the certificate, and each survivor's signed `Commitments`: the hashes of its chunks. Masked sums add
        its signed `Headers`, the few masked numbers before each chunk.
        """
        if not self._context.is_recounted:
            return _NO_SUMMANDS
        statements = self._context.statements
        session = self._enrolled.id
        commitments = statements.of(Commitments, session)
        headers = statements.of(Headers, session)
        committed = commitments.keys() & headers.keys() if self._context.are_headers_signed else set(commitments)
        if certificate is None or not committed >= set(certificate.survivors):
            return None
        part = slice(chunk, chunk + 1)  # A slice, because a liar's list may be too short for an index.
        signed: list[Value] = []
        for who in certificate.survivors:
            header = headers[who].headers[part] if self._context.are_headers_signed else ()
            signed.append([who, *commitments[who].digests[part], *header])
        return hashlib.sha256(canonical(signed)).digest()

    def _is_checked_by_others(self, content: Result) -> bool:
        """Return whether so many members have begun to check a deputy's result that one of them must be honest.

        A member begins a check by signing a `Challenge`. Its timeouts may be much shorter than this peer's, so this
        peer must join in now, or its checksums would come too late.
        """
        terms = self._context.terms
        challenges = self._context.statements.of(Challenge, self._enrolled.id)
        challengers = [who for who in self._enrolled.members if who in challenges]
        checking_this_result = sum(has_digest_of(challenges[who].digests, content) for who in challengers)
        possible_liars = max(1, terms.colluders)  # Even where nobody colludes, one member may lie.
        return checking_this_result > possible_liars

    def set_aside(self, chunk: int) -> None:
        """Make a chunk's signed result the spare one, so that the other signer's can take its place."""
        if held := self._context.statements.signed(Result, self._enrolled.id).get(chunk):
            self.spare[chunk] = held
        self._context.statements.forget(Result, self._enrolled.id, chunk)

    def prefer_payload(self, chunk: int, digest: bytes, certificate: Certificate | None) -> None:
        """Use the spare statement of a chunk if the payload that has just arrived, with this hash, belongs to it.

        So if both members have signed a result, the one counts whose payload arrives first.
        """
        spare = self.spare.get(chunk)
        if spare is None or self._results.has(chunk):
            return
        if chunk in self._results.verdicts:  # The check of this chunk is over.
            return
        result = content_as(Result, spare)
        if result.digest == digest and self.counts(result, spare.signer, certificate):
            self.set_aside(chunk)
            self._context.statements.add(spare)
