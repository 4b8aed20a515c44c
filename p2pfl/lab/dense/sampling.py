"""Draws minibatches. They are determined by the seed, the round and the step.

A minibatch is drawn uniformly, with replacement, from the peer's own examples, as convergence proofs assume (Lian et
al. 2017, arXiv 1705.09056). So there is no state between rounds. Real peers shuffle their examples in each epoch
(`p2pfl.learning.trainers.trainer`), which gives slightly less noise. A peer whose examples all fit into a
minibatch uses each of them once, as a real peer does, and so has the exact gradient.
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

PADDING = -1
"""Fills the end of a minibatch that is shorter than those of other peers."""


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


@dataclass(frozen=True)
class WholeWhereItFits:
    """Uses all examples of each share that fits into a minibatch, and draws from the larger ones as `Uniform` does."""

    shares: Shares
    batch_size: int
    seed: int

    def draw(self, round: int, first: int, steps: int) -> Tensor:
        """See `Sampler`. Minibatches end with `PADDING` where shares are smaller than the others."""
        fits = self.shares.counts <= self.batch_size
        counts, starts = self.shares.counts[fits, None], self.shares.starts[fits, None]
        slots = np.arange(min(self.batch_size, self.shares.counts.max()))
        examples = self.shares.order[starts + slots % counts]
        # A single example is repeated instead. That has the same gradient, and batch norm refuses a batch of one.
        whole = torch.from_numpy(np.where((slots < counts) | (counts == 1), examples, PADDING))[:, None]
        if fits.all():
            return whole.expand(-1, steps, -1)
        batches = Uniform(self.shares, self.batch_size, self.seed).draw(round, first, steps)
        batches[torch.from_numpy(fits)] = whole
        return batches


def is_padded(batches: Tensor) -> bool:
    """Return whether any of these minibatches, int64 [..., B], ends with `PADDING`."""
    return bool((batches[..., -1] == PADDING).any())


def unpadded(batches: Tensor) -> Tensor:
    """Return one peer's minibatches, int64 [..., B], without `PADDING`. They are equally long in all steps."""
    return batches[batches != PADDING].view(*batches.shape[:-1], -1) if is_padded(batches) else batches


def sampler_of(shares: Shares, batch_size: int, seed: int) -> Sampler:
    """Return the sampler that gives the exact gradient to each peer whose share fits into a minibatch."""
    counts = shares.counts
    if counts.min() == counts.max() <= batch_size:
        return Whole(shares)
    return (WholeWhereItFits if counts.min() <= batch_size else Uniform)(shares, batch_size, seed)
