"""Messages that only one member of a session can decrypt, no matter who passes them on.

The key depends on the session, the sender and the recipient, and the session's id is authenticated with the message. So
a sealed message opens for no other session, pair or direction.

The nonce is derived from the message. Sealing the same message twice gives the same bytes, and sealing two different
messages under one key, which a correct peer never does, reveals only that they differ.
"""

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import BadTag, Malformed
from p2pfl.core.ids import PeerId
from p2pfl.crypto.masking.session_keys import envelope_key
from p2pfl.crypto.suite import NONCE_BYTES, TAG_BYTES, Suite

OVERHEAD_BYTES = NONCE_BYTES + TAG_BYTES


def seal(suite: Suite, shared: bytes, session: bytes, sender: PeerId, recipient: PeerId, message: bytes) -> bytes:
    """Return nonce, ciphertext and tag: `OVERHEAD_BYTES` more than the message.

    Args:
        suite: the charter's suite.
        shared: the 32-byte Diffie-Hellman secret of the two peers' wrap keys.
        session: the session's id, 32 bytes.
        sender: the peer that seals.
        recipient: the peer that opens.
        message: the plaintext.

    Raises:
        LocalError: the session's id has the wrong length.
    """
    info = canonical(["p2pfl/wrap-nonce/1", suite.name, sender, recipient, suite.hash(message)])
    key = envelope_key(suite, shared, session, sender, recipient)
    nonce = suite.hkdf(shared, salt=session, info=info, length=NONCE_BYTES)
    sealed = bytearray(len(message) + TAG_BYTES)
    suite.aead(key).seal_into(nonce, message, session, memoryview(sealed))
    return nonce + bytes(sealed)


def unseal(suite: Suite, shared: bytes, session: bytes, sender: PeerId, recipient: PeerId, sealed: bytes) -> bytes:
    """Return the message that `seal` encrypted with the same arguments.

    Raises:
        BadTag: the message was changed, or sealed for another session, pair or direction; names the sender.
        LocalError: the session's id has the wrong length.
        Malformed: `sealed` is too short; names the sender.
    """
    if len(sealed) < OVERHEAD_BYTES:
        raise Malformed(f"sent a sealed message of {len(sealed)} bytes, shorter than its nonce and tag", sender)
    message = bytearray(len(sealed) - OVERHEAD_BYTES)
    key = envelope_key(suite, shared, session, sender, recipient)
    try:
        suite.aead(key).open_into(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], session, memoryview(message))
    except BadTag:
        raise BadTag("sent a sealed message that does not decrypt for this session and pair", sender) from None
    return bytes(message)
