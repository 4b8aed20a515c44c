"""The encrypted connection after the handshake: it sends and receives data in records.

    record = header (4 bytes, big endian) | ciphertext | tag (16 bytes)
    header = rekey (1 bit) | length of ciphertext and tag (31 bits)

The header is authenticated with its record. A record with the rekey bit is the last one under its key: both ends
replace the key of that direction after it. If a record cannot be decrypted, the connection ends, and nothing of the
record is delivered.

All models pass through here, so the code avoids copies, system calls and switches between tasks where it can.
"""

import contextlib
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

import trio
from libp2p.abc import IRawConnection
from libp2p.connection_types import ConnectionType
from libp2p.crypto.keys import PrivateKey, PublicKey
from libp2p.io.exceptions import ConnectionClosedError, IOException
from libp2p.network.connection.exceptions import RawConnError
from libp2p.peer.id import ID
from libp2p.security.base_session import BaseSession
from multiaddr import Multiaddr

from p2pfl.core.errors import BadTag, Malformed, OutOfTurn, RemoteError, TooLarge
from p2pfl.core.ids import PeerId
from p2pfl.crypto.handshake import ChannelKeys, CipherState
from p2pfl.crypto.suite import TAG_BYTES, Buffer
from p2pfl.node.libp2p.buffers import HEADER_BYTES, IDLE_BUFFER, OVERHEAD, UNYIELDED, ReceiveBuffer, WorkBuffer
from p2pfl.node.libp2p.write_lock import Turn

REKEY = 1 << 31
"""The rekey bit of a header."""

MAX_PLAINTEXT = 1 << 20
"""Largest plaintext of a record, in bytes. A guess: a frame of the stream multiplexer fits in, and buffers stay
small."""

SEND_DEADLINE = 60.0
"""Longest time for sending a record, in seconds, before the connection is closed. A guess (17 kB/s)."""

MAX_RECORD = MAX_PLAINTEXT + OVERHEAD
"""Largest record, in bytes."""

MAX_WRITE = MAX_RECORD + 1024
"""Most bytes that are encrypted before they are sent. The multiplexer sends a large frame as two records, a tiny one
with its header and a large one with its data. The extra 1024 bytes let both go out in one system call."""

EARLY_PLAINTEXT = 1024
"""Largest plaintext until both ends have accepted each other. Until then each sends only one byte, which says whether
it accepts the other (`HandshakeStatus` in `channel`). The rest is room for later versions."""

Destination = Callable[[int], memoryview | None]
"""A callback by which a reader has a record decrypted straight into its own memory, to save a copy. It gets the length
of the plaintext, and returns writable memory of that length, or None to use the channel's buffer."""


def no_destination(size: int) -> None:
    """Return None: the `Destination` of a reader that offers no memory."""
    del size


@dataclass(frozen=True)
class RekeyPolicy:
    """When the sender of a direction replaces its key: after a number of bytes or a time, whichever comes first.

    The receiver ends a connection whose key was used for twice the bytes, because the cipher is safe only for a limited
    amount of data. The factor of two tolerates a sender that counts differently. The receiver enforces no time limit:
    age does not make a key unsafe, and after an idle period the next record may rightly come under an old key.
    """

    after_bytes: int = 64 << 30
    """2^32 blocks: a sixth of the limit for AES-GCM (RFC 8446, section 5.5). SM4 has the same block size."""
    after_seconds: float = 3600.0
    """In seconds, checked when a record is sent. A guess."""

    @property
    def max_bytes(self) -> int:
        """The largest number of bytes that a receiver decrypts under one key."""
        return 2 * self.after_bytes


class Channel(BaseSession):
    """An encrypted, authenticated connection. One task may read at a time; any number may write.

    Our stream multiplexer uses `read_record` and `write_vec`, libp2p's own code uses `read` and `write`. Until
    `establish` is called, records from the other end may have at most `EARLY_PLAINTEXT` bytes.
    """

    def __init__(
        self,
        connection: IRawConnection,
        received: ReceiveBuffer,
        session: ChannelKeys,
        rekey: RekeyPolicy,
        *,
        local_peer: ID,
        local_private_key: PrivateKey,
        remote_peer: ID,
        remote_permanent_pubkey: PublicKey,
        is_initiator: bool,
    ) -> None:
        super().__init__(
            local_peer=local_peer,
            local_private_key=local_private_key,
            remote_peer=remote_peer,
            remote_permanent_pubkey=remote_permanent_pubkey,
            is_initiator=is_initiator,
        )
        self._peer = PeerId(str(remote_peer))
        self._connection = connection
        self._socket = received._socket
        """The plain TCP socket, which can send without waiting; None over a WebSocket, TLS or a relay."""
        self._rekey = rekey
        self._end_reason: str | None = None
        """Why the connection has ended; None while it is open."""
        # Sending
        self._sending: CipherState = session.sending
        self._rekeyed_at = trio.current_time()
        self._write_lock = Turn()
        """A cheaper `trio.Lock`, held by the task that writes."""
        self._sealed = WorkBuffer()
        """Records are encrypted into this."""
        self._bytes_since_checkpoint = 0
        """Bytes that were sent since other tasks last had a turn."""
        self.unsent = b""
        """The rest of a record that `write_now` could send only in part. The next write begins with it."""
        # Receiving
        self._receiving: CipherState = session.receiving
        self._max_plaintext = EARLY_PLAINTEXT
        self._received = received
        self._plaintext_buffer = WorkBuffer()
        """Records are decrypted into this, unless the reader offers a `Destination` for them."""
        self._unread = bytearray()
        """Plaintext that `read` has decrypted and not returned yet."""

    def __repr__(self) -> str:
        return f"Channel({self._peer}, {self._end_reason or 'open'})"

    def establish(self) -> None:
        """Accept records of up to `MAX_PLAINTEXT` bytes from now on: both ends have accepted each other."""
        self._max_plaintext = MAX_PLAINTEXT

    def set_fast(self, is_fast: bool) -> None:
        """Let the kernel queue more unsent data on a fast connection, and less on a slow one; see `yamux.Pace`."""
        if self._socket is not None:
            self._socket.set_fast(is_fast)

    async def write(self, data: bytes) -> None:
        """Send `data`. If this is cancelled while it waits for other writers, nothing is sent.

        Raises:
            ConnectionClosedError: see `write_vec`.
        """
        async with self._write_lock:
            await self._write((data,))

    async def write_vec(self, parts: Sequence[Buffer]) -> None:
        """Send each part as a record of its own, or as several if it is longer than `MAX_PLAINTEXT`.

        The parts are encrypted without copying them first, and sent with few system calls. Cancelling has no effect,
        because half a record would make the connection unusable.

        Raises:
            ConnectionClosedError: the connection is broken, or the peer read nothing for `SEND_DEADLINE` seconds.
        """
        if not self._write_lock.take_now():
            with trio.CancelScope(shield=True):  # the current writer has a deadline of its own
                await self._write_lock.take()
        try:
            await self._write(parts)
        finally:
            self._write_lock.release()

    def write_now(self, data: bytes) -> bool:
        """Try to send 1 to `MAX_PLAINTEXT` bytes as one record, without waiting.

        Returns:
            False if nothing was sent; the caller then uses `write_vec`. True if the record is encrypted and on its way.
            If the socket took only a part of it, the rest is in `unsent`, and the caller must soon call `write_vec`,
            which sends that rest or reports the error.
        """
        is_busy = self.unsent or self._write_lock.is_taken
        if is_busy or self._socket is None or self._end_reason is not None:
            return False
        record = self._sealed.take(len(data) + OVERHEAD)
        try:
            self._seal(data, record, trio.current_time())
        except ConnectionClosedError:
            return False
        try:
            sent = self._socket.send_now(record)
        except ConnectionClosedError:  # The record stays in `unsent`, so `write_vec` will meet the error too.
            sent = 0
        if sent < len(record):
            self.unsent = bytes(record[sent:])
        return True

    async def _write(self, parts: Sequence[Buffer]) -> None:
        """Encrypt and send records, several at a time if they fit into one buffer."""
        self._verify_open()
        if self.unsent:
            rest = self.unsent
            self.unsent = b""
            await self._send(memoryview(rest))
        plaintexts = [plaintext for part in parts for plaintext in _cut(memoryview(part).cast("B"))]
        now = trio.current_time()
        total = sum(map(len, plaintexts)) + len(plaintexts) * OVERHEAD
        buffer = self._sealed.take(min(total, MAX_WRITE))
        end = 0  # `buffer[:end]` is encrypted, and not sent yet
        for plaintext in plaintexts:
            size = len(plaintext) + OVERHEAD
            if end + size > len(buffer):
                await self._send(buffer[:end])
                end = 0
            self._seal(plaintext, buffer[end : end + size], now)
            end += size
        if end:
            await self._send(buffer[:end])

    def _seal(self, plaintext: Buffer, record: memoryview, now: float) -> None:
        """Encrypt `plaintext` into `record`. If the key has served long enough, this is the last record under it."""
        size = len(plaintext) + TAG_BYTES
        is_used_up = self._sending.used + size >= self._rekey.after_bytes
        is_last_under_key = is_used_up or now >= self._rekeyed_at + self._rekey.after_seconds
        rekey_bit = REKEY if is_last_under_key else 0
        header = (rekey_bit | size).to_bytes(HEADER_BYTES, "big")
        record[:HEADER_BYTES] = header
        try:
            self._sending.seal_into(plaintext, header, record[HEADER_BYTES:])
        except OutOfTurn as error:
            raise ConnectionClosedError(f"{self._peer}: {error}") from error
        if is_last_under_key:
            self._sending.rekey()
            self._rekeyed_at = now

    async def _send(self, records: memoryview) -> None:
        """Send encrypted records, even if cancelled."""
        try:
            # Usually the kernel takes everything at once. A cancel scope would cost as much as encrypting 64 KiB.
            rest = self._send_without_waiting(records)
            if rest:
                await self._send_with_deadline(rest)
                return
        except (IOException, RawConnError) as error:
            await self._fail(f"{self._peer}: {error}", error)
        # The send did not wait, so no other task has run. Let them run now, but not after every large write.
        self._bytes_since_checkpoint += len(records)
        is_small_write = len(records) <= IDLE_BUFFER
        has_run_long = self._bytes_since_checkpoint >= UNYIELDED
        if is_small_write or has_run_long:
            self._bytes_since_checkpoint = 0
            await trio.lowlevel.cancel_shielded_checkpoint()

    def _send_without_waiting(self, rest: memoryview) -> memoryview:
        """Give the socket as much as it takes now; return what is left."""
        if self._socket is not None:
            while rest and (sent := self._socket.send_now(rest)):
                rest = rest[sent:]
        return rest

    async def _send_with_deadline(self, rest: memoryview) -> None:
        with trio.CancelScope(shield=True, deadline=trio.current_time() + SEND_DEADLINE) as waiting:
            if self._socket is not None:
                await self._socket.send_rest(rest)
            else:
                await self._connection.write(bytes(rest))
        if waiting.cancelled_caught:
            await self._fail(f"{self._peer}: reads nothing", None)

    def read_record(self, place: Destination = no_destination) -> Coroutine[Any, Any, memoryview]:
        """Return the plaintext of the next record, which is valid until the next call. Cancelling loses no data.

        Data that `read` has received and not returned comes first. `place` is called when the whole record has arrived.
        If it returns memory, no other task runs until the record is decrypted into it; after a failure it holds zeros.

        Raises:
            ConnectionClosedError: the connection ended or broke, or a record was invalid.
        """
        # Not `async`: returning the coroutine saves a call for each record.
        return self._leftover_as_record() if self._unread else self._decrypt_next(place)

    async def _leftover_as_record(self) -> memoryview:
        return memoryview(self.leftover())

    async def read(self, n: int | None = None) -> bytes:
        """Return `n` bytes, or without `n` at least one. Cancelling loses no data.

        Raises:
            ConnectionClosedError: the connection ended or broke before that, or a record was invalid.
        """
        wanted = 1 if n is None else n
        while len(self._unread) < wanted:
            self._unread += await self._decrypt_next()
        size = len(self._unread) if n is None else n
        data = bytes(self._unread[:size])
        del self._unread[:size]
        return data

    def leftover(self) -> bytes:
        """Return and remove the data that `read` has received and not returned."""
        data = bytes(self._unread)
        self._unread.clear()
        return data

    async def _decrypt_next(self, place: Destination = no_destination) -> memoryview:
        """Wait for the next record, and return its plaintext. Any fault ends the connection."""
        self._verify_open()
        received = self._received
        try:
            # `peek_now` saves the cost of an `await` if the bytes have arrived already.
            header = bytes(received.peek_now(HEADER_BYTES) or await received.peek(HEADER_BYTES))
            header_bits = int.from_bytes(header, "big")
            size = header_bits & ~REKEY
            self._verify_record(size)
            record = received.peek_now(HEADER_BYTES + size) or await received.peek(HEADER_BYTES + size)
            plaintext_size = size - TAG_BYTES
            plaintext = place(plaintext_size) or self._plaintext_buffer.take(plaintext_size)
            self._receiving.open_into(record[HEADER_BYTES:], header, plaintext)
        except BadTag as error:
            await self._fail(f"{self._peer}: a record was changed, repeated, lost or reordered on its way", error)
        except RemoteError as error:
            await self._fail(f"{self._peer}: {error.reason}", error)
        except (ConnectionClosedError, OutOfTurn) as error:
            await self._fail(f"{self._peer}: {error}", error)
        received.drop(HEADER_BYTES + size)
        if header_bits & REKEY:
            self._receiving.rekey()
        return plaintext

    def _verify_record(self, size: int) -> None:
        """Check a record's length and the use of its key, before memory is allocated for it.

        Raises:
            Malformed: the record is empty, or its key was used for too many bytes.
            TooLarge: it is longer than allowed.
        """
        if size <= TAG_BYTES:
            raise Malformed("sent an empty record")
        if size > self._max_plaintext + TAG_BYTES:
            raise TooLarge(f"sent a record of {size} bytes; at most {self._max_plaintext + TAG_BYTES} are allowed")
        if self._receiving.used >= self._rekey.max_bytes:
            raise Malformed(f"did not replace its key after {self._receiving.used} bytes")

    def _verify_open(self) -> None:
        if self._end_reason is not None:
            raise ConnectionClosedError(self._end_reason)

    async def _fail(self, reason: str, cause: Exception | None) -> NoReturn:
        """End the connection, and raise `ConnectionClosedError` with the first reason for its end."""
        if self._end_reason is None:
            self._end_reason = reason
        await self._close_raw()
        raise ConnectionClosedError(self._end_reason) from cause

    async def _close_raw(self) -> None:
        # An error here means that it is closed already.
        with trio.CancelScope(shield=True), trio.move_on_after(1), contextlib.suppress(Exception):
            await self._connection.close()

    async def close(self) -> None:
        """Close the connection. Tasks that read or write it get an error."""
        if self._end_reason is None:
            self._end_reason = f"{self._peer}: the connection was closed here"
        await self._close_raw()

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return the other end's IP address and port; None if unknown."""
        return self._connection.get_remote_address()

    def get_transport_addresses(self) -> list[Multiaddr]:
        """Return the other end's addresses, for libp2p."""
        return self._connection.get_transport_addresses()

    def get_connection_type(self) -> ConnectionType:
        """Return whether the connection is direct or relayed."""
        return self._connection.get_connection_type()


def _cut(part: memoryview) -> list[memoryview]:
    """Split `part` into the plaintexts of its records."""
    return [part[i : i + MAX_PLAINTEXT] for i in range(0, len(part), MAX_PLAINTEXT)]
