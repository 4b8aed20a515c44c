"""Forward: relay a missing upload through the other members, or let them see that its sender withholds it.

If an upload is missing, the others cannot tell whether the uploader or the aggregator is at fault. So the aggregator
holds back its acknowledgement, which would leave the uploader out of the sum:

1. It asks each *third member*, which is anybody but itself and the uploader, to fetch the upload.
2. The third member requests the chunk from the uploader, compares it with the commitment, and sends it on.
3. If the third member does not get it either, it notes that the uploader withholds it, and tells the aggregator.

In the end, either the aggregator has the upload, or all honest members know first-hand that the uploader is at fault.
`p2pfl.gossip.round.survivors` uses that knowledge. A broken link is bridged the same way.

Nobody learns anything by this: a masked upload may be shown to anybody, and one in the clear is no secret in its group.

Small requests cause large transfers here. The comments marked "amplification" say how that is limited.

The aggregator asks when its wait for uploads is over; earlier if the link is down, or if it has held the uploader's
commitments for a stage. It checks each copy too; a false one casts no doubt on the uploader, and blocks no other. A
third member gives the uploader a stage and the time for the transfer, from when it has both the request and the
commitments. So a liar's request casts no doubt on a member that is still training. The aggregator acknowledges once it
has the upload, or all third members that are here have answered.
"""

from collections import Counter
from typing import NamedTuple

from p2pfl.core.machine import Block, Compute, Effect, Payload, Send, SendBulk
from p2pfl.core.statements import Commitments, Headers
from p2pfl.core.wire import Chunk, Part, Want, Withheld
from p2pfl.gossip.round.chunks import Hashed
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.payloads.chunk_store import MAX_COPIES, ChunkStore
from p2pfl.gossip.round.steps import Step
from p2pfl.gossip.round.traffic import ANSWER_PAUSE, forwarding_seconds, usual_seconds
from p2pfl.gossip.transfers import MIN_RATE

_Upload = tuple[int, int]
"""The number of a chunk, and its uploader."""


class Forward:
    """Runs beside the stages of a session that has begun. It sends nothing while all uploads come."""

    def __init__(self, context: Context, holdings: ChunkStore) -> None:
        self.context = context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self._asking = _Asking(holdings)
        self._fetching = _Fetching(holdings)
        holdings.forwarding.answered_at = self._answer_deadline()

    def _answer_deadline(self) -> float:
        """Return the time by which every honest third member has forwarded an upload, or said that it cannot."""
        deadlines = self.context.deadlines
        # Each member waits for uploads as long as training and transfers take, and then for two of its own stages.
        upload_stages = 2
        training_and_transfers = deadlines.latest(Wait.COLLECT) - upload_stages * deadlines.step_timeout
        # A third member then needs one stage to fetch the upload, and asking it and getting its answer take another.
        forwarding_stages = 2
        seconds = training_and_transfers + (upload_stages + forwarding_stages) * deadlines.longest_stage
        chunk_bytes = self.enrolled.format.size(0)
        return deadlines.now + seconds + forwarding_seconds(chunk_bytes)

    def advance(self) -> list[Effect]:
        """Ask for what this peer lacks, and fetch what others lack. This must come before `Pull.advance`."""
        is_repeated = self.context.deadlines.is_due(Wait.REPEAT)
        return self._asking.advance(is_repeated=is_repeated) + self._fetching.advance(is_repeated=is_repeated)

    def take_request(self, asker: int, chunk: int, uploader: int, now: float) -> list[Effect]:
        """Take a member's request to fetch an upload for it."""
        return self._fetching.take_request(asker, chunk, uploader, now)

    def take_withheld(self, sender: int, uploader: int) -> None:
        """Take a third member's answer that it forwards nothing of an uploader."""
        self._asking.take_withheld(sender, uploader)

    def awaits(self, sender: int, offered: Chunk) -> bool:
        """Return whether this peer has asked for an offered chunk, in either role."""
        if offered.session != self.enrolled.id:
            return False
        uploader = sender if offered.uploader is None else offered.uploader
        if offered.part is Part.UPLOAD:
            return self._fetching.awaits(offered.chunk, uploader)
        return offered.part is Part.FORWARDED and self._asking.awaits(sender, offered.chunk, uploader)

    def receive(self, sender: int, offered: Chunk, payload: Block) -> list[Effect]:
        """Take a copy that this peer `awaits`, and have it hashed. The answer goes to `hashed`."""
        uploader = sender if offered.uploader is None else offered.uploader
        data = self.enrolled.format.read(payload)
        commit = self.holdings.uploads.commitment_to
        # The role notes that this copy is being hashed, so that it does not ask for it again meanwhile.
        if _is_fetched_for_another(sender, uploader):
            self._fetching.hashing.add((offered.chunk, uploader))
        else:
            self._asking.hashing.add((sender, offered.chunk, uploader))
        key = self.context.key(Step.FORWARD, offered.chunk, sender)
        return [Compute(key, lambda: (uploader, data, commit(data)), data.nbytes)]

    def hashed(self, sender: int, chunk: int, uploader: int, data: Payload, commitment: bytes | None) -> list[Effect]:
        """Pass a hashed copy to the role that waits for it. That gets None if the copy fails its commitment."""
        copy = None
        if commitment is not None and self.holdings.uploads.is_committed(chunk, uploader, data, commitment):
            copy = Hashed(data, commitment)
        if _is_fetched_for_another(sender, uploader):
            return self._fetching.forward(chunk, uploader, copy)
        self._asking.take_copy(sender, chunk, uploader, copy)
        return []


def _is_fetched_for_another(sender: int, uploader: int) -> bool:
    """Return whether this peer gets a copy as a third member. Only in that role does it ask the uploader itself."""
    return sender == uploader


class _Asking:
    """One peer's requests to third members, in one session.

    Attributes:
        hashing: the copies that have come and are being hashed, each as (third member, chunk, uploader).
    """

    def __init__(self, holdings: ChunkStore) -> None:
        self.context = holdings.context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self.hashing: set[tuple[int, int, int]] = set()
        self._idle_since: dict[_Upload, float] = {}
        """Since when an upload has been neither here nor under way, although its uploader has signed its hash."""
        self._asked: set[_Upload] = set()
        """The uploads that this peer has asked the third members for, and still lacks."""
        self._failed_thirds: set[tuple[int, int]] = set()
        """The pairs (third member, uploader) where the third member could not deliver, and is asked no more."""

    def advance(self, *, is_repeated: bool) -> list[Effect]:
        """Ask for the uploads that have become overdue. `is_repeated` says that it is time to repeat lost requests."""
        holdings = self.holdings
        # `Wait.COLLECT` is the deadline for all uploads. It matters until this peer has closed its list of them.
        are_all_overdue = not holdings.is_closed and self.context.deadlines.is_over(Wait.COLLECT)
        if not (is_repeated or are_all_overdue or self._asked):
            return []
        lacking = holdings.lacking()
        self._asked.intersection_update(lacking)
        effects: list[Effect] = []
        for chunk, uploader in lacking:
            if (chunk, uploader) in self._asked:
                if is_repeated:
                    effects += self._ask_thirds(chunk, uploader)
            elif are_all_overdue or self._is_overdue(chunk, uploader):
                effects += self._ask_first_time(chunk, uploader)
        holdings.forwarding.is_asking = self._may_copy_still_come()
        return effects

    def _ask_first_time(self, chunk: int, uploader: int) -> list[Effect]:
        """Ask for an upload, and make the round wait until even the slowest honest third member will have answered."""
        deadlines = self.context.deadlines
        self._asked.add((chunk, uploader))
        answers_due_at = self.holdings.forwarding.answered_at
        deadlines.set(Wait.FORWARD, answers_due_at - deadlines.now)
        _await_askers(self.holdings)  # puts off the proposal of whose uploads are summed
        return self._ask_thirds(chunk, uploader)

    def _may_copy_still_come(self) -> bool:
        """Return whether an answer is worth waiting for. It is not once the group has voted on whose uploads count."""
        context = self.context
        thirds = {who for _, uploader in self._asked for who in self._thirds(uploader)}
        # A member that has not uploaded itself may never have begun the session, and then it does not answer.
        may_answer = any(context.is_here(who) and self.holdings.uploads.has_signed(who) for who in thirds)
        return may_answer and self.holdings.certificate is None and not context.deadlines.is_due(Wait.FORWARD)

    def _is_overdue(self, chunk: int, uploader: int) -> bool:
        """Return whether an upload cannot come for lack of a link, or has been idle for longer than usual."""
        context = self.context
        now = self.context.deadlines.now
        is_busy = context.is_busy(uploader)
        if uploader not in context.linked and not is_busy:
            return True
        # After the vote, no limit for uploads ends this wait, so a liar could withhold one by staying busy.
        is_awaited = is_busy and not self.holdings.is_closed
        if is_awaited or not self.holdings.uploads.has_signed(uploader) or uploader in context.traffic.coming:
            self._idle_since.pop((chunk, uploader), None)
            return False
        return now >= self._idle_since.setdefault((chunk, uploader), now) + _usual_wait(self.holdings, chunk)

    def _ask_thirds(self, chunk: int, uploader: int) -> list[Effect]:
        """Ask each third member for an upload, unless something from it is coming in or being hashed."""
        terms = self.context.terms
        want = Want(terms.charter, terms.round, self.enrolled.id, Part.FORWARDED, chunk, uploader)
        effects: list[Effect] = []
        for who in self._thirds(uploader):
            if who not in self.context.traffic.coming and (who, chunk, uploader) not in self.hashing:
                effects.append(Send(terms.roster[who], want))
        return effects

    def _thirds(self, uploader: int) -> list[int]:
        """Return the members that may still forward an uploader's chunks to this peer."""
        others = (who for who in self.enrolled.members if who not in (uploader, self.context.terms.me))
        return [who for who in others if who in self.context.linked and (who, uploader) not in self._failed_thirds]

    # Answers

    def take_withheld(self, sender: int, uploader: int) -> None:
        """Take a third member's answer that the uploader withholds its upload from that member, too."""
        if sender in self.enrolled.members and any(uploader == who for _, who in self._asked):
            self._failed_thirds.add((sender, uploader))

    def awaits(self, sender: int, chunk: int, uploader: int) -> bool:
        """Return whether this peer wants a third member's copy. It takes several at once, since some may be false."""
        if (sender, chunk, uploader) in self.hashing or (chunk, uploader) not in self._asked:
            return False
        return sender in self._thirds(uploader) and self.holdings.uploads.has_signed(uploader)

    def take_copy(self, sender: int, chunk: int, uploader: int, copy: Hashed | None) -> None:
        """Keep a third member's copy, now that it is hashed. `copy` is None if the hash is not the signed one."""
        self.hashing.discard((sender, chunk, uploader))
        if copy is None:
            # The third member may have forged it, so the uploader is not blamed.
            self._failed_thirds.add((sender, uploader))
        elif (chunk, uploader) in self.holdings.lacking():
            self.holdings.uploads.hashed[chunk, uploader] = copy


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


class _Fetching:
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
        _await_askers(holdings)  # Forwarding delays the round, so this puts off this peer's deadlines.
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
        return deadlines.now >= asked_at + _usual_wait(self.holdings, chunk)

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


def _usual_wait(holdings: ChunkStore, chunk: int) -> float:
    """Return the seconds in which an honest member answers a request for its upload of a chunk."""
    return holdings.context.deadlines.step_timeout + usual_seconds(holdings.enrolled.format.size(chunk))


def _await_askers(holdings: ChunkStore) -> None:
    """Put off proposing whose uploads are summed, until members that have asked for an upload have given it up."""
    deadlines = holdings.context.deadlines
    deadlines.put_off(Wait.PROPOSE_ANYWAY, holdings.forwarding.answered_at + 2 * deadlines.step_timeout)
