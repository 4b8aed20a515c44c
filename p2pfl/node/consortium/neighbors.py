"""Links the standing peer to the others, to synchronize the ledger (`Exchange`) and to fetch the files of jobs.

Running jobs share the one connection to each member. So the ledger only adds streams under its own protocol name, and
leaves working connections open.
"""

import math
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import trio

from p2pfl.core.errors import InvalidConfig, OutOfTurn, RemoteError, StreamReset, TransportError, Unreachable
from p2pfl.core.ids import PeerId
from p2pfl.core.machine import TimerFired
from p2pfl.core.trace import Event, Refused
from p2pfl.core.upload_log import NewEntries, Record
from p2pfl.crypto.keyring import Signer
from p2pfl.gossip.consortium.exchange import NEWS, Exchange
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.gossip.transfers import MIN_RATE
from p2pfl.node.consortium import files
from p2pfl.node.consortium.contacts import Contacts
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.releases import Releases
from p2pfl.node.disk.store import make_folder, sync_folder
from p2pfl.node.driver import Driver, Hooks
from p2pfl.node.jobs.kind import OwnJob, kind_named
from p2pfl.node.libp2p.host import Libp2pTransport
from p2pfl.node.libp2p.host_factory import OPEN_DEADLINE
from p2pfl.node.libp2p.lanes import MuxedDuplexStream
from p2pfl.node.monitoring.reach import IndirectMembers
from p2pfl.node.network.discovery import address_signer
from p2pfl.node.network.file_transfer import Parts
from p2pfl.node.network.transport import DuplexStream, LaneHandler, LaneKind, RefusalHandler

PROTOCOL = "/p2pfl/ledger/1"

RESUME_SECONDS = 90.0
"""For this long after its last bytes, only the member that has sent part of a file is asked: it may dial again."""


class _NoTraining:
    """A `Driver` also runs trainings, and so requires a worker that trains. This is the placeholder for it."""

    def train(self, *_: object) -> NoReturn:
        raise OutOfTurn("the ledger's machine does not train")


class _LedgerLanes:
    """A `p2pfl.node.network.transport.Transport` that opens the ledger's lanes on the connections of another one.

    Args:
        transport: owns the connections. The caller must keep it running while this object is used.
    """

    def __init__(self, transport: Libp2pTransport) -> None:
        self._transport = transport
        self._lanes: dict[_LaneKey, MuxedDuplexStream] = {}
        self._declined: set[PeerId] = set()
        """The members that rejected our last attempt to open a lane, although they were connected."""
        self.identity = transport.identity
        self.connect = transport.connect
        self.is_connected = transport.is_connected
        self.await_path = transport.await_path
        self.reroute = transport.reroute

    @property
    def bytes_in(self) -> int:
        """Bytes received on all connections."""
        return self._transport.bytes_in

    @property
    def bytes_out(self) -> int:
        """Bytes sent on all connections."""
        return self._transport.bytes_out

    def without_ledger(self) -> set[PeerId]:
        """Return the members that are connected, but whose programs do not speak the ledger's protocol."""
        self._declined = set(filter(self.is_connected, self._declined))
        return self._declined

    @asynccontextmanager
    async def run(
        self, listen: Sequence[str], on_lane: LaneHandler, on_refused: RefusalHandler
    ) -> AsyncIterator[Sequence[str]]:
        """Accept lanes from now on. The other transport listens and refuses connections, so this one does neither."""
        del on_refused

        async def accept(kind: LaneKind, lane: MuxedDuplexStream) -> None:
            self._declined.discard(lane.peer)
            self._lanes[_LaneKey(lane.peer, kind, is_outgoing=False)] = lane
            await on_lane(kind, lane)

        for kind in LaneKind:
            self._transport.set_stream_handler(f"{PROTOCOL}/{kind}", partial(accept, kind))
        yield listen

    async def open(self, peer: PeerId, kind: LaneKind) -> MuxedDuplexStream:
        """Open a lane on an existing connection."""
        began = trio.current_time()
        try:
            lane = await self._transport.open_stream(peer, f"{PROTOCOL}/{kind}")
        except Unreachable:
            if trio.current_time() - began >= OPEN_DEADLINE:  # the connection is dead, though TCP has not noticed
                await self._transport.disconnect(peer)
            elif self.is_connected(peer):
                self._declined.add(peer)
            raise
        self._lanes[_LaneKey(peer, kind, is_outgoing=True)] = lane
        self._declined.discard(peer)
        return lane

    async def disconnect(self, peer: PeerId) -> None:
        """Reset the ledger's lanes with a member. The connection stays open, because it also carries jobs."""
        for key in [key for key in self._lanes if key.peer == peer]:
            if (lane := self._lanes.pop(key, None)) is not None:
                await lane.reset()


class _Links(NamedTuple):
    """What exists while the links under one version of the charter run."""

    transport: Libp2pTransport
    lanes: _LedgerLanes
    exchange: Exchange
    driver: Driver


class Neighbors:
    """The links to the other members' standing peers.

    `keep` runs once for each version of the charter. Between two such runs, no member is linked and nothing is sent.

    Args:
        file: the ledger.
        on_refused: called with who was refused, and why.

    Attributes:
        contacts: exchanges the members' contacts.
        releases: asks for their releases.
        search: finds those that are connected only through others.
        meters: the progress of the files that are sent and fetched.
    """

    def __init__(self, file: LedgerFile, on_refused: Callable[[str, str], None]) -> None:
        self._file = file
        self._on_refused = on_refused
        self._links: _Links | None = None
        # For each member, so that one that sends slowly holds up no other member's proposals.
        self._fetching = defaultdict[str, trio.CapacityLimiter](lambda: trio.CapacityLimiter(files.AT_ONCE))
        self._turn_ends: dict[Path, dict[str, float]] = {}
        """For each file that is being fetched, when each holder that has sent a part should have sent all of it."""
        self._compared_earlier: set[str] = set()
        """`compared` under earlier versions of the charter."""
        self.contacts = Contacts(file)
        self.releases = Releases()
        self.search = IndirectMembers()
        self.meters = files.FileMeters()

    async def keep(
        self, transport: Libp2pTransport, signer: Signer, task_status: Any = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Keep links to the members of the present version, and exchange entries, until cancelled."""
        file = self._file
        charter = file.charter
        addresses = {PeerId(each.peer_id): each.addresses for each in charter.members if each.name != file.me}
        lanes = _LedgerLanes(transport)
        exchange = Exchange(file.ledger, file.me, time.time)
        sign_addresses = address_signer(charter, signer.identity, file.home.config.announce)
        hooks = Hooks(emit=self._emit, adopt=lambda *_: None, persist=self._persist)  # There is no model to adopt.
        driver = Driver(
            machine=exchange,
            transport=lanes,
            addresses=addresses,
            charter=charter.hash(),
            worker=_NoTraining(),
            hooks=hooks,
            moved=sign_addresses,
            sequence=int(time.time()),  # numbers this peer's announcements of its addresses, also across restarts
        )
        transport.set_stream_handler(files.PROTOCOL, self._serve_file, at_once=files.AT_ONCE)

        def ready(_: Sequence[str]) -> None:
            self._links = _Links(transport, lanes, exchange, driver)
            task_status.started()

        try:
            await driver.run((), ready)
        finally:
            self._compared_earlier = self.compared
            self._links = None

    def _emit(self, event: Event) -> None:
        if isinstance(event, Refused):
            self._on_refused(event.who, event.reason)

    def _persist(self, record: Record) -> None:
        if isinstance(record, NewEntries):
            self._file.keep(record.lines)

    async def _serve_file(self, stream: DuplexStream) -> None:
        await files.serve_file(self._file, self.meters, stream)

    def spread(self) -> None:
        """Pass on what has been added to the ledger."""
        if self._links is not None:
            self._links.driver.feed(TimerFired(NEWS))  # This timer makes the exchange look for new entries.

    def hint(self, peer: PeerId, address: str) -> None:
        """Take a member's address from the local network, or from a draft."""
        if self._links is not None:
            self._links.driver.hint(peer, address)

    @property
    def linked(self) -> set[str]:
        """The members whose standing peers are up."""
        return set() if self._links is None else self._links.exchange.linked

    @property
    def indirect(self) -> set[str]:
        """The members that are connected only through others."""
        return self.search.names - self.linked

    @property
    def fetched(self) -> set[str]:
        """The members whose entries have all been fetched, up to the present version of the charter."""
        return set() if self._links is None else self._links.exchange.fetched

    @property
    def compared(self) -> set[str]:
        """The members whose entries have been fetched since the start, or awaited long enough."""
        return self._compared_earlier | (set() if self._links is None else self._links.exchange.compared)

    @property
    def without_jobs(self) -> set[str]:
        """The members that are connected, but whose program keeps no ledger, and so cannot take part in jobs."""
        peers = set() if self._links is None else self._links.lanes.without_ledger()
        return {each.name for each in self._file.charter.members if each.peer_id in peers}

    @property
    def turned_away_by(self) -> set[str]:
        """The members that answer, and refuse this peer: their charter does not list it, or is another version."""
        peers = set() if self._links is None else self._links.transport.turned_away()
        return {each.name for each in self._file.charter.members if each.peer_id in peers} - self.linked

    @property
    def unlisted_by(self) -> set[str]:
        """Those of `turned_away_by` that say that this peer is no member."""
        peers = set() if self._links is None else self._links.transport.unlisted_by()
        return {each.name for each in self._file.charter.members if each.peer_id in peers} - self.linked

    def holders(self, entry: str) -> set[str]:
        """Return the members that are known to have an entry."""
        return set() if self._links is None else self._links.exchange.holders(entry)

    async def fetch_files(self, job: JobEntries) -> None:
        """Try to fetch a proposal's files, from its proposer or from another invited member.

        Raises:
            P2pflError: the files cannot be written.
        """
        folder = JobFolder.of(self._file.home, job.id)
        proposal = proposal_of(job)
        holders = sorted(proposal.invited, key=lambda member: member != job.proposer)  # the proposer first
        folder.create()
        for name in folder.missing(proposal):
            wanted = proposal.files[name]
            is_right = partial(_has_hash, wanted.sha256)
            if not await self._fetch(job.id, name, holders, folder.files / name, wanted.size, is_right):
                return

    async def fetch_result(self, job: OwnJob[Any], digest: str, holders: tuple[str, ...]) -> bool:
        """Try to fetch a job's shared result; return whether it is here now."""
        kind = kind_named(job.kind)

        def is_right(path: Path, _: str) -> bool:
            with suppress(InvalidConfig):
                return kind.digest_of(path) == digest
            return False

        path = job.folder / str(kind.shared_result)
        make_folder(path.parent)
        return await self._fetch(job.id, files.RESULT, holders, path, kind.max_result_bytes(job), is_right)

    async def _fetch(
        self,
        job: str,
        name: str,
        holders: Iterable[str],
        path: Path,
        max_bytes: int,
        is_right: Callable[[Path, str], bool],
    ) -> bool:
        """Ask one holder after the other for a file, until `is_right` accepts a copy; return whether it did.

        `is_right` gets the copy's path and its SHA-256.
        """
        parts = Parts(path)
        request = files.JobFileRequest(bytes.fromhex(job), name)
        # Trickling: a holder has precedence only for the time that the file takes on the slowest supported link.
        turn_ends = self._turn_ends.setdefault(path, {})

        def is_overdue(holder: str) -> bool:
            return time.monotonic() >= turn_ends.get(holder, math.inf)

        def rank(holder: str) -> tuple[bool, bool, int]:
            return is_overdue(holder), not _has_grown_lately(parts.of(holder)), -parts.size(holder)

        for holder in sorted(holders, key=rank):
            part = parts.of(holder)
            began = time.monotonic()
            try:
                sha256 = await self._fetch_from(holder, request, part, max_bytes)
                if await trio.to_thread.run_sync(is_right, part, sha256):
                    parts.accept(holder)
                    sync_folder(path.parent)
                    del self._turn_ends[path]
                    return True
            except TransportError:
                parts.prune()
                if _has_grown_lately(part):
                    turn_ends.setdefault(holder, began + _turn_seconds(max_bytes))
                    if not is_overdue(holder):
                        return False
                continue
            except RemoteError:
                pass  # A wrong answer discredits the part, as a wrong hash does.
            part.unlink(missing_ok=True)
        return False

    async def _fetch_from(self, holder: str, request: files.JobFileRequest, part: Path, max_bytes: int) -> str:
        """Call `files.fetch_file` when it is this file's turn."""
        async with self._fetching[holder]:
            member = self._file.charter.member(holder)
            if self._links is None or member is None or holder not in self.linked:
                raise Unreachable(f"{holder} is not connected")
            transport = self._links.transport
            peer = PeerId(member.peer_id)
            with trio.move_on_after(_turn_seconds(max_bytes)):
                return await files.fetch_file(transport, peer, request, part, max_bytes=max_bytes, meters=self.meters)
            await transport.reroute(peer)
            raise StreamReset(f"{holder} sends too slowly")


def _turn_seconds(size: int) -> float:
    return files.PIECE_SECONDS + size / MIN_RATE


def _has_grown_lately(part: Path) -> bool:
    return part.exists() and abs(time.time() - part.stat().st_mtime) < RESUME_SECONDS


def _has_hash(wanted: str, _: Path, sha256: str) -> bool:
    return sha256 == wanted


class _LaneKey(NamedTuple):
    peer: PeerId
    kind: LaneKind
    is_outgoing: bool
