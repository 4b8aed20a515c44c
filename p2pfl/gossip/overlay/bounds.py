"""How far neighbors can move a peer's model on a fixed graph."""

from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property, partial

import numpy as np

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Vector
from p2pfl.gossip.norm_bound import FAR, NormBound, OwnSteps, TotalBound, clipped, step_toward
from p2pfl.gossip.overlay.average import Average, average
from p2pfl.gossip.overlay.mixing import mixing_weight
from p2pfl.gossip.overlay.plan import Plan


class Bounds:
    """The bounds of one peer's averages.

    Args:
        plan: this peer's plan.
        initial: the common initial model, float32 [parameters].

    Attributes:
        missed: in how many rounds this peer has averaged with nobody, so that the others may be farther away.
        steps: this peer's own steps, and the norm bound that follows from them.
    """

    def __init__(self, plan: Plan, initial: Vector) -> None:
        self.missed = 0
        self.steps = OwnSteps(plan.norm_bound, initial)
        self._plan = plan
        # Steps are in every average from their own round on, so the bound counts one step for each round.
        self._total_bound = TotalBound(initial, plan.max_step, plan.rounds, shares=1.0) if plan.max_step else None
        self._trained: Vector | None = None
        """This peer's model at the end of training; None before."""
        self._far: set[PeerId] = set()
        """The neighbors whose vectors were far from it, and count no more."""
        self._skipped = 0.0
        """The bounds of skipped rounds that this peer has not used yet."""

    def skip(self, rounds: int) -> None:
        """Count rounds that this peer jumps over. Without their bounds, it would draw its neighbors back to itself."""
        self.missed += rounds
        self._skipped += rounds

    def adopted(
        self, own: Vector, others: Mapping[PeerId, Vector], weights: Mapping[PeerId, float], round: Round
    ) -> Average:
        """Return the average that this peer takes over in a round; see `average` for the arguments."""
        result = average(own, others, weights)
        bound = self.steps.bound
        vector = result.vector
        if bound is not None:
            limited = self._in_training if round < self._plan.rounds else self._in_settling
            vector = limited(bound, vector, own, {peer: others[peer] for peer in result.heard}, weights)
            if bound.statistics is not None:  # Only under masks, so after training, with one bound for all rounds.
                last = own if self._trained is None else self._trained
                rounds = self._mixing + self.missed
                allowed = bound.statistics.allowed(last, bound.statistics.of(last), rounds, bound.radius(rounds))
                vector = bound.statistics.limited(vector, last, allowed)
        return replace(result, vector=vector if self._total_bound is None else self._total_bound.limit(vector, round))

    def _in_training(
        self, bound: NormBound, mean: Vector, own: Vector, others: dict[PeerId, Vector], weights: Mapping[PeerId, float]
    ) -> Vector:
        """Limit an average. If it is far, limit each neighbor's vector instead, so that the honest ones still count."""
        rounds = 1 + self._skipped
        radius = bound.radius(rounds)
        mean, distance = clipped(mean, own, radius, bound.values)
        if distance * rounds > 1:  # The neighbors are still more than one round's bound away: keep what was not used.
            self._skipped = rounds * max(0.0, 1 - distance)
        elif distance:  # This peer has reached its neighbors, so the rest expires.
            self._skipped = 0.0
        self.steps.note_average(distance)
        if distance > FAR:
            near = {peer: step_toward(vector, own, radius, bound.values)[0] for peer, vector in others.items()}
            mean = average(own, near, weights).vector
        return bound.without_tracker(mean) if distance > 1 else mean

    def _in_settling(
        self, bound: NormBound, mean: Vector, own: Vector, others: dict[PeerId, Vector], weights: Mapping[PeerId, float]
    ) -> Vector:
        """Limit an average after training.

        A neighbor that always sends the same vector would draw all models to it, and no steps would undo that. So all
        these rounds have one bound together. Honest peers still agree if any model is within the bounds of all. A far
        neighbor cannot be reached, so it does not count from then on: on its way back it would use up the bound.
        """
        if self._trained is None:
            self._trained = own
        radius = bound.radius(self._mixing + self.missed)
        limited = partial(clipped, center=self._trained, radius=radius, values=bound.values)
        mean, distance = limited(mean)
        if distance <= 1 and not self._far:
            return mean
        for peer, vector in others.items():
            _, radii_away = limited(vector)
            if radii_away > FAR:
                self._far.add(peer)
        near = {peer: vector for peer, vector in others.items() if peer not in self._far}
        mean, _ = limited(average(own, near, weights).vector)
        return mean

    @cached_property
    def _mixing(self) -> float:
        """1 / gap. Each round takes the share `gap` off the models' differences, so they add up to so many steps."""
        graph = self._plan.graph
        weights = np.zeros((len(graph), len(graph)))
        for one, other in graph.edges:
            weights[one, other] = weights[other, one] = mixing_weight(graph, one, other)
        eigenvalues = np.linalg.eigvalsh(np.diag(weights.sum(axis=1)) - weights)
        return 1.0 / float(eigenvalues[1:].min(initial=1.0))
