"""A partner's side of joint scoring: answers the label holder's requests, within a daily limit.

In a vertical model, members have different columns about the same people. When the *label holder* scores rows, it needs
what a *partner's* `Part` of the model gives for these people. From its data file, the partner makes a *scoring table*
with an encrypted entry for each person, and the label holder may fetch all of it. To open one entry, it sends the
person's id as a blinded curve point, and the partner *evaluates* that point with its secret key. This is a *look-up*.
The partner does not learn who is looked up, but limits their number per day. The label holder's side is in
`connection.py`. A request has these messages (`lookups.py`):

    label holder    `Open`, with the number of people
    partner         `Preparing` now and then while it makes its table; then `Ready` or `Refused`
    label holder    `Fetch`, only if it lacks this table, which the partner then sends
    both, in turn   `Data` with blinded points, and `Data` with these evaluated, until all people are looked up
"""

import json
import sys
from contextlib import suppress
from pathlib import Path

import trio
from pydantic import TypeAdapter

from p2pfl.core.errors import Malformed, P2pflError, RemoteError, TransportError
from p2pfl.core.text import printable
from p2pfl.crypto.curves import POINT_BYTES
from p2pfl.crypto.suite import suite
from p2pfl.node.disk.store import has_record, replace_durably
from p2pfl.node.jobs.kind import OwnJob
from p2pfl.node.network.transport import DuplexStream
from p2pfl.vertical.crypto.matching import Key
from p2pfl.vertical.inference.scoring import ScoringTable
from p2pfl.vertical.inference.shared_scoring import partner_sums
from p2pfl.vertical.job.files import load_json
from p2pfl.vertical.job.lookups import Data, Fetch, Open, Preparing, Ready, Refused, receive, send, send_bytes
from p2pfl.vertical.job.sessions import Sessions
from p2pfl.vertical.job.stored_table import StoredTable, bytes_of, today
from p2pfl.vertical.models import Part
from p2pfl.vertical.terms import VerticalCharter

LOOKUPS = "lookups.json"
"""The file with today's date, and the number of people who were looked up."""
MAX_STREAMS = 16
"""Streams that are served at once. Further ones wait."""
FEW_PEOPLE = 32
"""A request for at most this many people is computed in the event loop, because a thread would cost more."""
PROGRESS_SECONDS = 2
"""Between two messages while the table is made. They keep the label holder from taking this member for absent."""


def lookups_today(folder: Path) -> int:
    """Return how many people the label holder has scored today, by UTC."""
    counts = load_json(folder / LOOKUPS, TypeAdapter(dict[str, int])) if has_record(folder / LOOKUPS) else {}
    return counts.get(today(), 0)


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
        self._table = StoredTable(job, part, path, self._log)
        self._terms = job.charter.vertical
        self._suite = suite(job.charter.security.suite)
        self._sessions = Sessions(self._suite, part.run)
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
            # After `p2pfl refuse`, this member accepts no new streams for the job. An open one must end here.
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
        # If the model is trees whose leaves are secret-shared, `turn` is this partner's share of them. Then a look-up
        # gives only encrypted values, which the two members turn into a score by a two-party computation.
        if self._part.turn is not None:
            circuit = partner_sums(self._part.turn, table.entry_secrets, request.people)
            await self._sessions.follow(stream, circuit, in_threads=request.people > FEW_PEOPLE)

    async def _report_progress(self, stream: DuplexStream) -> None:
        with suppress(TransportError, trio.TooSlowError):
            while True:
                await trio.sleep(PROGRESS_SECONDS)
                with trio.CancelScope(shield=True):  # Half a frame would spoil the stream.
                    await send(stream, Preparing(self._table.percent_made))

    async def _answer(self, stream: DuplexStream, table: ScoringTable, granted: int) -> None:
        """Send the table if it is asked for, and evaluate as many points as were granted.

        The table looks random without its key, so sending it shows nothing. Each evaluated point opens one person.
        """
        key = Key(self._suite, table.salt, table.secret)
        message = await receive(stream, Fetch, Data)
        # Only the first message may be a `Fetch`. Otherwise one look-up would allow any number of downloads.
        if isinstance(message, Fetch):
            await send_bytes(stream, bytes_of(table.entry_keys))
            await send_bytes(stream, bytes_of(table.cells))
            message = await receive(stream, Data)
        answered = await _answer_points(stream, key, message.data, most=granted)
        while answered < granted:
            message = await receive(stream, Data)
            answered += await _answer_points(stream, key, message.data, most=granted - answered)

    def _grant(self, people: int) -> ScoringTable | Refused:
        """Count look-ups on the disk before any is answered, and return the table.

        Without the daily limit, the label holder could try all possible ids, and read every person's score.
        """
        try:
            used = lookups_today(self._job.folder)
            left = self._terms.lookups - used
            if people > left:
                advice = f"score at most {left:,} of these rows today" if left > 0 else "wait for the next day"
                return Refused(f"{used:,} of the {self._terms.lookups:,} look-ups of a day (UTC) are used; {advice}")
            table = self._table.current()
            if table is None:  # Not which column: the label holder does not know a partner's columns.
                return Refused("its table no longer fits the model; the output of its peer says why")
            replace_durably(self._job.folder / LOOKUPS, [json.dumps({today(): used + people}).encode()])
        except (P2pflError, OSError) as error:  # The message may quote this partner's cells, so it stays here.
            self._log(f"cannot score: {error}")
            return Refused("it cannot use its table; the output of its peer says why")
        return table

    def _log(self, line: str) -> None:
        sys.stderr.write(f"job {self._job.id[:8]}: {printable(line)}\n")
