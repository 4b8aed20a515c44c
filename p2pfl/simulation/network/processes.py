"""The life of a simulated peer's process: it starts, and may freeze, crash and restart, until it finishes.

The process runs a *machine*, the peer's protocol logic. A crash destroys the machine and leaves only the disk, from
which a restart builds a new one. A peer's *incarnation* counts its crashes. While a peer is frozen, what happens to it
waits in its `backlog`.
"""

from collections.abc import Callable, Sequence

from p2pfl.core.machine import (
    Finish,
    Machine,
    Started,
    StopRequested,
)
from p2pfl.simulation.events import EventQueue
from p2pfl.simulation.faults import (
    Crash,
    Freeze,
    Stop,
)
from p2pfl.simulation.network.connections import Connections
from p2pfl.simulation.network.disk import Disk
from p2pfl.simulation.network.host import Host
from p2pfl.simulation.network.machines import Machines
from p2pfl.simulation.network.timers import Timers
from p2pfl.simulation.network.work import Work


class Processes:
    """Starts and ends the processes of all peers. `build` returns a new machine for a peer.

    Attributes:
        unfinished: the honest peers that have neither finished nor crashed for good.
    """

    def __init__(
        self,
        peers: Sequence[Host],
        build: Callable[[Host], Machine],
        events: EventQueue,
        machines: Machines,
        timers: Timers,
        work: Work,
        connections: Connections,
    ) -> None:
        self._peers = peers
        self._build = build
        self._events = events
        self._machines = machines
        self._timers = timers
        self._work = work
        self._connections = connections
        self._restarts: dict[int, float] = {}
        """By place, how long each peer that is stopping for a restart will be down."""
        self._update_unfinished()

    def _update_unfinished(self) -> None:
        self.unfinished = [peer for peer in self._peers if not (peer.finished or peer.gone or peer.lying)]

    def start(self, peer: Host) -> None:
        """Start a peer's process, with a machine that is built from its disk."""
        machine = self._build(peer)
        peer.begin_incarnation(machine, self._events.now)
        self._machines.feed(peer, Started())
        self._connections.start(peer)

    def stop(self, fault: Stop) -> None:
        """Ask a peer's machine to stop."""
        peer = self._peers[fault.peer]
        if fault.restart_after is not None and peer.running:
            self._restarts[fault.peer] = fault.restart_after
        self._machines.deliver(peer, peer.incarnation, StopRequested(will_return=fault.restart_after is not None))

    def finish(self, peer: Host, effect: Finish) -> None:
        """End a peer whose machine says that it has finished."""
        if peer.place in self._restarts:
            self.crash(Crash(self._events.now, peer.place, self._restarts.pop(peer.place)))
            return
        peer.finished = True
        peer.error = effect.error
        peer.timers.clear()
        self._update_unfinished()
        self._connections.finish(peer)

    def crash(self, fault: Crash) -> None:
        """Kill a peer's process, and start it again later if the fault says so."""
        peer = self._peers[fault.peer]
        if not peer.running:
            return
        writing = peer.end_incarnation()
        # Records are written one after the other, so a crash leaves the first few of them on the disk.
        kept = peer.draw.randint(0, len(writing)) if fault.kept is None else fault.kept
        for record in writing[:kept]:
            self._work.write(peer, record)
        self._connections.crash(peer, silent=fault.silent)
        peer.gone = fault.restart_after is None
        self._update_unfinished()
        if fault.restart_after is not None:
            self._events.add(self._events.now + fault.restart_after, self._restart, peer, fault.keep_disk)

    def _restart(self, peer: Host, keep_disk: bool) -> None:
        if not keep_disk:
            peer.disk = Disk()
            for check in self._machines.checks:
                check.disk_lost(peer)
        self.start(peer)

    def revive(self, peer: Host) -> None:
        """Start a peer again if it had crashed for good."""
        if peer.gone:
            peer.gone = False
            self._update_unfinished()
            self.start(peer)

    def freeze(self, fault: Freeze) -> None:
        """Stop a peer's process until the fault ends, as SIGSTOP does."""
        peer = self._peers[fault.peer]
        peer.frozen = peer.running  # A peer that is down cannot freeze.
        self._events.add(fault.until, self._thaw, peer, peer.incarnation)

    def _thaw(self, peer: Host, incarnation: int) -> None:
        """End a freeze: schedule the peer's timers and its backlog again."""
        if peer.incarnation != incarnation or not peer.frozen:
            return
        peer.frozen = False
        # A real process that goes on may see its late timers before the waiting messages, or after them.
        timers_first = peer.draw.random() < 0.5
        if timers_first:
            self._timers.reschedule(peer)
        for call, arguments in peer.backlog:
            self._events.add(self._events.now, call, *arguments)
        peer.backlog.clear()
        self._connections.resume(peer)
        if not timers_first:
            self._timers.reschedule(peer)
