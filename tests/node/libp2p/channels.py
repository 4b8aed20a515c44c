"""Secure channels over memory, sockets and recordings."""

import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
import trio.testing
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.peer.id import ID
from libp2p.security.exceptions import HandshakeFailure

from p2pfl.crypto.handshake import ChannelKeys, CipherState
from p2pfl.crypto.suite import suite
from p2pfl.node.libp2p.buffers import ReceiveBuffer
from p2pfl.node.libp2p.channel import ChannelTransport
from p2pfl.node.libp2p.records import Channel, RekeyPolicy
from p2pfl.node.libp2p.socket_connection import ByteCount
from p2pfl.node.libp2p.tcp import TcpTransport

CHARTER = hashlib.sha256(b"ours").digest()
KEY_PAIR = create_new_key_pair(bytes(32))
PEER = ID.from_pubkey(KEY_PAIR.public_key)


class Memory:
    """A raw connection over a trio memory stream, as libp2p's own would be over anything but our sockets."""

    def __init__(self, stream: trio.StapledStream[Any, Any], is_initiator: bool) -> None:
        self.stream = stream
        self.is_initiator = is_initiator
        self.closed = False

    async def read(self, n: int | None = None) -> bytes:
        try:
            return bytes(await self.stream.receive_some(n))
        except (trio.ClosedResourceError, trio.BrokenResourceError) as error:
            raise ConnectionClosedError("gone") from error

    async def write(self, data: bytes) -> None:
        try:
            await self.stream.send_all(data)
        except (trio.ClosedResourceError, trio.BrokenResourceError) as error:
            raise ConnectionClosedError("gone") from error

    async def close(self) -> None:
        self.closed = True
        await self.stream.aclose()

    def get_remote_address(self) -> tuple[str, int]:
        return "192.0.2.1", 4001


def memory_pair() -> tuple[Memory, Memory]:
    one, other = trio.testing.memory_stream_pair()
    return Memory(one, True), Memory(other, False)


@asynccontextmanager
async def socket_pair() -> AsyncIterator[tuple[RawConnection, RawConnection, ByteCount, ByteCount]]:
    counts = ByteCount(), ByteCount()
    one, other = trio.socket.socketpair()
    dialling = TcpTransport(counts[0]).adopt(trio.SocketStream(one))
    listening = TcpTransport(counts[1]).adopt(trio.SocketStream(other))
    try:
        yield RawConnection(dialling, True), RawConnection(listening, False), *counts
    finally:
        dialling.abort()
        listening.abort()


class End:
    """One peer's transport, and what it refused."""

    def __init__(self, number: int, *, name: str = "aes", charter: bytes = CHARTER, **options: Any) -> None:
        self.key_pair = create_new_key_pair(bytes([number]) * 32)
        self.id = ID.from_pubkey(self.key_pair.public_key)
        self.roster: set[str] = set()
        self.refused: list[tuple[str, str]] = []
        self.transport = ChannelTransport(
            suite(name),
            self.key_pair,
            charter,
            self.roster,
            lambda who, why: self.refused.append((who, why)),
            **options,
        )


def ends(**options: Any) -> tuple[End, End]:
    one, other = End(1, **options), End(2, **options)
    for end in (one, other):
        end.roster.update((str(one.id), str(other.id)))
    return one, other


async def outcome(secure: Callable[[], Awaitable[Channel]], into: list[Any], position: int) -> None:
    try:
        into[position] = await secure()
    except HandshakeFailure as error:
        into[position] = error


async def meet(one: End, other: End, raw: Any = None, expected: ID | None = None) -> list[Any]:
    """What the dialling end and the listening end come out with: channels or the failures."""
    dialling, listening = raw or memory_pair()
    results: list[Any] = [None, None]
    async with trio.open_nursery() as nursery:
        dial = lambda: one.transport.secure_outbound(dialling, expected or other.id)  # noqa: E731
        nursery.start_soon(outcome, dial, results, 0)
        nursery.start_soon(outcome, lambda: other.transport.secure_inbound(listening), results, 1)
    return results


class Tape:
    """A raw connection that plays one recording and makes another."""

    def __init__(self, recording: bytes = b"", step: int = 1 << 30) -> None:
        self.recording = bytearray(recording)
        self.written: list[bytes] = []
        self.step = step
        self.closed = False
        self.blocked: trio.Event | None = None

    async def read(self, n: int | None = None) -> bytes:
        await trio.lowlevel.checkpoint()
        piece = bytes(self.recording[: min(n or self.step, self.step)])
        del self.recording[: len(piece)]
        return piece

    async def write(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()
        if self.blocked is not None:
            self.written.append(data[:1])
            await self.blocked.wait()
        self.written.append(data)

    async def close(self) -> None:
        self.closed = True


def channel(
    tape: Any, *, is_initiator: bool, rekey: RekeyPolicy | None = None, name: str = "aes", is_established: bool = True
) -> Channel:
    states = [CipherState(suite(name), bytes([i + 1]) * 32) for i in range(2)]
    sending, receiving = states if is_initiator else reversed(states)
    made = Channel(
        tape,
        ReceiveBuffer(tape),
        ChannelKeys(sending, receiving, b""),
        rekey or RekeyPolicy(),
        local_peer=PEER,
        local_private_key=KEY_PAIR.private_key,
        remote_peer=PEER,
        remote_permanent_pubkey=KEY_PAIR.public_key,
        is_initiator=is_initiator,
    )
    if is_established:
        made.establish()
    return made


async def recorded(texts: list[bytes], **options: Any) -> list[bytes]:
    tape = Tape()
    writer = channel(tape, is_initiator=True, **options)
    for text in texts:
        await writer.write(text)
    return tape.written


async def played(
    recording: bytes, step: int = 1 << 30, **options: Any
) -> tuple[list[bytes], ConnectionClosedError, Tape]:
    """What a reader gets from these bytes before it breaks, and of what."""
    tape = Tape(recording, step)
    reader = channel(tape, is_initiator=False, **options)
    got = []
    try:
        while True:
            got.append(bytes(await reader.read_record()))
    except ConnectionClosedError as error:
        assert tape.closed
        with pytest.raises(ConnectionClosedError, match=r".+"):
            await reader.read(1)
        with pytest.raises(ConnectionClosedError, match=r".+"):
            await reader.write(b"x")
        assert tape.written == []
        return got, error, tape
