"""Fetches an upload for a member that lacks it, and forwards it; or finds that the uploader withholds it.

An *upload* is one chunk of a member's vector. The member that has to sum that chunk, the *asker*, turns to all others
if it does not get the upload (`asking.py`). This peer then requests it from the uploader, sends it on and forgets it.
If it does not come, or is not what the uploader has signed, this peer notes that in `holdings.forwarding`, and tells
the asker. `stages/forward.py` says why, and calls this file.

Small requests cause large transfers here. The comments marked "amplification" say how that is limited.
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
from p2pfl.gossip.round.payloads.holdings import MAX_COPIES, Holdings
from p2pfl.gossip.round.traffic import ANSWER_PAUSE, MIN_RATE, usual_seconds


class _Request(NamedTuple):
    """`asker` has asked this peer to fetch a chunk from `uploader`."""

    asker: int
    chunk: int
    uploader: int


def say_withheld(context: Context, asker: int, session: bytes, uploader: int, now: float) -> list[Effect]:
    """Tell a member that this peer will forward nothing of an uploader, unless it was told just now."""
    terms = context.terms
    may_answer = context.traffic.may_answer((asker, "withheld", uploader), now, ANSWER_PAUSE)
    return [Send(terms.roster[asker], Withheld(terms.charter, terms.round, session, uploader))] if may_answer else []


class Fetching:
    """What one peer fetches for others, in one session.

    Attributes:
        hashing: chunk and uploader of the uploads that have come, and are being hashed.
    """

    def __init__(self, holdings: Holdings) -> None:
        self.context = holdings.context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self.hashing: set[tuple[int, int]] = set()
        self._fetches: dict[_Request, float | None] = {}
        """The open requests, each with the time at which this peer began to fetch it; None before."""
        self._copies = Counter[_Request]()
        """How often this peer has forwarded what a request names. Each time costs the uploader, too."""

    def take_request(self, asker: int, chunk: int, uploader: int, now: float) -> list[Effect]:
        """Take the request for an upload of a chunk that the asker sums, or is the deputy for."""
        context = self.context
        holdings = self.holdings
        is_third = uploader in self.enrolled.members and uploader not in (asker, context.terms.me)
        # Amplification: only a chunk's holders may make this peer fetch and send uploads.
        if not is_third or chunk not in holdings.chunks or asker not in self.enrolled.holders(chunk):
            return []
        await_askers(holdings)
        if uploader in holdings.forwarding.withholders:
            return say_withheld(context, asker, self.enrolled.id, uploader, now)
        request = _Request(asker, chunk, uploader)
        # Amplification: endless small requests for one large upload.
        if self._copies[request] >= MAX_COPIES:
            return []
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
        """Take the next step for one request: say that the upload is withheld, or ask its uploader, anew or again."""
        context = self.context
        holdings = self.holdings
        terms = self.context.terms
        session = self.enrolled.id
        asker, chunk, uploader = request
        since = self._fetches[request]
        now = context.deadlines.now
        if (chunk, uploader) in self.hashing:  # It has just come.
            return []
        if uploader in holdings.forwarding.withholders or self._is_withheld(chunk, uploader, since):
            holdings.forwarding.withholders.add(uploader)
            del self._fetches[request]
            return say_withheld(context, asker, session, uploader, now)
        ask_uploader = Send(terms.roster[uploader], Want(terms.charter, terms.round, session, Part.UPLOAD, chunk))
        if since is not None:  # The uploader was asked before.
            return [ask_uploader] if is_repeated and uploader not in context.traffic.coming else []
        if not holdings.uploads.has_signed(uploader) or not self._has_room_for(request):
            return []
        self._fetches[request] = now
        # The asker needs these to check the copy. If the uploader has signed others for it, they convict the uploader.
        signed = [context.statements.signed(kind, session) for kind in (Headers, Commitments)]
        return [*context.pass_on([each[uploader] for each in signed if uploader in each], [asker]), ask_uploader]

    def _has_room_for(self, request: _Request) -> bool:
        """Return whether this peer would fetch for the asker from no more uploaders at once than may collude."""
        begun = [each for each, since in self._fetches.items() if since is not None]
        uploaders = {each.uploader for each in begun if each.asker == request.asker} | {request.uploader}
        # Amplification: an asker claims to lack everybody's upload.
        return len(uploaders) <= max(1, self.context.terms.colluders)

    def _is_withheld(self, chunk: int, uploader: int, since: float | None) -> bool:
        """Return whether an uploader has had its time. Until it has signed for its chunks, it may still be training."""
        context = self.context
        deadlines = self.context.deadlines
        if uploader not in context.linked:
            return True
        if since is None:
            return not self.holdings.uploads.has_signed(uploader) and deadlines.is_over(Wait.COLLECT)
        if uploader in context.traffic.coming:  # Another chunk may be ahead of this one.
            return deadlines.now >= since + deadlines.stage + 2 * self.enrolled.format.size(chunk) / MIN_RATE
        return deadlines.now >= since + usual_wait(self.holdings, chunk)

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
        """Send an upload on, now that it is hashed. None stands for one that the uploader has not signed."""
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
            context.traffic.sent.add((asker, Part.FORWARDED, chunk, uploader))
        return [SendBulk((terms.roster[asker],), message, data) for asker in askers]
