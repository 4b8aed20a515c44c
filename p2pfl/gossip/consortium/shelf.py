"""An index by which two members quickly find the ledger entries that one of them lacks. `exchange.py` uses it.

The *ledger* is a member's list of signed *entries* about jobs, such as proposals and signatures. Each entry belongs to
one version of the charter, and each version has a `Shelf`.

A shelf sorts entries into *buckets* by the first byte of their ids. Each bucket has a hash over its ids, and the
*digest* is the hash over all of these. So equal digests mean equal entries, and else the hashes show where to look.
"""

import hashlib
from array import array
from collections.abc import Sequence

from p2pfl.core.ledger import Content, End, Sign

BUCKETS = 256
BUCKET_BYTES = 16
"""The length of a bucket's hash."""


def is_exchanged(kind: type[Content], *, is_present: bool) -> bool:
    """Return whether members exchange entries of a type. `is_present` says whether their version is the latest.

    Under an earlier version, only signatures and ends of jobs still travel. Otherwise a member that has been removed
    could go on proposing jobs under the version that it was in.
    """
    return is_present or kind in (Sign, End)


class Shelf:
    """The index of one version's exchanged entries. It names an entry by its *place*, its position in the ledger.

    Args:
        ids: the ids of all entries of the ledger, by place. The ledger appends to this sequence.

    Attributes:
        buckets: for each first byte, the places of the entries.
    """

    def __init__(self, ids: Sequence[bytes]) -> None:
        self._ids = ids
        self.buckets = [array("I") for _ in range(BUCKETS)]
        # Hashes are computed when they are needed. Until then they are missing here, or None.
        self._hashes: dict[int, bytes] = {}
        self._digest: bytes | None = None

    def add(self, place: int) -> None:
        """Put the entry at this place into its bucket."""
        bucket = self._ids[place][0]
        self.buckets[bucket].append(place)
        self._hashes.pop(bucket, None)
        self._digest = None

    def ids_in(self, bucket: int) -> list[bytes]:
        """Return the ids in a bucket, in the order of their arrival."""
        return [self._ids[place] for place in self.buckets[bucket]]

    def hashes(self) -> list[bytes]:
        """Return the hash of each bucket."""
        for bucket in range(BUCKETS):
            if bucket not in self._hashes:
                self._hashes[bucket] = hashlib.sha256(b"".join(sorted(self.ids_in(bucket)))).digest()[:BUCKET_BYTES]
        return [self._hashes[bucket] for bucket in range(BUCKETS)]

    def digest(self) -> bytes:
        """Return the hash over the hashes of all buckets."""
        if self._digest is None:
            self._digest = hashlib.sha256(b"".join(self.hashes())).digest()
        return self._digest
