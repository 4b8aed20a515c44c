"""How simulated peers average their vectors: with masks, compression, attacks or robust rules.

Each class is a `p2pfl.lab.dense.engine.Exchange`. Most wrap another exchange; `p2pfl.lab.scenario_exchange` puts them
together. The peers of several seeds lie one after the other in the same tensors. Each seed has its own random numbers,
so that its results do not depend on the others.
"""

import dataclasses
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pfl.core.errors import RoundFailed
from p2pfl.crypto.masking.ring import MAX_CLIPPED, Ring
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.lab.attacks import Lie, Scene
from p2pfl.lab.dense.engine import Exchange, Schedule
from p2pfl.lab.dense.mix import Mixer
from p2pfl.lab.dense.sampling import derived
from p2pfl.lab.exchange.matrices import diagonal, groups_of, seed_slices, senders
from p2pfl.lab.theory.compress import Compressor, RandK
from p2pfl.lab.theory.robust import MedianOfGroups, Pool, Rule
from p2pfl.learning.algorithms.engine import Request
from p2pfl.learning.space import Space

MAX_VALUES = 1 << 22
"""How many values a robust rule processes at a time, 16 MiB of float32. A guess that keeps temporary tensors small."""

BYTES_PER_SCALAR = 4

Floats = NDArray[np.floating[Any]]


class Counted:
    """An exchange that counts the bytes that a peer sends to each of its receivers.

    Attributes:
        size: the bytes of the latest round.
    """

    def __init__(self, exchange: Exchange, compress: Compressor, values: int) -> None:
        self._exchange = exchange
        self._compress = compress
        self._values = values
        self.size = 0

    def __call__(self, round: int, request: Request, space: Space, spare: list[Tensor]) -> Request:
        """See `Exchange`."""
        each = self._compress.size(self._values)
        self.size = len(request.vectors) * each + BYTES_PER_SCALAR * len(request.scalars)
        return self._exchange(round, request, space, spare)


class Masked:
    """An exchange of the values that masked sums can represent: rounded to fixed point, and clipped.

    Sums are computed in float32. Its 24 bits round large values more than the ring's 31 bits do.
    """

    def __init__(self, mixing: Exchange, ring: Ring) -> None:
        self._mixing = mixing
        self._ring = ring

    def __call__(self, round: int, request: Request, space: Space, spare: list[Tensor]) -> Request:
        """See `Exchange`.

        Raises:
            RoundFailed: so many values are clipped that real peers would refuse the round.
        """
        vectors = tuple(self._rounded(vector) for vector in request.vectors)
        return self._mixing(round, dataclasses.replace(request, vectors=vectors), space, spare)

    def _rounded(self, vector: Tensor) -> Tensor:
        factor = float(self._ring.factor(WEIGHT_ONE))
        largest = float(self._ring.largest)
        words = torch.round(vector * factor)
        clipped = int((words.abs() > largest).sum())
        if clipped > MAX_CLIPPED * len(vector):
            raise RoundFailed(
                f"{clipped} of {len(vector)} values are beyond averaging.clip = {self._ring.clip:g}; raise it"
            )
        return words.clamp_(-largest, largest).div_(factor)


class Robust:
    """An exchange in which each peer combines vectors by a robust rule. Scalars are mixed by the weighted mean."""

    def __init__(self, schedule: Schedule, rule: Rule, n: int) -> None:
        self._schedule = schedule
        self._rule = rule
        self._n = n

    def __call__(self, round: int, request: Request, space: Space, spare: list[Tensor]) -> Request:
        """See `Exchange`."""
        del spare
        matrix = self._schedule.at(round)
        blocks = list(diagonal(matrix, self._n))
        vectors = []
        for vector in request.vectors:
            rows = _rows(space, vector)
            with np.errstate(over="ignore", invalid="ignore"):
                made = np.concatenate([self._made(rows[part], weights) for part, weights in blocks])
            vectors.append(_flat(space, made))
        mixer = Mixer(matrix, space.device, space.dtype) if request.scalars else None
        scalars = tuple(mixer.mix_scalars(scalar) for scalar in request.scalars) if mixer else ()
        return Request(tuple(vectors), scalars)

    def _made(self, rows: Floats, weights: NDArray[np.float64]) -> Floats:
        """Return the results of one seed's peers, [n, P], given their vectors, [n, P], and the matrix, [n, n]."""
        if isinstance(self._rule, MedianOfGroups):
            return _median_of_groups(self._rule, rows, weights)
        made = rows.copy()
        # Peers with equal weights get equal results, unless the rule depends on the peer's own vector.
        # Results are computed for the `chosen` peers only, and peer i gets result number `places[i]`.
        chosen = np.arange(len(rows))
        places = np.arange(len(rows))
        if isinstance(self._rule, Pool):
            _, chosen, places = np.unique(weights, axis=0, return_index=True, return_inverse=True)
            places = places.reshape(-1)
            made = rows[chosen]
        # Neighborhoods of equal size are combined in one call. A peer that hears nobody keeps its vector.
        degrees = (weights[chosen] != 0).sum(1)
        for degree in np.unique(degrees[degrees > 1]):
            these = np.flatnonzero(degrees == degree)
            step = max(1, MAX_VALUES // (int(degree) * rows.shape[1]))
            for start in range(0, len(these), step):
                part = these[start : start + step]
                made[part] = self._neighborhoods(rows, weights, chosen[part], int(degree))
        return made[places]

    def _neighborhoods(
        self, rows: Floats, weights: NDArray[np.float64], peers: NDArray[np.int64], degree: int
    ) -> Floats:
        """Return the results of peers that combine `degree` vectors each."""
        members = np.nonzero(weights[peers])[1].reshape(len(peers), degree)
        each = np.take_along_axis(weights[peers], members, 1)
        if isinstance(self._rule, Pool):
            return self._rule.pool(rows[members], each)
        others = np.where(members == peers[:, None], 0.0, each)
        return self._rule.aggregate(rows[peers], rows[members], others)


def _median_of_groups(rule: MedianOfGroups, rows: Floats, weights: NDArray[np.float64]) -> Floats:
    """Return the median of the groups' averages for all members of groups. Peers in no group keep their vectors."""
    labels = groups_of(weights)
    averages = [rows[labels == label].mean(0) for label in np.unique(labels[labels >= 0])]
    made = rows.copy()
    if averages:
        made[labels >= 0] = rule.pool(np.stack(averages), np.full(len(averages), 1 / len(averages)))
    return made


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
        """See `Exchange`."""
        if isinstance(self._compress, RandK):
            return self._rand_k(self._compress, round, request, space, spare)
        whole = [_rows(space, vector) for vector in request.vectors]
        if not self.kept:
            self.kept = [np.zeros_like(rows[:, self._columns]) for rows in whole]
            for first, part in zip(self._initial, seed_slices(len(whole[0]), len(self._seeds)), strict=True):
                self.kept[0][part] = first
        sends = senders(self._schedule.at(round))
        for place, rows in enumerate(whole):
            self._update_copies(round, place, rows[:, self._columns], sends)
        copies = [self._put(np.zeros_like(rows), shared) for rows, shared in zip(whole, self.kept, strict=True)]
        sent = dataclasses.replace(request, vectors=tuple(_flat(space, each) for each in copies))
        reply = self._exchange(round, sent, space, spare)
        vectors = []
        for rows, copy, vector in zip(whole, copies, reply.vectors, strict=True):
            mixed = _rows(space, vector)
            moved = rows + self._gamma * (mixed - copy) if self._feedback else np.where(sends[:, None], mixed, rows)
            vectors.append(_flat(space, self._put(rows.copy(), moved[:, self._columns])))
        return dataclasses.replace(reply, vectors=tuple(vectors))

    def _update_copies(self, round: int, place: int, rows: Floats, sends: NDArray[np.bool_]) -> None:
        """Compress the difference between each vector and its copy, and add it to the copy of each peer that sends."""
        copies = self.kept[place]
        for seed, part in zip(self._seeds, seed_slices(len(rows), len(self._seeds)), strict=True):
            random = np.random.Generator(np.random.PCG64(derived(seed, "compression", round, place)))
            sent, _ = self._compress(rows[part] - copies[part], random)
            copies[part] += np.where(sends[part, None], sent, 0.0)

    def _rand_k(
        self, compress: RandK, round: int, request: Request, space: Space, spare: list[Tensor]
    ) -> Request:  # fmt: skip
        reply = self._exchange(round, request, space, spare)
        vectors = []
        for place, (mine, vector) in enumerate(zip(request.vectors, reply.vectors, strict=True)):
            rows = _rows(space, mine)
            mixed = _rows(space, vector)
            shared = np.arange(rows.shape[1])[self._columns]
            for seed, part in zip(self._seeds, seed_slices(len(rows), len(self._seeds)), strict=True):
                random = np.random.Generator(np.random.PCG64(derived(seed, "compression", round, place)))
                drawn = shared[compress.places(len(shared), random)]
                rows[part, drawn] = mixed[part, drawn]
            vectors.append(_flat(space, rows))
        return dataclasses.replace(reply, vectors=tuple(vectors))

    def _put(self, rows: Floats, shared: Floats) -> Floats:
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
        first = int(random.integers(2**62))
        made = [
            self.compress(rows[part], np.random.Generator(np.random.PCG64(derived(seed, "compression", first))))
            for seed, part in zip(self.seeds, seed_slices(len(rows), len(self.seeds)), strict=True)
        ]
        return np.concatenate([each for each, _ in made]), np.concatenate([sizes for _, sizes in made])


class Attacked:
    """An exchange in which the last peers of each seed attack.

    Attackers cooperate and know all vectors. After a round, each continues with the mean of the honest peers' models.

    Args:
        exchange: the exchange of what peers send.
        lie: computes the vectors that attackers send.
        strength: the strength of the attack.
        seeds: the seeds that run side by side.
        attackers: the number of attackers in each seed.
        initial: the initial model of each seed, [seeds, P].
        limit: the largest absolute value that attackers can send; None for no limit.
        longest: how far from the last average they can send a vector unnoticed, as an L2 norm; infinite for no limit.

    Attributes:
        kept: the mean of the honest peers' models after the last round in each seed, [P] each.
    """

    def __init__(
        self, exchange: Exchange, lie: Lie, strength: float, seeds: Sequence[int], attackers: int, initial: Floats, *,
        limit: float | None = None, longest: float = math.inf,
    ) -> None:  # fmt: skip
        self._exchange = exchange
        self._lie = lie
        self._strength = strength
        self._seeds = seeds
        self._attackers = attackers
        self._limit = limit
        self._longest = longest
        self.kept = list(initial)

    def __call__(self, round: int, request: Request, space: Space, spare: list[Tensor]) -> Request:
        """See `Exchange`."""
        reply = self._exchange(round, self._with_lies(round, request, space), space, spare)
        # Attackers go on from the mean of the honest peers.
        vectors = []
        for place, vector in enumerate(reply.vectors):
            rows = _rows(space, vector)
            for number, (honest, attackers) in enumerate(self._sides(len(rows))):
                mean = rows[honest].mean(0, dtype=np.float64).astype(rows.dtype)
                rows[attackers] = mean
                if place == 0:
                    self.kept[number] = mean
            vectors.append(_flat(space, rows))
        return dataclasses.replace(reply, vectors=tuple(vectors))

    def _with_lies(self, round: int, request: Request, space: Space) -> Request:
        """Return a request in which the attackers' vectors are replaced by their lies."""
        sent = []
        for place, vector in enumerate(request.vectors):
            rows = _rows(space, vector)
            is_model = place == 0  # Further vectors are treated as changes from 0.
            for number, (honest, attackers) in enumerate(self._sides(len(rows))):
                before = self.kept[number] if is_model else np.zeros_like(rows[0])
                random = np.random.Generator(np.random.PCG64(derived(self._seeds[number], "lies", round, place)))
                own_before = np.broadcast_to(before, rows[attackers].shape)
                with np.errstate(over="ignore", invalid="ignore"):
                    lies = self._lie(Scene(rows[honest], rows[attackers], before, own_before), self._strength, random)
                if math.isfinite(self._longest):  # They shorten their lies so as to pass the norm check.
                    moves = lies - own_before
                    lengths = np.maximum(np.linalg.norm(moves, axis=1, keepdims=True), 1e-30)
                    lies = own_before + moves * np.minimum(1.0, self._longest / lengths).astype(rows.dtype)
                # Masked sums cannot carry values beyond the clip.
                rows[attackers] = lies if self._limit is None else np.clip(lies, -self._limit, self._limit)
            sent.append(_flat(space, rows))
        return dataclasses.replace(request, vectors=tuple(sent))

    def _sides(self, count: int) -> Iterator[tuple[slice, slice]]:
        """Yield the honest peers and the attackers of each seed."""
        for part in seed_slices(count, len(self._seeds)):
            yield slice(part.start, part.stop - self._attackers), slice(part.stop - self._attackers, part.stop)


def _rows(space: Space, vector: Tensor) -> Floats:
    """Return a copy of a flat tensor's vectors, [n, P]."""
    rows: Floats = space.rows(vector).cpu().numpy()
    return rows


def _flat(space: Space, rows: Floats) -> Tensor:
    return space.from_rows(torch.from_numpy(np.ascontiguousarray(rows)).to(space.device, space.dtype))
