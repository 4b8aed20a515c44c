"""The messages of the doctor's protocol: what `p2pfl doctor` asks other members, and what they answer.

See `p2pfl.node.network.requests` for the encoding. The bytes that a `Transfer` announces follow it.
"""

from dataclasses import dataclass
from importlib import metadata
from typing import Annotated, ClassVar, Literal, NamedTuple

from packaging.version import InvalidVersion, Version
from pydantic import Field

from p2pfl.core.wire import MAX_ADDRESS_BYTES, MAX_ADDRESSES, MAX_VERSION, Versions
from p2pfl.node.network.requests import PRINTABLE, Hash

RELEASE = metadata.version("p2pfl-mesh")
LENGTH_BYTES = 2
MAX_QUESTION = 64
"""Largest question, in bytes."""
MAX_ANSWER = 8192
"""Largest answer, in bytes: `MAX_ADDRESSES` addresses with a reason each."""
MAX_TRANSFER = 4 << 20
"""Largest transfer, in bytes: a third of a second at 100 Mbit/s, after which TCP has reached its speed. A guess."""
LONGEST_TEXT = 200


def is_older(release: str, other: str) -> bool:
    """Return whether a release comes before another. A member may claim any text; what is no version is not older."""
    try:
        return Version(release) < Version(other)
    except InvalidVersion:
        return False


@dataclass(frozen=True)
class InfoRequest:
    """Asks for the member's `MemberInfo`."""

    kind: ClassVar[int] = 0


@dataclass(frozen=True)
class Transfer:
    """Announces `size` bytes, and is sent back once they have arrived; 0 bytes measure the round trip."""

    kind: ClassVar[int] = 1
    size: Annotated[int, Field(ge=0)]


@dataclass(frozen=True)
class DialBack:
    """Asks the member to dial the addresses that the charter gives for the asking member."""

    kind: ClassVar[int] = 2


QUESTIONS = InfoRequest, Transfer, DialBack


@dataclass(frozen=True)
class MemberInfo:
    """What a member says about itself.

    Attributes:
        release: its version of p2pfl.
        wire: the versions of the peers' messages that it understands; see `p2pfl.core.wire`.
        clock: its clock, in seconds since 1970.
        charter: the hash of its charter, 32 bytes.
        serves: whether a running peer answers, or a doctor that waits for other members.
    """

    kind: ClassVar[int] = InfoRequest.kind
    release: Annotated[str, Field(min_length=1, max_length=LONGEST_TEXT), PRINTABLE]
    wire: Versions
    clock: Annotated[float, Field(ge=0, lt=2**40)]
    charter: Hash
    serves: Literal["peer", "doctor"]

    def valid(self) -> bool:
        """Return whether the versions are a range."""
        return 0 <= self.wire.lowest <= self.wire.highest <= MAX_VERSION


class DialResult(NamedTuple):
    """Whether a member was reached at an address; `reason` says why not, and is empty if it was."""

    address: Annotated[str, Field(max_length=MAX_ADDRESS_BYTES), PRINTABLE]
    reason: Annotated[str, Field(max_length=LONGEST_TEXT), PRINTABLE] = ""


@dataclass(frozen=True)
class DialResults:
    """The answer to a `DialBack`."""

    kind: ClassVar[int] = DialBack.kind
    results: Annotated[tuple[DialResult, ...], Field(max_length=MAX_ADDRESSES)]
