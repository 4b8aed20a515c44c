"""How a round of averaging ended for one peer."""

from enum import StrEnum


class Outcome(StrEnum):
    """How a round ended for this peer.

    FULL: the peer's update is in the average that it adopted. PARTIAL: a chunk of that average is lost. LATE: the peer
    adopted the others' average, which its update is not in. SKIP: nothing was averaged, and nothing left the peer.
    VOID: the peer's update left it, and nobody knows whether a sum with it was released.
    """

    FULL = "full"
    PARTIAL = "partial"
    LATE = "late"
    SKIP = "skip"
    VOID = "void"
