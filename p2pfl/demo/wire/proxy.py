"""A TCP proxy that records the traffic between peers, or simulates a slow link.

It forwards bytes in order and does not interpret them. A `Link` adds a fixed one-way latency and limits the rate. Many
bytes can be in flight at the same time, unlike with a sleep before each write. This does not simulate TCP: there are no
losses and no slow start, and the buffers of the sockets add to the link's own. Timers are up to a millisecond late.

`Proxy.serve` accepts connections. For each one, `_admit` limits their number, `_connect` dials the target,
and `_forward` runs a `_Direction` each way. The *dialer* is the peer that has connected to the proxy.
"""

import errno
import socket
import struct
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import NoReturn

import trio

from p2pfl.core.errors import AddressInUse, InvalidConfig, P2pflError
from p2pfl.core.ids import Seconds
from p2pfl.demo.wire.capture import Capture, Connection, Ending, Endpoint, Side

READ_BYTES = 64 * 1024
NO_LATENCY = Seconds(0.0)
RATE_STEP = 1e-3
"""On a link with a limited rate, one read takes at most the bytes of so many seconds, so that the rate is even."""
MIN_READ = 1500
DIAL_TIMEOUT = 10.0
MAX_CONNECTIONS = 1024
"""The largest number of simultaneous connections through one proxy. More are refused."""
ACCEPT_PAUSE = 0.1
"""Seconds until the next attempt if the system has no file descriptor left."""


@dataclass(frozen=True)
class Link:
    """The properties of the simulated link, which are the same in both directions.

    Attributes:
        latency: the one-way delay in seconds, half of a round trip.
        rate: bytes per second in each direction of each connection; None for no limit.
        buffer_bytes: the largest number of bytes in flight in one direction; then the sender must wait. It limits the
            throughput to `buffer_bytes / latency`: with 64 MiB and 20 ms to 25 Gbit/s.
    """

    latency: Seconds = NO_LATENCY
    rate: float | None = None
    buffer_bytes: int = 64 << 20

    def __post_init__(self) -> None:
        if self.latency < 0 or (self.rate is not None and self.rate <= 0) or self.buffer_bytes < READ_BYTES:
            raise InvalidConfig(f"{self}: latency is at least 0, rate above 0, buffer_bytes at least {READ_BYTES}")

    @property
    def read_bytes(self) -> int:
        """The largest number of bytes in one read."""
        return READ_BYTES if self.rate is None else min(READ_BYTES, max(MIN_READ, int(self.rate * RATE_STEP)))


@dataclass(frozen=True)
class Route:
    """The address at which a proxy listens, and the one to which it forwards."""

    listen: Endpoint
    target: Endpoint


class _FirstError:
    """Carries the first `P2pflError` of a nursery's tasks out of it. Trio would wrap it in an exception group."""

    def __init__(self) -> None:
        self._error: P2pflError | None = None

    @contextmanager
    def catch(self, nursery: trio.Nursery) -> Iterator[None]:
        """If the block raises such an error, keep it and cancel the nursery."""
        try:
            yield
        except P2pflError as error:
            self._error = self._error or error
            nursery.cancel_scope.cancel()

    def reraise(self) -> None:
        """Raise the error, if there was one. Call this after the nursery has ended."""
        if self._error is not None:
            raise self._error


class Proxy:
    """A listening socket and the connections through it.

    Args:
        route: where to listen and where to forward to. Port 0 chooses a free port; see `address`.
        link: the simulated link.
        capture: receives all traffic; several proxies can share one. None records nothing.

    Attributes:
        address: the address at which the proxy listens.
    """

    def __init__(self, route: Route, link: Link = Link(), capture: Capture | None = None) -> None:
        self._route = route
        self._link = link
        self._capture = capture
        self._active = 0
        self.address = route.listen

    async def serve(
        self,
        *,
        task_status: "trio.TaskStatus[Endpoint]" = trio.TASK_STATUS_IGNORED,  # type: ignore[name-defined]  # old stubs
    ) -> NoReturn:
        """Forward connections until cancelled. `nursery.start` returns the bound address.

        Raises:
            AddressInUse: another process uses the address.
            InvalidConfig: the address cannot be bound, or the capture is full.
        """
        listener = await _bind(self._route.listen)
        host, port = listener.getsockname()[:2]
        self.address = Endpoint(host, port)
        error = _FirstError()
        with listener:
            async with trio.open_nursery() as nursery:

                async def handle(stream: trio.SocketStream) -> None:
                    with error.catch(nursery):
                        await self._admit(stream)

                task_status.started(self.address)
                await _accept(listener, nursery, handle)
        error.reraise()
        raise AssertionError("accepting ended, and nobody cancelled it")

    async def _admit(self, dialer: trio.SocketStream) -> None:
        """Serve an accepted connection until it ends, or reset it if there are too many."""
        async with dialer:
            if self._active >= MAX_CONNECTIONS:
                _abort(dialer)
                return
            self._active += 1
            try:
                await self._connect(dialer)
            finally:
                self._active -= 1

    async def _connect(self, dialer: trio.SocketStream) -> None:
        """Dial the target and forward the connection. The capture records its start, and how it has ended."""
        try:
            host, port = dialer.socket.getpeername()[:2]
        except OSError:
            return  # already closed
        record = None
        if self._capture is not None:
            record = self._capture.open(Endpoint(host, port), self.address, time.time())
        ending = Ending.REFUSED  # Always what to record if the task ends here, as it does when it is cancelled.
        try:
            with trio.fail_after(DIAL_TIMEOUT):
                target = await trio.open_tcp_stream(*self._route.target)
        except (OSError, trio.TooSlowError):
            _abort(dialer)
        else:
            ending = Ending.RESET
            async with target:
                if await self._forward({Side.DIALER: dialer, Side.LISTENER: target}, record):
                    ending = Ending.CLOSED
                else:
                    _abort(dialer)
                    _abort(target)
        finally:
            if record is not None:
                record.end(time.time(), ending)

    async def _forward(self, streams: dict[Side, trio.SocketStream], record: Connection | None) -> bool:
        """Forward both directions until they end, and return whether both ended without an error."""
        directions = [
            _Direction(self._link, streams[sender], streams[sender.other], partial(self._record, record, sender))
            for sender in Side
        ]
        error = _FirstError()
        async with trio.open_nursery() as nursery:

            async def run(direction: _Direction) -> None:
                with error.catch(nursery):
                    await direction.run()
                if direction.sender_broke:
                    nursery.cancel_scope.cancel()  # this also drops the bytes in flight to that sender

            for direction in directions:
                nursery.start_soon(run, direction)
        error.reraise()
        return all(direction.has_ended_cleanly for direction in directions)

    def _record(self, record: Connection | None, sender: Side, data: bytes) -> None:
        if record is not None and self._capture is not None:
            self._capture.add(record, time.time(), sender, data)


class _Direction:
    """One direction of a connection. It reads bytes, delays them, and writes them in the same order.

    `_read` and `_write` run side by side, and wake each other with `_notify`. Times are those of trio's clock.
    A side *breaks* if its socket fails, for example by a reset.
    """

    def __init__(
        self, link: Link, sender: trio.SocketStream, receiver: trio.SocketStream, record: Callable[[bytes], None]
    ) -> None:
        self._link = link
        self._record = record
        self._sender = sender
        self._receiver = receiver
        self._in_flight: deque[tuple[float, bytes]] = deque()
        """What was read and not yet written, each piece with the time at which it is to arrive."""
        self._bytes_in_flight = 0
        self._changed = trio.Event()
        self._link_free_at = 0.0
        """When a link with a limited rate has sent all that was read so far."""
        self._end_arrival: float | None = None
        """When the end of the stream is to arrive at the receiver; None while the sender goes on."""
        self._receiver_broke = False
        self.sender_broke = False
        self.has_ended_cleanly = False

    async def run(self) -> None:
        """Forward until the sender ends its stream, then end the receiver's. Also return if either side breaks.

        Raises:
            InvalidConfig: the capture is full.
        """
        error = _FirstError()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write, nursery.cancel_scope)
            with error.catch(nursery):
                await self._read()
        error.reraise()
        self.has_ended_cleanly = not (self._receiver_broke or self.sender_broke)

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def _read(self) -> None:
        """Put the sender's bytes in flight, as far as the link's buffer has room, until the sender ends or breaks."""
        while True:
            while self._bytes_in_flight > self._link.buffer_bytes - self._link.read_bytes:
                await self._changed.wait()
            try:
                data = bytes(await self._sender.receive_some(self._link.read_bytes))
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                data = b""
                self.sender_broke = True
            if data:
                self._record(data)
                await self._wait_until_sent(len(data))
            arrival = trio.current_time() + self._link.latency
            if not data:
                self._end_arrival = arrival
                self._notify()
                return
            self._in_flight.append((arrival, data))
            self._bytes_in_flight += len(data)
            self._notify()

    async def _wait_until_sent(self, size: int) -> None:
        """Wait until the link has sent these bytes at its limited rate. Meanwhile, later bytes wait at the sender."""
        if self._link.rate is not None:
            self._link_free_at = max(self._link_free_at, trio.current_time()) + size / self._link.rate
            await trio.sleep_until(self._link_free_at)

    async def _write(self, scope: trio.CancelScope) -> None:
        """Pass each piece to the receiver at its time of arrival, and then the end of the stream."""
        try:
            while self._in_flight or self._end_arrival is None:
                if not self._in_flight:
                    await self._changed.wait()
                    continue
                arrival, data = self._in_flight.popleft()
                if arrival > trio.current_time():
                    await trio.sleep_until(arrival)
                await self._receiver.send_all(data)
                self._bytes_in_flight -= len(data)
                self._notify()
            await trio.sleep_until(self._end_arrival)
            if not self.sender_broke:
                await self._receiver.send_eof()
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self._receiver_broke = True
            scope.cancel()  # there is no receiver any more


async def _accept(
    listener: trio.socket.SocketType, nursery: trio.Nursery, handle: Callable[[trio.SocketStream], Awaitable[None]]
) -> None:
    """Accept connections until cancelled, with a task for each."""
    while True:
        try:
            sock, _ = await listener.accept()
        except OSError:
            await trio.sleep(ACCEPT_PAUSE)
        else:
            nursery.start_soon(handle, trio.SocketStream(sock))


async def _bind(endpoint: Endpoint) -> trio.socket.SocketType:
    sock = trio.socket.socket(socket.AF_INET6 if ":" in endpoint.host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        await sock.bind(endpoint)
        sock.listen()
        return sock
    except OSError as error:
        sock.close()
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(f"{endpoint} is taken by another process") from error
        raise InvalidConfig(f"cannot listen on {endpoint}: {error.strerror}") from error


def _abort(stream: trio.SocketStream) -> None:
    """Close the connection with a reset, so that the other end sees an error."""
    with suppress(OSError):
        stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    stream.socket.close()
