"""Answers a member of the group that asks for a payload of this peer's session, with a `Want`.

Members *upload* their vectors in chunks, and the signed sum of a chunk is its *result*. A member may want a result,
this peer's own upload, or all uploads of a chunk (the *summands*), to check its result. A small request gets a large
answer, so each says who may have it, and `Pull.may_answer_want` limits how often.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pfl.core.machine import Effect, Payload
from p2pfl.core.wire import Part, Want
from p2pfl.gossip.round.checks.rulings import Rulings
from p2pfl.gossip.round.payloads.holdings import STAR_CHUNK, Holdings
from p2pfl.gossip.round.stages.pull import Pull
from p2pfl.gossip.round.stages.upload import Upload


@dataclass(frozen=True)
class Resend:
    """The parts of a session that an answer needs. `Session.answer_want` has checked the sender and the session."""

    holdings: Holdings
    upload: Upload
    rulings: Rulings
    pull: Pull

    def answer(self, sender: int, want: Want, now: float, survivors: tuple[int, ...]) -> list[Effect]:
        """Send what a member wants, if it may have it. The `survivors` are those whose vectors are in the sum."""
        is_chunk = want.chunk in self.holdings.chunks
        match want.part:
            case Part.SUMMANDS if sender in survivors:
                return self._summands(sender, want, now)
            case Part.RESULT if is_chunk:
                return self._result(sender, want, now)
            case Part.UPLOAD if is_chunk:
                return self._own_upload(sender, want, now)
        return []

    def _summands(self, sender: int, want: Want, now: float) -> list[Effect]:
        """Send the uploads of a chunk, one after the other."""
        uploads = self._to_show(want.chunk)
        if not uploads or not self.pull.may_answer_want(sender, want, self.holdings, now):
            return []
        joined: Payload = uploads[0] if len(uploads) == 1 else np.concatenate(uploads, dtype=np.float32)
        return self.holdings.context.send_chunk(sender, want.session, Part.SUMMANDS, want.chunk, joined)

    def _to_show(self, number: int) -> Sequence[Payload]:
        """Return the uploads that a member has asked for; nothing unless all of them are here.

        Usually `number` is a chunk, and all its uploads are shown. But the center of a star, which sums alone, shows
        one upload at a time, and `number` is the uploader's position among the session's members.
        """
        holdings = self.holdings
        if not holdings.context.are_uploads_shown:
            return holdings.uploads.plain(number, holdings.survivors) if number in holdings.chunks else []
        if not holdings.summing or number >= len(holdings.enrolled.members):
            return []
        who = holdings.enrolled.members[number]
        upload = holdings.uploads.hashed.get((STAR_CHUNK, who))
        return [upload.payload] if upload is not None and who in holdings.survivors else []

    def _result(self, sender: int, want: Want, now: float) -> list[Effect]:
        """Send a result, unless it is another member's and this peer doubts it."""
        holdings = self.holdings
        chunk = want.chunk
        is_doubted = chunk in self.rulings.doubts and chunk not in holdings.summing
        if not holdings.results.has(chunk) or is_doubted or not self.pull.may_answer_want(sender, want, holdings, now):
            return []
        result = (
            holdings.results.decoded[chunk] if chunk in holdings.results.decoded else holdings.results.unchecked[chunk]
        )
        return holdings.context.send_chunk(sender, want.session, Part.RESULT, chunk, result)

    def _own_upload(self, sender: int, want: Want, now: float) -> list[Effect]:
        """Send a chunk of this peer's vector again."""
        holdings = self.holdings
        # Amplification: only members that sum or check a chunk may ask for its upload.
        if not self._needs_upload(sender, want.chunk) or not self.upload.can_send_again(holdings, want.chunk):
            return []
        if not self.pull.may_answer_want(sender, want, holdings, now):
            return []
        return self.upload.send_again(holdings, want.chunk, sender)

    def _needs_upload(self, who: int, chunk: int) -> bool:
        """Return whether a member may have to sum a chunk, to check its result, or to forward it."""
        holdings = self.holdings
        context = holdings.context
        if who == holdings.own_witness:
            return True
        is_compared = context.is_recounted and holdings.certificate is not None
        if is_compared or context.terms.forwards:
            return who in holdings.enrolled.members
        return who in holdings.enrolled.holders(chunk)
