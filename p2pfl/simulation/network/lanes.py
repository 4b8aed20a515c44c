"""Carries the messages of a simulated network over its links, as `p2pfl.node.network.links` does over real ones.

Each direction of a link has two lanes. The *control* lane carries small messages, many at a time. The *bulk* lane
carries messages with a payload, one at a time: the receiver's machine, its protocol logic, is first offered the header,
and gets the payload only if it accepts. Messages wait for that lane in a queue, which drops the oldest when it is full.

An event carries the `epoch` of its connection, and is ignored if there is a newer one by then. An event for a frozen
peer goes to its `backlog`, and runs when the peer goes on.
"""

import math
from collections.abc import Callable
from functools import partial

from p2pfl.core.errors import Malformed, RemoteError
from p2pfl.core.machine import (
    AcceptBulk,
    BulkOffered,
    BulkReceived,
    BulkSkipped,
    Disconnect,
    Received,
    Send,
    SendBulk,
    Vector,
)
from p2pfl.core.wire import LENGTH_BYTES, Message, decode_header, encode_header, header_length, payload_length
from p2pfl.gossip.transfers import longest_transfer
from p2pfl.simulation.events import EventQueue
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.log import LogEntry, LostEntry
from p2pfl.simulation.network.bandwidth import LinkBandwidth
from p2pfl.simulation.network.connections import Connections
from p2pfl.simulation.network.host import MAX_BULK, Direction, Host
from p2pfl.simulation.network.machines import Machines

MAX_BACKLOG = 512
"""Messages under way on a control lane. Further ones are lost, as when the receiver does not read. A guess."""
DUPLICATE_DELAY = 5.0
"""A duplicate arrives at most so many seconds after the original."""
# Copies of constants in `p2pfl.node.network.budget`. A test compares them.
RECEIVE_SECONDS = 20.0
MAX_SHARING = 63


class Lanes:
    """Sends and delivers the messages of all links.

    Args:
        events: the network's events.
        machines: get the messages that arrive.
        connections: closes the link to a peer that sends an invalid message.
        bandwidth: says how long bytes take.
        strict: whether each message is encoded and decoded on its way.
        log: gets an entry for each message that is lost; None for no log.
        tick: see `Conditions.tick`.
    """

    def __init__(
        self,
        events: EventQueue,
        machines: Machines,
        connections: Connections,
        bandwidth: LinkBandwidth,
        *,
        strict: bool,
        log: list[LogEntry] | None,
        tick: float = 0.0,
    ) -> None:
        self._events = events
        self._machines = machines
        self._connections = connections
        self._bandwidth = bandwidth
        self._strict = strict
        self._log = log
        self._tick = tick
        self._batches: dict[tuple[Host, float], list[tuple[Direction, Message]]] = {}

    # Control messages

    def send(self, peer: Host, effect: Send) -> None:
        """Send a message on the control lane, if the link is up."""
        direction = peer.outgoing.get(effect.peer)
        if direction is None or not direction.link.up[direction.side]:
            return
        message = self._encoded(direction, effect.message, 0) if self._strict else effect.message
        if message is None:
            return
        if direction.draw_loss() or direction.control >= MAX_BACKLOG:
            self._log_lost(direction, message)
            return
        at = self._bandwidth.message_done(direction, message) + direction.draw_latency()
        if not direction.reorder:
            at = max(at, direction.control_at)
            direction.control_at = at
        direction.control += 1
        if self._tick:
            self._add_to_batch(direction, message, math.ceil(at / self._tick) * self._tick)
            return
        self._events.add(at, self._arrive, direction, direction.link.epoch, message)
        if direction.duplicate and direction.draw.random() < direction.duplicate:
            later = at + direction.draw.uniform(0.0, DUPLICATE_DELAY)
            self._events.add(later, self._arrive_again, direction, message)

    def _add_to_batch(self, direction: Direction, message: Message, at: float) -> None:
        if (direction.receiver, at) not in self._batches:
            self._events.add(at, self._read_batch, direction.receiver, at)
        self._batches.setdefault((direction.receiver, at), []).append((direction, message))

    def _read_batch(self, receiver: Host, at: float) -> None:
        batch = self._batches.pop((receiver, at))
        for direction, _ in batch:
            direction.control -= 1
        heard = [
            (direction.sender.peer, message)
            for direction, message in batch
            if direction.link.up[direction.receiver_side]
        ]
        for number, (sender, message) in enumerate(heard, start=1):
            self._machines.feed(receiver, Received(sender, message, has_more=number < len(heard)))

    def _arrive(self, direction: Direction, epoch: int, message: Message) -> None:
        receiver = direction.receiver
        link = direction.link
        if receiver.frozen:
            receiver.backlog.append((self._arrive, (direction, epoch, message)))
            return
        if epoch != link.epoch or self._is_held(self._arrive, direction, epoch, message):
            return
        direction.control -= 1
        if direction.blocked:
            self._log_lost(direction, message)
        elif link.up[direction.receiver_side]:
            self._machines.feed(receiver, Received(direction.sender.peer, message))

    def _is_held(self, arrive: Callable[..., None], direction: Direction, epoch: int, *carried: object) -> bool:
        """Return whether a fault holds up an arrival. That follows afterwards, if the connection has survived."""
        until = max(direction.link.out_until, direction.link.tampering.get("swallow", 0.0))
        if until <= self._events.now:
            return False

        def retransmit() -> None:
            if direction.is_open(epoch, self._events.now):
                arrive(direction, epoch, *carried)

        self._events.add(until, retransmit)
        return True

    def _arrive_again(self, direction: Direction, message: Message) -> None:
        receiver = direction.receiver
        if direction.link.up[direction.receiver_side] and not direction.blocked and not receiver.frozen:
            self._machines.feed(receiver, Received(direction.sender.peer, message))

    def _log_lost(self, direction: Direction, message: Message) -> None:
        if self._log is not None:
            self._log.append(LostEntry(self._events.now, direction.sender.place, direction.receiver.place, message))

    # Messages with payloads

    def send_bulk(self, peer: Host, effect: SendBulk) -> None:
        """Queue a message with a payload for the bulk lane of each receiver whose link is up."""
        peer.round = effect.message.round
        for other in effect.peers:
            direction = peer.outgoing.get(other)
            if direction is not None and direction.link.up[direction.side]:
                self._queue(direction, effect)

    def _queue(self, direction: Direction, effect: SendBulk) -> None:
        message: Message | None = effect.message
        if self._strict:
            message = self._encoded(direction, effect.message, effect.payload.nbytes)
        if message is None:
            return
        copies = 2 if direction.duplicate and direction.draw.random() < direction.duplicate else 1
        for _ in range(copies):
            if direction.draw_loss():
                self._log_lost(direction, message)
                continue
            if len(direction.queue) == MAX_BULK:
                oldest, _ = direction.queue[0]  # The full queue drops it when the next one is added.
                self._log_lost(direction, oldest)
            direction.queue.append((message, effect.payload))
        self._send_next(direction)

    def _send_next(self, direction: Direction) -> None:
        if direction.queue and not direction.busy:
            direction.busy = True
            at = self._events.now + direction.draw_latency()
            self._events.add(at, self._offer, direction, direction.link.epoch, *direction.queue.popleft())

    def _offer(self, direction: Direction, epoch: int, message: Message, payload: Vector) -> None:
        """Let the header of a message arrive, and the receiver accept or refuse its payload."""
        receiver = direction.receiver
        if receiver.frozen:
            receiver.backlog.append((self._offer, (direction, epoch, message, payload)))
            return
        if not direction.is_open(epoch, self._events.now):
            return
        if self._is_held(self._offer, direction, epoch, message, payload):
            return
        accepted = False
        if direction.blocked:
            self._log_lost(direction, message)
        else:
            answers = self._machines.feed(receiver, BulkOffered(direction.sender.peer, message))
            accepted = any(type(answer) is AcceptBulk for answer in answers)
        # A refused payload takes the same time: it is under way before the sender learns that nobody wants it.
        direction.sender.sent_bytes += payload.nbytes
        for forwarder in direction.link.forwarders:
            forwarder.forwarded_bytes += payload.nbytes
        end = partial(self._end_payload, direction, epoch, message, payload if accepted else None)
        self._bandwidth.carry(direction, payload.nbytes, end)
        if direction.link.forwarders:
            sharing = min(len(receiver.outgoing), MAX_SHARING)
            seconds = RECEIVE_SECONDS + longest_transfer(payload.nbytes // 4, sharing)
            self._events.add(self._events.now + seconds, self._time_out, direction, epoch, direction.carried)

    def _time_out(self, direction: Direction, epoch: int, carried: int) -> None:
        """Close a connection whose payload is still under way, so that it takes another path."""
        if direction.carried == carried:
            self._connections.close(direction.link, epoch, "too slow")

    def _end_payload(self, direction: Direction, epoch: int, message: Message, payload: Vector | None) -> None:
        """Let a payload arrive, and free the lane for the next one. `payload` is None if it was not accepted."""
        receiver = direction.receiver
        if receiver.frozen:
            receiver.backlog.append((self._end_payload, (direction, epoch, message, payload)))
            return
        if not direction.is_open(epoch, self._events.now):
            return
        if self._is_held(self._end_payload, direction, epoch, message, payload):
            return
        if "corrupt" in direction.link.tampering:
            self._connections.close(direction.link, epoch, "decryption failed")
            return
        if payload is not None and direction.blocked:
            self._log_lost(direction, message)
        elif payload is not None:
            self._machines.feed(receiver, BulkReceived(direction.sender.peer, message, bytearray(payload.tobytes())))
        if payload is None or direction.blocked:
            self._machines.feed(receiver, BulkSkipped(direction.sender.peer))
        if direction.is_open(epoch, self._events.now):
            direction.busy = False
            direction.carried += 1
            self._send_next(direction)

    # The wire format

    def _encoded(self, direction: Direction, message: Message, payload_bytes: int) -> Message | None:
        """Encode a message and return what the receiver decodes; None if a lying peer sent an invalid message.

        Raises:
            InvariantViolated: an honest peer sent one.
        """
        try:
            header = encode_header(message)
            header_length(header[:LENGTH_BYTES])
            decoded = decode_header(header[LENGTH_BYTES:])
            if decoded != message or payload_length(decoded) != payload_bytes:
                kind = type(message).__name__
                raise Malformed(f"{kind} with {payload_bytes} bytes of payload changes when it is decoded")
        except (RemoteError, OverflowError) as error:
            if not direction.sender.lying:
                name = direction.sender.name
                raise InvariantViolated(f"{name} sends what does not fit the wire: {error}") from error
            at = self._events.now + direction.draw_latency()
            self._events.add(at, self._refuse_sender, direction, direction.link.epoch)
            return None
        return decoded

    def _refuse_sender(self, direction: Direction, epoch: int) -> None:
        if direction.is_open(epoch, self._events.now):
            error = Malformed("sent what is no message", direction.sender.peer)
            self._connections.disconnect(direction.receiver, Disconnect(direction.sender.peer, error))
