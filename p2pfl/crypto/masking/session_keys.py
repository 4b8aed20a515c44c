"""Derives the keys of a session's masks and envelopes with HKDF (RFC 5869).

Each member has two Diffie-Hellman keys: a *mask key* for pair masks, and a *wrap key* for envelopes.

The session's id is the salt, so no key outlives its session. The info holds the purpose, the peers and the suite's
name: `sm4` and `gm` have the same hash, so only the name separates their keys.
"""

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import LocalError
from p2pfl.core.ids import PeerId
from p2pfl.core.upload_log import SESSION_BYTES
from p2pfl.crypto.suite import Suite

SEED_BYTES = 32


def self_mask_key(suite: Suite, seed: bytes, session: bytes) -> bytes:
    """Return the key of a member's self mask.

    Args:
        suite: the charter's suite.
        seed: the 32-byte seed that the member drew for this session.
        session: the session's id, 32 bytes.

    Raises:
        LocalError: the seed or the session's id has the wrong length.
    """
    if len(seed) != SEED_BYTES:
        raise LocalError(f"the seed of a self mask must have {SEED_BYTES} bytes, got {len(seed)}")
    return _derive(suite, seed, session, "p2pfl/self-mask/1")


def pair_mask_key(suite: Suite, shared: bytes, session: bytes, one: PeerId, other: PeerId) -> bytes:
    """Return the key of the mask that two peers share. Both compute the same key, whatever the order of the peers.

    Args:
        suite: the charter's suite.
        shared: the Diffie-Hellman secret of the two peers' mask keys.
        session: the session's id, 32 bytes.
        one: one of the two peers.
        other: the other peer.

    Raises:
        LocalError: the session's id has the wrong length.
    """
    return _derive(suite, shared, session, "p2pfl/mask-secret/1", *sorted((one, other)))


def header_mask_key(suite: Suite, pair_key: bytes, session: bytes) -> bytes:
    """Return the key of a separate pair mask for headers.

    If the headers' sum is wrong, members may have to reveal this key, to find out who lied. It reveals nothing of the
    pair key from which it is derived, so the vector itself stays hidden.

    Args:
        suite: the charter's suite.
        pair_key: the `pair_mask_key` of the two.
        session: the session's id, 32 bytes.

    Raises:
        LocalError: the session's id has the wrong length.
    """
    return _derive(suite, pair_key, session, "p2pfl/header-mask/1")


def envelope_key(suite: Suite, shared: bytes, session: bytes, sender: PeerId, recipient: PeerId) -> bytes:
    """Return the key under which `sender` encrypts its one message of this session to `recipient`.

    Args:
        suite: the charter's suite.
        shared: the Diffie-Hellman secret of the two peers' wrap keys.
        session: the session's id, 32 bytes.
        sender: the peer that encrypts.
        recipient: the peer that decrypts.

    Raises:
        LocalError: the session's id has the wrong length.
    """
    return _derive(suite, shared, session, "p2pfl/wrap-secret/1", sender, recipient)


def _derive(suite: Suite, secret: bytes, session: bytes, purpose: str, *peers: PeerId) -> bytes:
    if len(session) != SESSION_BYTES:
        raise LocalError(f"a session's id must have {SESSION_BYTES} bytes, got {len(session)}")
    info = canonical([purpose, suite.name, *peers])
    return suite.hkdf(secret, salt=session, info=info, length=suite.key_bytes)
