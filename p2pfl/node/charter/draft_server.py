"""The server of `protocol.py`: answers requests for drafts and averages, with a rate limit for each member."""

import os
from functools import partial
from pathlib import Path
from typing import Protocol

import trio

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.crypto.charter.merging import state_of
from p2pfl.node.charter.averages import Averages
from p2pfl.node.charter.draft_store import DraftStore
from p2pfl.node.charter.messages import (
    LENGTH_BYTES,
    LONGEST_REASON,
    MAX_FRAME,
    NO_FILE,
    QUESTIONS,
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
from p2pfl.node.charter.protocol import NOTHING, send
from p2pfl.node.disk.charter_file import parse_any_charter, render_charter
from p2pfl.node.disk.run_files import AVERAGE_FILE, START_FILE
from p2pfl.node.disk.start_file import start_in
from p2pfl.node.network.budget import Allowance
from p2pfl.node.network.file_transfer import send_file
from p2pfl.node.network.requests import Message, decode, read_frame
from p2pfl.node.network.transport import DuplexStream

STREAM_SECONDS = 600.0
"""Longest time that a stream is served. A guess: 100 MB at 1.5 Mbit/s."""
RATE, BURST = 1.0, 200.0
"""The work that a member may cause per second on average, and at once. A question costs 1, an offer `OFFER_COST`, and
a piece of a file `PIECE_COST`. Guesses."""
OFFER_COST, PIECE_COST = 5.0, 0.01


class DraftStores(Protocol):
    """Where the server finds a member's drafts.

    A first charter has one draft, in a `DraftStore`. Later, several changes may be proposed at once, each with a draft;
    `p2pfl.node.charter.change_exchange.SingleDraft` chooses among those.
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
                await send(stream, OfferReply(reason[:LONGEST_REASON]))
            case FileRequest(name):
                await self._give_file(stream, name, 0, allowance)
            case FileRestRequest(name, offset):
                await self._give_file(stream, name, offset, allowance)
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

    async def _give_file(self, stream: DuplexStream, name: str, offset: int, allowance: Allowance) -> None:
        """Send the average of this name, or else the draft's file, if the member may have it."""
        average = self._average_file(name, stream.peer)
        store = self._store_for(stream.peer)
        if average is not None:
            await _send_file(stream, average, offset, allowance)
            self.were_sent.add(stream.peer)
        else:
            await _send_file(stream, None if store is None else store.file_for(name, stream.peer), offset, allowance)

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
            # The sender will print this message. For that reader, the offered copy is "ours", and this member's draft
            # is "their copy". That also keeps the path of the draft's file from the sender.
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


async def _send_file(stream: DuplexStream, path: Path | None, offset: int, allowance: Allowance) -> None:
    if path is None:
        await send(stream, FileSize(NO_FILE))
        return
    with path.open("rb") as file:
        file.seek(offset)
        size = max(0, os.fstat(file.fileno()).st_size - offset)
        await send(stream, FileSize(size))
        await send_file(stream, file, size, partial(allowance.spend, PIECE_COST))
