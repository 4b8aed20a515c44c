"""The messages by which members replicate the *ledger*, the log of signed entries. `exchange.py` says when they go out.

An entry belongs to one *version* of the consortium's charter, and falls into a *bucket* by the first byte of its id.
"""

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import NamedTuple

from p2pfl.core.errors import Malformed, TooLarge, WrongCharter
from p2pfl.core.ledger import MAX_ENTRY_BYTES
from p2pfl.core.wire import Hello, JobMessage, Message

BUCKETS_PULLED = 16
"""The most buckets in one `PULL`."""
MAX_BATCH = 128
"""The most entries in a message. Checking them takes 30 ms, in which no job's data moves."""
MAX_PAYLOAD = MAX_BATCH * (MAX_ENTRY_BYTES + 1)
ID_BYTES = 32
"""The length of an entry's id, and of a version's hash."""


class Topic(IntEnum):
    """What a message says. The body of each begins with the hash of the version that it is about."""

    DIGEST = 0
    """The rest of the body is one hash over the version's entries. Only this message has no payload."""
    BUCKETS = 1
    """The payload is a hash for each bucket."""
    PULL = 2
    """The rest of the body names some buckets, a byte each. The payload is a `Pull`."""
    ENTRIES = 3
    """The payload is entries, one a line."""


class Pull(NamedTuple):
    """Says which entries of some buckets the sender does not want.

    Attributes:
        authors: those of whom it takes no more entries.
        ids: the ids of the entries that it has.
    """

    authors: set[str]
    ids: set[bytes]


def pull_payload(is_unwanted: Iterable[bool], ids: Iterable[bytes]) -> bytes:
    """Return the payload of a `PULL`: a flag of one byte for each member of the version, then as many ids as fit."""
    flags = bytes(is_unwanted)
    room = (MAX_PAYLOAD - len(flags)) // ID_BYTES * ID_BYTES
    return flags + b"".join(ids)[:room]


def read_pull(buckets: bytes, payload: bytes, names: Sequence[str]) -> Pull:
    """Return the content of a `PULL` about a version whose members have these names. Raises `Malformed`."""
    id_bytes = len(payload) - len(names)
    if len(buckets) > BUCKETS_PULLED or id_bytes < 0 or id_bytes % ID_BYTES:
        raise Malformed("sent a wrong request for entries")
    authors = {name for name, flag in zip(names, payload, strict=False) if flag}
    return Pull(authors, {payload[at : at + ID_BYTES] for at in range(len(names), len(payload), ID_BYTES)})


def checked(message: Message, present: str) -> JobMessage | None:
    """Return a message that is about the ledger; None for a Hello. Raises `RemoteError` for any other.

    `present` is the hash of the charter's latest version.
    """
    if message.charter.hex() != present:
        raise WrongCharter("sent a message under another version of the charter")
    if isinstance(message, Hello):
        return None
    if not isinstance(message, JobMessage) or message.topic > max(Topic) or len(message.body) < ID_BYTES:
        raise Malformed("sent a message that is not about the ledger")
    if (message.topic == Topic.DIGEST) != (message.length == 0):
        raise Malformed("sent a message about the ledger with a wrong payload")
    if message.length > MAX_PAYLOAD:
        raise TooLarge(f"announced {message.length} bytes about the ledger; at most {MAX_PAYLOAD} are allowed")
    return message
