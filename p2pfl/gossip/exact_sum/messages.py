"""What the members of a study send to each other. `machine.py` says when, and defines the terms.

A *tag* says which sums a member has seen. It is the id of the attempt, followed by the attempt's hash chain so far.
"""

from enum import IntEnum

ID_BYTES = 16
"""The length of an attempt's id."""


class Topic(IntEnum):
    """What a `JobMessage` of a study says. Unless stated, its round is the number of a sum."""

    KEY = 0
    """The body is the sender's public key, and the round the number of its start. Also a sign of life."""
    UPLOAD = 1
    """The payload is masked words. The body is the sender's tag."""
    RESULT = 2
    """The payload is the sum of one piece. The body is the sender's tag."""
    WANT = 3
    """Asks the receiver to send a part again. The body is the part's topic."""
    END = 4
    """The sender has an answer on its disk. The body is the sender's tag."""
    AGREED = 5
    """The sender has seen all members end with the chain in the body."""
    STOP = 6
    """The sender has given up. The body has the places of the members that were silent, if any."""


def attempt_of(tag: bytes) -> bytes:
    """Return the attempt's id in a tag."""
    return tag[:ID_BYTES]


def chain_of(tag: bytes) -> bytes:
    """Return the hash chain in a tag."""
    return tag[ID_BYTES:]
