"""The thresholds of a sum, and what else the charter fixes for one round of a group.

In formulas, n counts the members, T the votes needed, and c the colluders.
"""

import hashlib
from collections.abc import Collection
from dataclasses import dataclass, field

from p2pfl.core.canonical import Value, canonical
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.statements import ALL_KINDS, KINDS, Content
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.round.quorum import Quorum

MIN_MASKED = 3
"""The fewest members of a masked sum: from the sum of two, each learns the other's update."""


def threshold(members: int) -> int:
    """Return T = ceil(3n / 4), how many of a session's n members must vote for the same survivors.

    Two sets of T members share at least 2T - n members. So with fewer colluders than that, no two different sets of
    survivors can both be certified.
    """
    return -(-3 * members // 4)


def max_colluders(members: int) -> int:
    """Return how many colluders a session of n members tolerates: min(2T - n - 1, n - 2), and never less than 0."""
    return max(0, min(2 * threshold(members) - members - 1, members - 2))


def min_masked(colluders: int) -> int:
    """Return max(3, c + 2), the fewest members of a masked sum: at least two of them are honest."""
    return max(colluders + 2, MIN_MASKED)


def tolerates(members: int, colluders: int) -> bool:
    """Return whether so many colluders can neither learn an update from a masked sum nor give it two results."""
    return members >= min_masked(colluders) and max_colluders(members) >= colluders


@dataclass(frozen=True, slots=True)
class RoundConfig:
    """What the charter fixes for one group in one round.

    Attributes:
        charter: the charter's hash.
        roster: the peer ids of all members of the consortium.
        me: this peer's place.
        round: the round's number.
        group: the places of all members of this peer's group in this round, ascending.
        colluders: how many members may work together without learning or forging anything.
        min_survivors: the fewest members that a sum may have.
        parameters: length of the vector.
        patience: seconds that a group waits for members that are slow to take part.
        center: in a star, the member that has a link to every other one and sums alone; None in a group, where each
            member sums a chunk.
        min_weight: the smallest weight that a member may have, in units of 1 / WEIGHT_ONE.
        leader_seed: the common random value from which the order of leaders is drawn; see `leader_rank`.
        after_training: whether training is over, and the round only serves to give all members the same base. If their
            bases are equal already, they skip the sum.
        max_update: the largest L2 norm of a member's update, if the members prove that theirs is not longer; else 0.
        checks_all: whether unmasked sums and those of a star's center are checked, too. Masked sums in groups are
            checked without this.
        may_stop: whether training may end early, so that some members may have stopped; see `anonymity_sets.py`.
        training_timeout: seconds after its own advert for which a peer waits for members that still train; 0 in rounds
            without local steps, and without `deadlines.training`.
        reconnect: the charter's `deadlines.reconnect` in seconds; 0 if it has none.
        logs_reveal: whether this peer writes `Revealing` to its disk before it reveals a secret, as in a graph's join.
        min_trained: the fewest members whose updates hide each other; 0 if the round has no updates that need this.
        trained_only: whether adverts say what has moved, so that idle members hide nobody; see `idle_members.py`.
        has_corrections: whether even an idle member's vector has a correction of drift, which shows its last updates.
        must_open: whether the job needs this sum, also if too few members have trained.
        quorum: this peer's running count of the job's members; only the terms of its own session have it.
    """

    charter: bytes
    roster: tuple[PeerId, ...]
    me: int
    round: Round
    group: tuple[int, ...]
    colluders: int
    min_survivors: int
    parameters: int
    patience: float
    leader_seed: bytes
    checks_all: bool
    center: int | None = None
    min_weight: int = WEIGHT_ONE
    after_training: bool = False
    max_update: float = 0.0
    may_stop: bool = False
    training_timeout: float = 0.0
    reconnect: float = 0.0
    logs_reveal: bool = False
    min_trained: int = 0
    trained_only: bool = False
    has_corrections: bool = False
    must_open: bool = False
    quorum: Quorum = field(default_factory=Quorum, compare=False)

    @property
    def takes_median(self) -> bool:
        """Whether aggregators take the median of each value in place of the mean, so that a false vector has no effect.

        A median needs unmasked vectors. After training these are bases, which are no secret.
        """
        return self.after_training and self.checks_all

    @property
    def forwards(self) -> bool:
        """Whether a third member fetches a chunk that an aggregator has not received; see `stages/forward.py`."""
        return self.center is None

    @property
    def kinds(self) -> tuple[type[Content], ...]:
        """The kinds of statements that members sign, in the order of the bit masks in a `Have`."""
        return ALL_KINDS if self.max_update else KINDS

    def allows(self, members: Collection[int]) -> bool:
        """Return whether the charter allows a session of these members.

        A leaf cannot see whom its center leaves out, so a star needs T of its members.
        """
        enough = len(members) >= self.min_survivors and max_colluders(len(members)) >= self.colluders
        if self.center is None:
            return enough
        return enough and self.center in members and len(members) >= threshold(len(self.group))

    def may_begin(self, members: Collection[int]) -> bool:
        """Return whether this peer itself would begin a session with these members.

        A group also needs the quorum, which a proof cannot show: it depends on who had left the job by then.
        """
        return self.allows(members) and (self.center is not None or self.quorum.is_met(members, self.group))

    def aggregators(self, members: tuple[int, ...]) -> tuple[int, ...]:
        """Return who sums the chunks of a session of these members, in the chunks' order."""
        return members if self.center is None or not members else (self.center,)

    def leader_rank(self, about: bytes | int, place: int) -> bytes:
        """Return a key by which members are sorted into the order of leaders.

        A *leader* proposes who enrolls, or who survives. If the first one does not, the next one does. The key is
        SHA-256(seed, round, about, place), so all members know the order and nobody chooses it. In a star the center
        comes first, because it passes on what the others say.

        Args:
            about: what is to be led: the number of an attempt to enroll, or the id of a session.
            place: the member.
        """
        if place == self.center:
            return b""
        values: list[Value] = [self.leader_seed, self.round, about, place]
        return hashlib.sha256(canonical(values)).digest()
