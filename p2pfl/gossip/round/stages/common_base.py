"""After training, members need one final model. If they already have the same one, this stage proves it without a sum.

Let T be three quarters of the group. A peer signs `Adopted` for a base that T adverts have, or that more members have
adopted than may collude. T such signatures release it. If they do not come within three stages, the round makes a sum
after all.

Any two sets of T members share more members than may collude, so at most one base is released, whatever liars say. No
leader is needed.
"""

from collections import Counter
from enum import Enum, auto

from p2pfl.core.machine import Effect
from p2pfl.core.statements import MAX_ATTEMPTS, Adopted, Advert, Statement
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.release import NO_RESULTS, Released, adopters, released_base
from p2pfl.gossip.round.rules import threshold
from p2pfl.gossip.round.statement_store import content_as

RELEASE_STAGES = 3
"""For how many stages after finding a common base a peer waits for its release."""


_NO_BASE = b""


class _Phase(Enum):
    """How far a peer is. From `FOUND` and from `SIGNED` it gives up if the base is not released in time."""

    SEARCHING = auto()
    FOUND = auto()
    SIGNED = auto()
    GIVEN_UP = auto()


class CommonBase:
    """Replaces the stages of a sum if it finds a common base. Bases are named by their digests."""

    def __init__(self, context: Context) -> None:
        self.context = context
        self._phase = _Phase.SEARCHING
        self._base = _NO_BASE

    def advance(self, expected: frozenset[int]) -> list[Effect]:
        """Look for a common base, and sign that this peer adopts it.

        Args:
            expected: the members whose adverts are worth waiting for: they are connected, and do not lag behind.
        """
        deadlines = self.context.deadlines
        if self._phase is _Phase.GIVEN_UP:
            return []
        bases = self._bases()
        if self._phase is _Phase.SEARCHING:
            common_base = self._find(bases)
            if common_base is None:
                return []
            self._base = common_base
            self._phase = _Phase.FOUND

        deadlines.set(Wait.ADOPTED, RELEASE_STAGES * deadlines.step_timeout)  # Only the first call sets a deadline.
        if deadlines.is_due(Wait.ADOPTED) and not self.is_released:
            self._base = _NO_BASE
            self._phase = _Phase.GIVEN_UP
            deadlines.cancel(Wait.ADOPTED)
            return []

        # Wait up to a stage for the remaining adverts, so that the record of the round names those members, too.
        if not expected <= bases.keys():
            deadlines.set(Wait.BASES, deadlines.step_timeout)
            if not deadlines.is_due(Wait.BASES):
                return []
        if self._phase is _Phase.SIGNED or not self._may_sign():
            return []
        self._phase = _Phase.SIGNED
        # `Adopted` also serves for sums, where it names the summed chunks and flags the unchecked ones. Here are none.
        return self.context.publish(Adopted(self.context.terms.round, self._base, NO_RESULTS, unchecked=0))

    def _may_sign(self) -> bool:
        """Return whether this peer may sign that it adopts the common base. It always may if that is its own base.

        Where members expect liars (`checks_all`), a peer with another base signs, too, once an honest member has. So
        the honest members reach T by themselves. If they needed a liar's signature, the liar could send it to only one
        of them. That member would end with the base, while the others went on to a sum.
        """
        terms = self.context.terms
        return self.is_own or (terms.checks_all and self._has_honest_adopter(self._base))

    def _find(self, bases: dict[int, bytes]) -> bytes | None:
        """Return a base that T members advertise, or that an honest member has adopted; None if there is none."""
        terms = self.context.terms
        has_quorum = terms.quorum.is_met(bases, terms.group)  # Most of a committee may be in the smaller part.
        for base, count in Counter(bases.values()).items():
            # Colluders alone reach neither number, so they cannot choose the final model.
            if (has_quorum and count >= self._needed) or self._has_honest_adopter(base):
                return base
        return None

    def _has_honest_adopter(self, base: bytes) -> bool:
        """Return whether more members have adopted a base than may collude."""
        return len(self._adoptions(base)) > self.context.terms.colluders

    @property
    def _needed(self) -> int:
        """T, the number of signatures that release a base."""
        return threshold(len(self.context.terms.group))

    def _bases(self) -> dict[int, bytes]:
        """Return the digest of each member's base. A member signs an advert in each attempt; its latest base counts."""
        bases = {}
        for attempt in range(MAX_ATTEMPTS):
            for member, advert in self.context.statements.of(Advert, attempt).items():
                if advert.base:
                    bases[member] = advert.base
        return bases

    def _adoptions(self, base: bytes) -> tuple[Statement, ...]:
        """Return the statements of the members that have adopted a base, and marked nothing in it as unchecked."""
        signed = adopters(self.context.statements, base, NO_RESULTS)
        return tuple(each for each in signed if not content_as(Adopted, each).unchecked)

    @property
    def digest(self) -> bytes | None:
        """The common base; None while there is none, and after this peer has given up."""
        return None if self._base == _NO_BASE else self._base

    @property
    def is_own(self) -> bool:
        """Whether the common base is this peer's. If not, this peer gets it from the others once they have ended."""
        return self.digest is not None and self.digest == self.context.base_digest

    @property
    def holders(self) -> tuple[int, ...]:
        """The members that have the common base, or have signed that they will take it."""
        with_base = {who for who, base in self._bases().items() if base == self._base}
        return tuple(sorted(with_base.union(each.signer for each in self._adoptions(self._base))))

    @property
    def is_released(self) -> bool:
        """Whether enough members adopt the common base, this peer among them."""
        return self._phase is _Phase.SIGNED and self.is_own and bool(self.release().proof)

    def release(self) -> Released:
        """Return the common base with its proof: T signatures, or none while there are fewer."""
        adoptions = self._adoptions(self._base)
        proof = adoptions[: self._needed] if len(adoptions) >= self._needed else ()
        return released_base(self.context.terms, self._base, self.holders, proof)
