"""Simulates peers that are absent, and a network that is split, by changing the mixing matrix of each round.

`Presence` draws three sets of peers for each round, each a subset of the one before:

    present    has not left, or has returned
    working    is also drawn to take part, and so trains
    reached    also does not miss the exchange, and so averages

A peer that is not reached is *away*. While the network is split, each peer is on one *side*, and averages only with
peers on that side. `Present` wraps a schedule of mixing matrices, and removes the links that do not work in a round.
Everything is determined by the seed and the round.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.lab.dense.mix import Rows
from p2pfl.lab.dense.mixing import Schedule
from p2pfl.lab.dense.sampling import derived
from p2pfl.lab.exchange.matrices import SparseRows

Bools = NDArray[np.bool_]


class Presence:
    """Draws which peers train and which average.

    Args:
        peers: the number of peers. All are present before round 0.
        seed: the seed.
        participation: the fraction of all peers that is drawn to take part in a round.
        missed: the probability that a peer trains but misses the exchange.
        leave: the probability that a peer leaves before a round.
        rejoin: the probability that a peer that has left returns before a round.
        parts: the number of sides into which the network is split. Their sizes differ by at most one.
        split: the first round in which the network is split.
        heal: the first round in which it is whole again.
    """

    def __init__(
        self, peers: int, seed: int, *, participation: float = 1.0, missed: float = 0.0, leave: float = 0.0,
        rejoin: float = 1.0, parts: int = 1, split: int = 0, heal: int = 0,
    ) -> None:  # fmt: skip
        self.peers = peers
        self._seed = seed
        self._split_rounds = range(split, heal) if parts > 1 else range(0)
        self._sides = np.argsort(self._draw("parts", 0), kind="stable") % parts
        """The side of each peer while the network is split, int64 [n], from a random permutation of the peers."""
        self._participation = participation
        self._missed = missed
        self._leave = leave
        self._rejoin = rejoin
        self._round = -1
        self._is_present = np.ones(peers, bool)
        """Which peers are present in round `_round`, the last one that was drawn. `_round` is -1 before the first."""

    @property
    def complete(self) -> bool:
        """Whether no peer is ever away. The network may still be split."""
        return self._participation == 1 and not self._missed and not self._leave

    @property
    def is_fault_free(self) -> bool:
        """Whether no peer is ever away, and the network is never split."""
        return self.complete and not self._split_rounds

    def sides(self, round: int) -> NDArray[np.int64] | None:
        """Return each peer's side in a round, int64 [n]; None if the network is not split."""
        return self._sides if round in self._split_rounds else None

    def working(self, round: int) -> Bools:
        """Return which peers take part in a round, bool [n]. The others keep their models."""
        is_present = self._present(round)
        if self._participation < 1:
            wanted = max(1, int(np.rint(self._participation * self.peers)))
            chosen = np.argsort(self._draw("participation", round), kind="stable")[:wanted]
            return is_present & np.isin(np.arange(self.peers), chosen)
        return is_present

    def reached(self, round: int) -> Bools:
        """Return which peers average with others in a round, bool [n]. They are a subset of the working ones."""
        working = self.working(round)
        return working & (self._draw("missed", round) >= self._missed) if self._missed else working

    def parts(self, round: int) -> list[NDArray[np.int64]]:
        """Return the peers that can average with each other in a round: a group for each side, or one for all.

        A peer that is away is a group of its own.
        """
        return self._parts_of(self.reached(round), round)

    def lasting_parts(self, round: int) -> list[NDArray[np.int64]]:
        """Return `parts` for many exchanges after a round, which only the peers that have left all miss."""
        return self._parts_of(self._present(round), round)

    def _parts_of(self, is_reached: Bools, round: int) -> list[NDArray[np.int64]]:
        sides = self.sides(round)
        # Peers with the same label form a group. A peer that is away is labelled with its own index. The sides are
        # labelled -1, -2 and so on, which no index equals.
        side_labels = -1 if sides is None else -1 - sides
        labels = np.where(is_reached, side_labels, np.arange(self.peers))
        return [np.flatnonzero(labels == label) for label in np.unique(labels)]

    def _present(self, round: int) -> Bools:
        """Return which peers are present in a round, bool [n].

        That depends on who was present in the round before. So the rounds are drawn in order, from the last one that
        was drawn, or from the beginning if an earlier round is asked for.
        """
        if not self._leave:
            return self._is_present
        if round < self._round:
            self._round = -1
            self._is_present = np.ones(self.peers, bool)
        while self._round < round:
            self._round += 1
            draw = self._draw("churn", self._round)
            stays = draw >= self._leave
            returns = draw < self._rejoin
            self._is_present = np.where(self._is_present, stays, returns)
        return self._is_present

    def _draw(self, name: str, round: int) -> NDArray[np.float64]:
        """Return a uniform number in [0, 1) for each peer, from the seed, the purpose `name` and the round."""
        # RandomState's numbers are the same with every version of numpy (NEP 19).
        return np.random.RandomState(derived(self._seed, name, round) % 2**32).random_sample(self.peers)


@dataclass(frozen=True)
class Present:
    """A schedule of mixing matrices without the peers that are away.

    Attributes:
        schedule: the schedule of all peers.
        presence: which peers are present.
        grouped: whether peers average in groups. Then the members that are present average among themselves; otherwise
            a peer keeps the weight of neighbors that are away.
        column: whether the columns of matrices sum to 1, and not the rows. Then a sender keeps what it could not send.
        steps: the number of matrices that are used in each round.
    """

    schedule: Schedule
    presence: Presence
    grouped: bool
    column: bool
    steps: int = 1

    @property
    def period(self) -> int | None:
        """After how many rounds the matrices repeat; None if they do not."""
        return self.schedule.period if self.presence.is_fault_free else None

    def at(self, round: int) -> Rows:
        """Return the matrix with the number `round`. A schedule counts matrices; a round of training uses `steps`."""
        matrix = self.schedule.at(round)
        training_round = round // self.steps
        sides = self.presence.sides(training_round)
        if self.presence.complete and sides is None:
            return matrix
        is_reached = self.presence.reached(training_round)
        return among(matrix, is_reached, sides, grouped=self.grouped, column=self.column)


def among(
    rows: Rows, is_reached: Bools, sides: NDArray[np.int64] | None = None, *, grouped: bool, column: bool
) -> SparseRows:
    """Return a mixing matrix without the peers that are away. Their rows become those of the identity.

    Args:
        rows: the sparse matrix of all peers. Peer i gives the weight `rows.weights[i, j]` to the vector of peer
            `rows.indices[i, j]`; both arrays are [n, k].
        is_reached: which peers are not away, bool [n].
        sides: each peer's side of a split network, int64 [n]. Peers on different sides do not reach each other.
        grouped: whether each row is scaled to sum to 1 again. Otherwise lost weights go to the diagonal.
        column: whether the columns of the matrix sum to 1, and not its rows.
    """
    peers = np.arange(len(is_reached))
    senders = rows.indices
    link_works = is_reached[:, None] & is_reached[senders]  # [n, k]
    if sides is not None:
        link_works &= sides[:, None] == sides[senders]
    weights = np.where(link_works, rows.weights, 0.0)
    if grouped:
        total = weights.sum(1)  # 0 for a peer that is away
        weights = weights / np.where(total > 0, total, 1.0)[:, None]
        kept = np.where(total > 0, 0.0, 1.0)
    else:
        lost = np.where(link_works, 0.0, rows.weights)
        # A lost weight goes back to its sender if columns sum to 1, and else to its receiver.
        kept = np.bincount(senders.ravel(), weights=lost.ravel(), minlength=len(peers)) if column else lost.sum(1)
    # Each row gets one more entry: the weight that the peer keeps for its own vector.
    return SparseRows(np.column_stack([senders, peers]), np.column_stack([weights, kept]))
