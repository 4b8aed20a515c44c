"""Keeps the results that one peer has in a session, on their way from the network into the average.

Vectors are summed in chunks. The sum of one chunk is its *result*. The member that makes it signs its hash, and sends
the payload to all. A payload then moves through these places, in this order:

    hashing     it is being hashed in the background
    arrived     it is hashed, but not yet compared with the signed hash
    unchecked   it waits for the check that it really is the sum, if the charter has one. Then it returns to `arrived`
    decoding    it is being turned into a part of the average, in the background
    decoded     it is part of the average, and is kept for members that ask for it

The stages of a round move it on. They reach this store as `ChunkStore.results`. All keys are numbers of chunks.
"""

from collections import Counter

from p2pfl.core.machine import Payload
from p2pfl.core.statements import DIGEST_BYTES, Result
from p2pfl.gossip.round.check_verdicts import CheckResult, Refuted
from p2pfl.gossip.round.chunks import Hashed
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.enrolled import Enrolled


class Results:
    """The results at one peer, in the five places above, and what their check has found.

    Attributes:
        copies: by (chunk, sender), how often a result has come.
        verdicts: how the check of each chunk ended. `LOST` changes only if enough others have adopted a result.
        refuted: the first result of each chunk that was found to be wrong.
        are_held_back: whether checked results stay in `unchecked`, until `checks/lengths.py` has made sure that no
            update in them is too long, and calls `let_go`.
    """

    def __init__(self, context: Context, enrolled: Enrolled) -> None:
        self._context = context
        self._enrolled = enrolled
        self.hashing: set[int] = set()
        self.arrived: dict[int, Hashed] = {}
        self.unchecked: dict[int, Payload] = {}
        self.decoding: set[int] = set()
        self.decoded: dict[int, Payload] = {}

        self.copies = Counter[tuple[int, int]]()
        self.verdicts: dict[int, CheckResult] = {}
        self.refuted: dict[int, Refuted] = {}
        self.are_held_back = False

    def has(self, chunk: int) -> bool:
        """Return whether a chunk's result is here, checked or not."""
        return chunk in self.decoded or chunk in self.unchecked

    def is_coming(self, chunk: int) -> bool:
        """Return whether a chunk's result has arrived and is being hashed or decoded."""
        return chunk in self.decoding or chunk in self.hashing

    def awaits_verdict(self, chunk: int) -> bool:
        """Return whether a chunk's result still has to pass its check."""
        return self._context.is_checked and chunk not in self.verdicts

    def is_lost(self, chunk: int) -> bool:
        """Return whether no result of a chunk counts any more, no matter who signs it."""
        return self.verdicts.get(chunk) is CheckResult.LOST

    def digests(self) -> tuple[bytes, ...]:
        """Return the signed hash of each chunk's result; zeros where there is none."""
        results = self._context.statements.of(Result, self._enrolled.id)
        chunks = range(len(self._enrolled.aggregators))
        return tuple(results[chunk].digest if chunk in results else bytes(DIGEST_BYTES) for chunk in chunks)

    def let_go(self) -> None:
        """End `are_held_back`: results that have a verdict return to `arrived`, from where they are decoded."""
        self.are_held_back = False
        digests = self.digests()
        for chunk in [each for each in self.unchecked if each in self.verdicts]:
            self.arrived[chunk] = Hashed(self.unchecked.pop(chunk), digests[chunk])

    def retire(self) -> None:
        """Forget all payloads but the decoded ones."""
        self.arrived = {}
        self.unchecked = {}
