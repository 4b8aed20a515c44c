"""The messages with which rows are scored by a model that is split between members with different columns.

The member that wants the scores is the *label holder* (`connection.py`). It *looks up* each person at each *partner*
(`answerer.py`), which has further columns and its own part of the model.

The partner's *table* holds, in hidden form, what its part of the model gives for each of its people. It consists of
*cells*, each of the same number of 64-bit words. A person's entry can be read only with the *tag* of that person's id,
which depends on the partner's key. To get tags without showing ids, the label holder sends them as blinded *points* of
a curve. The partner *evaluates* these, that is, multiplies them by its key, and the label holder unblinds the results.

One exchange on a stream goes like this:

    label holder    partner
    Open            Ready, perhaps after some Preparing; or Refused
    Fetch           Data: the table                only if the label holder has no copy of it
    Data: points    Data: the evaluated points
    Resume          Resume                         only for trees whose leaves are secret-shared between the two
    Data            Data                           only for those trees: the scores, computed on shares (`sessions.py`)

Another exchange may follow, but a partner that runs 0.2.0 ends the stream after the first.
"""

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

import trio
from pydantic import Field

from p2pfl.core.errors import Malformed
from p2pfl.node.network.requests import PRINTABLE, Hash, Message, decode, encode, read_answer, write_frame
from p2pfl.node.network.transport import DuplexStream
from p2pfl.vertical.crypto.tag_table import PARTS, table_cells
from p2pfl.vertical.inference.scoring import SALT_BYTES
from p2pfl.vertical.terms import MAX_IDS

PIECE = 1 << 20
"""The most bytes of data in a message."""
LENGTH_BYTES = 4
MAX_FRAME = PIECE + 64
"""The most bytes of an encoded message: a piece of data, and room for the other fields."""
SILENCE = 60.0
"""Seconds to wait for the next frame."""
NO_SESSION = bytes(32)
"""The value of `Resume.chain` if the sender has no session to resume."""


@dataclass(frozen=True)
class Open:
    """Begins an exchange: the label holder will look up so many `people`, in the model that the training `run` made."""

    kind: ClassVar[int] = 1
    run: Hash
    people: Annotated[int, Field(ge=1, le=MAX_IDS)]


@dataclass(frozen=True)
class Preparing:
    """The partner is still making its table."""

    kind: ClassVar[int] = 2
    percent: Annotated[int, Field(ge=0, le=100)]


@dataclass(frozen=True)
class Ready:
    """The partner has its table, of so many `cells`. The `salt` identifies it, so a stored copy can be recognized."""

    kind: ClassVar[int] = 3
    salt: Hash
    cells: Annotated[int, Field(ge=table_cells(0), le=table_cells(MAX_IDS), multiple_of=PARTS)]


@dataclass(frozen=True)
class Refused:
    """Why the partner does not answer."""

    kind: ClassVar[int] = 4
    reason: Annotated[str, Field(max_length=200), PRINTABLE]


@dataclass(frozen=True)
class Fetch:
    """Asks for the whole table, which comes as `Data`."""

    kind: ClassVar[int] = 5


@dataclass(frozen=True)
class Data:
    """A piece of the table or of a circuit's message; blinded points, or evaluated points."""

    kind: ClassVar[int] = 6
    data: Annotated[bytes, Field(min_length=1, max_length=PIECE)]


@dataclass(frozen=True)
class Resume:
    """Agrees on whether to reuse a *session*, the costly setup of an earlier computation on shares.

    The label holder sends the `chain` of one, a hash of its state. The partner sends the same back if it has that
    session too. Otherwise it sends `NO_SESSION`, and both set up a new session.
    """

    kind: ClassVar[int] = 7
    chain: Hash


async def send(stream: DuplexStream, message: Message) -> None:
    """Send a message in time."""
    with trio.fail_after(SILENCE):
        await write_frame(stream, encode(message), LENGTH_BYTES)


async def receive(stream: DuplexStream, *kinds: type[Message]) -> Any:
    """Wait for a message of one of these kinds."""
    with trio.fail_after(SILENCE):
        return decode(await read_answer(stream, MAX_FRAME, LENGTH_BYTES), stream.peer, *kinds)


async def send_bytes(stream: DuplexStream, data: bytes | memoryview) -> None:
    """Send any number of bytes, as `Data`."""
    for start in range(0, len(data), PIECE):
        await send(stream, Data(bytes(data[start : start + PIECE])))


async def receive_bytes(stream: DuplexStream, size: int) -> bytearray:
    """Wait for exactly so many bytes of `Data`."""
    data = bytearray()
    while len(data) < size:
        data += (await receive(stream, Data)).data
    if len(data) != size:
        raise Malformed("it sends more data than is due")
    return data


async def ping(stream: DuplexStream) -> None:
    """Wait for a sign of life from a partner's answerer, at the cost of no look-up.

    It names a run that does not exist, which the answerers of all releases refuse at once.
    """
    await send(stream, Open(bytes(SALT_BYTES), 1))
    await receive(stream, Refused)
