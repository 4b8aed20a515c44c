"""How far a round has come: its stages, and everything that the group's machine may ask about it.

Nothing here changes the round; `p2pfl.gossip.round.session` does.
"""

import math
from collections.abc import Callable, Mapping

from p2pfl.core.errors import OutOfTurn
from p2pfl.core.machine import Bytes, Payload, Vector
from p2pfl.core.statements import Acknowledged, Advert, Mismatch, Proposal, Statement
from p2pfl.core.upload_log import SESSION_BYTES
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE, Totals
from p2pfl.gossip.round.audit import Refuted, Verdict
from p2pfl.gossip.round.checks.adopt import Adoption
from p2pfl.gossip.round.checks.check import Check
from p2pfl.gossip.round.checks.headers import HeaderCheck
from p2pfl.gossip.round.checks.lengths import Lengths
from p2pfl.gossip.round.checks.recount import Recount
from p2pfl.gossip.round.checks.star_recount import StarRecount
from p2pfl.gossip.round.context import Context, Suspended
from p2pfl.gossip.round.conviction import Conviction
from p2pfl.gossip.round.holdings import Holdings
from p2pfl.gossip.round.patience import Patience
from p2pfl.gossip.round.pauses import causes_of_loss
from p2pfl.gossip.round.release import Keyring, Released, adopters, proof_of
from p2pfl.gossip.round.rules import Terms
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.stages.agree import Agree
from p2pfl.gossip.round.stages.common_base import CommonBase
from p2pfl.gossip.round.stages.enroll import Enroll
from p2pfl.gossip.round.stages.forward import Forward
from p2pfl.gossip.round.stages.pull import Pull
from p2pfl.gossip.round.stages.reduce import Reduce
from p2pfl.gossip.round.stages.unmask import Unmask
from p2pfl.gossip.round.stages.upload import Upload
from p2pfl.gossip.round.survivors import absent

NO_SESSION = bytes(SESSION_BYTES)
"""Stands for a session's id where there is no session."""


class Progress:
    """The stages of one peer's round, as far as they exist, and what they hold."""

    def __init__(
        self,
        terms: Terms,
        keyring: Keyring,
        patience: Patience,
        now: float,
        masks: MaskTerms | None = None,
        weight: int = WEIGHT_ONE,
        base: Vector | None = None,
        suspended: Suspended = Suspended(),  # noqa: B008 - frozen
    ) -> None:
        """Begin a round.

        Args:
            terms: what the charter fixes for the group in this round.
            keyring: signs and checks statements.
            patience: how fast the members answered in earlier rounds.
            now: the time.
            masks: how vectors are masked; None if they are summed in the clear.
            weight: this peer's, in units of 1 / WEIGHT_ONE.
            base: float32 [parameters], the last average that this peer adopted; needed to sum changes or to add noise.
            suspended: whom the round leaves out or waits for.
        """
        self.terms = terms
        self.linked = frozenset(terms.group)
        self.heard_at: Callable[[int], float] = dict.fromkeys(terms.group, math.inf).__getitem__
        self._context = Context(terms, keyring, patience, now, masks, base, suspended)
        self._enroll = Enroll(self._context)
        self._upload = Upload(self._context, weight, None if self._context.noise is None else base)
        self._pull = Pull(self._context)
        self._holdings: Holdings | None = None
        self._forward: Forward | None = None
        self._agree: Agree | None = None
        self._unmask: Unmask | None = None
        self._headers: HeaderCheck | None = None
        self._reduce: Reduce | None = None
        self._check: Check | None = None
        self._recount: Recount | StarRecount | None = None
        self._adopt: Adoption | None = None
        self._lengths: Lengths | None = None
        self._common = CommonBase(self._context) if terms.after_training else None

    @property
    def convictions(self) -> Mapping[int, Conviction]:
        """The members that are proven to have lied, in this round or before."""
        return self._context.convictions

    # Session and members

    @property
    def _shared(self) -> CommonBase | None:
        """The base that the members have in common, so that they sum nothing; None if there is none."""
        return None if self._common is None or self._common.digest is None else self._common

    @property
    def id(self) -> bytes:
        """The id of the session that this peer takes part in or follows; zeros if there is none.

        If nothing is summed, it is the digest of the common base.
        """
        if self._shared is not None:
            return self._shared.digest or NO_SESSION
        return NO_SESSION if self._enroll.enrolled is None else self._enroll.enrolled.id

    @property
    def enrolled(self) -> tuple[int, ...]:
        """The session's members; those with the common base if nothing is summed."""
        if self._shared is not None:
            return self._shared.holders
        return () if self._enroll.enrolled is None else self._enroll.enrolled.members

    @property
    def is_member(self) -> bool:
        """Whether this peer is one of them, and does not only follow the session."""
        return self._enroll.is_member

    @property
    def attempt(self) -> int:
        """How many attempts to enroll were given up."""
        return self._enroll.attempt

    @property
    def is_short(self) -> bool:
        """Whether too few members adverted for a sum, though the group's patience is over."""
        return self._enroll.is_short

    @property
    def training_ends(self) -> float | None:
        """When this peer expects to have trained; None while that is too far away to say so in an advert."""
        return self._enroll.training_ends

    @training_ends.setter
    def training_ends(self, at: float | None) -> None:
        self._enroll.training_ends = at

    @property
    def patience(self) -> Patience:
        """How fast the members answer, for the next round's session."""
        return self._context.deadlines.patience

    @property
    def wakes_at(self) -> float | None:
        """When to call `advance` if nothing comes in before."""
        return self._context.deadlines.wakes_at

    @property
    def is_receiving(self) -> bool:
        """Whether a payload is coming in."""
        return bool(self._context.traffic.coming)

    @property
    def held(self) -> int:
        """How many statements and payloads are in memory."""
        holdings = self._holdings
        payloads = 0 if holdings is None else len(holdings.uploads) + len(holdings.results) + len(holdings.unchecked)
        return len(self._context.statements) + payloads

    def holds(self, statement: Statement) -> bool:
        """Return whether this very statement is here, or was before it was refuted."""
        was_refuted = self._check is not None and self._check.has_refuted(statement)
        return was_refuted or self._context.statements.holds(statement)

    def took_part(self, who: int) -> bool:
        """Return whether a member adverted in an attempt that there was, or is in the session."""
        return self._enroll.took_part(who)

    def is_base_of_enough(self, base: bytes) -> bool:
        """Return whether enough members for a sum have named the base with this digest."""
        adverts = self._context.statements.of(Advert, self.attempt).values()
        return sum(each.base == base for each in adverts) >= self.terms.min_survivors

    @property
    def suspects(self) -> frozenset[int]:
        """The members that this peer leaves out of the round's sessions, because they broke the protocol."""
        return frozenset(self._context.suspects)

    def absent(self) -> dict[int, str]:
        """Return the members of the group that are not in the sum, each with the stage at which it was lost."""
        statements, enrolled = self._context.statements, self._enroll.enrolled
        if self._shared is not None:
            held = self._shared.holders
            return {
                who: "enroll: did not announce the last common model" for who in self.terms.group if who not in held
            }
        return absent(statements, self.terms.group, self.attempt, enrolled, self.survivors or ())

    @property
    def acknowledged_for(self) -> tuple[int, ...]:
        """The session's members, if this peer has said whose uploads it holds; else nobody."""
        return self.enrolled if self.terms.me in self._context.statements.of(Acknowledged, self.id) else ()

    @property
    def failed_attempts(self) -> Mapping[int, int] | None:
        """By member, how many attempts to enroll it has made fail; None where nobody is left out for that."""
        return self._enroll.failed_by if self._context.remembers_unready else None

    @property
    def needs_unready(self) -> bool:
        """Whether this is a star that has no sum without the member that this peer leaves out."""
        terms, unready = self.terms, self._context.suspended.unready
        return terms.center is not None and unready is not None and not terms.may_begin(set(terms.group) - {unready})

    def causes_of_loss(self) -> set[int]:
        """Return the members of which one has cost the round a chunk, unless a bad link did."""
        return set() if self._holdings is None else causes_of_loss(self._context, self._holdings)

    @property
    def has_wrong_products(self) -> bool:
        """Whether a survivor has signed products that failed a right sum, and nobody knows which one."""
        if not self.terms.checks_all or not self.convictions.keys().isdisjoint(self.survivors or ()):
            return False
        if self.terms.center == self.terms.me and not self.is_released:  # It knows that its sum is right.
            return bool(self.refutations) and not self.causes_of_loss()
        is_right = Verdict.AGREED, Verdict.SETTLED
        return any(
            verdict in is_right and not each.is_unchecked and each.rival is None
            for _, each, verdict in self.refutations
        )

    # The own update

    @property
    def is_trained(self) -> bool:
        """Whether this peer's vector of the round is here."""
        return self._upload.vector is not None

    @property
    def contribution(self) -> Vector | None:
        """The own vector of the round, float32 [parameters]; see `Upload.vector` for what becomes of it."""
        return self._upload.vector

    @property
    def changed_from(self) -> Vector | None:
        """The base, float32 [parameters], if `contribution` is the change from it; None if it is a whole model."""
        return self._context.base if self._upload.is_change else None

    @property
    def spent(self) -> bool:
        """Whether this peer's update may have left it, so that it must not be used again."""
        return self._upload.is_spent

    @property
    def clipped(self) -> int:
        """How many of its values were beyond the clip."""
        return self._upload.clipped

    def residual(self) -> Vector | None:
        """Return what of a spent change did not fit into the words that were summed, float32 [parameters].

        Returns:
            None if nothing is left: of a whole model, or of a change that is not in the sum. Zeros in chunks whose
            average is lost. None with noise, too: what the bound on an update keeps out must stay out, and noise that
            is taken back later would hide nothing.
        """
        return None if self._reduce is None else self._reduce.residual(self._upload.contribution)

    # The average

    @property
    def survivors(self) -> tuple[int, ...] | None:
        """Whose vectors are in the sum, or who has the common base; None before that is certain."""
        if self._shared is not None:
            return self._shared.holders
        certificate = None if self._holdings is None else self._holdings.certificate
        return None if certificate is None else certificate.survivors

    def leader(self) -> int | None:
        """Return who proposed the survivors."""
        proposals = self._context.by_rank(Proposal, self.id)
        return next((who for who, proposal in proposals if proposal.survivors == self.survivors), None)

    @property
    def is_released(self) -> bool:
        """Whether all chunks of the average are here."""
        if self._shared is not None:
            return self._shared.is_released
        return self._reduce is not None and self._reduce.is_released

    def average(self) -> Vector | None:
        """Return the average, float32 [parameters], once all its chunks are here."""
        if self._shared is not None:
            return self._context.named if self._shared.is_released else None
        return None if self._reduce is None else self._reduce.average

    def patch(self, base: Vector) -> Vector:
        """Return a copy of the base, float32 [parameters], with those chunks of the average that are here."""
        return base.copy() if self._reduce is None else self._reduce.patch(base, self._upload.contribution)

    @property
    def totals(self) -> Totals | None:
        """What the results say of all survivors together: their weight, loss and steps."""
        return None if self._reduce is None else self._reduce.totals

    @property
    def distance(self) -> float | None:
        """The root mean square, over the parameters, of the own contribution less the average.

        None if one of the two is missing, if one is a whole model and the other a change, or if there is noise.
        """
        if self._shared is not None:
            return 0.0 if self._shared.is_released else None
        return None if self._reduce is None else self._reduce.distance(self._upload.contribution)

    @property
    def audit(self) -> str:
        """How the check of the results ended, see `Check.summary`; empty if there was none."""
        is_checked = self._context.is_checked and self.survivors is not None and self._check is not None
        return self._check.summary if is_checked and self._check is not None else ""

    @property
    def is_unmeasured(self) -> bool:
        """Whether this peer is in a session that sums without the norm check; known until the round is retired."""
        return bool(self.terms.max_update) and self._reduce is not None and self._lengths is None

    @property
    def mismatches(self) -> Mapping[int, Statement]:
        """Who has signed that a member lied about the length of its update."""
        return self._context.statements.signed(Mismatch, self.id)

    @property
    def refutations(self) -> tuple[tuple[int, Refuted, Verdict | None], ...]:
        """Each chunk whose result was refuted, that result, and the verdict; see `Check.refutations`."""
        return () if self._check is None else self._check.refutations

    # The average, for others

    def results(self) -> tuple[Payload, ...]:
        """Return the results of all chunks, once all are here: sums of models, or of changes."""
        return () if self._reduce is None else self._reduce.results()

    def keep_results(self, data: Bytes) -> None:
        """Replace `results` in memory by the same bytes, one result after the other, for example mapped from a file."""
        if self._reduce is not None:
            self._reduce.keep_results(data)

    def released(self) -> Payload:
        """Return what `Released.open` reads: all results, one after the other, behind the base if they are changes."""
        if self._shared is not None and self._context.named is not None:
            return self._context.named
        if self._holdings is None:
            raise OutOfTurn("a session without an average has nothing to give")
        parts = [result.data.cast("B") for result in self.results()]
        if self._context.base is not None and self._holdings.enrolled.base:
            parts = [self._context.base.data.cast("B"), *parts]
        return self._holdings.enrolled.format.read(b"".join(parts))

    def proof(self) -> tuple[Statement, ...]:
        """Return the statements that prove the average to others; none without an average, or while the proof is short.

        See `verified_release`.
        """
        if self._shared is not None:
            return self._shared.release().proof
        return () if self._reduce is None else proof_of(self._reduce.certificate, self._context.statements)

    def release(self) -> Released | None:
        """Return the average as signed statements describe it, once all its chunks are here."""
        holdings, reduce = self._holdings, self._reduce
        if self._shared is not None:
            return self._shared.release() if self._shared.is_released else None
        if holdings is None or reduce is None or not reduce.is_released:
            return None
        enrolled, survivors = holdings.enrolled, reduce.certificate.survivors
        digests, round = holdings.result_digests(), self.terms.round
        return Released(round, enrolled.id, enrolled.members, survivors, digests, enrolled.format, self.proof())

    def adopted_by_me(self, released: Released) -> Statement | None:
        """Return what this peer has signed if it says that it adopted this average; else None."""
        signed = adopters(self._context.statements, released.session, released.results)
        return next((each for each in signed if each.signer == self.terms.me), None)
