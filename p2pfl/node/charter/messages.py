"""The messages with which members exchange drafts, their files, and averages.

`kind` is a message's number on the wire; most answers have the number of their request.
"""

import re
from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from p2pfl.core.statements import MAX_ROUND
from p2pfl.core.untrusted import MAX_MEMBERS
from p2pfl.crypto.charter.succession import DraftResponse
from p2pfl.node.disk.start_file import NO_ROUNDS, Start
from p2pfl.node.network.requests import Hash

LENGTH_BYTES = 4
STATE_BYTES = 32
MAX_DRAFT = 4 << 20
"""Largest draft, in bytes: one with ten thousand columns or members."""
MAX_FRAME = MAX_DRAFT + 64
MAX_FILE = 4 << 30
"""Largest file that is passed on, in bytes: a model of a billion parameters."""
MAX_CHANGES = 256
"""Most drafts that members pass on."""
LONGEST_NAME = 255
LONGEST_REASON = 500
NO_FILE = -1
"""The size of a file that a member does not have, or does not give out."""


@dataclass(frozen=True)
class DraftRequest:
    """Asks for the other member's copy of the draft. `known` is the state of the asking member's own copy.

    As a special case, `known` may be the hash of the signed charter under which the other member's peer already runs.
    The answer is then that charter.
    """

    kind: ClassVar[int] = 0
    known: Hash


@dataclass(frozen=True)
class DraftOffer:
    """Gives the member a copy of the draft, as TOML, to merge into its own. The answer is a `OfferReply`."""

    kind: ClassVar[int] = 1
    text: str


@dataclass(frozen=True)
class FileRequest:
    """Asks for a file that belongs to the draft, such as the initial model. The answer is a `FileSize`."""

    kind: ClassVar[int] = 2
    name: Annotated[str, Field(max_length=LONGEST_NAME)]


@dataclass(frozen=True)
class StartRequest:
    """Asks with which averaged model the member begins, when the charter continues an earlier charter's training."""

    kind: ClassVar[int] = 3


@dataclass(frozen=True)
class ResultRequest:
    """Asks which averaged model the member had at the end of the charter's training."""

    kind: ClassVar[int] = 4


@dataclass(frozen=True)
class FileRestRequest:
    """Asks for a file from the byte `offset` on. The answer is a `FileSize` with the number of bytes that remain."""

    kind: ClassVar[int] = 8
    name: Annotated[str, Field(max_length=LONGEST_NAME)]
    offset: Annotated[int, Field(ge=0, le=MAX_FILE)]


QUESTIONS = DraftRequest, DraftOffer, FileRequest, FileRestRequest, StartRequest, ResultRequest


@dataclass(frozen=True)
class DraftText:
    """The draft, as TOML; empty if both have the same one, or if there is none."""

    kind: ClassVar[int] = DraftRequest.kind
    text: str


@dataclass(frozen=True)
class OfferReply:
    """Why an offered copy was refused; empty if it was added."""

    kind: ClassVar[int] = DraftOffer.kind
    reason: Annotated[str, Field(max_length=LONGEST_REASON)]


@dataclass(frozen=True)
class FileSize:
    """The size of the requested file, or `NO_FILE`. The file's bytes follow this message on the stream."""

    kind: ClassVar[int] = FileRequest.kind
    size: Annotated[int, Field(ge=NO_FILE, le=MAX_FILE)]


@dataclass(frozen=True)
class StartAnswer:
    """Answers a `StartRequest` or a `ResultRequest`. It identifies the model, and does not contain it."""

    kind: ClassVar[int] = StartRequest.kind
    start: Start

    def valid(self) -> bool:
        """Return whether it is well formed: a number of rounds and a SHA-256, or `NO_ROUNDS` and no hash."""
        rounds = self.start.rounds
        if rounds == NO_ROUNDS:
            return not self.start.sha256
        return 0 <= rounds <= MAX_ROUND and re.fullmatch("[0-9a-f]{64}", self.start.sha256) is not None


# The messages below are about changes. Several may be open at a time, so each has an id.


@dataclass(frozen=True)
class ChangesRequest:
    """Asks which drafts of the next version the member has."""

    kind: ClassVar[int] = 5


@dataclass(frozen=True)
class ChangeList:
    """For each draft, a pair: its id, and the state of the member's copy."""

    kind: ClassVar[int] = ChangesRequest.kind
    changes: Annotated[tuple[tuple[Hash, Hash], ...], Field(max_length=MAX_CHANGES)]


@dataclass(frozen=True)
class ChangeRequest:
    """Asks for the draft with this id."""

    kind: ClassVar[int] = 6
    id: Hash


@dataclass(frozen=True)
class ChangeCopy:
    """A draft of the next version. It answers a `ChangeRequest`, or is offered unasked and answered by a `OfferReply`.

    Attributes:
        text: the draft as TOML; empty if the member has none with the requested id.
        kept: the names of the present members who stay in the next version, with the same keys.
        stances: the members' signed statements that they propose, withdraw or refuse this draft.
    """

    kind: ClassVar[int] = 7
    text: str
    kept: Annotated[tuple[str, ...], Field(max_length=MAX_MEMBERS)]
    stances: Annotated[tuple[DraftResponse, ...], Field(max_length=3 * MAX_MEMBERS)]
