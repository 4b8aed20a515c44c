"""Transfers a proposal's files to invited members, and a job's shared result to participants that missed its end.

A stream carries one request, the file's size as the answer, and then the file's bytes.
"""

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
from p2pfl.node.libp2p.lanes import MuxedDuplexStream
from p2pfl.node.network.file_transfer import PIECE_BYTES, receive_file, send_file
from p2pfl.node.network.requests import Hash, decode, encode, read_answer, write_frame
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
class JobFileSize:
    """The answer to a request: the number of bytes that follow, or `UNAVAILABLE`."""

    kind: ClassVar[int] = 1
    size: Annotated[int, Field(ge=UNAVAILABLE)]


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


async def serve_file(ledger_file: LedgerFile, stream: DuplexStream) -> None:
    """Answer one request."""
    timeout = trio.move_on_after(PIECE_SECONDS)

    async def restart_timeout() -> None:
        timeout.deadline = trio.current_time() + PIECE_SECONDS

    with timeout:
        request = decode(await read_answer(stream, _MAX_FRAME, _LENGTH_BYTES), stream.peer, JobFileRequest)
        path = path_for(ledger_file, stream.peer, request.job.hex(), request.name)
        size = path.stat().st_size if path is not None and path.is_file() else UNAVAILABLE
        await write_frame(stream, encode(JobFileSize(size)), _LENGTH_BYTES)
        if path is not None and size > 0:
            with path.open("rb") as opened:
                await send_file(stream, opened, size, restart_timeout)
        # A reset would discard what is on its way, so read, which waits until the other member has ended the stream.
        # The whole file may still be in buffers, so allow the time for all its pieces once more.
        timeout.deadline += size / PIECE_BYTES * PIECE_SECONDS
        await stream.read_into(memoryview(bytearray(1)))


async def fetch_file(stream: MuxedDuplexStream, job: str, name: str, path: Path, max_bytes: int) -> str:
    """Write a member's file to `path` durably, and return its SHA-256. The caller checks and renames it.

    Raises:
        InvalidConfig: the disk has no room.
        RemoteError: the member's answer is wrong.
        TransportError: the member does not have the file, or the stream broke.
    """
    size = await _ask_size(stream, job, name)
    if size == UNAVAILABLE:
        raise StreamReset(f"{stream.peer} does not have the file")
    if size > max_bytes:
        raise Malformed(f"offered {size} bytes for a file of at most {max_bytes}", stream.peer)
    if size > PIECE_BYTES:
        stream.widen()  # Enlarge the receive window, so that a link with high latency is not slow.
    try:
        return await receive_file(stream, path, size, PIECE_SECONDS)
    except OSError as error:
        raise store_failed(path, error) from error


async def _ask_size(stream: DuplexStream, job: str, name: str) -> int:
    with trio.move_on_after(PIECE_SECONDS):
        await write_frame(stream, encode(JobFileRequest(bytes.fromhex(job), name)), _LENGTH_BYTES)
        return decode(await read_answer(stream, _MAX_FRAME, _LENGTH_BYTES), stream.peer, JobFileSize).size
    raise StreamReset(f"{stream.peer}: sent nothing for {PIECE_SECONDS:g} s")
