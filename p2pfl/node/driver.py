"""Runs a protocol machine (`p2pfl.core.machine`) under trio: feeds it inputs, and carries out its effects.

Inputs from links, timers and worker threads share one queue. `feed` handles one at once; `_feed_soon` batches those of
one turn of the loop. The machine runs in the network loop, for microseconds at a time.
"""

from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

import trio

from p2pfl.core.errors import RemoteError
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import (
    AcceptBulk,
    Adopt,
    Block,
    BulkOffered,
    BulkReceived,
    BulkSkipped,
    CancelTimer,
    Compute,
    Computed,
    Disconnect,
    DropLink,
    Effect,
    Emit,
    Finish,
    Forsake,
    Input,
    LinkDown,
    LinkUp,
    Machine,
    Persist,
    Received,
    RefuseBulk,
    Seek,
    Send,
    SendBulk,
    SetTimer,
    Started,
    StopRequested,
    TimerFired,
    Train,
    Vector,
)
from p2pfl.core.trace import Event, Refused
from p2pfl.core.wire import SPOKEN, Hello, JobMessage, Message, Ping, StatementMessage, Versions, Whereabouts
from p2pfl.node.network.discovery import Directory
from p2pfl.node.network.links import Links
from p2pfl.node.network.refusals import Refusals
from p2pfl.node.network.transfers import Meter
from p2pfl.node.network.transport import Forwarder, Transport
from p2pfl.node.worker_threads import Worker, WorkerThreads, WriteRecord, computed

THREAD_BYTES = 1 << 20
"""Computations over fewer bytes run in the loop, because a thread would cost more time (about 0.2 ms)."""
UNSENT_BYTES = 32 << 20
"""So many bytes of payloads may wait to be sent, however small each is. TCP needs several round trips to speed up, so
short transfers fill a link only side by side. Measured with chunks of 1.3 MB, 50 Mbit/s and a round trip of 60 ms: a
round takes 4.4 s, and 5.9 s if only one chunk may wait."""


@dataclass(frozen=True)
class Hooks:
    """Functions that the driver calls.

    Attributes:
        emit: records an event.
        adopt: takes the model after a round; see `Adopt`.
        persist: writes a record durably. Called in a worker thread.
        refused: counts refused connections and messages by their reason. The trace has only some of them.
    """

    emit: Callable[[Event], None]
    adopt: Callable[[Round, Vector, bool], None]
    persist: WriteRecord
    refused: Callable[[str], None] = lambda _: None


class Driver:
    """Runs one machine.

    Args:
        machine: the protocol.
        transport: the network.
        addresses: the addresses of every other member in the charter.
        charter: the charter's hash.
        worker: local training.
        hooks: functions to call.
        sought: the members to keep links to from the start; None for all.
        moved: signs this peer's addresses, if they differ from the charter; see
            `p2pfl.node.network.discovery.Directory`.
        sequence: the sequence number of the first such record.
        versions: the protocol versions that this peer understands.
        threads: the most computations at a time; None for one fewer than the cores.
    """

    def __init__(
        self,
        machine: Machine,
        transport: Transport,
        addresses: Mapping[PeerId, Sequence[str]],
        charter: bytes,
        worker: Worker,
        hooks: Hooks,
        sought: Collection[PeerId] | None = None,
        moved: Callable[[int], Whereabouts] | None = None,
        sequence: int = 1,
        versions: Versions = SPOKEN,
        threads: int | None = None,
    ) -> None:
        self._machine = machine
        self._transport = transport
        self._worker = worker
        self._hooks = hooks
        self._round = Round(0)
        """The last round that this peer has named in a message, for the `Hello` on a new link."""
        directory = Directory(transport.identity, charter, addresses, moved, sequence)
        wanted = addresses.keys() if sought is None else sought
        self._links = Links(transport, directory, lambda: Hello(charter, self._round, versions), self, wanted, versions)
        self._refusals = Refusals()
        self._inputs: deque[Input] = deque()
        self._input_task_sleeps = trio.lowlevel.ParkingLot()
        """Where `_run_inputs` sleeps until `_feed_soon` has an input."""
        self._is_handling = False
        """Whether `_handle_inputs` runs. An input that its effects cause then only joins the queue."""
        self._is_offer_accepted = False
        """The machine's answer to the last `BulkOffered`, which `offer` returns."""
        self._timers = _Timers()
        self._threads = WorkerThreads(self.feed, self._finish, threads)
        self._finished = trio.Event()
        self._staying = trio.CancelScope()
        self._error: BaseException | None = None
        self._nursery: trio.Nursery
        """Set by `run`."""

    async def run(self, listen: Sequence[str], ready: Callable[[Sequence[str]], None] = lambda _: None) -> None:
        """Run until the machine finishes.

        Args:
            listen: the multiaddresses to listen at.
            ready: called with the addresses once the peer listens.

        Raises:
            P2pflError: the machine ended with this error, or the transport could not start.
        """
        async with self._transport.run(listen, self._links.accept, self._on_refused) as bound:
            ready(bound)
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._links.maintain)
                nursery.start_soon(self._timers.run, self.feed)
                nursery.start_soon(self._run_inputs)
                self.feed(Started())
                await self._finished.wait()
                await self._links.leave()
                nursery.cancel_scope.cancel()
            if isinstance(self._transport, Forwarder) and self._error is None:
                self._links.stop_reading()
                with self._staying:  # The members behind this one may not have finished.
                    await self._transport.finish_forwarding()
        if self._error is not None:
            raise self._error

    @property
    def is_training(self) -> bool:
        """Whether a worker thread still makes local steps."""
        return self._threads.is_training

    @property
    def meters(self) -> list[Meter]:
        """The large payloads that are being sent or received."""
        return self._links.meters

    def stop(self, *, will_return: bool = False) -> None:
        """Ask the machine to leave the federation's rounds; see `StopRequested`."""
        self._staying.cancel()
        self.feed(StopRequested(will_return))

    def pause_links(self, reason: str) -> None:
        """Close all links, and neither open nor accept one until `resume_links`."""
        self._links.pause(reason)

    def resume_links(self) -> None:
        self._links.resume()

    def hint(self, peer: PeerId, address: str) -> None:
        """Pass on a member's address from the local network."""
        self._links.hint(peer, address)

    def feed(self, input: Input) -> None:
        """Pass an input to the machine, and carry out its effects. Inputs that they cause are handled afterwards."""
        self._inputs.append(input)
        self._handle_inputs()

    async def _run_inputs(self) -> None:
        """Handle the statements, pings and payloads that all lanes have read in one turn of the loop together.

        They are few, because a lane lets other tasks run after `p2pfl.node.network.budget.SLICE` messages.
        """
        while True:
            self._handle_inputs()
            self._links.note_other_tasks_ran()
            await self._input_task_sleeps.park()

    def _feed_soon(self, input: Input) -> None:
        """Queue an input for `_run_inputs`."""
        self._inputs.append(input)
        if self._input_task_sleeps:
            self._input_task_sleeps.unpark_all()

    def _handle_inputs(self) -> None:
        if self._is_handling or not self._inputs or self._finished.is_set():
            return
        self._is_handling = True
        self._links.hold()  # so that all messages for a neighbor leave in one write
        try:
            while self._inputs:
                for effect in self._machine.handle(self._next_input(), Seconds(trio.current_time())):
                    self._carry_out(effect)
        except Exception as error:  # noqa: BLE001 - raised by `run`: here, only some lane's handler would see it
            self._finish(error)
        finally:
            self._is_handling = False
            self._links.flush()

    def _next_input(self) -> Input:
        """Take the next input, marked `has_more` if a message or a computed result follows at once."""
        input = self._inputs.popleft()
        # With the mark, a machine can put off work that it would have to repeat for the next input.
        if self._inputs and _is_batched(self._inputs[0]):
            match input:
                case Received():
                    return Received(input.peer, input.message, has_more=True)
                case Computed():
                    return Computed(input.key, input.result, has_more=True)
        return input

    def _carry_out(self, effect: Effect) -> None:  # noqa: PLR0912 - a case for each effect
        match effect:
            case Send(peer, message):
                if isinstance(message, Ping):
                    self._round = message.round
                self._links.send(peer, message)
            case SendBulk(peers, message, payload):
                if not isinstance(message, JobMessage):  # Its `round` is the number of a sum.
                    self._round = message.round
                self._links.send_bulk(peers, message, payload.data.cast("B"))
            case AcceptBulk():
                self._is_offer_accepted = True
            case RefuseBulk():
                self._is_offer_accepted = False
            case SetTimer(key, at):
                self._timers.set(key, at)
            case CancelTimer(key):
                self._timers.cancel(key)
            case Disconnect(peer, error):
                self._inputs = deque(each for each in self._inputs if not _is_from(each, peer))
                self._links.ban(peer, error.reason)
            case DropLink(peer, reason):
                self._links.reroute(peer)
                self._links.drop(peer, reason)
            case Seek(peer):
                self._links.seek(peer)
            case Forsake(peer):
                self._links.forsake(peer)
            case Train():
                self._nursery.start_soon(self._threads.train, self._worker, effect, self._hooks.emit)
            case Compute():
                self._compute(effect)
            case Persist(key, record):
                self._nursery.start_soon(self._threads.persist, self._hooks.persist, key, record)
            case Emit(event):
                if isinstance(event, Refused):
                    self._hooks.refused(event.reason)
                self._hooks.emit(event)
            case Adopt(round, vector, mixed):
                self._hooks.adopt(round, vector, mixed)
            case Finish(error):
                self._finish(error)

    def _finish(self, error: BaseException | None) -> None:
        """End `run`, which raises `error` if there is one."""
        self._error = error
        self._finished.set()

    def _compute(self, effect: Compute) -> None:
        if effect.size < THREAD_BYTES and not effect.is_slow:
            self._inputs.append(computed(effect))
        else:
            self._nursery.start_soon(self._compute_in_thread, effect)

    async def _compute_in_thread(self, effect: Compute) -> None:
        if effect.is_sent:  # its result would only pile up behind the payloads that wait already
            await self._links.make_room(max(effect.size, UNSENT_BYTES))
        await self._threads.compute(effect)

    # Events of the links; see `p2pfl.node.network.link.LinkEvents`

    def link_up(self, peer: PeerId) -> None:
        """Tell the machine that a link is up."""
        self.feed(LinkUp(peer))

    def link_down(self, peer: PeerId, reason: str) -> None:
        """Tell the machine that a link is down."""
        self.feed(LinkDown(peer, reason))

    def message(self, peer: PeerId, message: Message) -> None:
        """Pass a message on to the machine; the frequent kinds in batches."""
        if isinstance(message, (StatementMessage, Ping)):
            self._feed_soon(Received(peer, message))
        else:
            self.feed(Received(peer, message))

    def offer(self, peer: PeerId, message: Message) -> bool:
        """Ask the machine whether to receive the payload of a message."""
        self._is_offer_accepted = False
        self.feed(BulkOffered(peer, message))
        return self._is_offer_accepted

    def bulk(self, peer: PeerId, message: Message, payload: Block) -> None:
        """Pass a message with its payload on to the machine."""
        self._feed_soon(BulkReceived(peer, message, payload))

    def skipped(self, peer: PeerId) -> None:
        """Tell the machine that an offered payload has ended without arriving."""
        self._feed_soon(BulkSkipped(peer))

    def fault(self, peer: PeerId, error: RemoteError) -> None:
        """Report and ban a neighbor that has sent something invalid."""
        self._on_refused(peer, error.reason)
        self._links.ban(peer, error.reason)

    def _on_refused(self, who: str, reason: str) -> None:
        self._hooks.refused(reason)
        if self._refusals.is_news(who, reason, trio.current_time()):
            self._hooks.emit(Refused(who, reason))


def _is_batched(input: Input) -> bool:
    """Return whether a training's machine is sure to get this input next. It may not see those of exact sums."""
    return isinstance(input, Computed) or (isinstance(input, Received) and not isinstance(input.message, JobMessage))


def _is_from(input: Input, peer: PeerId) -> bool:
    return isinstance(input, Received | BulkOffered | BulkReceived) and input.peer == peer


class _Timers:
    """Any number of named timers, served by one task."""

    def __init__(self) -> None:
        self._due_at: dict[str, Seconds] = {}
        self._wait = trio.CancelScope()
        """Ends at the earliest timer, or before it: most timers are put off or cancelled long before they are due."""

    def set(self, key: str, at: Seconds) -> None:
        """Set a timer, or move it if it is set."""
        self._due_at[key] = at
        if at < self._wait.deadline:  # noqa: PLR1730 - setting it takes time, even to the same value
            self._wait.deadline = at

    def cancel(self, key: str) -> None:
        """Cancel a timer, if it is set."""
        self._due_at.pop(key, None)

    async def run(self, feed: Callable[[TimerFired], None]) -> None:
        """Pass each timer to `feed` when it is due, until cancelled."""
        while True:
            earliest = min(self._due_at.values(), default=float("inf"))
            with trio.move_on_at(earliest) as self._wait:
                await trio.sleep_forever()
            now = trio.current_time()
            for key in [key for key, at in self._due_at.items() if at <= now]:
                # The timers handled before this one may have cancelled or moved it.
                if self._due_at.get(key, float("inf")) <= now:
                    del self._due_at[key]
                    feed(TimerFired(key))
