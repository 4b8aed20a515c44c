"""Answers a member of the group that asks for a payload of this peer's session, with a `Want`.

A *session* is one sum of the group's vectors. Members *upload* them in chunks, and the signed sum of a chunk is its
*result*. A member may want a result, this peer's own upload, or all uploads of a chunk (the *summands*), to check its
result. A small request gets a large answer, which could be abused to flood this peer's link. So each method says who
may have its payload, and `Pull.may_answer_want` limits how often.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pfl.core.machine import Effect, Payload
from p2pfl.core.wire import Part, Want
from p2pfl.gossip.round.checks.rulings import Rulings
from p2pfl.gossip.round.payloads.chunk_store import STAR_CHUNK, ChunkStore
from p2pfl.gossip.round.stages.pull import Pull
from p2pfl.gossip.round.stages.upload import Upload


@dataclass(frozen=True)
class Resend:
    """Answers a `Want`, after `AggregationRound.answer_want` has checked its sender and its session.

    Attributes:
        holdings: the uploads and results that this peer has.
        upload: the stage that sends this peer's own vector.
        rulings: what this peer has found out about the results.
        pull: the stage that asks for missing payloads, and counts the others' requests.
    """

    holdings: ChunkStore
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
        if self.holdings.context.are_uploads_shown:  # True only in a star, whose center shows them to the others.
            uploads = self._upload_in_star(position=want.chunk)
        else:
            uploads = self._uploads_of_chunk(want.chunk)
        if not uploads or not self.pull.may_answer_want(sender, want, self.holdings, now):
            return []
        joined: Payload = uploads[0] if len(uploads) == 1 else np.concatenate(uploads, dtype=np.float32)
        return self.holdings.context.send_chunk(sender, want.session, Part.SUMMANDS, want.chunk, joined)

    def _uploads_of_chunk(self, chunk: int) -> Sequence[Payload]:
        """Return the survivors' uploads of a chunk; nothing unless all of them are here."""
        holdings = self.holdings
        return holdings.uploads.plain(chunk, holdings.survivors) if chunk in holdings.chunks else []

    def _upload_in_star(self, position: int) -> Sequence[Payload]:
        """Return the upload of the member at a position in the session; nothing unless it is a survivor's, and here.

        In a *star*, one center sums whole vectors, as a single chunk. It shows them one at a time, so a `Want` has the
        uploader's position in place of a chunk's number.
        """
        holdings = self.holdings
        has_begun_to_sum = bool(holdings.summing)
        if not has_begun_to_sum or position >= len(holdings.enrolled.members):
            return []
        who = holdings.enrolled.members[position]
        upload = holdings.uploads.hashed.get((STAR_CHUNK, who))
        return [upload.payload] if upload is not None and who in holdings.survivors else []

    def _result(self, sender: int, want: Want, now: float) -> list[Effect]:
        """Send a result, unless it is another member's and this peer doubts it."""
        holdings = self.holdings
        chunk = want.chunk
        is_summed_here = chunk in holdings.summing
        is_doubted = chunk in self.rulings.doubts and not is_summed_here
        if not holdings.results.has(chunk) or is_doubted or not self.pull.may_answer_want(sender, want, holdings, now):
            return []
        results = holdings.results
        result = results.decoded[chunk] if chunk in results.decoded else results.unchecked[chunk]
        return holdings.context.send_chunk(sender, want.session, Part.RESULT, chunk, result)

    def _own_upload(self, sender: int, want: Want, now: float) -> list[Effect]:
        """Send a chunk of this peer's vector again."""
        holdings = self.holdings
        if not self._needs_upload(sender, want.chunk) or not self.upload.can_send_again(holdings, want.chunk):
            return []
        if not self.pull.may_answer_want(sender, want, holdings, now):
            return []
        return self.upload.send_again(holdings, want.chunk, sender)

    def _needs_upload(self, who: int, chunk: int) -> bool:
        """Return whether a member may have to sum a chunk, to check its result, or to forward it."""
        holdings = self.holdings
        context = holdings.context
        if who == holdings.own_witness:  # It checks the result that this peer signs.
            return True
        # Once a certificate has fixed the survivors, any member may have to sum the uploads again as a check.
        may_recount = context.is_recounted and holdings.certificate is not None
        if may_recount or context.terms.forwards:
            return who in holdings.enrolled.members
        return who in holdings.enrolled.holders(chunk)
