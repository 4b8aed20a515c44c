"""Keeps the uploads that one peer has in a session, and compares them with what their senders have signed.

Each member cuts its vector into chunks, and *uploads* each to the member that sums it. It also signs the hash of each
chunk, its *commitment*. The two travel apart, and either may arrive first. An upload is *whole* once it is here and
matches its commitment. Only whole uploads are summed.

The stages of a round reach this store as `ChunkStore.uploads`. Members are named by their index in the roster.
"""

from collections.abc import Sequence

import numpy as np

from p2pfl.core.machine import Payload, Vector
from p2pfl.core.statements import Commitments, Headers
from p2pfl.crypto.masking.sum_header import HEADER_BYTES
from p2pfl.gossip.round.chunks import Hashed, digest, sane_digest
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.enrolled import Enrolled


class Uploads:
    """The uploads at one peer.

    Attributes:
        sent: by chunk, this peer's own uploads, while others may still ask for them.
        hashing: the (chunk, uploader) of those that have arrived, and are being hashed in the background.
        hashed: by (chunk, uploader), those that are hashed, and wait to be summed.
    """

    def __init__(self, context: Context, enrolled: Enrolled) -> None:
        self._context = context
        self._enrolled = enrolled
        self.sent: dict[int, Payload] = {}
        self.hashing: set[tuple[int, int]] = set()
        self.hashed: dict[tuple[int, int], Hashed] = {}

    def commitment_to(self, upload: Payload) -> bytes | None:
        """Return the hash of an upload; None if it is unmasked, and has values that are out of range.

        It runs in the background, and so reads nothing that changes during a round.
        """
        if self._context.masks is not None:
            return digest(upload)
        return sane_digest(np.asarray(upload, np.float32), self._context.terms.min_weight)

    def take(self, chunk: int, uploader: int, payload: Payload, commitment: bytes | None) -> None:
        """Keep an upload that was hashed; without a commitment it must not enter a sum, and its uploader is suspect."""
        self.hashing.discard((chunk, uploader))
        if commitment is None:
            self._context.suspects.add(uploader)
        else:
            self.hashed.setdefault((chunk, uploader), Hashed(payload, commitment))

    def has(self, chunk: int, uploader: int) -> bool:
        """Return whether an upload has arrived."""
        return (chunk, uploader) in self.hashed or (chunk, uploader) in self.hashing

    def has_signed(self, uploader: int) -> bool:
        """Return whether the statements are here with which a member's uploads are compared."""
        kinds = (Commitments, Headers) if self._context.are_headers_signed else (Commitments,)
        return all(uploader in self._context.statements.signed(kind, self._enrolled.id) for kind in kinds)

    def is_committed(self, chunk: int, uploader: int, payload: Payload, commitment: bytes) -> bool | None:
        """Return whether a payload is what an uploader has signed for a chunk; None if it has not signed that."""
        commitments = self._context.statements.of(Commitments, self._enrolled.id).get(uploader)
        if commitments is None or len(commitments.digests) != len(self._enrolled.aggregators):
            return None
        # Without this comparison, an uploader could send different values to the two members that may sum a chunk.
        is_right = commitments.digests[chunk] == commitment
        if self._context.are_headers_signed:  # A chunk begins with a header of a few numbers, such as its weight.
            headers = self._context.statements.of(Headers, self._enrolled.id).get(uploader)
            if headers is None:
                return None
            header = payload.data.cast("B")[:HEADER_BYTES]
            signed_header = headers.headers[chunk] if chunk < len(headers.headers) else None  # A liar may sign too few.
            is_right = is_right and signed_header == header.tobytes()
        return is_right

    def is_whole(self, chunk: int, uploader: int) -> bool:
        """Return whether an upload is here and matches its uploader's commitment.

        If it contradicts the commitment, the uploader is added to the suspects.
        """
        upload = self.hashed.get((chunk, uploader))
        if upload is None:
            return False
        is_committed = self.is_committed(chunk, uploader, upload.payload, upload.commitment)
        if is_committed is None:
            return False
        if not is_committed:
            self._context.suspects.add(uploader)
        return is_committed

    def plain(self, chunk: int, uploaders: Sequence[int]) -> list[Vector]:
        """Return these members' unmasked uploads of a chunk; an empty list under masks, or if one is not whole.

        Each is float32 [4 + values]: a header of four numbers, and then the chunk's values.
        """
        if self._context.masks is not None or not all(self.is_whole(chunk, who) for who in uploaders):
            return []
        return [np.asarray(self.hashed[chunk, who].payload, np.float32) for who in uploaders]

    def forget(self, chunk: int, but_of: int | None = None) -> None:
        """Forget the hashed uploads of a chunk, except that of the member `but_of`."""
        self.hashed = {
            (number, uploader): upload
            for (number, uploader), upload in self.hashed.items()
            if number != chunk or uploader == but_of
        }

    def retire(self) -> None:
        """Forget all uploads."""
        self.sent = {}
        self.hashed = {}
