"""Forward: relay a missing upload through the other members, or let them see that its sender withholds it.

Each member uploads one chunk of its vector to each *aggregator*, and signs a *commitment*, a hash of that chunk. The
aggregator sums its chunk, and signs an *acknowledgement* of whose uploads it has. If one is missing, the others cannot
tell whether the uploader or the aggregator is at fault. So before it acknowledges, the aggregator turns to them:

1. It asks each *third member*, which is anybody but itself and the uploader, to fetch the upload.
2. The third member requests the chunk from the uploader, compares it with the commitment, and sends it on.
3. If the third member does not get it either, it notes that the uploader withholds it, and tells the aggregator.

In the end, either the aggregator has the upload, or all honest members know first-hand that the uploader is at fault.
`p2pfl.gossip.round.survivors` uses that knowledge. A broken link is bridged the same way.

Nobody learns anything by this: a masked upload may be shown to anybody, and one in the clear is no secret in its group.

A peer has both roles: `forwarding/asking.py` as the aggregator, and `forwarding/fetching.py` as a third member.
This file passes each message to its role, and compares copies with what their uploaders have signed.
"""

from p2pfl.core.machine import Block, Compute, Effect, Payload
from p2pfl.core.wire import Chunk, Part
from p2pfl.gossip.round.chunks import Hashed
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.forwarding.asking import Asking
from p2pfl.gossip.round.forwarding.fetching import Fetching
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.steps import Step
from p2pfl.gossip.round.traffic import forwarding_seconds


class Forward:
    """Runs beside the stages of a session that has begun. It sends nothing while all uploads come."""

    def __init__(self, context: Context, holdings: ChunkStore) -> None:
        self.context = context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self._asking = Asking(holdings)
        self._fetching = Fetching(holdings)
        holdings.forwarding.answered_at = self._answer_deadline()

    def _answer_deadline(self) -> float:
        """Return the time by which every honest third member has forwarded an upload, or said that it cannot.

        A *stage* is the time for one step of the protocol, as this peer has measured it. No member's is longer than
        `longest_stage`.
        """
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
