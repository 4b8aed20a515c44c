"""Runs the stages of one session, from the uploads to the checked sum, and answers requests for its payloads.

Upload, forward and agree run only once all members are ready, and never for a follower. `Summation` runs the stages
after the certificate, and makes each when it is first needed. A second vote replaces the `Summation`; a change of
sessions drops everything.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from p2pfl.core.machine import Block, Effect, Payload, WorkKey
from p2pfl.core.statements import Advert
from p2pfl.core.wire import Chunk, Part, Want
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.masks import Mask
from p2pfl.gossip.round.anonymity_sets import AnonymitySets
from p2pfl.gossip.round.checks.adopt import Adoption
from p2pfl.gossip.round.checks.check import Check
from p2pfl.gossip.round.checks.headers import HeaderCheck
from p2pfl.gossip.round.checks.lengths import NormCheck, are_measured
from p2pfl.gossip.round.checks.recount import Recount
from p2pfl.gossip.round.checks.star_recount import StarRecount
from p2pfl.gossip.round.chunks import Checksums, Hashed
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import Certificate, ReadyCertificate
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.payloads import incoming_chunks
from p2pfl.gossip.round.payloads.chunk_store import STAR_CHUNK, ChunkStore
from p2pfl.gossip.round.second_vote import certificate_of
from p2pfl.gossip.round.stages.agree import Agree
from p2pfl.gossip.round.stages.enroll import Enroll
from p2pfl.gossip.round.stages.forward import Forward
from p2pfl.gossip.round.stages.pull import Pull
from p2pfl.gossip.round.stages.reduce import Reduce
from p2pfl.gossip.round.stages.unmask import Unmask
from p2pfl.gossip.round.stages.upload import Upload
from p2pfl.gossip.round.steps import Step, run_of_recount


class SessionStages:
    """The stages that this peer runs in one session.

    Attributes:
        holdings: the session's payloads, and its certificate.
        forward: None until the session has begun, and where nobody forwards.
        agree: None until the session has begun.
        summation: is replaced if the members vote again without a liar.
        is_closed: whether the session has begun, and this peer uploads nothing because too few members have trained.
    """

    def __init__(self, context: Context, enrolled: Enrolled, enroll: Enroll, upload: Upload, pull: Pull) -> None:
        """Prepare a session's stages. `enroll`, `upload` and `pull` last for the whole round."""
        self._context = context
        self._enroll = enroll
        self._upload = upload
        self._pull = pull
        self.holdings = ChunkStore(context, enrolled, is_member=enroll.is_member)
        self.forward: Forward | None = None
        self.agree: Agree | None = None
        self.is_closed = False
        self.summation = Summation(self.holdings, upload, enroll.secrets)

    def advance(self) -> list[Effect]:
        """Run the stages, as far as the session has come."""
        began = self._enroll.began
        self.is_closed = began is not None and not self._upload.is_spent and self._has_too_few_updates(began.enrolled)
        effects = [] if began is None or self.is_closed else self._upload_and_agree(began)
        self._update_certificate()
        certificate = self.holdings.certificate
        if certificate is not None:
            voted = None if self.agree is None else self.agree.voted
            effects += self.summation.advance(certificate, voted, has_begun=began is not None)
        return effects

    def _has_too_few_updates(self, enrolled: Enrolled) -> bool:
        """Return whether the sum would show an update, because other members are idle."""
        context = self._context
        terms = context.terms
        if terms.must_open:
            return False
        if terms.trained_only:
            return bool(AnonymitySets.of(enrolled, context.statements).cover.exposed)
        # Adverts do not tell, so this peer knows only of itself. If it left larger sums, a few idle members would void
        # rounds that are safe.
        return context.has_stopped and len(enrolled.members) <= terms.min_trained

    def _upload_and_agree(self, began: ReadyCertificate) -> list[Effect]:
        if self.agree is None:
            self.agree = Agree(self._context, self.holdings, began)
        agree = self.agree
        agree.await_needed_uploads()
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
        return not certificate.is_second and not has_summed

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
                return reduce.release(chunk, payload, digest)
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

    # Sending payloads again. Against amplification, each method limits who may ask, and `Pull` how often.

    def answer_want(self, sender: int, want: Want, now: float, survivors: tuple[int, ...]) -> list[Effect]:
        """Send what a member wants, if it may have it. The `survivors` are those whose vectors are in the sum."""
        is_chunk = want.chunk in self.holdings.chunks
        match want.part:
            case Part.SUMMANDS if sender in survivors:
                return self._send_summands(sender, want, now)
            case Part.RESULT if is_chunk:
                return self._send_result(sender, want, now)
            case Part.UPLOAD if is_chunk:
                return self._send_own_upload(sender, want, now)
        return []

    def _send_summands(self, sender: int, want: Want, now: float) -> list[Effect]:
        """Send the uploads of a chunk, one after the other."""
        if self.holdings.context.are_uploads_shown:  # True only in a star, whose center shows them to the others.
            uploads = self._upload_in_star(position=want.chunk)
        else:
            uploads = self._uploads_of_chunk(want.chunk)
        if not uploads or not self._pull.may_answer_want(sender, want, self.holdings, now):
            return []
        joined: Payload = uploads[0] if len(uploads) == 1 else np.concatenate(uploads, dtype=np.float32)
        return self.holdings.context.send_chunk(sender, want.session, Part.SUMMANDS, want.chunk, joined)

    def _uploads_of_chunk(self, chunk: int) -> Sequence[Payload]:
        """Return the survivors' uploads of a chunk; nothing unless all of them are here."""
        holdings = self.holdings
        return holdings.uploads.plain(chunk, holdings.survivors) if chunk in holdings.chunks else []

    def _upload_in_star(self, position: int) -> Sequence[Payload]:
        """Return the upload of the member at a position in the session; nothing unless it is a survivor's, and here.

        A center shows uploads one at a time, so a `Want` has the uploader's position in place of a chunk's number.
        """
        holdings = self.holdings
        has_begun_to_sum = bool(holdings.summing)
        if not has_begun_to_sum or position >= len(holdings.enrolled.members):
            return []
        who = holdings.enrolled.members[position]
        upload = holdings.uploads.hashed.get((STAR_CHUNK, who))
        return [upload.payload] if upload is not None and who in holdings.survivors else []

    def _send_result(self, sender: int, want: Want, now: float) -> list[Effect]:
        """Send a result, unless it is another member's and this peer doubts it."""
        holdings = self.holdings
        chunk = want.chunk
        is_summed_here = chunk in holdings.summing
        is_doubted = chunk in self.summation.check.rulings.doubts and not is_summed_here
        if not holdings.results.has(chunk) or is_doubted or not self._pull.may_answer_want(sender, want, holdings, now):
            return []
        results = holdings.results
        result = results.decoded[chunk] if chunk in results.decoded else results.unchecked[chunk]
        return holdings.context.send_chunk(sender, want.session, Part.RESULT, chunk, result)

    def _send_own_upload(self, sender: int, want: Want, now: float) -> list[Effect]:
        """Send a chunk of this peer's vector again."""
        holdings = self.holdings
        if not self._needs_upload(sender, want.chunk) or not self._upload.can_send_again(holdings, want.chunk):
            return []
        if not self._pull.may_answer_want(sender, want, holdings, now):
            return []
        return self._upload.send_again(holdings, want.chunk, sender)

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


class Summation:
    """The stages of one sum.

    Attributes:
        reduce: sums the chunks, and decodes their results; None until the survivors are certified.
        check: checks the results by checksums.
        recount: compares results with the uploads; None unless checksums leave doubts.
        lengths: checks the lengths of the updates; None where these are not proven.
        adoption: exchanges signatures on the accepted results; None until the survivors are certified.
    """

    def __init__(self, holdings: ChunkStore, upload: Upload, secrets: Secrets | None) -> None:
        """Prepare a sum. `secrets` are this peer's; None without masks, and if it only follows the session."""
        self.context = holdings.context
        self.holdings = holdings
        self.reduce: Reduce | None = None
        self.check = Check(self.context, holdings, secrets)
        self.recount: Recount | StarRecount | None = None
        self.lengths: NormCheck | None = None
        self.adoption: Adoption | None = None
        self._upload = upload
        self._secrets = secrets
        self._unmask: Unmask | None = None
        self._headers: HeaderCheck | None = None

    def advance(self, certificate: Certificate, voted: tuple[int, ...] | None, *, has_begun: bool) -> list[Effect]:
        """Sum what the survivors uploaded, and check the results.

        Args:
            certificate: who is in the sum.
            voted: the survivors that this peer voted for; None if it has not voted.
            has_begun: whether this peer has the proof that all members were ready. It reveals nothing before.
        """
        if self.reduce is None:
            self.reduce = Reduce(self.context, self.holdings, certificate)
        reduce = self.reduce
        self._accept_vouched_results()
        self._start_length_check(certificate)
        effects = self._decode()
        if not self.holdings.is_member:
            return effects + self._check_results(reduce, masks=None)

        if self._unmask is None and self._secrets is not None and has_begun:
            self._unmask = Unmask(self.context, certificate, self._secrets)
        effects += self._take_masks_off(certificate, voted)
        masks = self._masks
        effects += self._sum(reduce, masks)
        return effects + self._check_results(reduce, masks)

    def _accept_vouched_results(self) -> None:
        """Accept the results that this peer cannot check itself, if more members than may collude vouch for them."""
        self.adoption = self.adoption or Adoption(self.context, self.holdings, self.check.rulings)
        self.adoption.settle()

    def _start_length_check(self, certificate: Certificate) -> None:
        """Make the stage `lengths`, if this session has one and it does not exist yet."""
        context = self.context
        if self.lengths is None and context.masks is not None and self._are_lengths_proven():
            self.lengths = NormCheck(context, context.masks, self.holdings, certificate, self._secrets)

    def _are_lengths_proven(self) -> bool:
        """Return whether the members prove that their updates are not too long.

        They do if the charter limits the length, and all have adverted the same base.
        """
        holdings = self.holdings
        if not holdings.is_member:
            # A follower may have received other adverts than the members, so it expects a proof if there is a limit.
            return bool(self.context.terms.max_update)
        adverts = self.context.statements.of(Advert, holdings.enrolled.attempt)
        bases = {member: advert.base for member, advert in adverts.items()}
        return are_measured(self.context, holdings.enrolled, bases)

    def _decode(self) -> list[Effect]:
        """Decode the results that have been accepted since the last call. Each stage that may accept one calls this."""
        return [] if self.reduce is None else self.reduce.decode(self._upload.contribution)

    def _take_masks_off(self, certificate: Certificate, voted: tuple[int, ...] | None) -> list[Effect]:
        """Reveal secrets. Once the masks are known, check the headers of the survivors' chunks."""
        if self._unmask is None or self._secrets is None:
            return []
        effects = self._unmask.advance(voted)
        if self._unmask.masks is not None:
            self._headers = self._headers or HeaderCheck(self.context, certificate, self._secrets)
            effects = effects + self._headers.advance(self._unmask.masks)
        return effects

    @property
    def _masks(self) -> tuple[Mask, ...] | None:
        """The masks to take off the sum. None without masks, and until they are known and the headers are checked."""
        if self._unmask is None or (self._headers is not None and not self._headers.are_right):
            return None
        return self._unmask.masks

    def _sum(self, reduce: Reduce, masks: tuple[Mask, ...] | None) -> list[Effect]:
        """Sum the chunks that are assigned to this peer.

        Nobody else would see the upload of a star's center, so it sends that to the witness before the sum.
        """
        effects = reduce.sum(masks, self._add_own_upload)
        starts_summing = bool(effects)
        witness = self.holdings.own_witness  # None unless this peer is a center
        if starts_summing and witness is not None:
            return self._upload.send_again(self.holdings, STAR_CHUNK, witness) + effects
        return effects

    def _add_own_upload(self, chunk: int) -> list[Effect]:
        """Put a chunk of this peer's own vector among the uploads, for a stage that has to sum that chunk."""
        return self._upload.give_to_deputy(self.holdings, chunk)

    def _check_results(self, reduce: Reduce, masks: tuple[Mask, ...] | None) -> list[Effect]:
        """Check the results by checksums, by a recount where that leaves doubts, and the lengths of the updates."""
        check = self.check
        upload = self._upload
        is_in_sum = upload.is_sent and self.context.terms.me in reduce.certificate.survivors
        masked = upload.masked if is_in_sum else None
        effects = list(check.advance(masked, self._decode, reduce.is_hopeless, is_in_plain_sum=is_in_sum))
        if check.rulings.doubts:
            effects += self._recount(reduce.certificate, masks, is_in_sum=is_in_sum)
        if self.lengths is not None and self.lengths.is_open:
            effects += self._check_lengths(self.lengths, reduce, masked, are_unmasked=masks is not None)
        if check.is_over:
            upload.masked = None  # Only the check still needed it.
        return effects

    def _recount(self, certificate: Certificate, masks: tuple[Mask, ...] | None, *, is_in_sum: bool) -> list[Effect]:
        """Decide on the results that checksums left in doubt."""
        context = self.context
        if self.recount is None:
            kind = Recount if context.terms.center is None else StarRecount
            self.recount = kind(context, self.holdings, certificate, self.check.rulings)
        # Given None for the masks to take off, this peer sums nothing and only reads the others' findings.
        to_take_off: tuple[Mask, ...] | None
        if not is_in_sum:
            to_take_off = None
        elif context.masks is None:  # a sum in the clear
            to_take_off = ()
        else:
            to_take_off = masks  # None until they are known
        return self.recount.advance(to_take_off, self._add_own_upload) + self._decode()

    def _check_lengths(
        self, lengths: NormCheck, reduce: Reduce, masked: MaskedVector | None, *, are_unmasked: bool
    ) -> list[Effect]:
        """Go on with the proof that no update in the sum is too long. `masked` is this peer's, if it is in the sum."""
        no_more_results_come = self.context.deadlines.is_over(Wait.RESULTS) or reduce.is_hopeless()
        # With `are_final`, `lengths` gives up every result that is not accepted yet. So let running checks end first.
        are_final = no_more_results_come and not self._is_checking()
        effects = lengths.advance(masked, are_unmasked=are_unmasked, are_final=are_final)
        if self.adoption is not None and not lengths.is_open:
            self.adoption.settle()  # A result that `lengths` has just given up still counts if others vouch for it.
        return effects + self._decode()

    def _is_checking(self) -> bool:
        """Return whether some result still waits for the verdict of the checksums or of a recount."""
        return bool(self.check.rulings.pending or self.check.rulings.doubts)

    def may_bring_more(self) -> bool:
        """Return whether it is worth waiting: a result is still being checked, or may still arrive."""
        context = self.context
        holdings = self.holdings
        if context.base_digest is not None and context.lacks_base(holdings.enrolled):
            # These are sums of changes from a model that this peer does not have. It fetches a halved one together
            # with that model, which the others can give only once they have ended the round.
            is_under_way = sum(map(context.is_ahead, holdings.enrolled.members)) <= context.terms.colluders
            return context.halves is not None and is_under_way and not context.deadlines.is_over(Wait.RESULTS)
        if context.is_checked and (self._is_checking() or holdings.results.decoding):
            return True
        if self.lengths is not None and self.lengths.is_open and holdings.results.unchecked:
            return True  # Results wait for the check of the lengths.
        if all(chunk in holdings.results.decoded or holdings.results.is_lost(chunk) for chunk in holdings.chunks):
            return False  # No result is missing that could still come.
        if context.deadlines.is_over(Wait.RESULTS):
            return False
        return self.reduce is not None and not self.reduce.is_hopeless()

    def retire(self) -> None:
        """Forget the secrets, and all that only the sum itself needed."""
        self._secrets = self._unmask = self._headers = self.recount = self.lengths = None
        if self.reduce is not None:
            self.reduce.retire()
        self.check.retire()
