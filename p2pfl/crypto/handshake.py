"""The handshake XX of the Noise Protocol Framework (revision 34), with the algorithms of our cipher suites.

`Handshake` takes and returns the bytes of its three messages. It ends with one `CipherState` for each direction.
Identities, the charter, the format of records and all I/O are in `p2pfl.node.libp2p`. The package `noise` computes the
handshake's symmetric state; this is the only file that uses it. All cryptographic primitives come from the suite.

Where the suites differ from the algorithms in the specification:

* Keys have 32 bytes in Noise. SM4 uses the first 16 of them.
* Noise's HKDF with two outputs is RFC 5869 with an empty info, so the suite's HKDF is used.
* In Noise, a public key and a shared secret have the same length (DHLEN). With SM2, a public key has
  `Agreement.public_bytes`, and a shared secret has 32 bytes.
"""

from typing import Any, NamedTuple

from noise.backends.noise_backend import NoiseBackend
from noise.functions.keypair import KeyPair
from noise.noise_protocol import NoiseProtocol

from p2pfl.core.errors import LocalError, Malformed, OutOfTurn, RemoteError
from p2pfl.crypto.suite import TAG_BYTES, Buffer, Suite

NAMES = {
    "aes": "Noise_XX_25519_AESGCM_SHA256",
    "sm4": "Noise_XX_25519_SM4GCM_SM3",
    "gm": "Noise_XX_SM2_SM4GCM_SM3",
}
"""The Noise protocol name of each suite. The first is from the specification; the others follow its grammar."""

KEY_BYTES = 32
"""The length of a key in Noise."""

MAX_NONCE = 2**64 - 1
"""Reserved for rekeying (section 4.2), so no record uses it."""

_MESSAGES = 3
_FAILED = -1
_BLOCK_BYTES = 16


class CipherState:
    """The key and the nonce of one direction (section 5.1). Its `repr` shows no secrets.

    As in the specification, rekeying does not reset the nonce, so no nonce is used twice in a connection.
    """

    def __init__(self, suite: Suite, key: bytes) -> None:
        self._suite = suite
        self._nonce = 0
        self._set_key(key)

    def __repr__(self) -> str:
        return f"CipherState({self._suite.name}, nonce={self._nonce})"

    def _set_key(self, key: bytes) -> None:
        self._key = key
        self._aead = self._suite.aead(key[: self._suite.key_bytes])
        self._used = 0

    @property
    def used(self) -> int:
        """How many bytes the current key has encrypted, in whole blocks, including the blocks for each record's tag."""
        return self._used

    def seal_into(self, plaintext: Buffer, associated: bytes, out: memoryview) -> None:
        """Encrypt the next record into `out`, `len(plaintext) + TAG_BYTES` bytes that do not overlap `plaintext`.

        Raises:
            OutOfTurn: all nonces are used.
        """
        self._aead.seal_into(self._next_nonce(), plaintext, associated, out)
        self._count(len(out))

    def open_into(self, ciphertext: Buffer, associated: bytes, out: memoryview) -> None:
        """Decrypt the next record into `out`, `len(ciphertext) - TAG_BYTES` bytes.

        Raises:
            BadTag: this is not the next record from the other side. The state is unchanged.
            OutOfTurn: all nonces are used.
        """
        self._aead.open_into(self._next_nonce(), ciphertext, associated, out)
        self._count(len(out) + TAG_BYTES)

    def rekey(self) -> None:
        """Replace the key by REKEY(k) of section 4.2. Earlier records stay secret even if the new key leaks."""
        out = bytearray(KEY_BYTES + TAG_BYTES)
        self._aead.seal_into(_nonce(MAX_NONCE), bytes(KEY_BYTES), b"", memoryview(out))
        self._set_key(bytes(out[:KEY_BYTES]))

    def _next_nonce(self) -> bytes:
        if self._nonce >= MAX_NONCE:
            raise OutOfTurn("all nonces of this connection are used; open a new connection")
        return _nonce(self._nonce)

    def _count(self, sealed_bytes: int) -> None:
        """Go on to the next nonce, and add a record to `used`. `sealed_bytes` is its length with the tag."""
        self._nonce += 1
        record_blocks = (sealed_bytes + _BLOCK_BYTES - 1) // _BLOCK_BYTES  # rounded up
        self._used += (record_blocks + 1) * _BLOCK_BYTES  # Encrypting the tag takes one more block.


class ChannelKeys(NamedTuple):
    """The result of a handshake."""

    sending: CipherState
    receiving: CipherState
    remote_static: bytes
    """The other side's static public key. The handshake proves that it has the private key."""


class Handshake:
    """One side of a handshake.

    `write` and `read` alternate, and the initiator writes first:

        -> e;  <- e, ee, s, es;  -> s, se

    Here e is the writer's ephemeral key, s its static key, and two letters are the agreement of two such keys.
    Anybody can read the payload of the first message. The second is encrypted for the sender of the first, and the
    third for the responder. After an error, the handshake cannot continue. Its `repr` shows no secrets.

    Args:
        suite: the cipher suite.
        is_initiator: whether this side writes first.
        static: our static private key, 32 bytes.
        ephemeral: a new private key for this handshake only, 32 bytes.
        prologue: data that must be the same on both sides.
    """

    def __init__(self, suite: Suite, *, is_initiator: bool, static: bytes, ephemeral: bytes, prologue: bytes) -> None:
        self._suite = suite
        self._is_initiator = is_initiator
        self._next = 0
        """The number of the next message, from 0; `_FAILED` after an error."""
        protocol = NoiseProtocol(NAMES[suite.name].encode(), _Backend(suite, _key_pair(suite, ephemeral)))
        protocol.initiator = is_initiator
        protocol.prologue = prologue
        protocol.keypairs["s"] = _key_pair(suite, static)
        protocol.initialise_handshake_state()
        self._state = protocol.handshake_state
        self._split: tuple[Any, Any] | None = None
        """After the last message, the library's cipher states: for what the initiator sends, and the responder."""

    def __repr__(self) -> str:
        return f"Handshake({NAMES[self._suite.name]}, is_initiator={self._is_initiator}, next={self._next})"

    @property
    def remote_static(self) -> bytes:
        """The other side's static public key.

        Raises:
            OutOfTurn: the message that carries it has not been read yet.
        """
        if not isinstance(self._state.rs, KeyPair):
            raise OutOfTurn("the other side has not sent its static key yet")
        return bytes(self._state.rs.public_bytes)

    def write(self, payload: bytes = b"") -> bytes:
        """Return our next message.

        Raises:
            Malformed: a key of the other side is not a point of the group, or has small order.
            OutOfTurn: it is not our turn, or the handshake has failed.
        """
        number = self._take_turn(writing=True)
        message = bytearray()
        self._split = self._state.write_message(payload, message)
        self._next = number + 1
        return bytes(message)

    def read(self, message: bytes) -> bytes:
        """Process the other side's next message, and return its payload. All payloads but the first are authenticated.

        Raises:
            Malformed: the message does not belong to this handshake, or the sides differ in prologue or suite.
            OutOfTurn: it is our turn to write, or the handshake has failed.
        """
        number = self._take_turn(writing=False)
        if len(message) < self._shortest(number):
            raise Malformed(f"handshake message {number + 1} is too short, with {len(message)} bytes")
        payload = bytearray()
        try:
            self._split = self._state.read_message(message, payload)
        except RemoteError as error:
            raise Malformed(f"handshake message {number + 1} is not authentic") from error
        self._next = number + 1
        return bytes(payload)

    def finish(self) -> ChannelKeys:
        """Return the result, after the last message.

        Raises:
            OutOfTurn: the handshake is not complete.
        """
        if self._split is None:
            raise OutOfTurn("the handshake is not complete")
        of_initiator, of_responder = (CipherState(self._suite, bytes(state.k)) for state in self._split)
        sending, receiving = (of_initiator, of_responder) if self._is_initiator else (of_responder, of_initiator)
        return ChannelKeys(sending, receiving, self.remote_static)

    def _take_turn(self, writing: bool) -> int:
        """Return the number of the next message. The handshake counts as failed until the caller sets `_next` again."""
        number = self._next
        initiator_writes = number % 2 == 0
        we_write = initiator_writes == self._is_initiator
        if not 0 <= number < _MESSAGES or we_write != writing:
            raise OutOfTurn(f"{self!r}: not the turn to {'write' if writing else 'read'}")
        self._next = _FAILED
        return number

    def _shortest(self, number: int) -> int:
        """Return the length of a message with an empty payload: its public keys, and a tag for each encrypted part."""
        public = self._suite.agreement.public_bytes
        lengths = (
            public,  # e
            2 * public + 2 * TAG_BYTES,  # e, encrypted s, encrypted payload
            public + 2 * TAG_BYTES,  # encrypted s, encrypted payload
        )
        return lengths[number]


def _nonce(number: int) -> bytes:
    """Return the 96-bit nonce for AES-GCM in Noise (section 12.4). SM4-GCM uses the same."""
    return number.to_bytes(12, "big")


def _key_pair(suite: Suite, private: bytes) -> Any:
    public = suite.agreement.public_key(private)
    return _Keys(private=private, public=public, public_bytes=public)


# The rest of this file gives the suite's algorithms the interfaces that the package `noise` expects.


class _Keys(KeyPair):  # type: ignore[misc]  # the package has no types
    """A key pair as the package `noise` expects it. The keys are represented by their encodings."""

    @classmethod
    def from_private_bytes(cls, _: bytes) -> Any:
        raise LocalError("key pairs are made by the suite's agreement")

    @classmethod
    def from_public_bytes(cls, public_bytes: bytes) -> Any:
        return cls(None, bytes(public_bytes), bytes(public_bytes))


class _Group:
    """The suite's agreement, which returns the given ephemeral key instead of a new one."""

    def __init__(self, suite: Suite, ephemeral: Any) -> None:
        self._agreement = suite.agreement
        self._ephemeral = ephemeral
        self.dhlen = suite.agreement.public_bytes

    def generate_keypair(self) -> Any:
        return self._ephemeral

    def dh(self, private: bytes, public: bytes) -> bytes:
        return self._agreement.shared_secret(private, public)


class _Hash:
    """The suite's hash. SHA-256 and SM3 both have 32 bytes, and blocks of 64."""

    hashlen = 32
    blocklen = 64
    fn = None

    def __init__(self, suite: Suite) -> None:
        self.hash = suite.hash


class _HandshakeCipher:
    """The suite's cipher, for the messages of the handshake."""

    def __init__(self, suite: Suite) -> None:
        self._suite = suite

    def initialize(self, key: bytes) -> None:
        self._aead = self._suite.aead(bytes(key[: self._suite.key_bytes]))

    def encrypt(self, _: bytes, number: int, associated: bytes, plaintext: Buffer) -> bytes:
        out = bytearray(len(plaintext) + TAG_BYTES)
        self._aead.seal_into(_nonce(number), bytes(plaintext), associated, memoryview(out))
        return bytes(out)

    def decrypt(self, _: bytes, number: int, associated: bytes, ciphertext: Buffer) -> bytes:
        out = bytearray(len(ciphertext) - TAG_BYTES)
        self._aead.open_into(_nonce(number), ciphertext, associated, memoryview(out))
        return bytes(out)


class _Backend(NoiseBackend):  # type: ignore[misc]  # the package has no types
    """Provides the suite's algorithms under the names in its protocol name."""

    def __init__(self, suite: Suite, ephemeral: Any) -> None:
        super().__init__()
        _, _, group, cipher, digest = NAMES[suite.name].split("_")
        self.diffie_hellmans = {group: lambda: _Group(suite, ephemeral)}
        self.keypairs = {group: _Keys}
        self.ciphers = {cipher: lambda: _HandshakeCipher(suite)}
        self.hashes = {digest: lambda: _Hash(suite)}
        self.hmac = _no_hmac
        self.hkdf = self._hkdf
        self._suite = suite

    def _hkdf(self, chaining_key: bytes, secret: bytes, outputs: int, **_: Any) -> tuple[bytes, ...]:
        whole = self._suite.hkdf(secret, chaining_key, b"", 32 * outputs)
        return tuple(whole[i : i + 32] for i in range(0, len(whole), 32))


def _no_hmac(*_: Any, **__: Any) -> bytes:
    raise LocalError("HMAC is not needed, because HKDF comes from the suite")
