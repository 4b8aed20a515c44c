"""The write-ahead records that a peer must keep over a crash: what it sent, what it signed, and its model.

Two sums that differ by one member would reveal that member's update. So even after restarts, a peer uploads at most one
vector in a round, and votes for at most one set of survivors: it writes a record before it sends the first byte or the
signature. Local steps are recorded before they are made, because they use up the budget of record-level DP.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from p2pfl.core.ids import Round
from p2pfl.core.moved import Moved

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

SESSION_BYTES = 32


@dataclass(frozen=True, slots=True)
class Uploading:
    """The peer is about to upload its update of `round`, in this session and no other.

    Attributes:
        session: the session's id, 32 bytes.
        rho: the privacy cost, in zCDP (`p2pfl.core.privacy`); 0 without noise.
    """

    round: Round
    session: bytes
    rho: float = 0.0


@dataclass(frozen=True, slots=True)
class Stepped:
    """The peer is about to make `steps` local steps in `round`.

    All of them count against the privacy budget (`p2pfl.core.example_privacy`), whether their effect is sent in this
    round, in a later one, or only as the optimizer's momentum. Steps that a crash undoes count too.
    """

    round: Round
    steps: int


@dataclass(frozen=True, slots=True)
class Voted:
    """The peer is about to sign that exactly `survivors` (places in the roster) are in the sum of `session`."""

    round: Round
    session: bytes
    survivors: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Revealing:
    """The peer is about to reveal secrets that help to unmask a graph's join in `round`. The last one is kept."""

    round: Round


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The state of a peer between two rounds.

    Attributes:
        round: the next round. The peer takes part in no earlier one.
        base: the last average that the peer adopted, float32 [parameters].
        update: the change by local training since then that is in no sum yet, float32 [parameters]; None for no change.
        released: the round whose average `base` is; -1 if it is the initial model.
        results: that average in the signed chunks in which it was summed, for peers that have missed it. They are kept
            only if it is from the last round.
        mixed: whether the model that this peer last trained went into `base`. It is false if that averaging failed.
            Algorithms with momentum or corrections need to know this.
        join: the pieces of a graph's join with its proof, for members that have missed it; usually none.
        ranges: the encoded ranges for a sum of changes from `base` in 16 bits; empty if there are none.
        moved: what the steps in `update` have changed.
    """

    round: Round
    base: "NDArray[np.float32]"
    update: "NDArray[np.float32] | None"
    released: int = -1
    results: "tuple[NDArray[np.float32] | NDArray[np.uint8], ...]" = ()
    mixed: bool = True
    join: "tuple[bytes | NDArray[np.float32] | NDArray[np.uint8], ...]" = ()
    ranges: bytes = b""
    moved: Moved = Moved.PARAMETERS

    def vector(self) -> "NDArray[np.float32]":
        """Return the last average plus the update of local training since then."""
        return self.base if self.update is None else self.base + self.update


@dataclass(frozen=True, slots=True)
class Answered:
    """The peer is about to tell the others that a study, a statistical analysis made of masked sums, has ended.

    Attributes:
        round: how many sums the study took.
        chain: a hash over all these sums, by which members see that they had the same totals.
        answer: the study's result, encoded.
    """

    round: Round
    chain: bytes
    answer: bytes


@dataclass(frozen=True, slots=True)
class NewEntries:
    """Entries that other members have sent for the consortium's ledger, each as one encoded line."""

    lines: tuple[bytes, ...]


Record = Uploading | Stepped | Voted | Revealing | Checkpoint | Answered | NewEntries


@dataclass(frozen=True, slots=True)
class Resume:
    """What a peer knows after a restart.

    Attributes:
        checkpoint: the last valid checkpoint.
        above: the peer takes part only in rounds above this one, the last in which it may have taken part; -1 for none.
        revealed_in: the round of the last `Revealing`; -1 for none.
    """

    checkpoint: Checkpoint
    above: int
    revealed_in: int = -1


def resume(checkpoint: Checkpoint, records: Sequence[Uploading | Stepped | Voted | Revealing]) -> Resume:
    """Return what a peer knows after a restart, given its last valid checkpoint and all records.

    If a record says that the update was uploaded, the update is dropped, because a released sum may contain it.
    """
    rounds_taken_part = [record.round for record in records if not isinstance(record, Stepped)]
    last_round = max([checkpoint.round - 1, *rounds_taken_part])
    was_uploaded = any(isinstance(record, Uploading) and record.round >= checkpoint.round for record in records)
    kept = replace(checkpoint, update=None) if was_uploaded else checkpoint
    revealed_in = max((record.round for record in records if isinstance(record, Revealing)), default=-1)
    return Resume(kept, above=last_round, revealed_in=revealed_in)
