"""Forward: get an upload that does not come through the other members, or let them see that it is withheld.

Each member uploads one chunk of its vector to each *aggregator*, which sums that chunk, and signs an *acknowledgement*
of whose uploads it has. A *third member* is any other than this uploader and this aggregator.

If two aggregators lack each other's uploads, nothing that they sign shows which one lies. So an aggregator that lacks
an upload does not acknowledge yet. It asks all third members, and each requests the chunk from its uploader, compares
it with the commitment, sends it on and forgets it. A member that does not get it notes that the uploader withholds, and
only then says so. So by the time of an honest acknowledgement, either it names the uploader, or all honest members know
first-hand who is at fault. `p2pfl.gossip.round.survivors` uses that knowledge. A broken link is bridged the same way.

Nobody learns anything by this: a masked upload may be shown to anybody, and one in the clear is no secret in its group.
"""

from collections import Counter
from typing import NamedTuple

from p2pfl.core.machine import Block, Compute, Effect, Payload, Send, SendBulk
from p2pfl.core.statements import Commitments, Headers
from p2pfl.core.wire import Chunk, Part, Want, Withheld
from p2pfl.gossip.round.chunks import Hashed
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.holdings import MAX_COPIES, Holdings
from p2pfl.gossip.round.steps import Step
from p2pfl.gossip.round.traffic import ANSWER_PAUSE, MIN_RATE, forwarding_seconds, usual_seconds


class _Request(NamedTuple):
    """`asker` has asked this peer to fetch a chunk from `uploader`."""

    asker: int
    chunk: int
    uploader: int


class _Copy(NamedTuple):
    """A chunk of `uploader` that `sender` has sent here. The sender is the uploader itself, or a third member."""

    sender: int
    chunk: int
    uploader: int


def say_withheld(context: Context, asker: int, session: bytes, uploader: int, now: float) -> list[Effect]:
    """Tell a member that this peer will forward nothing of an uploader, unless it was told just now."""
    terms = context.terms
    may_answer = context.traffic.may_answer((asker, "withheld", uploader), now, ANSWER_PAUSE)
    return [Send(terms.roster[asker], Withheld(terms.charter, terms.round, session, uploader))] if may_answer else []


class Forward:
    """Runs beside the stages of a session that has begun. It sends nothing while all uploads come."""

    def __init__(self, context: Context, holdings: Holdings) -> None:
        self.context = context
        self.holdings = holdings
        self.enrolled = holdings.enrolled

        # As the aggregator that lacks an upload
        self._idle_since: dict[tuple[int, int], float] = {}
        """By chunk and uploader, since when an upload has been signed for, and neither here nor under way."""
        self._asked: set[tuple[int, int]] = set()
        """Chunk and uploader of what this peer has asked the third members for, and still lacks."""
        self._asked_in_vain: set[tuple[int, int]] = set()
        """Third member and uploader, if the one forwards nothing of the other."""

        # As a third member
        self._fetches: dict[_Request, float | None] = {}
        """The open requests, each with the time at which this peer began to fetch it; None before."""
        self._copies = Counter[_Request]()
        """How often this peer has forwarded what a request names. Each time costs the uploader, too."""

        # In both roles
        self._hashing: set[_Copy] = set()
        """The copies that have come, and are being hashed to compare them with their commitments."""
        deadlines = context.deadlines
        # Two longest stages until every member's wait for uploads is over, one to fetch, and one to ask and answer.
        seconds = deadlines.latest(Wait.COLLECT) - 2 * deadlines.stage + 4 * deadlines.longest_stage
        holdings.answered_at = deadlines.now + seconds + forwarding_seconds(self.enrolled.format.size(0))

    def advance(self) -> list[Effect]:
        """Ask for what this peer lacks, and fetch what others lack. This must come before `Pull.advance`."""
        is_repeated = self.context.deadlines.is_due(Wait.REPEAT)
        effects = self._ask(is_repeated=is_repeated)
        for request in list(self._fetches):
            effects += self._fetch(request, is_repeated=is_repeated)
        return effects

    # What this peer lacks

    def _ask(self, *, is_repeated: bool) -> list[Effect]:
        """Ask the third members for each upload that is overdue here; again if `is_repeated`, at regular intervals."""
        context = self.context
        holdings = self.holdings
        deadlines = self.context.deadlines
        effects: list[Effect] = []
        is_over = not holdings.is_closed and deadlines.is_over(Wait.COLLECT)
        if not (is_repeated or is_over or self._asked):
            return []
        lacking = holdings.lacking()
        self._asked.intersection_update(lacking)
        for chunk, uploader in lacking:
            is_asked = (chunk, uploader) in self._asked
            if is_asked and is_repeated:
                effects += self._ask_thirds(chunk, uploader)
            elif not is_asked and (is_over or self._is_overdue(chunk, uploader)):
                self._asked.add((chunk, uploader))
                deadlines.set(Wait.FORWARD, holdings.answered_at - deadlines.now)
                self._await_askers()
                effects += self._ask_thirds(chunk, uploader)
        # A member that has not uploaded itself may never have begun the session, and then it does not answer.
        thirds = {who for _, uploader in self._asked for who in self._thirds(uploader)}
        is_awaited = any(context.is_here(who) and holdings.has_signed(who) for who in thirds)
        holdings.is_asking = is_awaited and holdings.certificate is None and not deadlines.is_due(Wait.FORWARD)
        return effects

    def _ask_thirds(self, chunk: int, uploader: int) -> list[Effect]:
        """Ask each third member for an upload, unless something from it is coming in or being hashed."""
        terms = self.context.terms
        want = Want(terms.charter, terms.round, self.enrolled.id, Part.FORWARDED, chunk, uploader)
        effects: list[Effect] = []
        for who in self._thirds(uploader):
            if who not in self.context.traffic.coming and _Copy(who, chunk, uploader) not in self._hashing:
                effects.append(Send(terms.roster[who], want))
        return effects

    def _is_overdue(self, chunk: int, uploader: int) -> bool:
        """Return whether an upload cannot come, or has been requested in vain for a stage."""
        context = self.context
        now = self.context.deadlines.now
        if uploader not in context.linked:
            return True
        if not self.holdings.has_signed(uploader) or uploader in context.traffic.coming:
            self._idle_since.pop((chunk, uploader), None)
            return False
        return now >= self._idle_since.setdefault((chunk, uploader), now) + self._usual_wait(chunk)

    def _usual_wait(self, chunk: int) -> float:
        return self.context.deadlines.stage + usual_seconds(self.enrolled.format.size(chunk))

    def _thirds(self, uploader: int) -> list[int]:
        """Return the members that may still forward an uploader's chunks to this peer."""
        others = (who for who in self.enrolled.members if who not in (uploader, self.context.terms.me))
        return [who for who in others if who in self.context.linked and (who, uploader) not in self._asked_in_vain]

    def _await_askers(self) -> None:
        """Wait for acknowledgements until members that have asked for an upload have given it up."""
        deadlines = self.context.deadlines
        deadlines.put_off(Wait.PROPOSE_ANYWAY, self.holdings.answered_at + 2 * deadlines.stage)

    def take_withheld(self, sender: int, uploader: int) -> None:
        """Wait no longer for a third member that this peer has asked."""
        if sender in self.enrolled.members and any(uploader == who for _, who in self._asked):
            self._asked_in_vain.add((sender, uploader))

    # What others lack

    def take_request(self, asker: int, chunk: int, uploader: int, now: float) -> list[Effect]:
        """Take the request for an upload of a chunk that the asker sums, or is the deputy for."""
        context = self.context
        holdings = self.holdings
        is_third = uploader in self.enrolled.members and uploader not in (asker, context.terms.me)
        # Amplification: only a chunk's holders may make this peer fetch and send uploads.
        if not is_third or chunk not in holdings.chunks or asker not in self.enrolled.holders(chunk):
            return []
        self._await_askers()
        if uploader in holdings.withholders:
            return say_withheld(context, asker, self.enrolled.id, uploader, now)
        request = _Request(asker, chunk, uploader)
        # Amplification: endless small requests for one large upload.
        if self._copies[request] >= MAX_COPIES:
            return []
        pause = context.deadlines.patience.shortest / 2 + usual_seconds(self.enrolled.format.size(chunk))
        if context.traffic.may_answer((asker, Part.FORWARDED, chunk, uploader), now, pause):
            self._fetches.setdefault(request, None)
        return []

    def _fetch(self, request: _Request, *, is_repeated: bool) -> list[Effect]:
        """Take the next step for one request: say that the upload is withheld, or ask its uploader, anew or again."""
        context = self.context
        holdings = self.holdings
        terms = self.context.terms
        session = self.enrolled.id
        asker, chunk, uploader = request
        since = self._fetches[request]
        now = context.deadlines.now
        if _Copy(sender=uploader, chunk=chunk, uploader=uploader) in self._hashing:  # It has just come.
            return []
        if uploader in holdings.withholders or self._is_withheld(chunk, uploader, since):
            holdings.withholders.add(uploader)
            del self._fetches[request]
            return say_withheld(context, asker, session, uploader, now)
        ask_uploader = Send(terms.roster[uploader], Want(terms.charter, terms.round, session, Part.UPLOAD, chunk))
        if since is not None:  # The uploader was asked before.
            return [ask_uploader] if is_repeated and uploader not in context.traffic.coming else []
        if not holdings.has_signed(uploader) or not self._has_room_for(request):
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
            return not self.holdings.has_signed(uploader) and deadlines.is_over(Wait.COLLECT)
        if uploader in context.traffic.coming:  # Another chunk may be ahead of this one.
            return deadlines.now >= since + deadlines.stage + 2 * self.enrolled.format.size(chunk) / MIN_RATE
        return deadlines.now >= since + self._usual_wait(chunk)

    # Copies, from uploaders and from third members

    def awaits(self, sender: int, offered: Chunk) -> bool:
        """Return whether this peer has asked for an offered chunk. No member's copy stands in the way of another's."""
        chunk = offered.chunk
        uploader = sender if offered.uploader is None else offered.uploader
        if offered.session != self.enrolled.id or _Copy(sender, chunk, uploader) in self._hashing:
            return False
        if offered.part is Part.UPLOAD:
            return bool(self._askers(chunk, uploader))
        is_asked = offered.part is Part.FORWARDED and (chunk, uploader) in self._asked
        return is_asked and sender in self._thirds(uploader) and self.holdings.has_signed(uploader)

    def _askers(self, chunk: int, uploader: int) -> list[int]:
        """Return the members for which this peer has requested an upload."""
        return [
            who for who in self.enrolled.holders(chunk) if self._fetches.get(_Request(who, chunk, uploader)) is not None
        ]

    def receive(self, sender: int, offered: Chunk, payload: Block) -> list[Effect]:
        """Take a copy that this peer `awaits`, and have it hashed."""
        uploader = sender if offered.uploader is None else offered.uploader
        data = self.enrolled.format.read(payload)
        commit = self.holdings.commitment_to
        self._hashing.add(_Copy(sender, offered.chunk, uploader))
        key = self.context.key(Step.FORWARD, offered.chunk, sender)
        return [Compute(key, lambda: (uploader, data, commit(data)), data.nbytes)]

    def hashed(self, sender: int, chunk: int, uploader: int, data: Payload, commitment: bytes | None) -> list[Effect]:
        """Send an uploader's copy on, or keep that of a third member, if it is what the uploader has committed to."""
        context = self.context
        holdings = self.holdings
        terms = self.context.terms
        self._hashing.discard(_Copy(sender, chunk, uploader))
        # Substitution, and framing: a forwarder's false copy neither enters the sum nor counts against the uploader.
        if commitment is None or not holdings.is_committed(chunk, uploader, data, commitment):
            if sender == uploader:
                holdings.withholders.add(uploader)
            else:  # This says nothing about the uploader.
                self._asked_in_vain.add((sender, uploader))
            return []
        if sender != uploader:
            if (chunk, uploader) in holdings.lacking():  # It replaces a false one that the uploader has sent.
                holdings.uploads[chunk, uploader] = Hashed(data, commitment)
            return []
        message = Chunk(terms.charter, terms.round, self.enrolled.id, Part.FORWARDED, chunk, data.nbytes, uploader)
        askers = self._askers(chunk, uploader)
        for asker in askers:
            request = _Request(asker, chunk, uploader)
            del self._fetches[request]
            self._copies[request] += 1
            context.traffic.sent.add((asker, Part.FORWARDED, chunk, uploader))
        return [SendBulk((terms.roster[asker],), message, data) for asker in askers]
