"""The messages of the doctor's protocol: what `p2pfl doctor` asks other members, and what they answer.

A message is a frame: its length (2 bytes, big endian) and a msgpack array [version, kind, ...]. The bytes that a
`Transfer` announces follow it.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from importlib import metadata
from typing import ClassVar, Literal

from p2pfl.core.errors import Malformed, TooLarge
from p2pfl.core.ids import PeerId
from p2pfl.core.text import printable
from p2pfl.core.wire import CHARTER_HASH_BYTES, MAX_ADDRESS_BYTES, MAX_ADDRESSES, MAX_VERSION, Versions
from p2pfl.node.network.requests import decode, encode

RELEASE = metadata.version("p2pfl-mesh")
LENGTH_BYTES = 2
MAX_QUESTION = 64
"""Largest question, in bytes."""
MAX_ANSWER = 8192
"""Largest answer, in bytes: `MAX_ADDRESSES` addresses with a reason each."""
MAX_TRANSFER = 4 << 20
"""Largest transfer, in bytes: a third of a second at 100 Mbit/s, after which TCP has reached its speed. A guess."""
LONGEST_TEXT = 200


@dataclass(frozen=True)
class InfoRequest:
    """Asks for the member's `MemberInfo`."""

    kind: ClassVar[int] = 0


@dataclass(frozen=True)
class Transfer:
    """Announces `size` bytes, and asks for an answer once they have arrived; 0 bytes measure the round trip."""

    kind: ClassVar[int] = 1
    size: int


@dataclass(frozen=True)
class DialBack:
    """Asks the member to dial the addresses that the charter gives for the asking member."""

    kind: ClassVar[int] = 2


Question = InfoRequest | Transfer | DialBack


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

    release: str
    wire: Versions
    clock: float
    charter: bytes
    serves: Literal["peer", "doctor"]


@dataclass(frozen=True)
class DialResult:
    """Whether a member was reached at an address; `reason` says why not, and is empty if it was."""

    address: str
    reason: str = ""


def encode_question(question: Question) -> bytes:
    """Return the body of a question's frame."""
    return encode(question.kind, question.size) if isinstance(question, Transfer) else encode(question.kind)


def decode_question(body: bytes, peer: PeerId) -> Question:
    """Read a question from a frame's body.

    Raises:
        Malformed: it is not a question.
        TooLarge: it announces more than `MAX_TRANSFER` bytes.
    """
    match decode(body, peer):
        case [InfoRequest.kind]:
            return InfoRequest()
        case [Transfer.kind, int(size)] if size >= 0 and not isinstance(size, bool):
            if size > MAX_TRANSFER:
                raise TooLarge(f"announced a transfer of {size} bytes; at most {MAX_TRANSFER} are allowed", peer)
            return Transfer(size)
        case [DialBack.kind]:
            return DialBack()
    raise Malformed("sent an unknown question", peer)


def encode_info(info: MemberInfo) -> bytes:
    """Return the body of the frame that answers an `InfoRequest`."""
    return encode(
        InfoRequest.kind, info.release, info.wire.lowest, info.wire.highest, info.clock, info.charter, info.serves
    )


def decode_info(body: bytes, peer: PeerId) -> MemberInfo:
    """Read the answer to an `InfoRequest`.

    Raises:
        Malformed: it is something else, or has impossible values.
    """
    match decode(body, peer):
        case [
            InfoRequest.kind,
            str(release),
            int(lowest),
            int(highest),
            float(clock),
            bytes(charter),
            ("peer" | "doctor") as serves,
        ] if (
            0 < len(release) <= LONGEST_TEXT
            and release.isprintable()
            and 0 <= lowest <= highest <= MAX_VERSION
            and 0 <= clock < 2**40  # false for NaN as well
            and len(charter) == CHARTER_HASH_BYTES
        ):
            return MemberInfo(release, Versions(lowest, highest), clock, charter, serves)
    raise Malformed("sent invalid information about itself", peer)


def encode_received(size: int) -> bytes:
    """Return the body of the frame that answers a `Transfer`."""
    return encode(Transfer.kind, size)


def verify_received(body: bytes, size: int, peer: PeerId) -> None:
    """Check that an answer confirms a `Transfer` of `size` bytes.

    Raises:
        Malformed: it does not.
    """
    if decode(body, peer) != [Transfer.kind, size]:
        raise Malformed("answered another question than was asked", peer)


def encode_dial_results(results: Sequence[DialResult]) -> bytes:
    """Return the body of the frame that answers a `DialBack`."""
    return encode(
        DialBack.kind, [[each.address, printable(each.reason[:LONGEST_TEXT])] for each in results[:MAX_ADDRESSES]]
    )


def decode_dial_results(body: bytes, peer: PeerId) -> tuple[DialResult, ...]:
    """Read the answer to a `DialBack`.

    Raises:
        Malformed: it is something else.
    """
    match decode(body, peer):
        case [DialBack.kind, list(results)] if len(results) <= MAX_ADDRESSES and all(map(_is_dial_result, results)):
            return tuple(DialResult(address, reason) for address, reason in results)
    raise Malformed("answered another question than was asked", peer)


def _is_dial_result(value: object) -> bool:
    match value:
        case [str(address), str(reason)]:
            fits = len(address) <= MAX_ADDRESS_BYTES and len(reason) <= LONGEST_TEXT
            return fits and address.isprintable() and reason.isprintable()
    return False
