"""Runs the second half of a round of averaging: from the vote on whose vectors are summed to the checked sum.

In a *session*, a group of members sums its vectors. Each has cut its vector into *chunks*, usually hidden by *masks*,
and uploaded each chunk to the member that sums it, or to that member's *deputy*. The members have then voted on the
*survivors*, whose uploads are in the sum; enough votes are a *certificate*. The sum of one chunk is called a *result*.
`ChunkStore` is the store in which the stages keep this peer's uploads and results.

`session.py` makes a `Summation` when this peer joins a session, or only *follows* it to get its average, and a new one
if the members vote again without a liar. After each message or timer it calls `advance`, which lets each stage do what
it can by then. The stages do no I/O, but return *effects*, such as messages to send. The stages are:

    unmask      reveal the secrets that take the masks off the sum; only members do, and only under masks
    headers     check the headers of the survivors' chunks, once the masks are known
    reduce      sum the chunks that are assigned to this peer, and decode all results that are accepted
    check       compare the results with the members' checksums
    recount     sum the uploads again, for results that the checksums leave in doubt
    lengths     check that no survivor's update is too long
    adoption    accept a result for which enough other members vouch

Each stage is made when it is first needed, so most of them are None at first. The wait for results is *hopeless* once
no member is left that could sum the missing chunks.
"""

from p2pfl.core.machine import Effect
from p2pfl.core.statements import Advert
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.masks import Mask
from p2pfl.gossip.round.checks.adopt import Adoption
from p2pfl.gossip.round.checks.check import Check
from p2pfl.gossip.round.checks.headers import HeaderCheck
from p2pfl.gossip.round.checks.lengths import NormCheck, are_measured
from p2pfl.gossip.round.checks.recount import Recount
from p2pfl.gossip.round.checks.star_recount import StarRecount
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.payloads.chunk_store import STAR_CHUNK, ChunkStore
from p2pfl.gossip.round.stages.reduce import Reduce
from p2pfl.gossip.round.stages.unmask import Unmask
from p2pfl.gossip.round.stages.upload import Upload


class Summation:
    """The stages of one sum.

    Attributes:
        reduce: sums the chunks, and decodes their results; None until the survivors are certified.
        check: checks the results by checksums.
        recount: compares results with the uploads; None unless checksums leave doubts.
        lengths: checks the lengths of the updates; None where these are not proven.
        adoption: exchanges signatures on the accepted results; None under charters without such signatures.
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
        if self.context.terms.guards.signs_adoption:
            self.adoption = self.adoption or Adoption(self.context, self.holdings, self.check.rulings)
            self.adoption.settle()

    def _start_length_check(self, certificate: Certificate) -> None:
        """Make the stage `lengths`, if this session has one and it does not exist yet."""
        context = self.context
        if self.lengths is None and context.masks is not None and self._are_lengths_proven():
            self.lengths = NormCheck(context, context.masks, self.holdings, certificate, self._secrets)

    def _are_lengths_proven(self) -> bool:
        """Return whether the members prove that their updates are not too long.

        They do if the charter limits the length, and all start from the same model, the *base*. Each member has named
        its base in the `Advert` with which it announced that it takes part.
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
        if self._unmask.masks is not None and self.context.are_headers_signed:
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

        In a *star*, one member, the center, sums all uploads. Nobody else would see the center's own upload, so before
        the sum it sends that to one other member, the *witness*, who checks it.
        """
        effects = reduce.sums.sum(masks, self._add_own_upload)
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
            return False  # These are sums of changes from a model that this peer does not have.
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
