"""The handshake of our security transport for libp2p: Noise XX with the charter's cipher suite.

    1. the dialing peer sends its ephemeral key
    2. the other answers with its *hello*: charter hash (32 bytes) | NoiseHandshakePayload (libp2p specs, noise)
    3. the dialing peer sends its hello
    4. each sends its `HandshakeStatus` about the other: one byte, as the first encrypted record (see `records`)

Messages 1 to 3 begin with their length in 2 bytes, big endian.

The dialing peer checks who answers before it reveals its own identity. If another peer answers than the one it dialed,
message 3 carries only its status, under a static key that does not identify it, and the handshake ends. Otherwise both
ends finish the handshake, even if one refuses the other, and read each other's status. So both know the reason.
If the charters differ, standing peers go on with `later_versions`.

For libp2p's standard Noise, `gate` decides who may connect.
"""

import contextlib
import os
from collections.abc import Callable, Collection
from dataclasses import dataclass
from enum import IntEnum

import trio
from libp2p.abc import IRawConnection, ISecureTransport
from libp2p.crypto.keys import KeyPair, KeyType, PublicKey
from libp2p.custom_types import TProtocol
from libp2p.io.exceptions import IOException
from libp2p.network.connection.exceptions import RawConnError
from libp2p.peer.id import ID
from libp2p.security.exceptions import HandshakeFailure
from libp2p.security.noise.messages import NoiseHandshakePayload

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import BadSignature, InvalidConfig, Malformed, NotAMember, RemoteError, TooLarge, WrongCharter
from p2pfl.core.ids import PeerId
from p2pfl.crypto.handshake import KEY_BYTES, Handshake
from p2pfl.crypto.suite import Suite
from p2pfl.node.libp2p.buffers import ReceiveBuffer
from p2pfl.node.libp2p.later_versions import History, pass_versions
from p2pfl.node.libp2p.records import Channel, RekeyPolicy
from p2pfl.node.libp2p.socket_connection import SocketConnection
from p2pfl.node.libp2p.websocket import WebConnection
from p2pfl.node.network.transport import RefusalHandler

PROTOCOLS = {name: TProtocol(f"/p2pfl/noise-{name}/1.0.0") for name in ("aes", "sm4", "gm")}
"""The libp2p protocol for each cipher suite. A peer offers one of them."""

HANDSHAKE_DEADLINE = 10.0
"""Longest time for a handshake, in seconds; libp2p's default."""

MAX_MESSAGE = 1024
"""Largest handshake message, in bytes. Ours have about 300, and 100 more with SM2."""

STATUS_GRACE = 1.0
"""Longest time to wait until a refused peer has read the status, in seconds. A guess."""

VERSIONS_GRACE = 8.0
"""Takes the place of `STATUS_GRACE` if versions of the charter may follow. It is below `HANDSHAKE_DEADLINE`."""

CHARTER_BYTES = 32

# libp2p specs, noise, "The libp2p Handshake Payload".
_SIGNED_PREFIX = b"noise-libp2p-static-key:"
_LENGTH_BYTES = 2


class HandshakeStatus(IntEnum):
    """What one end answers to the other at the end of a handshake."""

    WELCOME = 0
    WRONG_CHARTER = 1
    NOT_A_MEMBER = 2
    NOT_EXPECTED = 3
    OWN_IDENTITY = 4


class Unlisted(WrongCharter):
    """The other end has another charter, and says that this peer is not in it. Nothing proves that."""


@dataclass(frozen=True)
class _Hello:
    """The other end's charter and identity, as proved by the handshake."""

    charter: bytes
    public_key: PublicKey
    peer: PeerId


class ChannelTransport(ISecureTransport):
    """Encrypts a connection between two members with the same charter, or tells both ends why not.

    Args:
        suite: the charter's cipher suite.
        key_pair: this peer's Ed25519 key.
        charter: the charter's hash.
        roster: the peers that may connect. It is looked up at each handshake.
        on_refused: called for each handshake that failed because of the other end.
        rekey: when to replace the keys of a connection.
        entropy: returns the given number of random bytes.
        history: passes later versions of the charter on, and takes them; None to do neither.

    Raises:
        InvalidConfig: the charter's hash has the wrong length.
    """

    def __init__(
        self,
        suite: Suite,
        key_pair: KeyPair,
        charter: bytes,
        roster: Collection[PeerId],
        on_refused: RefusalHandler,
        *,
        rekey: RekeyPolicy = RekeyPolicy(),  # noqa: B008 - a frozen value
        entropy: Callable[[int], bytes] = os.urandom,
        history: History | None = None,
    ) -> None:
        if len(charter) != CHARTER_BYTES:
            raise InvalidConfig(f"a charter's hash must have {CHARTER_BYTES} bytes, got {len(charter)}")
        self._suite = suite
        self._key_pair = key_pair
        self._local = ID.from_pubkey(key_pair.public_key)
        self._charter = charter
        self._roster = roster
        self._on_refused = on_refused
        self._rekey = rekey
        self._entropy = entropy
        self._history = history
        self._prologue = canonical([PROTOCOLS[suite.name], suite.name])

    @property
    def protocol(self) -> TProtocol:
        """The libp2p protocol of this transport."""
        return PROTOCOLS[self._suite.name]

    async def secure_inbound(self, conn: IRawConnection) -> Channel:
        """Answer a handshake.

        Raises:
            HandshakeFailure: one end refused the other, or the handshake failed.
        """
        return await self._secure(conn, None)

    async def secure_outbound(self, conn: IRawConnection, peer_id: ID) -> Channel:
        """Begin a handshake with `peer_id`.

        Raises:
            HandshakeFailure: one end refused the other, or the handshake failed.
        """
        return await self._secure(conn, PeerId(str(peer_id)))

    async def _secure(self, conn: IRawConnection, expected: PeerId | None) -> Channel:
        """Run the handshake with a time-out; close the connection and raise libp2p's exception if it fails."""
        secured = False
        try:
            with trio.fail_after(HANDSHAKE_DEADLINE):
                channel = await self._shake_hands(conn, expected)
            secured = True
        except trio.TooSlowError as error:
            raise HandshakeFailure(f"{name_of(conn, expected)}: no handshake in {HANDSHAKE_DEADLINE:.3g} s") from error
        except RemoteError as error:
            self._on_refused(error.peer or name_of(conn, expected), error.reason)
            raise HandshakeFailure(str(error)) from error
        except (IOException, RawConnError) as error:
            raise HandshakeFailure(f"{name_of(conn, expected)}: hung up during the handshake: {error}") from error
        finally:
            if not secured:
                await _close(conn)
        stream = getattr(conn, "stream", None)
        if isinstance(stream, SocketConnection | WebConnection):
            stream.admit(PeerId(str(channel.get_remote_peer())))
        return channel

    async def _shake_hands(self, conn: IRawConnection, expected: PeerId | None) -> Channel:
        """Run the handshake with `expected`, whom this peer dialed; with None, answer a peer that dialed us."""
        received = ReceiveBuffer(conn)
        # A new key each time: the signature of it never expires, so the key must not be used again.
        static = self._entropy(KEY_BYTES)
        our_hello = self._make_hello(static)
        handshake = Handshake(
            self._suite,
            is_initiator=expected is not None,
            static=static,
            ephemeral=self._entropy(KEY_BYTES),
            prologue=self._prologue,
        )
        if expected is None:
            hello = await self._respond(conn, received, handshake, our_hello)
        else:
            hello = await self._initiate(conn, received, handshake, our_hello, expected)
        channel = Channel(
            conn,
            received,
            handshake.finish(),
            self._rekey,
            local_peer=self._local,
            local_private_key=self._key_pair.private_key,
            remote_peer=ID.from_pubkey(hello.public_key),
            remote_permanent_pubkey=hello.public_key,
            is_initiator=expected is not None,
        )
        await self._exchange_statuses(channel, hello)
        channel.establish()
        return channel

    async def _initiate(
        self, conn: IRawConnection, received: ReceiveBuffer, handshake: Handshake, our_hello: bytes, expected: PeerId
    ) -> _Hello:
        """Send messages 1 and 3, as the peer that dialed; return the hello in message 2."""
        await conn.write(_framed(handshake.write()))
        hello = _verify_hello(handshake.read(await _message(received)), handshake.remote_static)
        status, objection = self._judge_identity(hello.peer, expected)
        if objection is not None:
            await _say_and_leave(conn, _framed(handshake.write(bytes([status]))))
            raise objection
        await conn.write(_framed(handshake.write(our_hello)))
        return hello

    async def _respond(
        self, conn: IRawConnection, received: ReceiveBuffer, handshake: Handshake, our_hello: bytes
    ) -> _Hello:
        """Send message 2, as the peer that was dialed; return the hello in message 3."""
        handshake.read(await _message(received))
        await conn.write(_framed(handshake.write(our_hello)))
        payload = handshake.read(await _message(received))
        if len(payload) == 1:  # only a status: the dialing peer refuses us, and does not say who it is
            raise _objection_of(None, payload[0])
        return _verify_hello(payload, handshake.remote_static)

    async def _exchange_statuses(self, channel: Channel, hello: _Hello) -> None:
        """Send our status about the other end, and read its status about us.

        We also read after a refusal, because closing a socket with unread data would discard our status.

        Raises:
            RemoteError: one end refuses the other.
        """
        status, objection = self._judge(hello)
        if isinstance(objection, WrongCharter):
            raise await self._refuse_charter(channel, hello, objection)
        if objection is not None:
            # A refused peer may hang up or send nothing. It is refused and reported all the same.
            with trio.move_on_after(STATUS_GRACE), contextlib.suppress(IOException, RawConnError):
                await channel.write(bytes([status]))
                await channel.read(1)
            raise objection
        await channel.write(bytes([status]))
        answer = await channel.read(1)
        if answer[0] != HandshakeStatus.WELCOME:
            raise _objection_of(hello.peer, answer[0])

    async def _refuse_charter(self, channel: Channel, hello: _Hello, objection: WrongCharter) -> WrongCharter:
        """Exchange the statuses with a peer under another charter, and then the versions; return the error."""
        history = self._history
        offer = b"" if history is None else history.offer(hello.peer, hello.charter)
        # Only a standing peer has a history. The roster of any other may be that of a draft.
        is_unlisted = history is not None and hello.peer not in self._roster
        grace = STATUS_GRACE if history is None else VERSIONS_GRACE
        with trio.move_on_after(grace), contextlib.suppress(IOException, RawConnError):
            await channel.write(bytes([HandshakeStatus.NOT_A_MEMBER if is_unlisted else HandshakeStatus.WRONG_CHARTER]))
            answer = await channel.read(1)
            if answer[0] == HandshakeStatus.NOT_A_MEMBER and not offer:  # A peer that is behind cannot know.
                objection = Unlisted(f"{objection.reason}, and says that this peer is no member", hello.peer)
            if history is not None:
                await pass_versions(channel, history, hello.peer, offer)
        return objection

    def _judge(self, hello: _Hello) -> tuple[HandshakeStatus, RemoteError | None]:
        """Return the status to send to the other end, and the error to raise here; None if it is welcome."""
        has_our_key = hello.peer == str(self._local)  # `_judge_identity` reports that, whatever the charter is.
        if hello.charter != self._charter and not has_our_key:
            # Checked before the roster, because another charter usually has another roster.
            reason = f"runs under charter {_short(hello.charter)}, but this peer under {_short(self._charter)}"
            return HandshakeStatus.WRONG_CHARTER, WrongCharter(reason, hello.peer)
        return self._judge_identity(hello.peer)

    def _judge_identity(
        self, peer: PeerId, expected: PeerId | None = None
    ) -> tuple[HandshakeStatus, RemoteError | None]:
        """Do what `_judge` does, without looking at the charter. `expected` is the peer that was dialed."""
        if expected is not None and peer != expected:
            return HandshakeStatus.NOT_EXPECTED, NotAMember(f"answers where {expected} was expected", peer)
        if peer == str(self._local):
            return HandshakeStatus.OWN_IDENTITY, NotAMember(
                "has the same key as this peer: each peer needs its own", peer
            )
        if peer not in self._roster:
            return HandshakeStatus.NOT_A_MEMBER, NotAMember("is not on the roster", peer)
        return HandshakeStatus.WELCOME, None

    def _make_hello(self, static: bytes) -> bytes:
        """Return this peer's hello: the charter's hash, its identity, and its signature of the key `static`."""
        signature = self._key_pair.private_key.sign(_SIGNED_PREFIX + self._suite.agreement.public_key(static))
        return self._charter + NoiseHandshakePayload(self._key_pair.public_key, signature).serialize()


def _verify_hello(payload: bytes, static: bytes) -> _Hello:
    """Check that the static key was signed by the identity in the payload.

    Raises:
        Malformed: the payload is invalid.
        BadSignature: that identity has not signed the key.
    """
    try:
        parsed = NoiseHandshakePayload.deserialize(payload[CHARTER_BYTES:])
        key = parsed.id_pubkey
        is_ed25519 = key.get_type() == KeyType.Ed25519
        peer = PeerId(str(ID.from_pubkey(key)))
    except Exception as error:  # whatever the parsers raise
        raise Malformed("sent a handshake without an identity") from error
    if not is_ed25519:
        raise Malformed("has an identity that is not an Ed25519 key")
    # The error must not name the claimed peer as the cause: anybody can claim to be it.
    unsigned = f"sent a handshake key without a valid signature, and claims to be {peer}"
    try:
        is_signed = key.verify(_SIGNED_PREFIX + static, parsed.id_sig)
    except Exception as error:  # a signature of another length
        raise BadSignature(unsigned) from error
    if not is_signed:
        raise BadSignature(unsigned)
    return _Hello(payload[:CHARTER_BYTES], key, peer)


def _objection_of(peer: PeerId | None, code: int) -> RemoteError:
    """Return the error for the other end's status; `peer` is None if its identity is unknown."""
    match code:
        case HandshakeStatus.WRONG_CHARTER:
            return WrongCharter("has another charter than this peer", peer)
        case HandshakeStatus.NOT_A_MEMBER:
            return NotAMember("does not have this peer on its roster", peer)
        case HandshakeStatus.NOT_EXPECTED:
            return NotAMember("expected another peer at this address", peer)
        case HandshakeStatus.OWN_IDENTITY:
            return NotAMember("says that this peer has its key: each peer needs its own", peer)
    return Malformed(f"sent the unknown verdict {code}", peer)


def _framed(message: bytes) -> bytes:
    return len(message).to_bytes(_LENGTH_BYTES, "big") + message


async def _message(received: ReceiveBuffer) -> bytes:
    """Return the next handshake message.

    Raises:
        TooLarge: it is longer than `MAX_MESSAGE`.
    """
    size = int.from_bytes(await received.peek(_LENGTH_BYTES), "big")
    if size > MAX_MESSAGE:
        raise TooLarge(f"sent a handshake message of {size} bytes; at most {MAX_MESSAGE} are allowed")
    message = bytes((await received.peek(_LENGTH_BYTES + size))[_LENGTH_BYTES:])
    received.drop(_LENGTH_BYTES + size)
    return message


def _short(charter: bytes) -> str:
    return f"{charter.hex()[:8]}…"


def name_of(conn: IRawConnection, expected: PeerId | None = None) -> str:
    """Return a name for the other end before it has proved its identity."""
    address = conn.get_remote_address()
    return str(expected or (f"{address[0]}:{address[1]}" if address else "a stranger"))


async def _say_and_leave(conn: IRawConnection, last: bytes) -> None:
    # The peer is refused even if it does not receive this.
    with trio.move_on_after(STATUS_GRACE), contextlib.suppress(IOException, RawConnError):
        await conn.write(last)


async def _close(conn: IRawConnection) -> None:
    # What goes wrong here says that it is closed already.
    with trio.CancelScope(shield=True), trio.move_on_after(1), contextlib.suppress(Exception):
        await conn.close()
