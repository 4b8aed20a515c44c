"""The standing peer, `p2pfl serve`. It never imports torch, and changes to a new charter version without a restart.

The scheduler and the stream router last as long as the process. Connections, the ledger's exchange and `PeerServices`
begin anew with each version.
"""

import logging
import signal
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.errors import InvalidConfig, P2pflError, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.core.terms import LOW_PROTECTION
from p2pfl.core.text import printable, quoted
from p2pfl.crypto.keyring import Signer
from p2pfl.node.consortium.budgets import charge_own_training
from p2pfl.node.consortium.charter_history import CharterHistory
from p2pfl.node.consortium.good_settings import is_wrong
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.metrics import StandingMetrics
from p2pfl.node.consortium.neighbors import Neighbors
from p2pfl.node.consortium.peer_state import SERVE_LOCK
from p2pfl.node.consortium.process import FINAL, Work, run_process
from p2pfl.node.consortium.scheduler import JobScheduler
from p2pfl.node.consortium.stream_router import StreamRouter
from p2pfl.node.disk.charter_file import load_any_charter
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.port_lock import RUNNING
from p2pfl.node.disk.run_owner import has_finished
from p2pfl.node.disk.store import exclusive
from p2pfl.node.disk.training_starts import Starts
from p2pfl.node.disk.versions import with_charter_inside
from p2pfl.node.libp2p.circuits import Needs
from p2pfl.node.libp2p.forwarding import ForwardingTerms
from p2pfl.node.libp2p.host import Libp2pTransport
from p2pfl.node.monitoring.advice import protection_step
from p2pfl.node.monitoring.health import Endpoint, listen
from p2pfl.node.monitoring.logs import logger, logging_to
from p2pfl.node.network.refusals import Refusals
from p2pfl.node.network.site import Site
from p2pfl.node.network.transport import IncomingLane, LaneKind
from p2pfl.node.peer_services import PeerServices
from p2pfl.node.startup import Tell, as_peer, take_up_version
from p2pfl.node.upkeep.maintenance import Maintenance

LONGEST_PAUSE = 60.0
"""The longest time before the charter's own training is started again after it has failed, in seconds."""
FLUSH_SECONDS = 0.3
"""Seconds for the last entries to leave before the connections are closed. The others can fetch them later, too."""
_NO_JOB = ""
"""In place of a job's id, for the process of the charter's own training."""

Beside = Callable[[Home, Signer], Awaitable[None]]


def serve(config: Path, tell: Tell, beside: Sequence[Beside] = ()) -> None:
    """Run a member's standing peer until a signal arrives, or the member has left the consortium.

    Args:
        config: the member's folder, or its `peer.toml`.
        tell: prints a line.
        beside: further tasks, which get the member and its keys, and run until they are cancelled.

    Raises:
        P2pflError: the peer cannot start, or its disk fails.
    """
    tell = partial(_with_time, tell)
    with as_peer(config, tell) as home, logging_to(home.config.logging, home.path):
        current_home = take_up_version(config, tell, ())  # This changes to a next version, if one is in force.
        try:
            current_home = with_charter_inside(current_home)
        except (P2pflError, OSError) as error:
            tell(f"WARNING: the charter stays outside the member's folder, so add it to your backups: {error}")
        # This process sends the ledger's entries to others, and runs too long to hold all of them in memory.
        file = LedgerFile(current_home, is_sent=True, saves_memory=True)
        file.create()
        peer = _StandingPeer(file, tell)
        with exclusive(file.folder, RUNNING, SERVE_LOCK):
            try:
                trio.run(peer.run, beside)
            except BaseExceptionGroup as group:
                raise _first_error(group) from None


def _with_time(tell: Tell, line: str) -> None:
    """Print a line after the local time: a standing peer's lines are read days later."""
    tell(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {line}")


def _first_error(error: BaseException) -> BaseException:
    return _first_error(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


class _NextVersion(NamedTuple):
    """Says that a next version of the charter is in force. `absent` names the members that were away at that time."""

    absent: frozenset[str]


class _Interruptions:
    """Ends what the peer is doing. At any time it either serves a version, or changes to the next one.

    Attributes:
        is_stopping: whether a signal has told the peer to stop.
        version_ends: ends the serving of the present version. A signal sets it, and so does a next version.
        change: the scope in which the peer changes to the next version. A signal cancels it.
    """

    def __init__(self) -> None:
        self.is_stopping = False
        self.version_ends = trio.Event()
        self.change = trio.CancelScope()

    def begin_version(self) -> trio.Event:
        """Return a new `version_ends`, which is set already if a signal has arrived."""
        self.version_ends = trio.Event()
        if self.is_stopping:
            self.version_ends.set()
        return self.version_ends

    def stop(self) -> None:
        """End both the serving and a change."""
        self.is_stopping = True
        self.version_ends.set()
        self.change.cancel()


class _StandingPeer:
    """The running peer: serves one version of the charter after the other, until it is stopped."""

    def __init__(self, file: LedgerFile, tell: Tell) -> None:
        self._ledger = file
        self._print = tell
        self._signer = file.signer()
        self._router = StreamRouter()
        self._neighbors = Neighbors(file, self._on_refused)
        self._scheduler = JobScheduler(file, self._signer, self._neighbors, self._router, self._tell)
        self._metrics = StandingMetrics(file, self._neighbors)
        self._refusals = Refusals()
        self._interruptions = _Interruptions()

    async def run(self, beside: Sequence[Beside]) -> None:
        """Start the parts that last as long as the process, and then serve the versions."""
        home = self._ledger.home
        monitoring = home.config.metrics
        listeners = await listen(monitoring.address, monitoring.port) if monitoring.port else []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._stop_on_signal, nursery.cancel_scope)
            await nursery.start(self._router.serve, home)
            if listeners:
                endpoint = Endpoint(self._metrics.pages(), monitoring.address, monitoring.names)
                nursery.start_soon(endpoint.serve, listeners)
            nursery.start_soon(self._scheduler.keep)
            nursery.start_soon(Maintenance(self._ledger, self._tell).keep)
            for task in beside:
                nursery.start_soon(task, home, self._signer)
            await self._serve_versions()
            nursery.cancel_scope.cancel()

    async def _serve_versions(self) -> None:
        """Serve one version after the other, until a signal arrives or this member has left."""
        while (next_version := await self._serve_version()) is not None:
            with trio.CancelScope() as self._interruptions.change:
                await self._change_to_next_version(next_version.absent)
            if self._interruptions.is_stopping:  # A signal has arrived during the change.
                await self._scheduler.stop()
                return

    async def _serve_version(self) -> _NextVersion | None:
        """Connect to the other members, and serve until the present version ends. Return None if the peer is to end."""
        home = self._ledger.home
        signer = self._signer
        charter = load_any_charter(home.charter_path)
        history = CharterHistory(self._ledger, self._tell, self._on_refused)
        transport = self._transport_under(charter, history)
        others = {PeerId(each.peer_id) for each in charter.members} - {signer.identity.peer_id}
        version_ends = self._interruptions.begin_version()
        services = PeerServices(home, charter, signer, transport, others, version_ends.set, self._tell)
        async with transport.run(home.config.listen, _no_lane, self._on_refused) as addresses:
            self._router.connect(transport)
            self._metrics.connect(transport)
            try:
                async with trio.open_nursery() as nursery:
                    await nursery.start(self._neighbors.keep, transport, signer)
                    nursery.start_soon(self._neighbors.contacts.keep, transport, lambda: self._neighbors.linked)
                    nursery.start_soon(
                        self._neighbors.releases.keep, transport, charter, lambda: self._neighbors.linked
                    )
                    nursery.start_soon(self._neighbors.search.keep, transport, charter)
                    nursery.start_soon(history.ask_new_members, signer.identity)
                    services.start(nursery, addresses, self._neighbors.hint)
                    listed = ", ".join(addresses)
                    self._tell(f"{self._ledger.me} serves {charter.name}, version {charter.version}, at {listed}")
                    goes_on = await self._until_version_ends(charter, services)
                    await trio.sleep(FLUSH_SECONDS)
                    nursery.cancel_scope.cancel()
            finally:
                self._router.connect(None)
                self._metrics.connect(None)
        return _NextVersion(services.watcher.absent) if goes_on else None

    def _transport_under(self, charter: BaseCharter, history: CharterHistory) -> Libp2pTransport:
        home = self._ledger.home
        needs = Needs()  # how many bytes and seconds a relay must allow a connection
        if isinstance(charter, Charter):  # A `Charter` has a training, whose model travels as float32.
            needs = Needs(data=4 * charter.model.parameters, seconds=charter.deadlines.round)
        site = Site.of(home.config, home.path)
        key = self._signer.identity.seed()
        forwarding = ForwardingTerms.of(charter, home.config)
        return Libp2pTransport.under(
            charter,
            key,
            site,
            relay=home.config.relay,
            needs=needs,
            is_shared=True,
            forwarding=forwarding,
            history=history,
        )

    async def _until_version_ends(self, charter: BaseCharter, services: PeerServices) -> bool:
        """Wait for the end of the version, and meanwhile run the charter's own training, if it has one.

        Returns:
            Whether the peer goes on with a next version. If not, its jobs have been stopped.
        """
        version_ends = self._interruptions.version_ends
        async with trio.open_nursery() as nursery:
            if isinstance(charter, Charter):
                nursery.start_soon(self._train, self._ledger.home, charter, version_ends)
            await version_ends.wait()
            goes_on = services.watcher.has_next_charter and not self._interruptions.is_stopping
            if not goes_on:
                await self._scheduler.stop()
        return goes_on

    async def _train(self, home: Home, charter: Charter, stop: trio.Event) -> None:
        """Run the charter's own training until it is done. Restart it after a failure, with growing pauses."""
        try:  # If an earlier release has finished it, no process below would record that it is paid for.
            Starts.of_own_training(home, charter).catch_up(home.run_path, charter)
        except P2pflError as error:
            self._tell(str(error), logging.ERROR)
        pause = 1.0
        while not stop.is_set() and not has_finished(home.run_path, charter):
            if self._ledger.is_restored:  # The backup's charter may list members that have been removed since.
                await trio.sleep(1)
                continue
            if charter.averaging.has_low_protection:
                self._tell(
                    f"{home.charter_path}: {LOW_PROTECTION}; {protection_step(quoted(home.path))}", logging.ERROR
                )
                return
            try:
                charge_own_training(self._ledger)  # to the privacy budget of this member's data
            except P2pflError as error:
                self._tell(str(error), logging.ERROR)
                return
            self._router.add(charter, is_own=True)
            try:
                code = await run_process(Work.TRAIN, home, _NO_JOB, self._signer, stop, home.config.stop_seconds)
            finally:
                self._router.remove(charter)
            if code == FINAL:  # the exit code of a failure that another start would not mend
                self._tell("the charter's own training cannot run; mend that, and start this peer again", logging.ERROR)
                return
            if has_finished(home.run_path, charter):
                self._tell(f"the charter's own training is done; its model is in {home.run_path}")
                return
            with trio.move_on_after(pause):
                await stop.wait()
            pause = min(2 * pause, LONGEST_PAUSE)

    async def _change_to_next_version(self, absent: frozenset[str]) -> None:
        """Change to the next version, trying until that works. Jobs go on, after a break in their connections."""
        home = self._ledger.home
        config = home.path / home.file
        change = partial(take_up_version, config, self._print, absent)
        while True:
            try:
                # This may take long: if the charter has a training, the members first agree on its starting model.
                next_home = await trio.to_thread.run_sync(change, abandon_on_cancel=True)  # type: ignore[call-arg]
                self._ledger.take_up(next_home)
                self._ledger.create()
                return
            except TransportError as error:
                self._tell(str(error), logging.WARNING)
            except InvalidConfig:
                # If `peer.toml` has a mistake, the scheduler reports it, and this waits for the operator to mend it.
                if not is_wrong(config):
                    raise
            await trio.sleep(LONGEST_PAUSE / 10)

    async def _stop_on_signal(self, everything: trio.CancelScope) -> None:
        """At a signal let the jobs stop at the end of their rounds; at a second one, kill them."""
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
            await anext(signals)
            self._tell("stopping; the jobs go on after the next start")
            self._interruptions.stop()
            await anext(signals)
            everything.cancel()

    def _tell(self, text: str, level: int = logging.INFO) -> None:
        logger.log(level, "%s", text, extra={"fields": {"event": "consortium"}})
        self._print(printable(text))

    def _on_refused(self, who: str, reason: str) -> None:
        self._metrics.refused(reason)
        name = next((each.name for each in self._ledger.charter.members if each.peer_id == who), who)
        if self._refusals.is_news(who, reason, trio.current_time()):
            self._tell(f"refused {name}: {reason}", logging.WARNING)


async def _no_lane(_: LaneKind, lane: IncomingLane) -> None:
    """Refuse a lane that another member's training opens while the charter's own training is off here."""
    await lane.reset()
