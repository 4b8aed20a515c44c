"""Fetches an upload for a member that lacks it, and forwards it; or finds that the uploader withholds it.

An *upload* is one chunk of a member's vector. The member that has to sum that chunk, the *asker*, turns to all others
if it does not get the upload (`asking.py`). This peer then requests it from the uploader, sends it on and forgets it.
If it does not come, or is not what the uploader has signed, this peer notes that in `holdings.forwarding`, and tells
the asker. `stages/forward.py` says why, and calls this file.

Small requests cause large transfers here. The comments marked "amplification" say how that is limited.
`traffic.may_answer(key, now, pause)` is a rate limit: it is true at most once in `pause` seconds for each key.
"""

from collections import Counter
from typing import NamedTuple

from p2pfl.core.machine import Effect, Send, SendBulk
from p2pfl.core.statements import Commitments, Headers
from p2pfl.core.wire import Chunk, Part, Want, Withheld
from p2pfl.gossip.round.chunks import Hashed
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.forwarding.waits import await_askers, usual_wait
from p2pfl.gossip.round.payloads.chunk_store import MAX_COPIES, ChunkStore
from p2pfl.gossip.round.traffic import ANSWER_PAUSE, MIN_RATE, usual_seconds


class _Request(NamedTuple):
    """`asker` has asked this peer to fetch a chunk from `uploader`."""

    asker: int
    chunk: int
    uploader: int


def say_withheld(context: Context, asker: int, session: bytes, uploader: int, now: float) -> list[Effect]:
    """Tell a member that this peer will forward nothing of an uploader, unless it was told just now."""
    terms = context.terms
    if not context.traffic.may_answer((asker, "withheld", uploader), now, ANSWER_PAUSE):
        return []
    return [Send(terms.roster[asker], Withheld(terms.charter, terms.round, session, uploader))]


class Fetching:
    """What one peer fetches for others, in one session.

    Attributes:
        hashing: chunk and uploader of the uploads that have come, and are being hashed.
    """

    def __init__(self, holdings: ChunkStore) -> None:
        self.context = holdings.context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self.hashing: set[tuple[int, int]] = set()
        self._fetches: dict[_Request, float | None] = {}
        """The open requests, each with the time at which this peer first asked the uploader; None until it has.
        It asks once the uploader has signed the hashes of its chunks, which shows that it has finished training."""
        self._copies = Counter[_Request]()
        """How often this peer has forwarded what a request names. Each time costs the uploader, too."""

    def take_request(self, asker: int, chunk: int, uploader: int, now: float) -> list[Effect]:
        """Take the request for an upload of a chunk that the asker sums, or is the deputy for."""
        context = self.context
        holdings = self.holdings
        is_third_member = uploader in self.enrolled.members and uploader not in (asker, context.terms.me)
        # Amplification: only the chunk's two holders, who may have to sum it, can make this peer fetch its uploads.
        if not is_third_member or chunk not in holdings.chunks or asker not in self.enrolled.holders(chunk):
            return []
        await_askers(holdings)  # Forwarding delays the round, so this puts off this peer's deadlines.
        if uploader in holdings.forwarding.withholders:
            return say_withheld(context, asker, self.enrolled.id, uploader, now)
        request = _Request(asker, chunk, uploader)
        # Amplification: endless small requests for one large upload.
        if self._copies[request] >= MAX_COPIES:
            return []
        # Ignore a repeated request while the last copy may still be on its way to the asker.
        pause = context.deadlines.patience.shortest / 2 + usual_seconds(self.enrolled.format.size(chunk))
        if context.traffic.may_answer((asker, Part.FORWARDED, chunk, uploader), now, pause):
            self._fetches.setdefault(request, None)
        return []

    def advance(self, *, is_repeated: bool) -> list[Effect]:
        """Take the next step for each open request. If `is_repeated`, uploaders that are silent are asked again."""
        effects: list[Effect] = []
        for request in list(self._fetches):
            effects += self._fetch(request, is_repeated=is_repeated)
        return effects

    def _fetch(self, request: _Request, *, is_repeated: bool) -> list[Effect]:
        """Take the next step for one request: give it up, begin it, or repeat the question to the uploader."""
        context = self.context
        withholders = self.holdings.forwarding.withholders
        asker, chunk, uploader = request
        asked_at = self._fetches[request]
        if (chunk, uploader) in self.hashing:  # It has just come.
            return []
        if uploader in withholders or self._is_withheld(chunk, uploader, asked_at):
            withholders.add(uploader)
            del self._fetches[request]
            return say_withheld(context, asker, self.enrolled.id, uploader, context.deadlines.now)
        if asked_at is None:
            return self._begin(request)
        is_sending = uploader in context.traffic.coming
        return [self._ask_uploader(request)] if is_repeated and not is_sending else []

    def _begin(self, request: _Request) -> list[Effect]:
        """Ask the uploader for the first time, unless that has to wait."""
        context = self.context
        if not self.holdings.uploads.has_signed(request.uploader) or not self._has_room_for(request):
            return []
        self._fetches[request] = context.deadlines.now
        # The asker needs the uploader's signed hashes to check the copy. If it already has different ones, the two
        # signatures prove that the uploader lies.
        by_kind = [context.statements.signed(kind, self.enrolled.id) for kind in (Headers, Commitments)]
        of_uploader = [by_signer[request.uploader] for by_signer in by_kind if request.uploader in by_signer]
        return [*context.pass_on(of_uploader, [request.asker]), self._ask_uploader(request)]

    def _ask_uploader(self, request: _Request) -> Effect:
        terms = self.context.terms
        want = Want(terms.charter, terms.round, self.enrolled.id, Part.UPLOAD, request.chunk)
        return Send(terms.roster[request.uploader], want)

    def _has_room_for(self, request: _Request) -> bool:
        """Return whether this peer would fetch for the asker from no more uploaders at once than may collude."""
        begun = [each for each, asked_at in self._fetches.items() if asked_at is not None]
        uploaders = {each.uploader for each in begun if each.asker == request.asker} | {request.uploader}
        # Amplification: an asker claims to lack everybody's upload.
        return len(uploaders) <= max(1, self.context.terms.colluders)

    def _is_withheld(self, chunk: int, uploader: int, asked_at: float | None) -> bool:
        """Return whether this peer gives up on an uploader, because it has no link or has taken too long."""
        context = self.context
        deadlines = self.context.deadlines
        if uploader not in context.linked:
            return True
        if asked_at is None:  # It may still be training, so it has until the deadline for all uploads.
            return not self.holdings.uploads.has_signed(uploader) and deadlines.is_over(Wait.COLLECT)
        if uploader in context.traffic.coming:  # It is sending a payload. Allow for that one, and then this chunk.
            two_transfers = 2 * self.enrolled.format.size(chunk) / MIN_RATE
            return deadlines.now >= asked_at + deadlines.step_timeout + two_transfers
        return deadlines.now >= asked_at + usual_wait(self.holdings, chunk)

    # The uploader's answer

    def awaits(self, chunk: int, uploader: int) -> bool:
        """Return whether this peer has requested an upload for somebody, and it has not come."""
        return (chunk, uploader) not in self.hashing and bool(self._askers(chunk, uploader))

    def _askers(self, chunk: int, uploader: int) -> list[int]:
        """Return the members for which this peer has requested an upload."""
        return [
            who for who in self.enrolled.holders(chunk) if self._fetches.get(_Request(who, chunk, uploader)) is not None
        ]

    def forward(self, chunk: int, uploader: int, copy: Hashed | None) -> list[Effect]:
        """Send an upload on, now that it is hashed. `copy` is None if its hash is not the one that was signed."""
        context = self.context
        terms = context.terms
        self.hashing.discard((chunk, uploader))
        if copy is None:
            self.holdings.forwarding.withholders.add(uploader)
            return []
        data = copy.payload
        message = Chunk(terms.charter, terms.round, self.enrolled.id, Part.FORWARDED, chunk, data.nbytes, uploader)
        askers = self._askers(chunk, uploader)
        for asker in askers:
            request = _Request(asker, chunk, uploader)
            del self._fetches[request]
            self._copies[request] += 1
            context.traffic.sent.add((asker, Part.FORWARDED, chunk, uploader))  # restarts the pause of `take_request`
        return [SendBulk((terms.roster[asker],), message, data) for asker in askers]
