"""The messages of a session.

Statements travel as `StatementMessage`, and uploads and results as `Chunk`; `Have` and `Want` fetch missing ones. A
`Proof` shows a released average to members that were not in the session.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import ClassVar

from p2pfl.core.ids import Round
from p2pfl.core.statements import (
    Statement,
)


@dataclass(frozen=True, slots=True)
class StatementMessage:
    """A signed statement, by the sender or passed on by it."""

    kind: ClassVar[int] = 4
    charter: bytes
    round: Round
    statement: Statement


@dataclass(frozen=True, slots=True)
class Have:
    """Which statements of a round the sender has. The receiver answers with the missing ones.

    Attributes:
        attempt: which of the round's attempts to begin a session the sender is in.
        session: the session that the sender takes part in or follows; 32 zeros for none.
        held: one bit mask for each kind of statement that members sign, in the order of `ALL_KINDS`. Bit i says whether
            the sender has the statement of the group's i-th member; for results, the one about chunk i.
    """

    kind: ClassVar[int] = 5
    charter: bytes
    round: Round
    attempt: int
    session: bytes
    held: tuple[int, ...]


class Part(IntEnum):
    """What a `Want` asks for, or a `Chunk` carries.

    `ANNOUNCED` and the later parts occur only under charters that older releases refuse, so these never get them.

    Attributes:
        UPLOAD: a chunk of a member's vector.
        RESULT: the sum of a chunk.
        AVERAGE: a whole average, for a member that has missed rounds and catches up.
        ANNOUNCED: the average that a group announces to the other groups, with `averaging.defense`.
        SUMMANDS: all uploads of a chunk in the clear, with which the receiver can recompute the chunk's result. In a
            star, the center shows one masked upload at a time; `chunk` is then the uploader's number in the session.
        FORWARDED: an upload that is passed on by a third member, not by its uploader; see
            `p2pfl.gossip.round.stages.forward`.
    """

    UPLOAD = 0
    RESULT = 1
    AVERAGE = 2
    ANNOUNCED = 3
    SUMMANDS = 4
    FORWARDED = 5


@dataclass(frozen=True, slots=True)
class Want:
    """A request for a chunk, an average, or the proof of an average.

    Attributes:
        round: the session's round. With `Part.AVERAGE` the request is for the latest released average, and this is the
            earliest round whose average the sender can use.
        session: the session's id. With `Part.AVERAGE` or `Part.ANNOUNCED`, 32 zeros ask for the average's proof only.
        part: what is asked for.
        chunk: the chunk's number.
        uploader: with `Part.FORWARDED`, the place of the member whose upload is asked for. With other parts it is None,
            and not encoded.
    """

    kind: ClassVar[int] = 6
    charter: bytes
    round: Round
    session: bytes
    part: Part
    chunk: int
    uploader: int | None = None


@dataclass(frozen=True, slots=True)
class Chunk:
    """A chunk of a vector, or its result. `p2pfl.gossip.round.chunks` describes the payload of `length` bytes.

    `uploader` is as in a `Want`.
    """

    kind: ClassVar[int] = 7
    charter: bytes
    round: Round
    session: bytes
    part: Part
    chunk: int
    length: int
    uploader: int | None = None


@dataclass(frozen=True, slots=True)
class Withheld:
    """Declines a `Want` with `Part.FORWARDED`: the sender will forward no upload of the member at the place `uploader`.

    Either that member withholds its uploads from the sender as well, or the sender is not active in the session.
    """

    kind: ClassVar[int] = 10
    charter: bytes
    round: Round
    session: bytes
    uploader: int


@dataclass(frozen=True, slots=True)
class Proof:
    """Statements that prove that an average was released, or that a member has lied; see `p2pfl.gossip.round`.

    A peer sends the proof of an average before the average itself, and before its `Bye` to show that it has the final
    one. An empty proof says that the sender has no average of this round to announce.
    """

    kind: ClassVar[int] = 8
    charter: bytes
    round: Round
    statements: tuple[Statement, ...]
