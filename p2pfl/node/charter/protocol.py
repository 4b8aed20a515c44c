"""The server and the client of the protocol by which members exchange a draft, over an authenticated stream.

The *charter* is the document in which the members agree on who takes part and what is trained. It is a *draft* until
all have signed it. Each member has a copy, to which it adds its entry and its signature. In `exchange`, the client
fetches the server's copy, merges it into its own, and sends the result back. So every addition reaches all members,
even if not all can reach each other. The *state* of a copy is a hash of its content; equal copies are not sent.

    request         answer               purpose
    DraftRequest    DraftText            get the server's copy
    DraftOffer      Verdict              give the server a copy to merge
    FileRequest     FileSize, the bytes  get a file that comes with the draft, or an averaged model
    StartRequest    StartAnswer          ask with which model the server's member begins a training
    ResultRequest   StartAnswer          ask with which model it ended one, which is described in the same way
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Protocol

import trio

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig, TooLarge, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.core.text import printable
from p2pfl.crypto.charter.merging import state_of
from p2pfl.node.charter.averages import Averages
from p2pfl.node.charter.draft_store import DraftStore
from p2pfl.node.charter.messages import (
    LENGTH_BYTES,
    LONGEST_REASON,
    MAX_FILE,
    MAX_FRAME,
    NO_FILE,
    QUESTIONS,
    STATE_BYTES,
    DraftOffer,
    DraftRequest,
    DraftText,
    FileRequest,
    FileSize,
    ResultRequest,
    StartAnswer,
    StartRequest,
    Verdict,
)
from p2pfl.node.disk.charter_file import parse_any_charter, render_charter
from p2pfl.node.disk.run_files import AVERAGE_FILE, START_FILE
from p2pfl.node.disk.start_file import Start, start_in
from p2pfl.node.network.budget import Allowance
from p2pfl.node.network.file_transfer import receive_file, send_file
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
a piece of a file `PIECE_COST`. Guesses."""
OFFER_COST, PIECE_COST = 5.0, 0.01


class NoSuchFile(InvalidConfig):
    """The member does not have a file, or does not give it out."""


class DraftStores(Protocol):
    """Where the server finds a member's drafts.

    A first charter has one draft, in a `DraftStore`. Later, several changes may be proposed at once, each with a draft;
    `p2pfl.node.charter.change_exchange.ChangeExchange` has those.
    """

    def store_for(self, peer: PeerId, known: bytes = NOTHING) -> DraftStore | None:
        """Return the draft to serve to `peer`, whose copy has the state `known`; None if there is none for it."""

    def take(self, theirs: BaseCharter, sender: PeerId) -> BaseCharter:
        """Merge the sender's copy into the matching draft here, and return the result."""


class DraftServer:
    """Answers questions about a draft on this member's disk, and about its averages.

    Args:
        stores: this member's drafts; None if it serves none.
        averages: the averaged models that it may hand out; None if no training has been agreed on.
        in_force: the fully signed charter that this member runs under, if any. It is sent to members whose copy of it
            still lacks signatures.

    Attributes:
        states: for each member, the state of its copy according to its last request.
        know_start: the members whose `StartRequest` was answered.
        were_sent: the members who were sent an averaged model, or the file that proves its origin.
    """

    def __init__(
        self, stores: DraftStores | None, averages: Averages | None = None, in_force: BaseCharter | None = None
    ) -> None:
        self._stores = stores
        self._averages = averages
        self._in_force = in_force
        self._hash_in_force = None if in_force is None else in_force.hash()
        """Computed once, because each question of each member is compared with it."""
        self._allowances: dict[PeerId, Allowance] = {}
        """The rate limit of each member."""
        self.states: dict[PeerId, bytes] = {}
        self.know_start: set[PeerId] = set()
        self.were_sent: set[PeerId] = set()

    async def serve(self, stream: DuplexStream) -> None:
        """Answer the questions on one stream until it ends.

        Raises:
            RemoteError: the member sent something other than questions.
            TransportError: the stream broke.
        """
        allowance = self._allowances.setdefault(stream.peer, Allowance(RATE, BURST))
        with trio.move_on_after(STREAM_SECONDS):
            while (question := await next_question(stream, allowance, *QUESTIONS)) is not None:
                await self._answer(stream, question, allowance)

    async def _answer(self, stream: DuplexStream, question: Message, allowance: Allowance) -> None:
        peer = stream.peer
        match question:
            case DraftRequest(known):
                await send(stream, DraftText(self._text_for(peer, known)))
            case DraftOffer(text):
                await allowance.spend(OFFER_COST)
                reason = await trio.to_thread.run_sync(self._merge, text, peer)
                await send(stream, Verdict(reason[:LONGEST_REASON]))
            case FileRequest(name):
                await self._give_file(stream, name, allowance)
            case StartRequest():
                start = await trio.to_thread.run_sync(start_in, self._average_file(START_FILE, peer))
                await send(stream, StartAnswer(start))
                self.know_start.add(peer)
            case ResultRequest():
                result = await trio.to_thread.run_sync(start_in, self._average_file(AVERAGE_FILE, peer))
                await send(stream, StartAnswer(result))

    def _text_for(self, peer: PeerId, their_state: bytes) -> str:
        """Return the charter or draft that answers a `DraftRequest`, as TOML; empty if there is nothing new."""
        charter = self._in_force
        # To get the missing signatures of the charter in force, a member sends that charter's hash in place of a state.
        if charter and their_state == self._hash_in_force and peer in charter.roster():
            return render_charter(charter)
        self.states[peer] = their_state
        store = self._store_for(peer, their_state)
        draft = None if store is None else store.read()
        if draft is None or state_of(draft) == their_state:
            return ""
        return render_charter(draft)

    async def _give_file(self, stream: DuplexStream, name: str, allowance: Allowance) -> None:
        """Send the average of this name, or else the draft's file, if the member may have it."""
        average = self._average_file(name, stream.peer)
        store = self._store_for(stream.peer)
        if average is not None:
            await _send_file(stream, average, allowance)
            self.were_sent.add(stream.peer)
        else:
            await _send_file(stream, None if store is None else store.file_for(name, stream.peer), allowance)

    def _store_for(self, peer: PeerId, known: bytes = NOTHING) -> DraftStore | None:
        return None if self._stores is None else self._stores.store_for(peer, known)

    def _average_file(self, name: str, peer: PeerId) -> Path | None:
        return None if self._averages is None else self._averages.file_for(name, peer)

    def _merge(self, text: str, sender: PeerId) -> str:
        """Merge an offered copy into its draft; return the reason for a refusal, or an empty text on success."""
        store = self._store_for(sender)
        if self._stores is None:
            return "there is no draft here"
        copy = f"the copy of {sender}"
        try:
            self._stores.take(parse_any_charter(text, copy), sender)
        except InvalidConfig as error:
            # The sender will read this message. So word it from the sender's side, and take our file's path out of it.
            error.rename(copy, "ours")
            if store is not None:
                error.rename(str(store.path), "their copy")
            return str(error)
        return ""


async def next_question(stream: DuplexStream, allowance: Allowance, *expected: type[Message]) -> Message | None:
    """Return the next question on a stream, once the member may cause more work; None if the stream has ended."""
    body = await read_frame(stream, MAX_FRAME, LENGTH_BYTES)
    if body is None:
        return None
    await allowance.spend(1.0)
    return decode(body, stream.peer, *expected)


async def _send_file(stream: DuplexStream, path: Path | None, allowance: Allowance) -> None:
    if path is None:
        await send(stream, FileSize(NO_FILE))
        return
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        await send(stream, FileSize(size))
        await send_file(stream, file, size, partial(allowance.spend, PIECE_COST))


# Asking


async def fetch_draft(stream: DuplexStream, known: bytes = NOTHING) -> str:
    """Ask a member for its draft, as TOML; empty if it is in the state `known`, or if the member has none.

    Raises:
        RemoteError: the member sent an invalid answer.
        TransportError: it did not answer in time.
    """
    return (await ask(stream, DraftRequest(known), DraftText)).text


async def offer_draft(stream: DuplexStream, text: str) -> None:
    """Give a member a copy of the draft, to add to its own.

    Raises:
        InvalidConfig: it refuses the copy, with its reason.
        RemoteError: the member sent an invalid answer.
        TransportError: it did not answer in time.
    """
    reason = (await ask(stream, DraftOffer(text), Verdict)).reason
    if reason:
        raise InvalidConfig(printable(reason))


async def fetch_start(stream: DuplexStream) -> Start:
    """Ask a member with which model it begins.

    Raises:
        RemoteError: the member sent an invalid answer.
        TransportError: it did not answer in time.
    """
    return (await ask(stream, StartRequest(), StartAnswer)).start


async def fetch_result(stream: DuplexStream) -> Start:
    """Ask a member with which average its training ended; see `fetch_start`."""
    return (await ask(stream, ResultRequest(), StartAnswer)).start


async def exchange(stream: DuplexStream, store: DraftStore) -> bytes:
    """Bring a member's copy of the draft and ours to the same state, and return that state.

    Raises:
        InvalidConfig: the copies do not fit together.
        RemoteError: the member sent an invalid answer.
        TransportError: it did not answer in time.
    """
    state = state_of(store.read())
    text = await fetch_draft(stream, state)
    if text:
        theirs = parse_any_charter(text, f"the copy of {stream.peer}")
        ours = await trio.to_thread.run_sync(store.take, theirs, stream.peer)
        state = state_of(ours)
        if state != state_of(theirs):
            await offer_draft(stream, render_charter(ours))
    return state


async def fetch_file(stream: DuplexStream, name: str, path: Path, sha256: str | None, largest: int = MAX_FILE) -> None:
    """Download a file from a member to `path`: one that comes with its draft, or an averaged model.

    Args:
        stream: to the member.
        name: the file's name.
        path: where to write it.
        sha256: the hash that it must have, in hexadecimal; None if it is checked in another way.
        largest: the most bytes that it can have.

    Raises:
        InvalidConfig: the member does not have the file, it has another hash, or the disk has no room.
        RemoteError: the member sent an invalid answer.
        TransportError: it did not answer in time, or the stream broke.
    """
    size = (await ask(stream, FileRequest(name), FileSize)).size
    if size == NO_FILE:
        raise NoSuchFile(f"{name}: the member who invites does not have this file; ask for the draft's folder")
    if size > largest:
        raise TooLarge(f"announced {size} bytes of {name}; at most {largest} are possible", stream.peer)
    temporary = path.with_name(f".{path.name}.part")
    try:
        digest = await receive_file(stream, temporary, size, QUESTION_SECONDS)
        if sha256 not in (None, digest):
            raise InvalidConfig(f"{name}: arrived with another SHA-256 than the draft gives; ask for the file again")
        temporary.replace(path)
    except OSError as error:
        raise InvalidConfig(f"{path}: cannot be written: {error.strerror}") from error
    finally:
        temporary.unlink(missing_ok=True)


async def send(stream: DuplexStream, message: Message) -> None:
    """Send a question or an answer."""
    await write_frame(stream, encode(message), LENGTH_BYTES)


async def ask(stream: DuplexStream, question: Message, answer: type[M]) -> M:
    """Send a question, and return its answer."""
    with _in_time():
        await send(stream, question)
        return decode(await read_answer(stream, MAX_FRAME, LENGTH_BYTES), stream.peer, answer)


@contextmanager
def _in_time() -> Iterator[None]:
    try:
        with trio.fail_after(QUESTION_SECONDS):
            yield
    except trio.TooSlowError as error:
        raise TransportError(f"did not answer in {QUESTION_SECONDS:.3g} s") from error
