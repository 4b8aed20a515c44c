"""A partner's side of joint scoring: keeps its table up to date, counts look-ups, and answers the label holder.

In a vertical model, members have different columns about the same people. When the *label holder* scores rows, it needs
what a *partner's* `Part` of the model gives for these people. From its data file, the partner makes a *scoring table*
with an encrypted entry for each person, and the label holder may fetch all of it. To open one entry, it sends the
person's id as a blinded curve point, and the partner *evaluates* that point with its secret key. This is a *look-up*.
The partner does not learn who is looked up, but limits their number per day. `lookups.py` has the messages, and
`connection.py` the label holder's side.
"""

import hashlib
import json
import os
import sys
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import trio
from pydantic import TypeAdapter

from p2pfl.core.errors import Malformed, P2pflError, RemoteError, TransportError
from p2pfl.core.text import printable, quoted
from p2pfl.crypto.curves import POINT_BYTES
from p2pfl.crypto.draws import Array
from p2pfl.crypto.homomorphic.ring_lwe import N
from p2pfl.crypto.matching import Key
from p2pfl.crypto.suite import suite
from p2pfl.node.disk.store import replace_durably
from p2pfl.node.jobs.kind_inputs import OwnJob
from p2pfl.node.jobs.vertical.curve_workers import CurveWorkers, allowed_cores
from p2pfl.node.jobs.vertical.files import load_json
from p2pfl.node.jobs.vertical.lookups import Data, Fetch, Open, Preparing, Ready, Refused, receive, send, send_bytes
from p2pfl.node.jobs.vertical.monitor import Monitor
from p2pfl.node.jobs.vertical.partner_rows import read_partner_rows
from p2pfl.node.jobs.vertical.sessions import Sessions
from p2pfl.node.network.transport import DuplexStream
from p2pfl.vertical.models import Part
from p2pfl.vertical.scoring import SALT_BYTES, ScoringTable, keys_and_cells, scoring_table
from p2pfl.vertical.shared_scoring import partner_sums
from p2pfl.vertical.terms import VerticalCharter

TABLE = "scoring.bin"
"""The file with the scoring table. It begins with a *stamp*, a hash of what the table was made from. The fields of
`ScoringTable` follow: salt, secret, entry secrets, entry keys and cells. The next constants are offsets in it."""
_STAMP_END = 32
_SALT_END = _STAMP_END + SALT_BYTES
_KEY_END = _SALT_END + Key.SECRET_BYTES
LOOKUPS = "lookups.json"
"""The file with today's date, and the number of people who were looked up."""
MAX_STREAMS = 16
"""Streams that are served at once. Further ones wait."""
FEW_PEOPLE = 32
"""A request for at most this many people is computed in the event loop, because a thread would cost more."""
PROGRESS_SECONDS = 2
"""Between two messages while the table is made. They keep the label holder from taking this member for absent."""


def _today() -> str:
    return datetime.now(UTC).date().isoformat()


def _bytes_of(values: Array) -> memoryview:
    return values.ravel().view(np.uint8).data


def lookups_today(folder: Path) -> int:
    """Return how many people the label holder has scored today, by UTC."""
    counts = load_json(folder / LOOKUPS, TypeAdapter(dict[str, int])) if (folder / LOOKUPS).exists() else {}
    return counts.get(_today(), 0)


async def _answer_points(stream: DuplexStream, key: Key, points: bytes, most: int) -> int:
    """Send blinded points back, evaluated, and return their number.

    Raises:
        Malformed: they are more than `most`, or no points.
    """
    count = len(points) // POINT_BYTES
    if count > most:
        raise Malformed("it looks up more people than it has announced")
    evaluated = key.evaluate(points) if count <= FEW_PEOPLE else await trio.to_thread.run_sync(key.evaluate, points)
    await send(stream, Data(evaluated))
    return count


class Answerer:
    """Serves the streams of one job. `path` is this partner's data file."""

    def __init__(self, job: OwnJob[VerticalCharter], part: Part, path: Path) -> None:
        self._job = job
        self._part = part
        self._path = path
        self._terms = job.charter.vertical
        self._suite = suite(job.charter.security.suite)
        self._sessions = Sessions(self._suite, part.run)
        self._percent = 0  # Of the table that is being made.
        self._misfit_stamp = b""  # Of the last data that did not fit. It is not read again for each request.
        self._holder = next(each.peer_id for each in job.charter.members if each.name == self._terms.holder)
        self._disk = trio.CapacityLimiter(1)  # Two streams at once must not both spend the same look-ups.
        self._streams = trio.CapacityLimiter(MAX_STREAMS)

    async def __call__(self, stream: DuplexStream) -> None:
        """Serve a stream to its end."""
        if stream.peer == self._holder:  # Another partner must not read this one's scores.
            with suppress(TransportError, RemoteError, trio.TooSlowError):
                async with self._streams:
                    await self._serve_requests(stream)

    async def _serve_requests(self, stream: DuplexStream) -> None:
        """Serve one request after another, until the stream ends or is silent."""
        request = await receive(stream, Open)
        while True:
            await self._serve(stream, request)
            request = await receive(stream, Open)
            # The standing peer keeps new streams away after `p2pfl refuse`, but leaves open ones alone.
            if self._job.has_refused(self._job.member):
                return

    async def _serve(self, stream: DuplexStream, request: Open) -> None:
        if request.run.hex() != self._part.run:
            await send(stream, Refused("its part of the model is from another run; train again"))
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._report_progress, stream)
            table = await trio.to_thread.run_sync(self._grant, request.people, limiter=self._disk)
            nursery.cancel_scope.cancel()
        if isinstance(table, Refused):
            await send(stream, table)
            return
        await send(stream, Ready(table.salt, len(table.cells)))
        await self._answer(stream, table, request.people)
        # Trees with secret-shared leaves need a two-party computation as well. It gives one score for each look-up.
        if self._part.turn is not None:
            circuit = partner_sums(self._part.turn, table.entry_secrets, request.people)
            await self._sessions.follow(stream, circuit, in_threads=request.people > FEW_PEOPLE)

    async def _report_progress(self, stream: DuplexStream) -> None:
        with suppress(TransportError, trio.TooSlowError):
            while True:
                await trio.sleep(PROGRESS_SECONDS)
                with trio.CancelScope(shield=True):  # Half a frame would spoil the stream.
                    await send(stream, Preparing(self._percent))

    async def _answer(self, stream: DuplexStream, table: ScoringTable, granted: int) -> None:
        """Send the table if it is asked for, and evaluate as many points as were granted.

        The table looks random without its key, so sending it shows nothing. Each evaluated point opens one person.
        """
        key = Key(self._suite, table.salt, table.secret)
        message = await receive(stream, Fetch, Data)
        # Only the first message may be a `Fetch`. Otherwise one look-up would allow any number of downloads.
        if isinstance(message, Fetch):
            await send_bytes(stream, _bytes_of(table.entry_keys))
            await send_bytes(stream, _bytes_of(table.cells))
            message = await receive(stream, Data)
        left = granted - await _answer_points(stream, key, message.data, granted)
        while left:
            message = await receive(stream, Data)
            left -= await _answer_points(stream, key, message.data, left)

    def _grant(self, people: int) -> ScoringTable | Refused:
        """Count look-ups on the disk before any is answered, and return the table.

        Without the daily limit, the label holder could try all possible ids, and read every person's score.
        """
        try:
            used = lookups_today(self._job.folder)
            if used + people > self._terms.lookups:
                return Refused(f"{used:,} of the {self._terms.lookups:,} look-ups of a day (UTC) are used")
            table = self._current_table()
            if table is None:  # Not which column: the label holder does not know a partner's columns.
                return Refused("its table no longer fits the model; the output of its peer says why")
            replace_durably(self._job.folder / LOOKUPS, [json.dumps({_today(): used + people}).encode()])
        except (P2pflError, OSError) as error:  # The message may quote this partner's cells, so it stays here.
            self._log(f"cannot score: {error}")
            return Refused("it cannot use its table; the output of its peer says why")
        return table

    def _log(self, line: str) -> None:
        sys.stderr.write(f"job {self._job.id[:8]}: {printable(line)}\n")

    def _current_table(self) -> ScoringTable | None:
        """Return the scoring table, made anew if this member's data has changed; None if that misfits the model."""
        file = self._job.folder / TABLE
        stamp = self._stamp()
        if not file.exists() or np.fromfile(file, np.uint8, _STAMP_END).tobytes() != stamp:
            table = None if stamp == self._misfit_stamp else self._new_table()
            if table is None:
                self._misfit_stamp = stamp
                return None
            arrays = (table.entry_secrets, table.entry_keys, table.cells)
            replace_durably(file, [stamp, table.salt, table.secret, *map(_bytes_of, arrays)])
        return self._read_table(file)

    def _read_table(self, file: Path) -> ScoringTable:
        """Map the stored scoring table into memory; `TABLE` describes its layout."""
        data = np.memmap(file, np.uint8, "r")
        entries = self._part.entries
        secrets_end = _KEY_END + entries * N  # Each entry secret is a polynomial with N coefficients of one byte.
        keys, cells = keys_and_cells(data[secrets_end:], self._part.words, entries)
        return ScoringTable(
            salt=data[_STAMP_END:_SALT_END].tobytes(),
            secret=data[_SALT_END:_KEY_END].tobytes(),
            entry_secrets=data[_KEY_END:secrets_end].view(np.int8).reshape(entries, N),
            entry_keys=keys,
            cells=cells,
        )

    def _stamp(self) -> bytes:
        """Return a hash that changes with the model, the member's data file, or how that is read.

        It also changes when the operator accepts shifted data with `p2pfl monitor`, since a misfit may then fit.
        """
        status = self._path.stat()
        source = [self._part.run, str(self._path), status.st_size, status.st_mtime_ns, repr(self._job.dataset.data)]
        # A query's rows change without its file, so they are read again each day.
        day = _today() if self._path.suffix == ".sql" else False
        return hashlib.sha256(json.dumps([source, day, Monitor(self._job.folder).accepted()]).encode()).digest()

    def _new_table(self) -> ScoringTable | None:
        """Return a table of the member's rows as they are now; None if they no longer fit the model."""

        def progress(_: str, done: int, total: int) -> None:
            self._percent = 100 * done // total

        self._percent = 0
        rows = read_partner_rows(self._job, self._part, self._path)
        for warning in rows.warnings:
            self._log(warning)
        if rows.people is None or rows.misfit:
            command = f"p2pfl monitor {quoted(self._job.home.path)} --job {self._job.id[:8]}"
            self._log(
                f"{self._path} no longer fits the model, so {self._terms.holder} gets no scores: {rows.misfit}; "
                f"correct it, or see `{command}`"
            )
            return None
        with CurveWorkers(allowed_cores(self._job.home.config.cores)) as workers:
            return scoring_table(self._suite, self._part, rows.people, os.urandom, progress, workers)
