"""The store for the large payloads of one session at one peer, and the rules for which uploads that peer still needs.

A *session* sums the vectors of a group's members, who are named by their index. Its stages share one `ChunkStore`:

1. Each member cuts its vector into chunks, and *uploads* each to that chunk's *aggregator* (`uploads.py`). Each chunk
   also has a *deputy*, who sums it if the aggregator fails. These two are its *holders*.
2. Aggregators sign an *acknowledgement* of the uploads that they have. Members then vote on the *survivors*, whose
   vectors are summed. Enough votes are a *certificate*.
3. Each aggregator sends the sum of its chunk, the *result*, to all (`results.py`, `result_choice.py`).
4. Members check the results by checksums. If that is inconclusive, they *recount*: they fetch all uploads of the chunk,
   and add them up themselves.

A *star* is a group in which one member, the *center*, sums the whole vector as a single chunk for the others, the
*leaves*. One leaf, the *witness*, gets the center's own upload, so that it can compute that upload's checksum.
"""

from dataclasses import dataclass, field
from functools import cached_property

from p2pfl.gossip.round.chunks import Hashed
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.payloads.result_choice import ResultChoice
from p2pfl.gossip.round.payloads.results import Results
from p2pfl.gossip.round.payloads.uploads import Uploads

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
