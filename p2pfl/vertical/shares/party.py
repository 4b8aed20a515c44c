"""One of the two members that hold shares: the label holder, or one partner.

Both call the same operations in the same order, each with its own `Party`. The operations take three kinds of arrays:

* *Shared words* are unsigned integers. The two members' shares add up to the value, modulo the size of their type,
  which is the *ring*. A negative value is stored in two's complement.
* *Shared flags* are uint8, each 0 or 1. The two shares xor to the value.
* A member's *own* values are in the clear at that member. The other passes any array of the same shape and type.
"""

import itertools

import numpy as np
from numpy.typing import ArrayLike, DTypeLike

from p2pfl.core.canonical import canonical
from p2pfl.crypto.draws import Array, Entropy, drawn
from p2pfl.crypto.suite import Suite
from p2pfl.mpc.shares.gates import Roles

HOLDER, PARTNER = 0, 1
"""The places of the label holder and of the partner."""


def roles_at(place: int) -> Roles:
    """Return the engine's roles for two members. There is never a dealer: it and the partner could read the labels."""
    return Roles(place, members=2, holders=2, has_dealer=False)


class Party:
    """What an operation needs of the member that runs it.

    Args:
        place: `HOLDER` or `PARTNER`.
        suite: the charter's ciphers and hashes.
        entropy: returns so many secret random bytes.
        salt: the same at both members, and new in each session. Both have contributed to it.
    """

    def __init__(self, place: int, suite: Suite, entropy: Entropy, salt: bytes) -> None:
        self.place = place
        self.roles = roles_at(place)
        self.suite = suite
        self.entropy = entropy
        self._salt = salt
        self._salt_numbers = itertools.count()

    @property
    def is_holder(self) -> bool:
        """Whether this member is the label holder."""
        return self.place == HOLDER

    def own(self, owner: int, values: ArrayLike, dtype: DTypeLike) -> Array:
        """Return shares of whole numbers that the member at the place `owner` knows: it has them, and the other 0.

        These shares are not random. `words.reshare` makes them so.
        """
        if self.place != owner:
            return np.zeros(np.shape(values), dtype)
        return np.asarray(values).astype(np.int64).astype(dtype)

    def public(self, values: ArrayLike, dtype: DTypeLike) -> Array:
        """Return shares of whole numbers that both members know, or the label holder alone."""
        return self.own(HOLDER, values, dtype)

    def random(self, shape: tuple[int, ...], dtype: DTypeLike) -> Array:
        """Return uniform words that only this member knows."""
        return drawn(self.suite, self.entropy, shape, dtype)

    def rounded_at_random(self, reals: Array) -> Array:
        """Return this member's own reals as int64. Each is rounded up with the chance that leaves it without bias."""
        uniform = self.random(reals.shape, np.uint32) / 2**32
        return np.asarray(np.floor(reals + uniform).astype(np.int64))

    def new_salt(self) -> bytes:
        """Return a salt that no other call returns. The other member's call at the same point returns the same."""
        return self.suite.hash(canonical(["p2pfl/vertical-shares/1", self._salt, next(self._salt_numbers)]))
