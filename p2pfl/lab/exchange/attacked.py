"""Adds attackers to a simulation: before the peers average, the attackers' vectors are replaced by lies.

An `Exchange` is the averaging step of a simulated round. It gets a `Request` with one or more vectors of each peer: the
model, and whatever else the training algorithm averages. `Attacked` wraps such an exchange.

The same simulation runs for several random seeds at once. So `rows_of` turns each vector of a request into an array
[seeds * peers, P], with P parameters. It has the peers of the first seed, then those of the second, and so on.
"""

import dataclasses
import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from torch import Tensor

from p2pfl.lab.attacks import Lie, Scene
from p2pfl.lab.dense.mixing import Exchange
from p2pfl.lab.dense.sampling import derived
from p2pfl.lab.exchange.arrays import Floats, flat_of, rows_of
from p2pfl.lab.exchange.matrices import seed_slices
from p2pfl.learning.algorithms.engine import Request
from p2pfl.learning.space import Space


class Attacked:
    """An exchange in which the last peers of each seed attack.

    Attackers cooperate and know all vectors. After a round, each continues with the mean of the honest peers' models.

    Args:
        exchange: the wrapped exchange, which averages.
        lie: computes the vectors that attackers send; see `p2pfl.lab.attacks`.
        strength: the strength of the attack.
        seeds: the seeds that run side by side.
        attackers: the number of attackers in each seed.
        initial: the initial model of each seed, [seeds, P].
        limit: the largest absolute value that attackers can send; None for no limit.
        longest: how far from the last average they can send a vector unnoticed, as an L2 norm; infinite for no limit.

    Attributes:
        kept: the state that is kept between rounds, and saved in checkpoints. For each seed, it is the mean of the
            honest peers' models after the last round, [P].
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
        self._max_value = limit
        self._max_distance = longest
        self.kept = list(initial)

    def __call__(self, round: int, request: Request, space: Space, spare: list[Tensor]) -> Request:
        """Return each peer's vectors after averaging. `space` is their layout, and `spare` has reusable buffers."""
        reply = self._exchange(round, self._with_lies(round, request, space), space, spare)
        # Attackers go on from the mean of the honest peers.
        vectors = []
        for vector_number, vector in enumerate(reply.vectors):
            rows = rows_of(space, vector)
            for seed_number, (honest, attackers) in enumerate(self._honest_and_attackers(len(rows))):
                mean = rows[honest].mean(0, dtype=np.float64).astype(rows.dtype)
                rows[attackers] = mean
                if vector_number == 0:  # the models
                    self.kept[seed_number] = mean
            vectors.append(flat_of(space, rows))
        return dataclasses.replace(reply, vectors=tuple(vectors))

    def _with_lies(self, round: int, request: Request, space: Space) -> Request:
        """Return a request in which the attackers' vectors are replaced by their lies."""
        sent = []
        for vector_number, vector in enumerate(request.vectors):
            rows = rows_of(space, vector)
            is_model = vector_number == 0  # Further vectors are treated as changes from 0.
            for seed_number, (honest, attackers) in enumerate(self._honest_and_attackers(len(rows))):
                before = self.kept[seed_number] if is_model else np.zeros_like(rows[0])
                seed = derived(self._seeds[seed_number], "lies", round, vector_number)
                random = np.random.Generator(np.random.PCG64(seed))
                # All attackers began the round at the honest peers' mean.
                attackers_before = np.broadcast_to(before, rows[attackers].shape)
                scene = Scene(
                    honest=rows[honest], own=rows[attackers], honest_before=before, own_before=attackers_before
                )
                with np.errstate(over="ignore", invalid="ignore"):
                    lies = self._lie(scene, self._strength, random)
                rows[attackers] = self._within_limits(lies, attackers_before, rows.dtype)
            sent.append(flat_of(space, rows))
        return dataclasses.replace(request, vectors=tuple(sent))

    def _within_limits(self, lies: Floats, before: Floats, dtype: np.dtype[Any]) -> Floats:
        """Shorten lies, [attackers, P], to the allowed distance from `before`, and clip them to the allowed values."""
        if math.isfinite(self._max_distance):
            moves = lies - before
            lengths = np.maximum(np.linalg.norm(moves, axis=1, keepdims=True), 1e-30)
            lies = before + moves * np.minimum(1.0, self._max_distance / lengths).astype(dtype)
        return lies if self._max_value is None else np.clip(lies, -self._max_value, self._max_value)

    def _honest_and_attackers(self, count: int) -> Iterator[tuple[slice, slice]]:
        """Yield for each seed which of `count` rows are its honest peers', and which its attackers'."""
        for part in seed_slices(count, len(self._seeds)):
            first_attacker = part.stop - self._attackers
            yield slice(part.start, first_attacker), slice(first_attacker, part.stop)
