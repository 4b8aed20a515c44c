"""Makes sure that no update in a masked sum is much longer than `training.clip_norm` allows.

Masks hide an update's norm, so a liar could move the average as far as it likes. Therefore each member signs a random
projection of its model less the base: 32 numbers for each chunk, from which everybody can estimate the norm.

    too long    A member whose projection is too long has signed the proof against itself, and is convicted.
    sum         Projections are linear. Those of the survivors must add up to that of the sum. If they do not, somebody
                has lied, and nobody adopts anything. The members sign who took part (`Mismatch`), and
                `p2pfl.gossip.round.blame.elimination` finds out from several such sessions who it was.
    silence     If some survivors sign no projection, the rest of the sum must be short enough to be their updates.

**What it guarantees.** t liars move an adopted average by at most about 2 `SLACK` t C / n, where n is the number of
survivors and C is `training.clip_norm`. `SLACK`, 1.75, is how much longer than C an update may look. The 2 is there
because a projection can look shorter than the update is.

The random numbers follow from the seeds of all survivors' self masks. Each seed was committed to before the uploads,
and revealed after them, so nobody can fit an update to these numbers.

A member that finds a mismatch shows the others its projections, so two different ones convict their signer. Members can
differ about who is suspended, as after a restart. So they join a session that more members have joined than may
collude, whoever is suspended in their own view. A mismatch does not count for a member that has adopted the round's
average.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Bytes, Compute, Effect, Vector
from p2pfl.core.statements import Adopted, Mismatch, Projection
from p2pfl.crypto.masking.checksums import Source, words_of
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.projections import Words, add_up, length, project
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.round.check_verdicts import CheckResult
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.longest_update import longest_projection
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.release import results_digest
from p2pfl.gossip.round.second_vote import unmasking_statements
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.steps import Step

PROJECTION_STAGES = 3
"""How long a peer waits for the survivors' projections, in multiples of the time for one step of the protocol."""
ADOPTION_STAGES = 9
"""How long a peer that cannot measure waits for the members to sign what they have adopted, in the same unit."""


def are_measured(context: Context, enrolled: Enrolled, bases: Mapping[int, bytes]) -> bool:
    """Return whether a session's updates are measured: their length has a limit, and all announced bases are equal.

    Args:
        context: what the round's stages share.
        enrolled: the session.
        bases: by member, the digest of the base that it has announced.
    """
    if not context.terms.max_update:
        return False
    announced = {bases[who] for who in enrolled.members if bases.get(who)}
    return len(announced) == 1


@dataclass(frozen=True)
class _Projector:
    """Projects with the random numbers of one session. `project` takes a linear combination, as pairs (factor, words).

    Attributes:
        suite: the charter's cryptographic algorithms.
        layout: how vectors are cut into chunks.
        key: from which the random numbers are derived. All members have the same.
        base: the base, encoded in words like an upload.
    """

    suite: Suite
    layout: Layout
    key: bytes = field(repr=False)
    base: MaskedVector

    def of_update(self, model: MaskedVector, chunks: Iterable[int]) -> list[Words]:
        """Return the projection of each chunk of the update that has led to this model."""
        projections = []
        for chunk in chunks:
            update = [(1, _without_masks(model, chunk)), (-1, _without_masks(self.base, chunk))]
            projections.append(project(self.suite, self.layout, chunk, self.key, update))
        return projections

    def of_sum(self, chunk: int, result: Bytes, members: int) -> Words:
        """Return the projection of the summed updates in one chunk, given the sum of so many members' models."""
        updates = [(1, words_of(result)), (-members, _without_masks(self.base, chunk))]
        return project(self.suite, self.layout, chunk, self.key, updates)


class _Measurement:
    """The projections that one peer computes for the sum of so many `survivors`."""

    def __init__(self, holdings: ChunkStore, projector: _Projector, survivors: int) -> None:
        self.context = holdings.context
        self.holdings = holdings
        self._projector = projector
        self._survivors = survivors
        self._digests: dict[int, bytes] = {}
        """By chunk, the digest of the result whose projection was started last."""
        self._projections: dict[int, Words] = {}
        """By chunk, the projection of the updates in that result, once it is computed."""

    def project_update(self, masked: MaskedVector, size: int) -> Effect:
        """Start to project this peer's update, of `size` bytes. The answer has a projection for each chunk."""

        def project() -> tuple[list[Words], bytes]:
            no_digest = b""  # Every answer is a pair of projections and a digest, but only results have digests.
            return self._projector.of_update(masked, self.holdings.chunks), no_digest

        return Compute(self.context.key(Step.PROJECT), project, size)

    def project_results(self) -> list[Effect]:
        """Start to project each result that is new, or that has replaced an earlier one."""
        effects: list[Effect] = []
        digests = self.holdings.results.digests()
        for chunk, payload in self.holdings.results.unchecked.items():
            if self._digests.get(chunk) != digests[chunk]:
                self._digests[chunk] = digests[chunk]
                self._projections.pop(chunk, None)
                task = partial(self._project_result, chunk, np.asarray(payload, np.uint8), digests[chunk])
                effects.append(Compute(self.context.key(Step.PROJECT, chunk), task, payload.nbytes))
        return effects

    def _project_result(self, chunk: int, result: Bytes, digest: bytes) -> tuple[Words, bytes]:
        return self._projector.of_sum(chunk, result, self._survivors), digest

    def take(self, chunk: int, projection: Words, digest: bytes) -> None:
        """Keep the projection of the result with this digest, unless another result has replaced it."""
        if self._digests.get(chunk) == digest:
            self._projections[chunk] = projection

    def of_sum(self, chunks: Sequence[int]) -> Words | None:
        """Return the projection of all survivors' updates over these chunks; None until all are computed."""
        if not all(chunk in self._projections for chunk in chunks):
            return None
        return add_up([self._projections[chunk] for chunk in chunks])


class NormCheck:
    """The stage of a masked round that checks the lengths. It runs beside the check that the results are right sums.

    `advance` is called after each event of the round, and does what has become possible. A member *measures*:

    1. Once the sum can be unmasked, it projects its own update, and each result that arrives.
    2. These computations come back to `sign_projections` and `take_result_projection`.
    3. `_judge` compares all projections, once the other check has a verdict on each result.

    A peer that cannot measure waits for the members' signatures instead (`_rely_on_members`). Both ways end in `_pass`
    or `_fail`.

    Attributes:
        is_open: whether the stage has neither passed nor failed. Until then no result is adopted.
    """

    def __init__(
        self,
        context: Context,
        masks: MaskTerms,
        holdings: ChunkStore,
        certificate: Certificate,
        secrets: Secrets | None,
    ) -> None:
        """Begin the stage, and hold the results back until it has ended.

        Args:
            context: what the round's stages share.
            masks: how vectors are masked.
            holdings: the results that this peer has, and the other check's verdicts on them.
            certificate: who is in the sum.
            secrets: this peer's secrets; None if it only follows the session. Then it relies on what the members sign.
        """
        self.context = context
        self.holdings = holdings
        self.enrolled = certificate.enrolled
        self.survivors = certificate.survivors
        self.is_open = True
        holdings.results.are_held_back = True
        self._masks = masks
        self._secrets = secrets if holdings.is_member else None
        self._certificate = certificate
        self._longest = longest_projection(masks, self.enrolled)
        """The limit on the length of one member's projection."""
        self._measurement: _Measurement | None = None
        """None until the sum can be unmasked."""
        self._adoptable: tuple[int, ...] | None = None
        """The chunks whose results the other check has accepted; None until it has ended."""

    def advance(self, masked: MaskedVector | None, *, are_unmasked: bool, are_final: bool) -> list[Effect]:
        """Take the steps that have become possible.

        Args:
            masked: this peer's vector under its masks, if it is in the sum.
            are_unmasked: whether enough is revealed to take the masks off the sum.
            are_final: whether results that are missing will not come any more.
        """
        if not self.is_open:
            return []
        if self._have_others_found_mismatch():
            return [*self.context.publish(self._mismatch()), *self._fail()]
        base = self.context.last_average
        stays_masked = are_final and not are_unmasked
        if self._secrets is None or base is None or stays_masked:  # This peer cannot measure.
            return self._rely_on_members(are_final=are_final)
        if not are_unmasked:
            return []
        return self._measure(masked, self._secrets, base, are_final=are_final)

    def _measure(self, masked: MaskedVector | None, secrets: Secrets, base: Vector, *, are_final: bool) -> list[Effect]:
        """Start the projections that are not under way yet, and judge them once the other check has ended."""
        effects: list[Effect] = []
        if self._measurement is None:
            projector = _make_projector(self.holdings, self._certificate, self._masks, secrets, base)
            self._measurement = _Measurement(self.holdings, projector, len(self.survivors))
            if masked is not None:
                effects.append(self._measurement.project_update(masked, base.nbytes))
        effects += self._measurement.project_results()
        if self._adoptable is None and (are_final or self._have_all_verdicts()):
            self._adoptable = self._accepted_chunks()
        if self._adoptable is not None:
            effects += self._judge(self._measurement, self._adoptable)
        return effects

    def _have_others_found_mismatch(self) -> bool:
        """Return whether more members than may collude have signed a mismatch, so that an honest one has found it."""
        mismatch = self._mismatch()
        statements = self.context.statements.of(Mismatch, self.enrolled.id).values()
        return sum(each == mismatch for each in statements) > self.context.terms.colluders

    def _mismatch(self) -> Mismatch:
        """Return the statement that the projections of this session do not add up."""
        return Mismatch(self.context.terms.round, self.enrolled.id, self.enrolled.members)

    def _have_all_verdicts(self) -> bool:
        return len(self.holdings.results.verdicts) == len(self.holdings.chunks)

    def _accepted_chunks(self) -> tuple[int, ...]:
        """Return the chunks whose results are here and have passed the other check.

        A result that has failed it is left out: its signer could have fitted it to cancel a long update.
        """
        holdings = self.holdings
        # While results are held back they stay in `unchecked`, even if they have a verdict.
        return tuple(
            each
            for each in holdings.results.unchecked
            if each in holdings.results.verdicts and not holdings.results.is_lost(each)
        )

    # Projecting

    def take_result_projection(self, chunk: int, projection: Words, digest: bytes) -> None:
        """Take the projection of a chunk's result, which has this digest."""
        if self._measurement is not None:
            self._measurement.take(chunk, projection, digest)

    def sign_projections(self, projections: list[Words]) -> list[Effect]:
        """Sign the projections of this peer's update, one for each chunk, unless they look too long."""
        context = self.context
        session = self.enrolled.id
        # If a liar is dropped from the sum, this stage runs again. Signing a second version would look like a lie.
        is_signed = context.terms.me in context.statements.signed(Projection, session)
        # Adopted results are decoded into the vector's memory. Then it is unknown which values were projected.
        may_be_overwritten = self.holdings.results.decoded or self.holdings.results.decoding
        if is_signed or may_be_overwritten or self._is_too_long(add_up(projections)):
            return []
        encoded = tuple(each.astype("<u4").tobytes() for each in projections)
        return context.publish(Projection(context.terms.round, session, encoded))

    def _is_too_long(self, projection: Words) -> bool:
        return length(projection) > self._longest

    # Deciding

    def _judge(self, measurement: _Measurement, adoptable: Sequence[int]) -> list[Effect]:
        """Apply the rules "too long", "sum" and "silence" to these chunks, or return to wait for more projections."""
        if not adoptable:
            return self._fail()
        usable: dict[int, Words] = {}  # by survivor, its projection over the adoptable chunks
        for who, by_chunk in self._signed_projections():
            if self._is_too_long(add_up(by_chunk)):
                self._accuse(who)
                return self._fail()
            projection = add_up([by_chunk[chunk] for chunk in adoptable])
            # Projections of chunks can cancel, so that of some chunks can be longer than that of all. That proves no
            # lie, so the member only counts as silent.
            if not self._is_too_long(projection):
                usable[who] = projection
        of_sum = measurement.of_sum(adoptable)
        if of_sum is None:
            return []
        silent = [who for who in self.survivors if who not in usable]
        if self._waits_for(silent):
            return []
        # What the signed projections do not explain must be the updates of the silent members; without any, it is 0.
        unexplained = of_sum - add_up(list(usable.values()))
        if length(unexplained) <= len(silent) * self._longest:
            self._pass(adoptable)
            return []
        # Somebody has uploaded a longer update than it has admitted. Forward the signed projections: if it has signed
        # other ones for other members, the two versions prove its lie.
        forwarded = self.context.show((Projection,), self.enrolled.id, self.enrolled.members)
        return [*forwarded, *self.context.publish(self._mismatch()), *self._fail()]

    def _signed_projections(self) -> Iterator[tuple[int, list[Words]]]:
        """Yield each survivor that has signed a projection for every chunk, with these projections."""
        for who, statement in self.context.statements.of(Projection, self.enrolled.id).items():
            if who in self.survivors and len(statement.projections) == len(self.holdings.chunks):
                yield who, [np.frombuffer(each, "<u4") for each in statement.projections]

    def _accuse(self, who: int) -> None:
        """Accuse a member, with its signed projection as the proof."""
        context = self.context
        with suppress(RemoteError):
            signed = context.statements.signed(Projection, self.enrolled.id)[who]
            context.accuse((signed, context.enrollment_of(self.enrolled)))

    def _waits_for(self, silent: list[int]) -> bool:
        """Set the deadline for projections, and return whether these members may still send theirs."""
        context = self.context
        self._set_deadline(PROJECTION_STAGES)
        if not silent or context.deadlines.is_over(Wait.LENGTHS):
            return False
        return not context.are_gone(silent, Wait.MEASURED_GONE)

    def _set_deadline(self, stages: int) -> None:
        """Set this stage's deadline, unless it is set. It allows for computing."""
        vectors = 0.5 if self.context.terms.reconnect else 0.0  # Others may still be receiving the results.
        self.context.set_for_transfer(
            Wait.LENGTHS, self.enrolled, stages * self.context.deadlines.step_timeout, vectors
        )

    def _rely_on_members(self, *, are_final: bool) -> list[Effect]:
        """Pass if more members than may collude have adopted the results that this peer has; fail at a deadline."""
        context = self.context
        digests = self.holdings.results.digests()
        # A missing result has a digest of zeros, which is also what members sign for a chunk that they did not adopt.
        adoptable = [chunk for chunk, each in enumerate(digests) if any(each)]
        all_results = results_digest(digests)
        adoptions = context.statements.of(Adopted, self.enrolled.id).values()
        agreeing = sum(each.results == all_results for each in adoptions)
        if adoptable and agreeing > context.terms.colluders:
            self._pass(adoptable)
        elif are_final or self._have_all_verdicts():
            self._set_deadline(ADOPTION_STAGES)
            if context.deadlines.is_over(Wait.LENGTHS):
                return self._fail()
        return []

    def _pass(self, adoptable: Sequence[int]) -> None:
        """Let these chunks be adopted, and no others."""
        self.is_open = False
        for chunk in self.holdings.chunks:
            if chunk not in adoptable:
                self.holdings.results.verdicts[chunk] = CheckResult.LOST
                self.holdings.results.unchecked.pop(chunk, None)
        self.holdings.results.let_go()

    def _fail(self) -> list[Effect]:
        """Give up all results. Only what enough others have checked and adopted can still count."""
        self.is_open = False
        self.holdings.results.are_held_back = False
        self.holdings.results.unchecked = {}
        self.holdings.results.arrived = {}
        self.holdings.results.verdicts.update(dict.fromkeys(self.holdings.chunks, CheckResult.LOST))
        return []


def _make_projector(
    holdings: ChunkStore, certificate: Certificate, masks: MaskTerms, secrets: Secrets, base: Vector
) -> _Projector:
    """Derive the key of the random numbers from the survivors' seeds, and encode the base in words."""
    context = holdings.context
    enrolled = certificate.enrolled
    suite = masks.suite
    revealed = unmasking_statements(context.statements, certificate)
    seeds = [secrets.recovery.seed_of(who, *revealed) or b"" for who in certificate.survivors]
    common_seed = suite.hash(canonical([list(certificate.survivors), *seeds]))
    key = suite.hkdf(common_seed, enrolled.id, canonical(["p2pfl/lengths/1", suite.name]), suite.key_bytes)
    layout = Layout(context.terms.parameters, len(holdings.chunks), masks.bits)
    ring = masks.ring(len(enrolled.members))
    # This only encodes the base like an upload. `_Projector` reads it without the masks.
    base_words = MaskedVector(suite, ring, layout, base, WEIGHT_ONE, secrets.shared(enrolled.members))
    return _Projector(suite, layout, key, base_words)


def _without_masks(vector: MaskedVector, chunk: int) -> Source:
    """Return a function that reads the plain words of a chunk, block by block."""
    return partial(vector.block_into, chunk, masks=())
