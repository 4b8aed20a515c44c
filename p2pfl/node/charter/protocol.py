"""The protocol by which members exchange a draft, and its client. The server is in `draft_server.py`.

The client fetches the server's copy, merges it into its own, and sends the result back. So every addition reaches all
members, even if not all can reach each other.

    request         answer               purpose
    DraftRequest    DraftText            get the server's copy
    DraftOffer      OfferReply           give the server a copy to merge
    FileRequest     FileSize, the bytes  get a file that comes with the draft, or an averaged model
    FileRestRequest FileSize, the bytes  get the rest of such a file, after a break
    StartRequest    StartAnswer          ask with which model the server's member begins a training
    ResultRequest   StartAnswer          ask with which model that member ended a training
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from p2pfl.core.errors import InvalidConfig, TooLarge, TransportError
from p2pfl.core.text import printable
from p2pfl.crypto.charter.merging import state_of
from p2pfl.node.charter.draft_store import DraftStore
from p2pfl.node.charter.messages import (
    LENGTH_BYTES,
    MAX_FILE,
    MAX_FRAME,
    NO_FILE,
    STATE_BYTES,
    DraftOffer,
    DraftRequest,
    DraftText,
    FileRequest,
    FileRestRequest,
    FileSize,
    OfferReply,
    ResultRequest,
    StartAnswer,
    StartRequest,
)
from p2pfl.node.disk.charter_file import parse_any_charter, render_charter
from p2pfl.node.disk.start_file import Start
from p2pfl.node.network.file_transfer import Parts, receive_file
from p2pfl.node.network.requests import Message, decode, encode, read_answer, write_frame
from p2pfl.node.network.transport import DuplexStream

PROTOCOL = "/p2pfl/draft/1.0.0"
NOTHING = bytes(STATE_BYTES)
"""The state of a member that has no draft yet."""
QUESTION_SECONDS = 30.0
"""Longest time for an answer without a file. A guess."""


class NoSuchFile(InvalidConfig):
    """The member does not have a file, or does not give it out."""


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
        InvalidConfig: the member refuses the copy, with its reason.
        RemoteError: the member sent an invalid answer.
        TransportError: it did not answer in time.
    """
    reason = (await ask(stream, DraftOffer(text), OfferReply)).reason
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
        # The member still knows only our earlier state, and would stay to give us what we have now.
        with suppress(TransportError):  # A peer that has got the last signature may have changed its charter already.
            await fetch_draft(stream, state)
    return state


async def fetch_file(stream: DuplexStream, name: str, path: Path, sha256: str | None, largest: int = MAX_FILE) -> None:
    """Download a file from a member to `path`: one that comes with its draft, or an averaged model.

    Args:
        stream: to the member.
        name: the file's name.
        path: where to write it.
        sha256: the hash that it must have, in hexadecimal; None if it is checked in another way. With a hash, a
            transfer that has broken resumes at the next call for the same member.
        largest: the most bytes that it can have.

    Raises:
        InvalidConfig: the member does not have the file, it has another hash, or the disk has no room.
        RemoteError: the member sent an invalid answer.
        TransportError: it did not answer in time, or the stream broke.
    """
    parts = Parts(path)
    source = f"{stream.peer} {sha256}"
    offset = parts.size(source)
    part = parts.of(source)
    try:
        size = (await ask(stream, FileRestRequest(name, offset) if offset else FileRequest(name), FileSize)).size
        if size == NO_FILE:
            part.unlink(missing_ok=True)
            raise NoSuchFile(f"{name}: the member who invites does not have this file; ask for the draft's folder")
        if offset + size > largest:
            part.unlink(missing_ok=True)
            raise TooLarge(f"announced {offset + size} bytes of {name}; at most {largest} are possible", stream.peer)
        digest = await receive_file(stream, part, size, QUESTION_SECONDS)
        if sha256 not in (None, digest):
            part.unlink()
            raise InvalidConfig(f"{name}: arrived with another SHA-256 than the draft gives; ask for the file again")
        parts.accept(source)
    except OSError as error:
        part.unlink(missing_ok=True)
        raise InvalidConfig(f"{path}: cannot be written: {error.strerror}") from error
    finally:
        if sha256 is None:  # Only a hash shows that two pieces are of the same file.
            part.unlink(missing_ok=True)
        parts.prune()


async def send(stream: DuplexStream, message: Message) -> None:
    """Send a question or an answer."""
    await write_frame(stream, encode(message), LENGTH_BYTES)


async def ask[M: Message](stream: DuplexStream, question: Message, answer: type[M]) -> M:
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
