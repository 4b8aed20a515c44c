"""Adds compression to the simulator's *exchange*, the step of a round in which peers average their vectors.

The simulator holds the vectors of all n peers as the rows of one array. It can repeat an experiment with several seeds
at once: the rows of one seed then follow those of another, and each seed has its own random numbers.

An algorithm's `Request` has one or more vectors for each peer, the model first. Of their P values, m are shared; the
others are personal, and never sent. `rows_of` and `flat_of` convert between the engine's tensors and arrays [n, P].
"""

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from p2pfl.lab.dense.mixing import Exchange, Schedule
from p2pfl.lab.dense.sampling import derived
from p2pfl.lab.exchange.arrays import Floats, flat_of, rows_of
from p2pfl.lab.exchange.matrices import seed_slices, senders
from p2pfl.lab.theory.compress import Compressor, RandK
from p2pfl.learning.algorithms.engine import Request
from p2pfl.learning.space import Space


class Compressed:
    """An exchange in which peers send compressed vectors.

    With rand-k, all peers send the values at the same positions. These are mixed, and the others stay unchanged.

    With all other compressors C, the receivers of a peer's vector x keep a copy p of it. The peer sends C(x - p), which
    they add to the copy. With error feedback, x becomes x + gamma (W p - p), so what is not sent stays in x and goes
    into the next message (Koloskova, Stich, Jaggi 2019, arXiv 1902.00340). Without, x becomes W p, and what is not sent
    is lost (DCD-PSGD: Tang et al. 2018, arXiv 1803.06443). W is the mixing matrix, or a robust rule.

    Args:
        exchange: applies W.
        compress: the compressor C.
        schedule: the mixing matrices.
        seeds: the seeds that run side by side.
        initial: the initial model of each seed, [seeds, P], from which copies of models begin; others begin at 0.
        feedback: whether to use error feedback.
        gamma: the step size of the mixing, with error feedback.
        columns: the positions in a vector that are shared, int64 [m]; None: all.

    Attributes:
        kept: the copies, [n, m] for each vector of a request; empty before the first round.
    """

    def __init__(
        self, exchange: Exchange, compress: Compressor, schedule: Schedule, seeds: Sequence[int], initial: Floats, *,
        feedback: bool, gamma: float, columns: NDArray[np.int64] | None = None,
    ) -> None:  # fmt: skip
        self._exchange = exchange
        self._compress = compress
        self._schedule = schedule
        self._seeds = seeds
        self._feedback = feedback
        self._gamma = gamma
        self._columns = slice(None) if columns is None else columns
        self._initial = initial[:, self._columns]
        self.kept = list[Floats]()

    def __call__(self, round: int, request: Request, space: Space, spare: list[Tensor]) -> Request:
        """Return the request with its vectors after the exchange. `spare` is only passed on; see `Exchange`."""
        if isinstance(self._compress, RandK):
            return self._rand_k(self._compress, round, request, space, spare)
        return self._by_copies(round, request, space, spare)

    def _by_copies(self, round: int, request: Request, space: Space, spare: list[Tensor]) -> Request:
        """Bring the copies closer to the vectors, mix the copies, and move the vectors by the result."""
        peer_vectors = [rows_of(space, vector) for vector in request.vectors]
        if not self.kept:
            self.kept = self._first_copies(peer_vectors)
        sends = senders(self._schedule.at(round))  # bool [n]: who sends in this round
        for vector_index, rows in enumerate(peer_vectors):
            self._update_copies(round, vector_index, rows[:, self._columns], sends)
        copies = [
            self._with_shared(np.zeros_like(rows), shared) for rows, shared in zip(peer_vectors, self.kept, strict=True)
        ]
        sent = dataclasses.replace(request, vectors=tuple(flat_of(space, each) for each in copies))
        reply = self._exchange(round, sent, space, spare)
        vectors = []
        for rows, copy, vector in zip(peer_vectors, copies, reply.vectors, strict=True):
            mixed = rows_of(space, vector)
            # `rows` is x, `copy` is p, and `mixed` is W p. Without feedback, a peer that sent nothing keeps x.
            moved = rows + self._gamma * (mixed - copy) if self._feedback else np.where(sends[:, None], mixed, rows)
            vectors.append(flat_of(space, self._with_shared(rows.copy(), moved[:, self._columns])))
        return dataclasses.replace(reply, vectors=tuple(vectors))

    def _first_copies(self, peer_vectors: list[Floats]) -> list[Floats]:
        """Return the copies before the first round: the initial models, and zeros for all further vectors."""
        copies = [np.zeros_like(rows[:, self._columns]) for rows in peer_vectors]
        of_models = copies[0]
        for initial, peers in zip(self._initial, seed_slices(len(of_models), len(self._seeds)), strict=True):
            of_models[peers] = initial
        return copies

    def _update_copies(self, round: int, vector_index: int, rows: Floats, sends: NDArray[np.bool_]) -> None:
        """Compress the difference between each vector and its copy, and add it to the copy of each peer that sends."""
        copies = self.kept[vector_index]
        for seed, peers in zip(self._seeds, seed_slices(len(rows), len(self._seeds)), strict=True):
            random = np.random.Generator(np.random.PCG64(derived(seed, "compression", round, vector_index)))
            sent, _ = self._compress(rows[peers] - copies[peers], random)
            copies[peers] += np.where(sends[peers, None], sent, 0.0)

    def _rand_k(
        self, compress: RandK, round: int, request: Request, space: Space, spare: list[Tensor]
    ) -> Request:  # fmt: skip
        """Mix the whole vectors, and take the result only at the positions that were drawn."""
        reply = self._exchange(round, request, space, spare)
        vectors = []
        for vector_index, (unmixed, vector) in enumerate(zip(request.vectors, reply.vectors, strict=True)):
            rows = rows_of(space, unmixed)
            mixed = rows_of(space, vector)
            shared = np.arange(rows.shape[1])[self._columns]
            for seed, peers in zip(self._seeds, seed_slices(len(rows), len(self._seeds)), strict=True):
                random = np.random.Generator(np.random.PCG64(derived(seed, "compression", round, vector_index)))
                drawn = shared[compress.places(len(shared), random)]
                rows[peers, drawn] = mixed[peers, drawn]
            vectors.append(flat_of(space, rows))
        return dataclasses.replace(reply, vectors=tuple(vectors))

    def _with_shared(self, rows: Floats, shared: Floats) -> Floats:
        """Write `shared` into the shared positions of `rows`, and return `rows`."""
        rows[:, self._columns] = shared
        return rows


@dataclass(frozen=True)
class EachSeed:
    """Compresses the vectors of several seeds side by side, each with its own random numbers."""

    compress: Compressor
    seeds: Sequence[int]

    def __call__(self, rows: NDArray[Any], random: np.random.Generator) -> tuple[NDArray[Any], NDArray[np.int64]]:
        """See `Compressor`."""
        common_draw = int(random.integers(2**62))
        received = []
        sizes = []
        for seed, peers in zip(self.seeds, seed_slices(len(rows), len(self.seeds)), strict=True):
            of_seed = np.random.Generator(np.random.PCG64(derived(seed, "compression", common_draw)))
            vectors, sent_bytes = self.compress(rows[peers], of_seed)
            received.append(vectors)
            sizes.append(sent_bytes)
        return np.concatenate(received), np.concatenate(sizes)
