"""Simulates the norm bounds of `training.clip_norm` in the dense engine, which keeps all peers' models in one array.

If each honest update has a limited norm, an honest average cannot be far from earlier ones. So a real peer pulls an
average that is too far away back into a ball, which limits what an attacker can do. There are two such balls:

- The bound for a round (`NormBound`) is around the peer's last average. Its radius grows with the *age* of that
  average, which is the number of rounds since the peer got it.
- The bound for the run (`TotalBound`) is around the initial model.

There are n peers, and P is the number of a model's parameters.
"""

import dataclasses

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pfl.core.ids import Round
from p2pfl.core.machine import Vector
from p2pfl.core.statements import MAX_GROUP
from p2pfl.crypto.masking.ring import Ring
from p2pfl.gossip.norm_bound import FAR, NormBound, step_toward
from p2pfl.gossip.round.rules import min_masked
from p2pfl.gossip.total_bound import TotalBound
from p2pfl.gossip.vectors import weighted_sum
from p2pfl.lab.dense.mixing import Exchange, Schedule
from p2pfl.lab.settings.noise import noise_of_scenario
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.learning.algorithms.engine import Request
from p2pfl.learning.space import Space


@dataclasses.dataclass
class LastSumBound:
    """The bound of a graph's first sum of all, which is adopted whole or not at all.

    Attributes:
        exchange: the number of that sum's exchange.
        apart: by how many rounds honest models can differ.
        colluders: the sum is the result if more peers than these find it within their bounds.
        is_refused: whether too few have.
    """

    exchange: int
    apart: float
    colluders: int
    is_refused: bool = False


class Bounded:
    """Wraps an `Exchange`, the step in which peers average their models, and applies both bounds to its averages.

    Real peers also suspend members after far averages. Only the engine `simnet` shows that.

    Args:
        exchange: makes the averages.
        total_bound: the bound for the whole run.
        graph: each round's neighbors and their weights, if peers take the plain mean of their neighbors' vectors.
            None if a peer gets only the finished average, as in groups or with masks.
        last_sum: None if the run has none.

    Attributes:
        kept: the state that the engine saves in a checkpoint. It is empty at first, and then has two arrays: the last
            averages, float32 [n, P], and their ages, [n].
    """

    def __init__(
        self,
        exchange: Exchange,
        total_bound: TotalBound,
        graph: Schedule | None = None,
        last_sum: LastSumBound | None = None,
    ) -> None:
        self._last_sum = last_sum
        self._exchange = exchange
        self._total_bound = total_bound
        self._graph = graph
        self.kept: list[NDArray[np.float32]] = []

    def __call__(self, round: int, request: Request, space: Space, spare: list[Tensor]) -> Request:
        """Average the models, which are the first of `request.vectors`, and limit the averages. See `Exchange`."""
        sent = space.rows(request.vectors[0]).cpu().numpy().copy()
        reply = self._exchange(round, request, space, spare)
        averages = space.rows(reply.vectors[0]).cpu().numpy()
        last, ages = self._last_averages(round, sent)

        # Apply the bound for a round, and then the bound for the run.
        radii = ages * _radius_per_round(self._total_bound, averages.shape[1])
        distances = np.linalg.norm(averages - last, axis=1)
        is_alone = (averages == sent).all(axis=1)
        if (last_sum := self._last_sum) is not None and round == last_sum.exchange:
            is_near = distances <= radii * (1 + last_sum.apart / ages)
            last_sum.is_refused = not is_near.all() and (is_near & ~is_alone).sum() <= last_sum.colluders
            radii = np.full_like(radii, np.inf)
        limited = averages.copy()
        for peer in np.flatnonzero(distances > radii).tolist():
            limited[peer] = self._pulled_back(peer, averages[peer], last[peer], float(radii[peer]), sent, round)
        _limit_for_run(limited, self._total_bound, Round(round))

        # A peer that got back what it sent has averaged with nobody, so its last average grows older.
        new_ages = np.where(is_alone, ages, np.float32(0)) + np.float32(1)
        self.kept = [limited.copy(), new_ages]
        if np.array_equal(limited, averages):
            return reply
        models = space.from_rows(torch.from_numpy(limited).to(space.device, space.dtype))
        return dataclasses.replace(reply, vectors=(models, *reply.vectors[1:]))

    def _last_averages(self, round: int, sent: Vector) -> tuple[Vector, Vector]:
        """Return the models from which peers measure this round's averages, [n, P], and their ages."""
        if self.kept:
            last, ages = self.kept
        else:  # There was no average yet, so each peer measures from what it sent.
            last, ages = sent, np.ones(len(sent), np.float32)
        if round == 0 and self._graph is None:  # Without a graph, all first measure from the initial model.
            last = np.broadcast_to(self._total_bound.initial, sent.shape)
        return last, ages

    def _pulled_back(self, peer: int, average: Vector, last: Vector, radius: float, sent: Vector, round: int) -> Vector:
        """Return what a peer adopts if its average is beyond the `radius` around `last`. `sent` has all peers' rows."""
        on_the_ball, radii_away = step_toward(average, last, radius)
        if radii_away <= FAR or self._graph is None:
            return on_the_ball
        # The average is far off, and the peer sees its neighbors' vectors: it limits each of them, and averages again.
        matrix = self._graph.at(round)
        limited_vectors = []
        for neighbor in matrix.indices[peer]:
            limited, _ = step_toward(sent[neighbor], last, radius)
            limited_vectors.append(limited)
        return weighted_sum(limited_vectors, matrix.weights[peer].tolist())


def _radius_per_round(bound: TotalBound, parameters: int) -> float:
    """Return the radius of the bound for a round at the age 1. Noise and rounding lengthen an honest step."""
    error_norm = (bound.noise + bound.rounding) * parameters**0.5
    return NormBound(bound.step + error_norm, parameters).radius(1)


def _limit_for_run(models: Vector, bound: TotalBound, round: Round) -> None:
    """Bring the models, [n, P], within the bound for the run, in place."""
    from_initial = np.linalg.norm(models - bound.initial, axis=1)
    # This test only finds the models near the bound; `limit` decides for each of them.
    for peer in np.flatnonzero(from_initial > 0.99 * bound.radius(round)):
        models[peer] = bound.limit(models[peer], round)


def total_bound_of(scenario: Scenario, initial: NDArray[np.float32], *, grouped: bool, median: bool) -> TotalBound:
    """Return the bound for the whole run, with the numbers that real peers take from their charter.

    Args:
        scenario: a scenario with `training.clip_norm`.
        initial: the initial model, [P].
        grouped: whether the topology has groups.
        median: whether peers take the median over the groups' averages.
    """
    terms = scenario.averaging
    noise = noise_of_scenario(scenario)
    # The bound must hold for the smallest average, in which one update weighs most and the least noise cancels. An
    # average needs two honest members beside those that may collude.
    min_summands = min(terms.colluders + 2, scenario.peers)
    rounding = 0.0
    clip = np.inf
    if terms.masks == "on":  # Masked sums clip each value, and round it to a 32-bit integer.
        min_summands = max(min_masked(terms.colluders), scenario.privacy.survivors or 0)
        rounding = Ring(32, min(scenario.peers, MAX_GROUP), terms.clip).step
        clip = terms.clip
    # `shares` limits the sum of the weights with which all peers' updates of a round enter averages. In groups, each
    # has a weight of at most 1 / `min_summands`. On a graph, the weights in an average sum to 1.
    shares = scenario.peers / min_summands if grouped else 1.0
    deviation_in_average = 0.0 if noise is None else noise.deviation / min_summands**0.5
    return TotalBound(
        initial, scenario.training.clip_norm, scenario.training.rounds, shares=shares, noise=deviation_in_average,
        rounding=rounding, clip=clip, has_median=median,
    )  # fmt: skip
