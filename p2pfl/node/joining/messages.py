"""The messages with which members pass a draft on: what they ask each other, and what they answer.

See `p2pfl.node.network.requests` for the encoding. The bytes of a file follow its announcement.
"""

import re
from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from p2pfl.core.statements import MAX_ROUND
from p2pfl.node.disk.start_file import Start
from p2pfl.node.network.requests import Hash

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
    known: Hash


@dataclass(frozen=True)
class DraftOffer:
    """Gives the member a copy of the draft, as TOML, to add to its own."""

    kind: ClassVar[int] = 1
    text: str


@dataclass(frozen=True)
class FileRequest:
    """Asks for a file beside the draft."""

    kind: ClassVar[int] = 2
    name: Annotated[str, Field(max_length=LONGEST_NAME)]


@dataclass(frozen=True)
class StartRequest:
    """Asks for the `Start` of the charter under which both members run."""

    kind: ClassVar[int] = 3


QUESTIONS = DraftRequest, DraftOffer, FileRequest, StartRequest


@dataclass(frozen=True)
class DraftText:
    """The draft, as TOML; empty if both have the same one, or if there is none."""

    kind: ClassVar[int] = DraftRequest.kind
    text: str


@dataclass(frozen=True)
class Verdict:
    """Why an offered copy was refused; empty if it was added."""

    kind: ClassVar[int] = DraftOffer.kind
    reason: Annotated[str, Field(max_length=LONGEST_REASON)]


@dataclass(frozen=True)
class FileSize:
    """How many bytes follow; -1 if there is no such file."""

    kind: ClassVar[int] = FileRequest.kind
    size: Annotated[int, Field(ge=-1, le=MAX_FILE)]


@dataclass(frozen=True)
class StartAnswer:
    """The model with which the member begins."""

    kind: ClassVar[int] = StartRequest.kind
    start: Start

    def valid(self) -> bool:
        """Return whether it names a model by its rounds and its hash, or none."""
        rounds = self.start.rounds
        return -1 <= rounds <= MAX_ROUND and bool(
            re.fullmatch("[0-9a-f]{64}" if rounds >= 0 else "", self.start.sha256)
        )
