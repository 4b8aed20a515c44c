"""The cipher keys of one masked sum, derived with HKDF (RFC 5869).

In a masked sum, each member adds pseudorandom *masks* to its vector before it sends it. Each mask is the stream of a
cipher under one of these keys:

- A *pair mask* is shared by two members. One adds it and the other subtracts it, so it cancels in the sum.
- A *self mask* belongs to one member. It is removed from the sum once it is certain that the member is in it.

Members also send each other secret shares, with which masks can be removed later. These travel in encrypted
*envelopes*. Each member has two Diffie-Hellman keys: a *mask key* for pair masks, and a *wrap key* for envelopes.

A *session* is one attempt at a sum. Its id is HKDF's salt, so no key outlives its session. HKDF's info holds the
purpose, the peers, and the name of the *suite*, the charter's choice of algorithms. The suites `sm4` and `gm` have the
same hash, so only the name separates their keys.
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

    Each chunk of a vector begins with a *header* of a few numbers, such as the member's weight. If the headers' sum is
    wrong, members may have to reveal this key, to find out who lied. It reveals nothing of the pair key from which it
    is derived, so the vector itself stays hidden.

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
