"""Forward: get an upload that does not come through the other members, or let them see that it is withheld.

Each member uploads one chunk of its vector to each *aggregator*, which sums that chunk, and signs an *acknowledgement*
of whose uploads it has. A *third member* is any other than this uploader and this aggregator.

If two aggregators lack each other's uploads, nothing that they sign shows which one lies. So an aggregator that lacks
an upload does not acknowledge yet. It asks all third members, and each requests the chunk from its uploader, compares
it with the commitment, sends it on and forgets it. A member that does not get it notes that the uploader withholds, and
only then says so. So by the time of an honest acknowledgement, either it names the uploader, or all honest members know
first-hand who is at fault. `p2pfl.gossip.round.survivors` uses that knowledge. A broken link is bridged the same way.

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
from p2pfl.gossip.round.payloads.holdings import Holdings
from p2pfl.gossip.round.steps import Step
from p2pfl.gossip.round.traffic import forwarding_seconds


class Forward:
    """Runs beside the stages of a session that has begun. It sends nothing while all uploads come."""

    def __init__(self, context: Context, holdings: Holdings) -> None:
        self.context = context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self._asking = Asking(holdings)
        self._fetching = Fetching(holdings)
        deadlines = context.deadlines
        # Two longest stages until every member's wait for uploads is over, one to fetch, and one to ask and answer.
        seconds = deadlines.latest(Wait.COLLECT) - 2 * deadlines.stage + 4 * deadlines.longest_stage
        holdings.forwarding.answered_at = deadlines.now + seconds + forwarding_seconds(self.enrolled.format.size(0))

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
        if sender == uploader:
            self._fetching.hashing.add((offered.chunk, uploader))
        else:
            self._asking.hashing.add((sender, offered.chunk, uploader))
        key = self.context.key(Step.FORWARD, offered.chunk, sender)
        return [Compute(key, lambda: (uploader, data, commit(data)), data.nbytes)]

    def hashed(self, sender: int, chunk: int, uploader: int, data: Payload, commitment: bytes | None) -> list[Effect]:
        """Send an uploader's copy on, or keep that of a third member, if it is what the uploader has committed to."""
        copy = None
        if commitment is not None and self.holdings.uploads.is_committed(chunk, uploader, data, commitment):
            copy = Hashed(data, commitment)
        if sender == uploader:
            return self._fetching.forward(chunk, uploader, copy)
        self._asking.take_copy(sender, chunk, uploader, copy)
        return []
