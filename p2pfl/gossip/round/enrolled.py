"""Describes one session: who takes part in it, who sums which chunk, and how chunks are encoded.

Every peer derives the same `Enrolled` from a leader's signed `Enrollment`.
"""

import hashlib
from dataclasses import dataclass, field
from functools import cached_property

from p2pfl.core.canonical import Value, canonical
from p2pfl.core.errors import Malformed
from p2pfl.core.statements import (
    Enrollment,
)
from p2pfl.core.upload_log import SESSION_BYTES
from p2pfl.gossip.round.chunk_format import Format
from p2pfl.gossip.round.chunks import pair
from p2pfl.gossip.round.rules import RoundConfig, threshold
from p2pfl.gossip.round.secure_sum import MaskTerms

NO_SESSION = bytes(SESSION_BYTES)
"""Stands for a session's id where there is no session."""


def session_id(terms: RoundConfig, enrollment: Enrollment) -> bytes:
    """Return the 32 bytes by which all later statements name the session of an enrollment."""
    values: list[Value] = [
        "p2pfl/session/1",
        terms.charter,
        terms.round,
        enrollment.attempt,
        terms.colluders,
        terms.min_survivors,
        terms.center,
        terms.parameters,
        list(enrollment.members),
        list(enrollment.adverts),
        enrollment.base,
    ]
    return hashlib.sha256(canonical(values)).digest()


@dataclass(frozen=True)
class Enrolled:
    """A session as its enrollment describes it: who takes part, and what they sum.

    Attributes:
        terms: of this peer's group.
        masks: how vectors are masked; None if they are summed in the clear.
        attempt: the number of the attempt to enroll.
        id: the session's 32 bytes.
        members: who takes part, ascending.
        base: the digest of the base, if members sum the changes from it; empty if they sum whole models.
    """

    terms: RoundConfig
    masks: MaskTerms | None = field(repr=False)
    attempt: int
    id: bytes
    members: tuple[int, ...]
    base: bytes

    @classmethod
    def of(cls, terms: RoundConfig, masks: MaskTerms | None, enrollment: Enrollment) -> Enrolled:
        """Return the session of an enrollment."""
        identity = session_id(terms, enrollment)
        return cls(terms, masks, enrollment.attempt, identity, enrollment.members, enrollment.base)

    @cached_property
    def min_survivors(self) -> int:
        """The fewest survivors of a sum that this peer votes for, unmasks or adopts.

        It demands three quarters of the members, so that nobody can single out a few updates.
        """
        return max(self.terms.min_survivors, threshold(len(self.members)))

    @cached_property
    def aggregators(self) -> tuple[int, ...]:
        """Who sums the chunks, in their order."""
        return self.terms.aggregators(self.members)

    @cached_property
    def format(self) -> Format:
        """How the chunks and their sums are encoded as bytes.

        Raises:
            Malformed: the members want to sum changes, and the charter allows whole models only.
        """
        terms = self.terms
        chunks = len(self.aggregators)
        if self.masks is None:
            if self.base:
                raise Malformed("a session that averages changes, but the charter averages whole models")
            return Format(terms.parameters, chunks, ring=None, min_weight=terms.min_weight)
        return Format(
            terms.parameters,
            chunks,
            ring=self.masks.of(self.base).ring(len(self.members)),
            min_weight=terms.min_weight,
            base=self.base,
            ranges=self.masks.ranges if self.base else 0,  # Only changes are scaled by ranges.
            # If sums are checked, values out of range are clipped, so that the check can find their sender.
            cuts_off=self.masks.audit,
            halves=self.masks.halves if self.base else None,
        )

    @property
    def carries_errors(self) -> bool:
        """Whether the session sums changes with error feedback, as a stored charter's `bits` asks for."""
        return bool(self.base) and self.format.halves is None

    def holders(self, chunk: int) -> tuple[int, int]:
        """Return a chunk's aggregator and its deputy, who may both sign its result."""
        return pair(self.aggregators, chunk)

    def other_holder(self, chunk: int, who: int) -> int | None:
        """Return the aggregator's deputy, or the deputy's aggregator; None if `who` is neither, or both."""
        aggregator, deputy = self.holders(chunk)
        if who not in (aggregator, deputy) or aggregator == deputy:
            return None
        return deputy if who == aggregator else aggregator

    @cached_property
    def own_chunks(self) -> tuple[int, ...]:
        """The chunk that this peer sums, and then the one that it is the deputy for; none if it sums nothing."""
        if self.terms.me not in self.aggregators:
            return ()
        chunk = self.aggregators.index(self.terms.me)
        if len(self.aggregators) == 1:  # A single aggregator is nobody's deputy.
            return (chunk,)
        previous_chunk = (chunk - 1) % len(self.aggregators)
        return chunk, previous_chunk
