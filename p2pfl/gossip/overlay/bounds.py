"""How far neighbors can move a peer's model on a fixed graph."""

from functools import cached_property

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import Vector
from p2pfl.gossip.overlay.mixing import mixing_weight
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.own_steps import OwnSteps
from p2pfl.gossip.reach import Reach
from p2pfl.gossip.step_limit import clipped


class Bounds:
    """The bounds of one peer's averages.

    Args:
        plan: this peer's.
        initial: the common initial model, float32 [parameters].

    Attributes:
        missed: in how many rounds this peer has averaged with nobody, so that the others may be farther away.
        steps: has the step limit.
    """

    def __init__(self, plan: Plan, initial: Vector) -> None:
        self.missed, self.steps = 0, OwnSteps(plan.step_limit, initial)
        self._plan = plan
        # Steps are in every average from their own round on, so the bound counts one step for each round.
        self._reach = Reach(initial, plan.max_step, plan.rounds, shares=1.0) if plan.max_step else None
        self._trained: Vector | None = None
        self._skipped = 0.0
        """The limits of skipped rounds that this peer has not used yet."""

    def skip(self, rounds: int) -> None:
        """Count rounds that this peer jumps over. Without their limits, it would draw its neighbors back to itself."""
        self.missed += rounds
        self._skipped += rounds

    def adopted(self, average: Vector, own: Vector, round: Round) -> Vector:
        """Return what this peer takes over of an average, given its own model; all are float32 [parameters].

        After training, a neighbor that always sends the same vector would draw all models to it, and no steps would
        undo that. So all those rounds have one limit together. Honest peers still agree if any model is within the
        limits of all.
        """
        limit = self.steps.limit
        if limit is not None and round >= self._plan.rounds:
            self._trained = own if self._trained is None else self._trained
            average, _ = clipped(average, self._trained, limit.radius(self._mixing + self.missed), limit.values)
        elif limit is not None:
            rounds = 1 + self._skipped
            average, distance = clipped(average, own, limit.radius(rounds), limit.values)
            if distance:  # What is left expires once this peer has reached its neighbors.
                self._skipped = rounds * max(0.0, 1 - distance) if distance * rounds > 1 else 0.0
            self.steps.note_average(distance)
        return average if self._reach is None else self._reach.limit(average, round)

    @cached_property
    def _mixing(self) -> float:
        """1 / gap. Each round takes the share `gap` off the models' differences, so they add up to so many steps."""
        graph = self._plan.graph
        weights = np.zeros((len(graph), len(graph)))
        for one, other in graph.edges:
            weights[one, other] = weights[other, one] = mixing_weight(graph, one, other)
        eigenvalues = np.linalg.eigvalsh(np.diag(weights.sum(axis=1)) - weights)
        return 1.0 / float(eigenvalues[1:].min(initial=1.0))
