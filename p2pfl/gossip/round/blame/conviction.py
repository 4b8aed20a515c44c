"""A `Conviction`: the proof that a member has lied in a round, which everybody can check and nobody can forge.

Most proofs use only what the accused member has signed itself. So they convict no honest member, no matter how many
others lie, which messages got lost, or who restarted:

    DEAL        A member sent another one wrong shares of the secrets behind its masks. The receiver complains and
                publishes its one-time private keys, with which everybody can decrypt these shares.
    COMPLAINT   The decrypted shares are correct, so the member that complained has lied.
    SHARES      A member's shares match its commitments, but do not combine to the secrets that it has committed to.
    HEADER      Each uploaded chunk of an update has a signed header. Without its mask, this one has impossible values.
    LENGTH      A member signed a random projection of its update, which shows a norm above `training.clip_norm`.
    TWICE       A member signed two different statements where the protocol allows one.

Two proofs would need whole vectors. Instead they have the signatures of more witnesses than may collude:

    SUM         A member signed a sum of uploads, and the witnesses found that it is not their sum.
    MISMATCH    In several sums the updates were longer than their members said, and only one member explains them all.

`TWICE` must not convict a member that has crashed and forgotten what it signed. So only two sorts of statements count:

* Those that a member signs after it has recorded on its disk that it uploads in this round (`stages/upload.py`).
* Under masks, also others that name a session. Its id follows from keys that exist only in memory, so a member that
  restarts never takes part in the same session again.
"""

from dataclasses import dataclass
from enum import StrEnum

from p2pfl.core.ids import Round
from p2pfl.core.statements import (
    Acknowledged,
    Challenge,
    Commitments,
    Content,
    Deal,
    Enrollment,
    Headers,
    Products,
    Projection,
    Proposal,
    Ready,
    Recount,
    Result,
    Statement,
    Vote,
)
from p2pfl.gossip.round.rules import RoundConfig

SIGNED_ONCE = Commitments, Headers, Vote, Projection
"""Statements that no honest member signs twice with other contents."""
SIGNED_ONCE_MASKED = *SIGNED_ONCE, Deal, Ready, Acknowledged, Proposal, Result, Challenge, Products, Recount
"""What an honest member signs only once under masks."""


def signed_once(terms: RoundConfig, *, is_masked: bool) -> tuple[type[Content], ...]:
    """Return the kinds of statements of which a second one convicts its signer in a round."""
    if is_masked:
        return SIGNED_ONCE_MASKED
    return (*SIGNED_ONCE, Challenge, Products, Recount) if terms.checks_all else SIGNED_ONCE


class Lie(StrEnum):
    """What a member is convicted of; the value completes "was found to have ..."."""

    DEAL = "dealt wrong shares"
    COMPLAINT = "complained about correct shares"
    SHARES = "dealt shares that give no secret"
    HEADER = "uploaded an impossible header"
    LENGTH = "contributed an update that is longer than the charter allows"
    MISMATCH = "lied about the length of its update"
    SUM = "signed a false sum"
    TWICE = "signed two statements that contradict each other"


@dataclass(frozen=True, slots=True)
class Conviction:
    """A member that has lied.

    Attributes:
        who: the member's position in the roster.
        lie: what it did.
        round: in which round.
        proof: the statements that show it.
    """

    who: int
    lie: Lie
    round: Round
    proof: tuple[Statement, ...]

    @property
    def needs_witnesses(self) -> bool:
        """Whether the proof rests on what other members have signed, so that too many colluders could forge it."""
        return self.lie in (Lie.SUM, Lie.MISMATCH)

    def is_about(self, attempt: int) -> bool:
        """Return whether the lie was told in this attempt to start the round's sum.

        Only proofs about shares belong to an attempt. They begin with its `Enrollment`, the list of its members.
        """
        enrollment = self.proof[0].content
        return isinstance(enrollment, Enrollment) and enrollment.attempt == attempt


def witnesses_needed(terms: RoundConfig) -> int:
    """Return how many members must find a sum false to convict its signer: half the group, and more than collude."""
    return max(2, terms.colluders + 1, (len(terms.group) + 1) // 2)
