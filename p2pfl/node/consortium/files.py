"""Transfers a proposal's files to invited members, and a job's shared result to participants that missed its end.

A stream carries one request, the file's size as the answer, and then the file's bytes from the requested offset on.
"""

from collections import defaultdict
from collections.abc import Container, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar

import trio
from pydantic import Field

from p2pfl.core.errors import InvalidConfig, Malformed, StreamReset
from p2pfl.core.ids import PeerId
from p2pfl.core.ledger import End
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.gossip.consortium.results import is_common_result
from p2pfl.gossip.consortium.status import job_status
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import own_job
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.store import store_failed
from p2pfl.node.jobs.kind import kind_named
from p2pfl.node.libp2p.host import Libp2pTransport
from p2pfl.node.network.file_transfer import PIECE_BYTES, receive_file, send_file
from p2pfl.node.network.requests import Hash, decode, encode, read_answer, write_frame
from p2pfl.node.network.transfers import Direction, Meter, Transfer, read_meters
from p2pfl.node.network.transport import DuplexStream

PROTOCOL = "/p2pfl/job-files/1"
RESULT = ""
"""Stands for a job's shared result in place of a file's name."""
UNAVAILABLE = -1
"""Stands for the size of a file that is not here, or not for the member that asks."""
AT_ONCE = 4
"""The most files that are fetched from one member at the same time, and sent to one."""
PIECE_SECONDS = 60.0
"""The time limit for each `PIECE_BYTES` of a file. It allows links as slow as 35 kbit/s."""

_MAX_FRAME = 1024
_LENGTH_BYTES = 2


@dataclass(frozen=True)
class JobFileRequest:
    """Asks for a file of a proposal by its name, or for `RESULT`."""

    kind: ClassVar[int] = 1
    job: Hash
    name: Annotated[str, Field(max_length=200)]


@dataclass(frozen=True)
class JobFileRestRequest(JobFileRequest):
    """Asks for a file from the byte `offset` on."""

    kind: ClassVar[int] = 2
    offset: Annotated[int, Field(ge=0)]


@dataclass(frozen=True)
class JobFileSize:
    """The answer to a request: the size of the whole file, or `UNAVAILABLE`."""

    kind: ClassVar[int] = 1
    size: Annotated[int, Field(ge=UNAVAILABLE)]


class FileMeters:
    """The progress of each job's files. A meter outlasts a broken stream, so that short attempts add up."""

    def __init__(self) -> None:
        self._meters: dict[tuple[str, PeerId | None], Meter] = {}
        """By job and receiver, which is None for this member. A member fetches a job's files one after the other."""

    def begin(self, request: JobFileRequest, peer: PeerId, direction: Direction, offset: int, size: int) -> Meter:
        """Return the meter for an attempt that begins at the byte `offset`."""
        key = (request.job.hex(), peer if direction == "sending" else None)
        meter = self._meters.get(key)
        if meter is None or (meter.peer, meter.size) != (peer, size):
            what = "the result" if request.name == RESULT else "the job's files"
            meter = self._meters[key] = Meter(peer, direction, what, size, trio.current_time())
        meter.done = offset
        return meter

    def read(self, names: Mapping[str, str], active_jobs: Container[str]) -> dict[str, tuple[Transfer, ...]]:
        """Return the transfers by job, and forget those that are over. `names` are by peer id."""
        by_job = defaultdict[str, list[Meter]](list)
        now = trio.current_time()
        for (job, receiver), meter in list(self._meters.items()):
            # A receiver that has stopped asking may have got the file from another member.
            is_given_up = job not in active_jobs if receiver is None else meter.rate(now) == 0
            if is_given_up or meter.done >= meter.size:
                del self._meters[job, receiver]
            else:
                by_job[job].append(meter)
        return {job: read_meters(meters, names, now) for job, meters in by_job.items()}


def path_for(ledger_file: LedgerFile, peer: PeerId, job_id: str, name: str) -> Path | None:
    """Return the file that a member asks for; None if it may not have it.

    The proposal's files are for all who are invited. The result is for those who took part, once it is done here.
    On a graph, one that most members do not report is for neighbors only.
    """
    asker = next((member.name for member in ledger_file.charter.members if member.peer_id == peer), "")
    job = ledger_file.ledger.job(job_id)
    if job is None or job.proposal is None:
        return None
    member = ledger_file.ledger.versions[job.version].charter.member(asker)
    if member is None or member.peer_id != peer:  # it was no member under the job's version of the charter
        return None
    folder = JobFolder.of(ledger_file.home, job.id)
    proposal = proposal_of(job)
    if name != RESULT:
        may_have_it = asker in proposal.invited and name in proposal.files
        return folder.files / name if may_have_it else None

    participants = job_status(ledger_file.ledger, job, ledger_file.me).participants
    end = job.first(End, ledger_file.me)
    if participants is None or asker not in participants.members or end is None or end.outcome != "done":
        return None
    kind = kind_named(proposal.kind)
    if kind.shared_result is None:
        return None
    with suppress(InvalidConfig):  # The job's terms may have been removed.
        # Differencing: whoever collects all members' own averages can solve for single updates.
        if is_common_result(job, participants, end.result, asker) or asker in kind.neighbors(own_job(ledger_file, job)):
            return folder.path / kind.shared_result
    return None


async def serve_file(ledger_file: LedgerFile, meters: FileMeters, stream: DuplexStream) -> None:
    """Answer one request."""
    timeout = trio.move_on_after(PIECE_SECONDS)

    async def after_piece() -> None:
        meter.add(PIECE_BYTES)
        timeout.deadline = trio.current_time() + PIECE_SECONDS

    with timeout:
        body = await read_answer(stream, _MAX_FRAME, _LENGTH_BYTES)
        request = decode(body, stream.peer, JobFileRequest, JobFileRestRequest)
        offset = request.offset if isinstance(request, JobFileRestRequest) else 0
        path = path_for(ledger_file, stream.peer, request.job.hex(), request.name)
        size = path.stat().st_size if path is not None and path.is_file() else UNAVAILABLE
        await write_frame(stream, encode(JobFileSize(size)), _LENGTH_BYTES)
        if path is not None and size > offset:
            meter = meters.begin(request, stream.peer, "sending", offset, size)
            with path.open("rb") as opened:
                opened.seek(offset)
                await send_file(stream, opened, size - offset, after_piece)
        # A reset would discard what is on its way, so read, which waits until the other member has ended the stream.
        # The whole file may still be in buffers, so allow the time for all its pieces once more.
        timeout.deadline += size / PIECE_BYTES * PIECE_SECONDS
        await stream.read_into(memoryview(bytearray(1)))


async def fetch_file(
    transport: Libp2pTransport, peer: PeerId, request: JobFileRequest, part: Path, *, max_bytes: int, meters: FileMeters
) -> str:
    """Complete `part` with a member's file, durably, and return its SHA-256. The caller checks and renames it.

    Raises:
        InvalidConfig: the disk has no room.
        RemoteError: the member's answer is wrong.
        TransportError: the member does not have the file, or the stream broke.
    """
    offset = part.stat().st_size if part.exists() else 0
    if offset:
        request = JobFileRestRequest(request.job, request.name, offset)
    stream = await transport.open_stream(peer, PROTOCOL)
    try:
        size = await _ask_size(stream, request)
        if size == UNAVAILABLE:
            raise StreamReset(f"{peer} does not have the file")
        if not offset <= size <= max_bytes:
            raise Malformed(f"offered {size} bytes for a file of {offset} to {max_bytes}", peer)
        if size > PIECE_BYTES:
            stream.widen()  # Enlarge the receive window, so that a link with high latency is not slow.
        meter = meters.begin(request, peer, "receiving", offset, size)
        return await receive_file(stream, part, size - offset, PIECE_SECONDS, meter.add)
    except OSError as error:
        part.unlink(missing_ok=True)  # The ledger needs the room more.
        raise store_failed(part, error) from error
    finally:
        await stream.reset()


async def _ask_size(stream: DuplexStream, request: JobFileRequest) -> int:
    with trio.move_on_after(PIECE_SECONDS):
        await write_frame(stream, encode(request), _LENGTH_BYTES)
        return decode(await read_answer(stream, _MAX_FRAME, _LENGTH_BYTES), stream.peer, JobFileSize).size
    raise StreamReset(f"{stream.peer}: sent nothing for {PIECE_SECONDS:g} s")
