"""Draws minibatches. They are determined by the seed, the round and the step.

A minibatch is drawn uniformly, with replacement, from the peer's own examples, as convergence proofs assume (Lian et
al. 2017, arXiv 1705.09056). So there is no state between rounds. Real peers shuffle their examples in each epoch
(`p2pfl.learning.trainers.trainer`), which gives slightly less noise. To compare both exactly, use minibatches of all
examples.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import InvalidConfig

Indices = NDArray[np.int64]


def derived(seed: int, name: str, *numbers: int) -> int:
    """Return the seed of a named random stream: the first 63 bits of SHA-256 over seed, name and numbers."""
    return int.from_bytes(hashlib.sha256(canonical([seed, name, *numbers])).digest()[:8], "big") >> 1


@dataclass(frozen=True)
class Shares:
    """Which examples of the pool each peer has: peer i has `order[starts[i] : starts[i] + counts[i]]`.

    Attributes:
        order: indices of examples in the pool, int64 [total].
        starts: where each peer's examples start in `order`, int64 [n].
        counts: how many examples each peer has, int64 [n].
    """

    order: Indices
    starts: Indices
    counts: Indices

    @classmethod
    def of(cls, parts: Sequence[Indices]) -> "Shares":
        """Return the shares, given the indices of each peer's examples, such as from `p2pfl.learning.partition`.

        Raises:
            InvalidConfig: a peer has no examples.
        """
        counts = np.array([len(part) for part in parts], np.int64)
        if not counts.all():
            raise InvalidConfig(f"peer {int(np.argmin(counts))} has no examples; give each peer at least one")
        return cls(np.concatenate(parts).astype(np.int64), np.cumsum(counts) - counts, counts)

    def __len__(self) -> int:
        """Return the number of peers."""
        return len(self.counts)


class Sampler(Protocol):
    """Draws minibatches. Equal arguments give equal minibatches; other values of `first` give independent ones."""

    def draw(self, round: int, first: int, steps: int) -> Tensor:
        """Return the minibatches of `steps` steps of a round, beginning with step `first`: int64 [n, steps, B]."""


@dataclass(frozen=True)
class Uniform:
    """Draws `batch_size` examples uniformly, with replacement, from each peer's share.

    A peer's minibatches depend on its index and its share, but not on the number of peers after it.
    """

    shares: Shares
    batch_size: int
    seed: int

    def draw(self, round: int, first: int, steps: int) -> Tensor:
        """See `Sampler`."""
        shape = (len(self.shares), steps, self.batch_size)
        # Only raw random numbers are the same in every version of numpy (NEP 19).
        bits = np.random.PCG64(derived(self.seed, "minibatches", round, first)).random_raw(shape)
        # A number of 32 bits, times the count, divided by 2^32, is a position below the count.
        bits >>= np.uint64(32)
        bits *= self.shares.counts.astype(np.uint64)[:, None, None]
        bits >>= np.uint64(32)
        places = bits.view(np.int64)
        places += self.shares.starts[:, None, None]
        return torch.from_numpy(self.shares.order[places])


@dataclass(frozen=True)
class Whole:
    """Uses all examples of each peer in each step, which gives the exact gradient.

    Raises:
        InvalidConfig: the peers do not have equally many examples.
    """

    shares: Shares

    def __post_init__(self) -> None:
        counts = self.shares.counts
        if counts.min() != counts.max():
            raise InvalidConfig(
                f"peers have {counts.min()} to {counts.max()} examples; minibatches of all examples need equally many"
            )

    def draw(self, round: int, first: int, steps: int) -> Tensor:
        """See `Sampler`."""
        del round, first
        places = self.shares.starts[:, None] + np.arange(self.shares.counts[0])
        return torch.from_numpy(self.shares.order[places])[:, None].expand(-1, steps, -1)


def sampler_of(shares: Shares, batch_size: int, seed: int) -> Sampler:
    """Return `Whole` if all shares have the same size and fit into a minibatch, else `Uniform`."""
    counts = shares.counts
    if counts.min() == counts.max() <= batch_size:
        return Whole(shares)
    return Uniform(shares, batch_size, seed)
