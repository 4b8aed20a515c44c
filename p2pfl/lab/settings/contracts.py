"""What a topology and a partition of one's own implement.

The other contracts are beside what p2pfl has of their kind: `Algorithm`, `Attack`, `Compressor`, `RateSchedule` and
`Rule`. `p2pfl.lab` exports all of them, and `p2pfl.lab.settings.plugins` loads subclasses from users' files.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from p2pfl.lab.theory.matrix import Stochastic
from p2pfl.learning.task import Data


class Topology(ABC):
    """Which peers average with each other in each round, and with which weights.

    The fields of a dataclass are `averaging.options`.

    Attributes:
        sums: what sums to 1 in every matrix W: its rows ("row": each peer takes a weighted mean of what it receives),
            its columns ("column": each peer divides its vector among the receivers, for push-sum), or both ("doubly").
            Without it, a graph of round 0 decides.
        period: the number of rounds after which the matrices repeat: 1 if they are all the same, None if they never
            repeat. Without it, p2pfl probes the rounds of the run, and follows a matrix that changes. Beyond 50,000
            peers times rounds it probes only some, so set it if changes are rare.
    """

    sums: Stochastic = "doubly"
    period: int | None = 1

    @abstractmethod
    def matrix(self, peers: int, round: int, random: np.random.Generator) -> NDArray[np.float64] | nx.Graph:
        """Return the mixing matrix W of a round.

        Args:
            peers: the number n of peers.
            round: the round, counted from 0; with a period, from 0 to period - 1. If peers average several times in a
                round, each time counts as one.
            random: the source of everything random, in the same state whenever this round is asked for.

        Returns:
            An array [n, n] in which w_ij is the weight that peer i gives to the vector of peer j. Or a networkx graph
            with the same n nodes in all rounds, which are the peers in sorted order. Links without a `weight` get those
            of Metropolis and Hastings. A directed link leads from sender to receiver; each sender then divides its
            vector equally, or with `sums = "row"` each receiver takes the mean. Only graphs suit thousands of peers.
        """


class Partition(ABC):
    """How the training examples are divided among the peers.

    The fields of a dataclass are `data.options`.
    """

    @abstractmethod
    def divide(self, data: Data, peers: int, random: np.random.Generator) -> Sequence[NDArray[np.int64]]:
        """Return the examples of each peer.

        Args:
            data: the task's data. `data.train` has the examples to divide, and `data.owners` says whose they are.
            peers: the number of peers.
            random: the source of everything random.

        Returns:
            For each peer the positions of its examples in `data.train`, int64 [at least 1]. Their number may differ.
            Several peers may have the same example, and some examples may belong to nobody.
        """

    def divide_test(
        self, data: Data, parts: Sequence[NDArray[np.int64]], random: np.random.Generator
    ) -> Sequence[NDArray[np.int64]] | None:
        """Return the positions in `data.test` of each peer's own test examples, given what `divide` has returned.

        By default None: they are then dealt by owners or classes in the proportions of `parts`, or by `divide`,
        whichever resembles the training examples. If nothing does, a warning asks for this method.
        """
        del data, parts, random
        return None
