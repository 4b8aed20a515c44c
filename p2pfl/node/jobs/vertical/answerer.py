"""A partner's side of joint scoring: keeps its table up to date, counts look-ups, and answers the label holder."""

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
from p2pfl.core.text import printable
from p2pfl.crypto.matching import POINT_BYTES, Key
from p2pfl.crypto.suite import suite
from p2pfl.node.disk.store import replace_durably
from p2pfl.node.jobs.kind import OwnJob
from p2pfl.node.jobs.vertical.files import loaded
from p2pfl.node.jobs.vertical.lookups import PIECE, Data, Fetch, Open, Preparing, Ready, Refused, receive, send
from p2pfl.node.network.transport import DuplexStream
from p2pfl.tables.read_options import options_of
from p2pfl.tables.table import read_table
from p2pfl.vertical.models import Part
from p2pfl.vertical.people import by_person
from p2pfl.vertical.scoring import ScoringTable, scoring_table
from p2pfl.vertical.terms import VerticalCharter

TABLE, LOOKUPS = "scoring.bin", "lookups.json"
"""The first holds a hash of what the table was made from, its salt, its key, and its cells. They change together."""
_HEADER = 64 + Key.SECRET_BYTES
MAX_STREAMS = 16


def _today() -> str:
    return datetime.now(UTC).date().isoformat()


def lookups_today(folder: Path) -> int:
    """Return how many people the label holder has scored today, by UTC."""
    counts = loaded(folder / LOOKUPS, TypeAdapter(dict[str, int])) if (folder / LOOKUPS).exists() else {}
    return counts.get(_today(), 0)


class Answerer:
    """Serves the streams of one job. `path` is this partner's table."""

    def __init__(self, job: OwnJob[VerticalCharter], part: Part, path: Path) -> None:
        self._job, self._part, self._path, self._terms = job, part, path, job.charter.vertical
        self._suite, self._percent = suite(job.charter.security.suite), 0
        self._holder = next(each.peer_id for each in job.charter.members if each.name == self._terms.holder)
        self._disk, self._streams = trio.CapacityLimiter(1), trio.CapacityLimiter(MAX_STREAMS)

    async def __call__(self, stream: DuplexStream) -> None:
        """Serve a stream to its end."""
        if stream.peer == self._holder:  # Another partner must not read this one's scores.
            with suppress(TransportError, RemoteError, trio.TooSlowError):
                async with self._streams:
                    await self._serve(stream)

    async def _serve(self, stream: DuplexStream) -> None:
        request = await receive(stream, Open)
        if request.run.hex() != self._part.run:
            return await send(stream, Refused("its part of the model is from another run; train again"))

        async def report() -> None:
            with suppress(TransportError, trio.TooSlowError):
                while True:
                    await trio.sleep(2)
                    with trio.CancelScope(shield=True):  # Half a frame would spoil the stream.
                        await send(stream, Preparing(self._percent))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(report)
            table = await trio.to_thread.run_sync(self._granted, request.people, limiter=self._disk)
            nursery.cancel_scope.cancel()
        if isinstance(table, Refused):
            return await send(stream, table)
        await send(stream, Ready(table.salt, len(table.cells)))
        key, left, cells = (
            Key(self._suite, table.salt, table.secret),
            request.people,
            table.cells.ravel().view(np.uint8),
        )
        while left:
            message: Fetch | Data = await receive(stream, Fetch, Data)
            if isinstance(message, Fetch):
                for at in range(0, len(cells), PIECE):
                    await send(stream, Data(cells[at : at + PIECE].tobytes()))
                continue
            left -= len(message.data) // POINT_BYTES
            if left < 0:
                raise Malformed("it looks up more people than it has announced")
            await send(stream, Data(await trio.to_thread.run_sync(key.evaluate, message.data)))
        return None

    def _granted(self, people: int) -> ScoringTable | Refused:
        """Count look-ups on the disk before any is answered, and return the table."""
        try:
            used = lookups_today(self._job.folder)
            if used + people > self._terms.lookups:
                return Refused(f"{used:,} of the {self._terms.lookups:,} look-ups of a day (UTC) are used")
            table = self._table()
            replace_durably(self._job.folder / LOOKUPS, [json.dumps({_today(): used + people}).encode()])
        except (P2pflError, OSError) as error:  # The message may quote this partner's cells, so it stays here.
            self._log(f"cannot score: {error}")
            return Refused("it cannot use its table; the output of its peer says why")
        return table

    def _log(self, line: str) -> None:
        sys.stderr.write(f"job {self._job.id[:8]}: {printable(line)}\n")

    def _table(self) -> ScoringTable:
        file, status = self._job.folder / TABLE, self._path.stat()
        # A query's rows change without its file, so they are read again each day.
        source = [self._part.run, str(self._path), status.st_size, status.st_mtime_ns, repr(self._job.dataset.data)]
        stamp = hashlib.sha256(json.dumps([source, self._path.suffix == ".sql" and _today()]).encode()).digest()
        if not file.exists() or np.fromfile(file, np.uint8, 32).tobytes() != stamp:
            made = self._new_table()
            replace_durably(file, [stamp, made.salt, made.secret, made.cells.data.cast("B")])
        data = np.memmap(file, np.uint8, "r")
        cells = data[_HEADER:].view("<u8").reshape(-1, self._part.words)
        return ScoringTable(data[32:64].tobytes(), data[64:_HEADER].tobytes(), cells)

    def _new_table(self) -> ScoringTable:
        def progress(_: str, done: int, total: int) -> None:
            self._percent = 100 * done // total

        part, self._percent = self._part, 0
        rows = read_table(self._path, part.columns, options_of(self._job.dataset.data), texts=part.id, every_row=True)
        for problem in list(rows.problems.values())[:1]:
            self._log(f"{len(rows.problems):,} rows cannot be read, so their people count as unknown: {problem}")
        people = by_person(self._path, rows, part.columns, self._terms.keep, is_single=True)
        return scoring_table(self._suite, part, people, os.urandom, progress)
