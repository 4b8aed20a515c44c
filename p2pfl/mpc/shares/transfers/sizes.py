"""The sizes of a batch of transfers. They decide how hard it is for the offerer to learn the chooser's flags.

A batch turns its *seeds*, which are transfers made earlier, into many more *outputs*. The flags of the outputs are a
sample of the problem "learning parity with noise" (LPN), with regular noise and a sparse public matrix.
docs/design/transfers.md gives the cost of the known attacks. **Change no number here without estimating them anew.**
"""

from dataclasses import dataclass

SECRET_SEEDS = 1 << 16
"""The dimension k of LPN: the flags of so many seeds are its secret. 16 random bits name one of them without bias."""
TERMS = 10
"""The ones in a column of the matrix, d: each output adds so many secret seeds. From Ferret (Yang et al. 2020)."""
GROUP_TREES = 50
"""So many trees grow together, under one key of the hash."""


@dataclass(frozen=True)
class Sizes:
    """The noise of a batch: each tree makes one of its leaves' flags 1.

    Attributes:
        trees: the weight t of the noise; a multiple of `GROUP_TREES`.
        height: a tree has 2^height leaves, and uses up one seed for each level.
    """

    trees: int
    height: int

    @property
    def outputs(self) -> int:
        """The number N of LPN's samples: one for each leaf."""
        return self.trees * (1 << self.height)

    @property
    def seeds(self) -> int:
        """The seeds that a batch uses up: first the secret ones, then those of the trees."""
        return SECRET_SEEDS + self.trees * self.height

    @property
    def message_shape(self) -> tuple[int, int, int, int]:
        """The shape of the offerer's message, and of the trees' seeds: [group, level, tree of the group, half]."""
        return self.trees // GROUP_TREES, self.height, GROUP_TREES, 2


SIZES = Sizes(trees=2400, height=9)
"""The set `ferret_b9` of emp-ot, whose authors put the cheapest known attack at 2^144 operations.

Their earlier set of 850 trees of height 10 has half as much noise, and falls far short of 128 bits.
"""
