"""The ways in which the check of one chunk's sum can end."""

from dataclasses import dataclass
from enum import StrEnum

from p2pfl.core.statements import (
    Result,
)


class CheckResult(StrEnum):
    """How the check of a chunk's result ended, from the best verdict to the worst. All but `LOST` accept the result."""

    PASSED = "passed"
    """The checksums show that the result is the sum."""
    COMPARED = "compared"
    """The checksums did not show that, but members have compared the result with the uploads."""
    UNBOUND = "unbound"
    """The checksums fit, but the signer had no witness. The result is the sum if the signer's checksum is true."""
    AGREED = "agreed"
    """The checksums contradict the result, but another member made the same one, or compared it with the uploads."""
    SETTLED = "settled"
    """This peer's own check failed, but enough others have checked and adopted the result."""
    INCOMPLETE = "incomplete"
    """A checksum of a survivor other than the signer is missing. The result is used as if there were no check."""
    LOST = "lost"
    """No result of the chunk is accepted."""


@dataclass(frozen=True, slots=True)
class Refuted:
    """A result that is rejected, because it was found to be wrong, or nobody could check it.

    Attributes:
        signer: who signed it.
        digest: the hash by which statements name the result.
        rival: who signed another result of the same chunk; None if nobody did.
        is_unchecked: whether only the signer's own checksum is missing, so that nobody knows if the result is wrong.
    """

    signer: int
    digest: bytes
    rival: int | None = None
    is_unchecked: bool = False

    @property
    def is_proven(self) -> bool:
        """Whether the signer has certainly lied, because it signed two results."""
        return self.rival == self.signer

    def is_contradicted_by(self, content: Result, signer: int) -> bool:
        """Return whether the same member signed another result of the chunk."""
        return signer == self.signer and content.digest != self.digest

    @property
    def why(self) -> str:
        """Why the result does not count, for the log."""
        if self.is_unchecked:
            return "nobody else has the signer's own part of it"
        if self.rival is None:
            return "the survivors' checksums contradict it"
        return "it signed another, too" if self.is_proven else "the other that may sign it signed another"
