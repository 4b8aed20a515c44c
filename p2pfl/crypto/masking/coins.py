"""Random decisions with a given probability, drawn from a keystream."""

from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import LocalError
from p2pfl.crypto.masking.session_keys import SEED_BYTES
from p2pfl.crypto.suite import BLOCK_BYTES, Suite


@dataclass(slots=True)
class Coins:
    """A stream of coins that are true with probability `rate`. Its `repr` shows no secrets.

    A coin is true if 64 uniform bits, read as a number, are below `rate` * 2^64, rounded down. So the probability is
    never above `rate`, and below it by at most 2^-64.

    Args:
        suite: the charter's suite.
        seed: 32 unpredictable bytes, used for this stream only.
        rate: the probability, 0 to 1.

    Raises:
        LocalError: the seed has the wrong length, or the rate is out of range.
    """

    suite: Suite = field(repr=False)
    seed: bytes = field(repr=False)
    rate: float
    _stream: Any = field(init=False, repr=False)
    _position: int = field(init=False, repr=False, default=0)

    def __post_init__(self) -> None:
        if len(self.seed) != SEED_BYTES or not 0 <= self.rate <= 1:
            raise LocalError(f"coins need a seed of {SEED_BYTES} bytes and a rate from 0 to 1")
        info = canonical(["p2pfl/coins/1", self.suite.name])
        self._stream = self.suite.keystream(self.suite.hkdf(self.seed, b"", info, self.suite.key_bytes))

    def take(self, count: int) -> NDArray[np.bool_]:
        """Return the next coins, bool [count]."""
        if self.rate == 1:
            return np.ones(count, np.bool_)
        drawn = np.empty(count, "<u8")
        self._stream.expand_into(self._position, drawn.view(np.uint8).data)
        self._position += -(-drawn.nbytes // BLOCK_BYTES) * BLOCK_BYTES
        coins: NDArray[np.bool_] = drawn < np.uint64(int(self.rate * 2.0**64))
        return coins
