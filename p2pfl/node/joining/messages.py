"""The messages with which members pass a draft on: what they ask each other, and what they answer.

A message is a frame: its length (4 bytes, big endian) and a msgpack array [version, kind, ...]. The bytes of a file
follow its announcement.
"""

import re
from dataclasses import dataclass
from typing import ClassVar

from p2pfl.core.errors import Malformed
from p2pfl.core.ids import PeerId
from p2pfl.core.statements import MAX_ROUND
from p2pfl.core.text import printable
from p2pfl.node.disk.start_file import Start
from p2pfl.node.network.requests import decode, encode

LENGTH_BYTES = 4
STATE_BYTES = 32
MAX_DRAFT = 4 << 20
"""Largest draft, in bytes: one with ten thousand columns or members."""
MAX_FRAME = MAX_DRAFT + 64
MAX_FILE = 4 << 30
"""Largest file that is passed on, in bytes: a model of a billion parameters."""
LONGEST_NAME, LONGEST_REASON = 255, 500


@dataclass(frozen=True)
class DraftRequest:
    """Asks for the member's draft, unless it is in the state `known` (32 bytes); see `state_of`.

    If `known` is the hash of the charter under which the member's peer runs, the answer is that charter.
    """

    kind: ClassVar[int] = 0
    known: bytes


@dataclass(frozen=True)
class DraftOffer:
    """Gives the member a copy of the draft, as TOML, to add to its own."""

    kind: ClassVar[int] = 1
    text: str


@dataclass(frozen=True)
class FileRequest:
    """Asks for a file beside the draft."""

    kind: ClassVar[int] = 2
    name: str


@dataclass(frozen=True)
class StartRequest:
    """Asks for the `Start` of the charter under which both members run."""

    kind: ClassVar[int] = 3


DraftQuestion = DraftRequest | DraftOffer | FileRequest | StartRequest


def encode_draft_question(question: DraftQuestion) -> bytes:
    """Return the body of a question's frame."""
    match question:
        case DraftRequest(value) | DraftOffer(value) | FileRequest(value):
            return encode(question.kind, value)
        case StartRequest():
            return encode(question.kind)


def decode_draft_question(body: bytes, peer: PeerId) -> DraftQuestion:
    """Read a question from a frame's body.

    Raises:
        Malformed: it is not a question.
    """
    match decode(body, peer):
        case [DraftRequest.kind, bytes(known)] if len(known) == STATE_BYTES:
            return DraftRequest(known)
        case [DraftOffer.kind, str(text)]:
            return DraftOffer(text)
        case [FileRequest.kind, str(name)] if len(name) <= LONGEST_NAME:
            return FileRequest(name)
        case [StartRequest.kind]:
            return StartRequest()
    raise Malformed("sent an unknown question about a draft", peer)


def encode_draft(text: str) -> bytes:
    """Return the answer to a `DraftRequest`; an empty text says that both have the same draft."""
    return encode(DraftRequest.kind, text)


def encode_verdict(reason: str) -> bytes:
    """Return the answer to a `DraftOffer`; the reason is empty if the copy was added."""
    return encode(DraftOffer.kind, reason[:LONGEST_REASON])


def encode_size(size: int) -> bytes:
    """Return the answer to a `FileRequest`: how many bytes follow, or -1 if there is no such file."""
    return encode(FileRequest.kind, size)


def encode_start(start: Start) -> bytes:
    """Return the answer to a `StartRequest`."""
    return encode(StartRequest.kind, start.rounds, start.sha256)


def decode_start(body: bytes, peer: PeerId) -> Start:
    """Read the answer to a `StartRequest`.

    Raises:
        Malformed: it is something else.
    """
    match decode(body, peer):
        case [StartRequest.kind, int(rounds), str(sha256)] if -1 <= rounds <= MAX_ROUND and re.fullmatch(
            "[0-9a-f]{64}" if rounds >= 0 else "", sha256
        ):
            return Start(rounds, sha256)
    raise Malformed("answered another question about a draft than was asked", peer)


def decode_draft(body: bytes, peer: PeerId) -> str:
    """Read the answer to a `DraftRequest`.

    Raises:
        Malformed: it is something else.
    """
    match decode(body, peer):
        case [DraftRequest.kind, str(text)]:
            return text
    raise Malformed("answered another question about a draft than was asked", peer)


def decode_verdict(body: bytes, peer: PeerId) -> str:
    """Read the answer to a `DraftOffer`.

    Raises:
        Malformed: it is something else.
    """
    match decode(body, peer):
        case [DraftOffer.kind, str(reason)] if len(reason) <= LONGEST_REASON:
            return printable(reason)
    raise Malformed("answered another question about a draft than was asked", peer)


def decode_size(body: bytes, peer: PeerId) -> int:
    """Read the answer to a `FileRequest`.

    Raises:
        Malformed: it is something else, or announces more than `MAX_FILE` bytes.
    """
    match decode(body, peer):
        case [FileRequest.kind, int(size)] if -1 <= size <= MAX_FILE:
            return size
    raise Malformed("answered another question about a draft than was asked", peer)
