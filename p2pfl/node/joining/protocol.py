"""Both sides of the protocol with which members pass a draft on, over an authenticated stream.

Two copies become one: the asking member takes over what the other one has, and gives it what it lacks. So every join
and every signature reaches all members, whoever can reach whom.
"""

import hashlib
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import trio

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, StreamReset, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.core.text import printable
from p2pfl.crypto.charter.merge import state_of
from p2pfl.node.disk.charter_file import parse_charter, render_charter
from p2pfl.node.disk.draft_desk import DraftDesk
from p2pfl.node.disk.run_files import START_FILE
from p2pfl.node.disk.start_file import Start, start_in
from p2pfl.node.joining.messages import (
    LENGTH_BYTES,
    LONGEST_REASON,
    MAX_FRAME,
    QUESTIONS,
    STATE_BYTES,
    DraftOffer,
    DraftRequest,
    DraftText,
    FileRequest,
    FileSize,
    StartAnswer,
    StartRequest,
    Verdict,
)
from p2pfl.node.network.budget import Allowance
from p2pfl.node.network.requests import M, Message, decode, encode, read_answer, read_frame, write_frame
from p2pfl.node.network.transport import DuplexStream

PROTOCOL = "/p2pfl/draft/1.0.0"
NOTHING = bytes(STATE_BYTES)
"""The state of a member that has no draft yet."""
STREAM_SECONDS = 600.0
"""Longest time that a stream is served. A guess: 100 MB at 1.5 Mbit/s."""
QUESTION_SECONDS = 30.0
"""Longest time for an answer without a file. A guess."""
RATE, BURST = 1.0, 200.0
"""The work that a member may cause per second on average, and at once. A question costs 1, an offer `OFFER_COST`, and
`PIECE_BYTES` of a file `PIECE_COST`. Guesses."""
OFFER_COST, PIECE_COST = 5.0, 0.01
PIECE_BYTES = 1 << 18


class DraftServer:
    """Answers questions about the draft on this member's disk.

    Args:
        desk: returns the draft; None if there is none at the moment.
        start: the file with the model that this member begins with, if its charter continues an earlier one.
        in_force: the charter under which this member's peer runs, for members who lack its last signatures.

    Attributes:
        states: the state in which each member's draft was last known to be; see `state_of`.
        know_start: the members who were told with which model this one begins.
    """

    def __init__(
        self,
        desk: Callable[[], DraftDesk | None],
        start: Callable[[], Path | None] = lambda: None,
        in_force: Charter | None = None,
    ) -> None:
        self._desk, self._start, self._in_force = desk, start, in_force
        self._hash = None if in_force is None else in_force.hash()  # Every member asks for it every few seconds.
        self._allowances: dict[PeerId, Allowance] = {}
        self.states: dict[PeerId, bytes] = {}
        self.know_start: set[PeerId] = set()

    async def serve(self, stream: DuplexStream) -> None:
        """Answer the questions on one stream until it ends.

        Raises:
            RemoteError: the member sent something other than questions.
            TransportError: the stream broke.
        """
        allowance = self._allowances.setdefault(stream.peer, Allowance(RATE, BURST))
        with trio.move_on_after(STREAM_SECONDS):
            while (body := await read_frame(stream, MAX_FRAME, LENGTH_BYTES)) is not None:
                await allowance.spend(1.0)
                await self._answer(stream, decode(body, stream.peer, *QUESTIONS), allowance)

    async def _answer(self, stream: DuplexStream, question: Message, allowance: Allowance) -> None:
        desk, charter = self._desk(), self._in_force
        match question:
            case DraftRequest(known) if charter and known == self._hash and stream.peer in charter.roster():
                await _send(stream, DraftText(render_charter(charter)))
            case DraftRequest(known):
                self.states[stream.peer] = known
                await _send(stream, DraftText(_unless_known(desk, known)))
            case DraftOffer(text):
                await allowance.spend(OFFER_COST)
                reason = await trio.to_thread.run_sync(_take, desk, text, stream.peer)
                await _send(stream, Verdict(reason[:LONGEST_REASON]))
            case FileRequest(name):
                path = self._start() if name == START_FILE else None if desk is None else desk.files().get(name)
                await _send_file(stream, path, allowance)
            case StartRequest():
                await _send(stream, StartAnswer(start_in(self._start())))
                self.know_start.add(stream.peer)


def _unless_known(desk: DraftDesk | None, known: bytes) -> str:
    if desk is None:
        return ""
    draft = desk.read()
    return "" if state_of(draft) == known else render_charter(draft)


def _take(desk: DraftDesk | None, text: str, sender: PeerId) -> str:
    """Add a copy to the draft; return why that was refused, or an empty text."""
    if desk is None:
        return "there is no draft here"
    try:
        desk.take(parse_charter(text, f"the copy of {sender}"), sender)
    except InvalidConfig as error:
        return str(error).replace(f"{desk.path}", "their copy").replace(f"the copy of {sender}", "ours")
    return ""


async def _send_file(stream: DuplexStream, path: Path | None, allowance: Allowance) -> None:
    if path is None:
        await _send(stream, FileSize(-1))
        return
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        await _send(stream, FileSize(size))
        while size > 0:
            piece = file.read(min(size, PIECE_BYTES))
            if not piece:
                raise StreamReset(f"{path}: became shorter while it was sent")
            await stream.write(piece)
            await allowance.spend(PIECE_COST)
            size -= len(piece)


# Asking


async def fetch_draft(stream: DuplexStream, known: bytes = NOTHING) -> str:
    """Ask a member for its draft, as TOML; empty if it is in the state `known`, or if the member has none.

    Raises:
        RemoteError: the member sent an invalid answer.
        TransportError: it did not answer in time.
    """
    return (await _ask(stream, DraftRequest(known), DraftText)).text


async def offer_draft(stream: DuplexStream, text: str) -> None:
    """Give a member a copy of the draft, to add to its own.

    Raises:
        InvalidConfig: it refuses the copy, with its reason.
        RemoteError: the member sent an invalid answer.
        TransportError: it did not answer in time.
    """
    reason = (await _ask(stream, DraftOffer(text), Verdict)).reason
    if reason:
        raise InvalidConfig(printable(reason))


async def fetch_start(stream: DuplexStream) -> Start:
    """Ask a member with which model it begins.

    Raises:
        RemoteError: the member sent an invalid answer.
        TransportError: it did not answer in time.
    """
    return (await _ask(stream, StartRequest(), StartAnswer)).start


async def exchange(stream: DuplexStream, desk: DraftDesk) -> bytes:
    """Bring a member's copy of the draft and ours to the same state, and return that state.

    Raises:
        InvalidConfig: the copies do not fit together.
        RemoteError: the member sent an invalid answer.
        TransportError: it did not answer in time.
    """
    state = state_of(desk.read())
    text = await fetch_draft(stream, state)
    if text:
        theirs = parse_charter(text, f"the copy of {stream.peer}")
        ours = await trio.to_thread.run_sync(desk.take, theirs, stream.peer)
        state = state_of(ours)
        if state != state_of(theirs):
            await offer_draft(stream, render_charter(ours))
    return state


async def fetch_file(stream: DuplexStream, name: str, path: Path, sha256: str) -> None:
    """Copy a file beside a member's draft to `path`.

    Args:
        stream: to the member.
        name: the file's name.
        path: where to write it.
        sha256: the hash that the draft gives for it, in hexadecimal.

    Raises:
        InvalidConfig: the member does not have the file, or it has another hash.
        RemoteError: the member sent an invalid answer.
        TransportError: it did not answer in time, or the stream broke.
    """
    size = (await _ask(stream, FileRequest(name), FileSize)).size
    if size < 0:
        raise InvalidConfig(f"{name}: the member who invites does not have this file; ask for the draft's folder")
    digest, temporary = hashlib.sha256(), path.with_name(f".{path.name}.part")
    try:
        with temporary.open("wb") as file:
            while size > 0:
                piece = bytearray(min(size, PIECE_BYTES))
                with _in_time():
                    if not await stream.read_into(memoryview(piece)):
                        raise StreamReset(f"{stream.peer}: the stream ended in the middle of {name}")
                file.write(piece)
                digest.update(piece)
                size -= len(piece)
        if digest.hexdigest() != sha256:
            raise InvalidConfig(f"{name}: arrived with another SHA-256 than the draft gives; ask for the file again")
        temporary.replace(path)
    except OSError as error:
        raise InvalidConfig(f"{path}: cannot be written: {error.strerror}") from error
    finally:
        temporary.unlink(missing_ok=True)


async def _send(stream: DuplexStream, message: Message) -> None:
    await write_frame(stream, encode(message), LENGTH_BYTES)


async def _ask(stream: DuplexStream, question: Message, answer: type[M]) -> M:
    with _in_time():
        await _send(stream, question)
        return decode(await read_answer(stream, MAX_FRAME, LENGTH_BYTES), stream.peer, answer)


@contextmanager
def _in_time() -> Iterator[None]:
    try:
        with trio.fail_after(QUESTION_SECONDS):
            yield
    except trio.TooSlowError as error:
        raise TransportError(f"did not answer in {QUESTION_SECONDS:.3g} s") from error
