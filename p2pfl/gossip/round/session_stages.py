"""Runs the stages of one session, from the uploads to the checked sum.

A *session* is one attempt of a group to sum its members' vectors. `session.py` makes a `SessionStages` when this peer
joins one, or only *follows* one to get its average. If the peer changes sessions, all of it is dropped.

The stages share the session's `ChunkStore`, which store its large payloads. They run in this order:

    upload      send a chunk of this peer's vector to each member that sums one
    forward     have third members fetch the uploads that are missing
    agree       vote on the *survivors*, whose vectors are summed. Enough equal votes are a *certificate*
    summation   take the masks off, sum, and check the sum; see `summation.py`

The first three run only once all members are ready, and never for a follower. Stages do no I/O, but return *effects*,
such as messages to send.
"""

from typing import Any

from p2pfl.core.machine import Block, Effect, WorkKey
from p2pfl.core.wire import Chunk
from p2pfl.gossip.round.chunks import Checksums, Hashed
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import Certificate, ReadyCertificate
from p2pfl.gossip.round.payloads import incoming_chunks
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.second_vote import certificate_of
from p2pfl.gossip.round.stages.agree import Agree
from p2pfl.gossip.round.stages.enroll import Enroll
from p2pfl.gossip.round.stages.forward import Forward
from p2pfl.gossip.round.stages.upload import Upload
from p2pfl.gossip.round.steps import Step, run_of_recount
from p2pfl.gossip.round.summation import Summation


class SessionStages:
    """The stages that this peer runs in one session.

    Attributes:
        holdings: the session's payloads, and its certificate.
        forward: None until the session has begun, and where nobody forwards.
        agree: None until the session has begun.
        summation: is replaced if the members vote again without a liar.
    """

    def __init__(self, context: Context, enrolled: Enrolled, enroll: Enroll, upload: Upload) -> None:
        """Prepare a session's stages. `enroll` and `upload` are stages that last for the whole round."""
        self._context = context
        self._enroll = enroll
        self._upload = upload
        self.holdings = ChunkStore(context, enrolled, is_member=enroll.is_member)
        self.forward: Forward | None = None
        self.agree: Agree | None = None
        self.summation = Summation(self.holdings, upload, enroll.secrets)

    def advance(self) -> list[Effect]:
        """Run the stages, as far as the session has come."""
        began = self._enroll.began
        effects = [] if began is None else self._upload_and_agree(began)
        self._update_certificate()
        certificate = self.holdings.certificate
        if certificate is not None:
            voted = None if self.agree is None else self.agree.voted
            effects += self.summation.advance(certificate, voted, has_begun=began is not None)
        return effects

    def _upload_and_agree(self, began: ReadyCertificate) -> list[Effect]:
        if self.agree is None:
            self.agree = Agree(self._context, self.holdings, began)
        agree = self.agree
        effects = self._upload.begin(began, self.holdings, self._enroll.secrets)
        if self._context.terms.forwards:
            self.forward = self.forward or Forward(self._context, self.holdings)
            effects += self.forward.advance()
        return [*effects, *agree.acknowledge(), *agree.propose(), *agree.vote(), *agree.compare()]

    def _update_certificate(self) -> None:
        """Look for the votes that certify the survivors. If they change, the sum begins anew, and so do its waits."""
        holdings = self.holdings
        before = holdings.certificate
        if before is not None and not self._may_be_replaced(before):
            return
        certificate = certificate_of(self._context, holdings.enrolled, is_member=self._enroll.is_member)
        if before is not None and certificate != before:
            self.summation = Summation(holdings, self._upload, self._enroll.secrets)
            self._context.deadlines.cancel(Wait.REVEALS, Wait.DEPUTY, Wait.ORPHANED, Wait.RESULTS, Wait.HOPELESS)
        holdings.certificate = certificate

    def _may_be_replaced(self, certificate: Certificate) -> bool:
        """Return whether the survivors may still vote to go on without one of them, because nothing is summed yet."""
        has_summed = bool(self.holdings.summing or self.holdings.results.decoded)
        return self._context.terms.guards.proves_lies and not certificate.is_second and not has_summed

    def refusal(self, sender: int, chunk: Chunk) -> str | None:
        """Return why a payload that a member offers is refused; None to accept it.

        Raises:
            TooLarge: the payload is longer than such a chunk can be.
            Malformed: the payload has another wrong length, or the sender may not send it.
        """
        refusal = incoming_chunks.refusal(self.holdings, sender, chunk)
        if refusal and self.forward is not None and self.forward.awaits(sender, chunk):
            return None  # an upload that this peer is to forward
        return refusal

    def receive(self, sender: int, chunk: Chunk, payload: Block) -> list[Effect]:
        """Take an accepted payload that has arrived."""
        if incoming_chunks.refusal(self.holdings, sender, chunk) is None:
            return incoming_chunks.receive(self.holdings, sender, chunk, payload)
        if self.forward is not None and self.forward.awaits(sender, chunk):
            return self.forward.receive(sender, chunk, payload)
        return []  # it is not wanted any more

    def computed(self, key: WorkKey, result: object) -> list[Effect]:
        """Hand the result of a background computation to the stage that asked for it; drop it if that is gone."""
        if key.step in (Step.CUT, Step.AGAIN, Step.UPLOAD, Step.FORWARD):
            return self._computed_for_upload(key, result)
        if key.step in (Step.REDUCE, Step.RESULT, Step.DECODE):
            return self._computed_for_sum(key, result)
        return self._computed_for_check(key, result)

    def _computed_for_upload(self, key: WorkKey, answer: Any) -> list[Effect]:
        chunk = key.chunk or 0
        sender = key.peer or 0  # Only another member's chunk has one.
        match key.step:
            case Step.CUT if self._enroll.began is not None:  # A chunk of this peer's vector is ready to be sent.
                payload, digest = answer
                return self._upload.send(self.holdings, chunk, payload, digest)
            case Step.AGAIN:  # Such a chunk was made again, for a member that asked for it.
                payload, digest = answer
                return self._upload.masked_again(self.holdings, chunk, payload, digest)
            case Step.UPLOAD:  # Another member's chunk is hashed.
                payload, digest = answer
                self.holdings.uploads.take(chunk, sender, payload, digest)
            case Step.FORWARD if self.forward is not None:  # A chunk that goes through a third member is hashed.
                uploader, payload, digest = answer
                return self.forward.hashed(sender, chunk, uploader, payload, digest)
        return []

    def _computed_for_sum(self, key: WorkKey, answer: Any) -> list[Effect]:
        chunk = key.chunk or 0
        reduce = self.summation.reduce
        match key.step:
            case Step.REDUCE if reduce is not None and answer is not None:  # This peer has a valid sum to publish.
                payload, digest = answer
                return reduce.sums.release(chunk, payload, digest)
            case Step.RESULT:  # A chunk's sum that another member has sent is hashed.
                payload, digest = answer
                incoming_chunks.take_result(self.holdings, chunk, payload, digest)
            case Step.DECODE if reduce is not None:
                reduce.decoded(chunk, answer)
        return []

    def _computed_for_check(self, key: WorkKey, answer: Any) -> list[Effect]:
        chunk = key.chunk or 0
        summation = self.summation
        match key.step:
            case Step.MULTIPLY | Step.MULTIPLY_AGAIN:  # The checksums of the check's first or second run are ready.
                of_own_upload, of_signers_upload, of_result = answer
                summation.check.multiplied(key.step, chunk, Checksums(of_own_upload, of_signers_upload, of_result))
            case Step.RECOUNT if summation.recount is not None:
                summation.recount.compared(chunk, run_of_recount(key), is_right=answer is True)
            case Step.SUMMANDS:  # The chunks that a member shows to justify its sum of them are hashed.
                incoming_chunks.take_summands(self.holdings, chunk, summands=answer)
            case Step.SHOWN:  # The same for a single upload, in a group where one member sums everything.
                uploader = key.peer or 0
                payload, digest = answer
                self.holdings.recounts.shown[uploader] = Hashed(payload, digest)
            case Step.PROJECT if summation.lengths is not None:  # A projection that shows a vector's norm is ready.
                projection, digest = answer
                if key.chunk is None:  # It is of this peer's own update.
                    return summation.lengths.sign_projections(projection)
                summation.lengths.take_result_projection(key.chunk, projection, digest)
        return []

    def persisted(self, key: WorkKey) -> list[Effect]:
        """Go on once a record is on the disk. It may be of a session that this peer has left meanwhile."""
        if key.step == Step.UPLOADING and self._enroll.began is not None:
            return self._upload.cut_next(self.holdings)
        if key.step == Step.VOTED and self.agree is not None:
            return self.agree.sign_vote()
        return []

    def retire(self) -> None:
        """Forget everything but the sum, which others may still ask for."""
        self.agree = None
        self.forward = None
        self.holdings.retire()
        self.summation.retire()
