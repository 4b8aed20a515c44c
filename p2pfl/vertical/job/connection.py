"""The label holder's side of joint scoring with one partner. `answerer.py` is the partner's side.

In a vertical model, members have different columns about the same people. To score a row, the *label holder* needs what
a *partner's* part of the model gives for that person, and must not show whom it asks about. One *exchange* has these
steps; `lookups.py` has their messages:

* The label holder fetches the partner's *table*, an array of *cells* that hides a record for each of its people.
* It sends its ids as blinded curve points, and the partner applies its secret key to them. Unblinded, each gives a
  *tag*, with which that person's record can be read from the cells. This is one *look-up*.
* For most models the record is the answer. The leaves of `SharedTrees` are secret-shared between the two members. Their
  records hold encrypted *entries*, from which the two get each row's score in a two-party computation, a *circuit*.
"""

import os
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress

import numpy as np
import trio

from p2pfl.core.errors import Malformed, TransportError
from p2pfl.crypto.curves import POINT_BYTES
from p2pfl.crypto.draws import Array
from p2pfl.crypto.suite import suite
from p2pfl.node.disk.store import write_atomic
from p2pfl.node.jobs.kind import OwnJob
from p2pfl.node.network.transport import DuplexStream
from p2pfl.vertical.alignment.curve_matching import pieces
from p2pfl.vertical.crypto.homomorphic.entries import EntryReader
from p2pfl.vertical.crypto.matching import Key
from p2pfl.vertical.crypto.tag_table import read_table
from p2pfl.vertical.inference.scoring import (
    MAX_TABLE_BYTES,
    SALT_BYTES,
    Answers,
    answers_in,
    keys_and_cells,
    table_bytes,
)
from p2pfl.vertical.inference.shared_scoring import holder_sums
from p2pfl.vertical.job.lookups import (
    SILENCE,
    Data,
    Fetch,
    Open,
    Preparing,
    Ready,
    Refused,
    receive,
    receive_bytes,
    send,
)
from p2pfl.vertical.job.sessions import Sessions
from p2pfl.vertical.models import Model
from p2pfl.vertical.terms import VerticalCharter
from p2pfl.vertical.tree_models import SharedTrees

PREPARING = 4 * 3600.0
"""Seconds to wait for a partner that makes its table, which takes a curve multiplication for each of its ids."""
PIECES_FOR_A_LINE = 8
"""Ids are sent in batches, called pieces. A line of progress is shown after this many: one every few seconds."""
DUMMY_ID_BYTES = 32

Tell = Callable[[str], None]
"""Gets lines on the progress."""


class Partner:
    """Makes the exchanges with one partner, one at a time, and keeps what the next exchange can use again.

    An exchange has a thread to itself, so its long computations block no other task.
    """

    def __init__(self, job: OwnJob[VerticalCharter], model: Model, name: str) -> None:
        self.name = name
        self._folder = job.folder
        self._model = model
        self._suite = suite(job.charter.security.suite)
        self._words = model.words_of(name)  # the width of a cell, in 64-bit words
        # The rest is used only for `SharedTrees`.
        self._entries = model.entries_of(name)  # the number of entries in a record
        self._sessions = Sessions(self._suite, model.run)  # runs circuits, and keeps their setup for the next one
        self._reader: EntryReader | None = None

    async def exchange(self, stream: DuplexStream, ids: Sequence[bytes], x: Array, tell: Tell) -> Answers | str:
        """Return the partner's answers about rows with these `ids` and own columns `x`, or why it refuses."""
        joint_model = self._model.together
        # Each person is asked about once. The same point twice would tell the partner that two rows are one person's.
        asked = list(dict.fromkeys(ids))
        number_of = {each: number for number, each in enumerate(asked)}
        person_of_row = np.array([number_of[each] for each in ids])
        if isinstance(joint_model, SharedTrees):
            # The circuit scores one row for each look-up, so random ids fill up the look-ups to the number of rows.
            asked += [os.urandom(DUMMY_ID_BYTES) for _ in range(len(ids) - len(asked))]

        ready = await self._open(stream, len(asked), tell)
        if isinstance(ready, Refused):
            return f"{self.name} refuses: {ready.reason}"
        entry_keys, cells = await self._table(stream, ready)
        tags_of_asked = await self._tags(stream, asked, ready.salt, tell)
        tags = tags_of_asked[person_of_row]  # One for each row. Those of the random ids are not used.
        if not isinstance(joint_model, SharedTrees):
            return answers_in(cells, tags, self._model, self.name)

        def progress(done: int) -> None:
            if done < len(ids):
                tell(f"{self.name} has scored {done:,} of {len(ids):,} rows")

        reader = self._reader_for(ready, entry_keys)
        trees_with_partner = joint_model.turns[self.name]
        records = read_table(cells, tags)
        circuit = holder_sums(trees_with_partner, reader, records, x, progress)
        is_known, sums_of_leaves = await self._sessions.lead(stream, circuit)
        return Answers(is_known, joint_model.scores_of(sums_of_leaves))

    def _reader_for(self, ready: Ready, entry_keys: Array) -> EntryReader:
        """Return the reader of the encrypted entries. It is kept until the partner has another table."""
        salt = ready.salt
        cell_count = ready.cells
        if self._reader is None or (self._reader.salt, self._reader.size) != (salt, cell_count):
            self._reader = EntryReader(self._suite, salt, cell_count, entry_keys, os.urandom)
        return self._reader

    async def _open(self, stream: DuplexStream, look_ups: int, tell: Tell) -> Ready | Refused:
        """Announce the number of look-ups, and wait until the partner has its table ready or refuses.

        `Ready` has the table's number of cells, and its *salt*: random bytes that are new for each table.
        """
        await send(stream, Open(bytes.fromhex(self._model.run), look_ups))
        with trio.fail_after(PREPARING):
            while isinstance(answer := await receive(stream, Preparing, Ready, Refused), Preparing):
                tell(f"{self.name} prepares to score: {answer.percent} %")
        outcome: Ready | Refused = answer
        return outcome

    async def _table(self, stream: DuplexStream, ready: Ready) -> tuple[Array, Array]:
        """Return the partner's table: the public keys of its entries, if it has any, and its cells.

        The whole table is fetched, because asking for single cells would tell the partner who is scored. The copy in
        the job's folder begins with the table's salt, and is used until the partner names another salt for a new table.
        """
        path = self._folder / f"table-of-{self.name}.bin"
        size = table_bytes(ready.cells, self._words, self._entries)
        if SALT_BYTES + size > MAX_TABLE_BYTES:
            raise Malformed("its table is too large")
        if path.exists() and path.stat().st_size == SALT_BYTES + size:
            copy = np.memmap(path, np.uint8, "r")
            if copy[:SALT_BYTES].tobytes() == ready.salt:
                return keys_and_cells(copy[SALT_BYTES:], self._words, self._entries)
        await send(stream, Fetch())
        content = await receive_bytes(stream, size)
        write_atomic(path, ready.salt + content, 0o600)
        return keys_and_cells(np.frombuffer(content, np.uint8), self._words, self._entries)

    async def _tags(self, stream: DuplexStream, ids: Sequence[bytes], salt: bytes, tell: Tell) -> Array:
        """Return the tags of distinct ids under the partner's key."""
        # This key only blinds: ids become points, the partner evaluates them, and unblinding gives the ids' tags.
        key = Key.new(self._suite, salt, os.urandom)
        tags = []
        for piece in pieces(self._suite.name, len(ids)):
            await send(stream, Data(key.blind(ids[piece])))
            points = (await receive(stream, Data)).data
            if len(points) != POINT_BYTES * len(ids[piece]):
                raise Malformed("it returns another number of points")
            tags.append(key.unblind(points, self._words))
            if len(tags) % PIECES_FOR_A_LINE == 0:
                tell(f"{self.name} has answered for {piece.stop:,} of {len(ids):,} people")
        return np.concatenate(tags)


class Connection:
    """The stream to a partner, which is opened when it is needed, and serves many exchanges."""

    def __init__(self, job: OwnJob[VerticalCharter], partner: Partner) -> None:
        self._job = job
        self._partner = partner
        self._stream: DuplexStream | None = None
        self._closing = AsyncExitStack()

    async def ask(self, ids: Sequence[bytes], x: Array, tell: Tell) -> Answers | str:
        """Return the result of `Partner.exchange`.

        Raises:
            TransportError, RemoteError, TooSlowError: the exchange has failed.
        """
        if self._stream is not None:
            with suppress(TransportError):  # The partner may have ended it since, or been restarted.
                return await self._exchange(self._stream, ids, x, tell)
        with trio.fail_after(SILENCE):
            stream = await self._closing.enter_async_context(self._job.ask(self._partner.name))
        self._stream = stream
        return await self._exchange(stream, ids, x, tell)

    async def close(self) -> None:
        """Close the stream, if it is open."""
        self._stream = None
        with suppress(TransportError):
            await self._closing.aclose()

    async def _exchange(self, stream: DuplexStream, ids: Sequence[bytes], x: Array, tell: Tell) -> Answers | str:
        try:
            return await self._partner.exchange(stream, ids, x, tell)
        except Exception:
            await self.close()  # Nobody knows which message would come next.
            raise
