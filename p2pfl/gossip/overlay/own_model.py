"""The model of a peer on an overlay: its averages, their bounds, and its checkpoints.

Against poisoning, a training round's average is clipped to a ball around the present model. All averages of settling
are clipped to one ball, around the model with which training ended. Distances are in radii of the ball, and only a
vector's first `bound.values` values, the model's, are clipped.
"""

from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property, partial

import networkx as nx

from p2pfl.core.errors import (
    OutOfTurn,
)
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import (
    Adopt,
    Compute,
    Effect,
    Emit,
    Persist,
    Trained,
    Vector,
)
from p2pfl.core.trace import Bounded, Bounding
from p2pfl.core.upload_log import Checkpoint, Resume
from p2pfl.gossip.last_average import LastAverage
from p2pfl.gossip.norm_bound import FAR, NormBound, clipped, step_toward
from p2pfl.gossip.overlay.average import Average, average
from p2pfl.gossip.overlay.mixing import mixing_time
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.overlay.state import PeerState
from p2pfl.gossip.own_steps import OwnSteps
from p2pfl.gossip.statistics_bound import RunningBound
from p2pfl.gossip.total_bound import TotalBound

CHECKPOINT_PAUSE = Seconds(1.0)
"""The shortest time between two checkpoints. A peer that restarts loses at most this much, and catches up with
others."""


class OwnModel:
    """One peer's model.

    Args:
        initial: the common initial model, float32 [parameters].
        resume: what this peer saved before it was restarted, if it was.

    Attributes:
        vector: the model, float32 [parameters].
        weight: this peer's weight in averages, in units of 1 / WEIGHT_ONE.
        mixed: whether the last round had local steps, and their result was averaged with at least one neighbor's.
        last_average: the latest model into which a neighbor's was averaged; None if there was none since the start.
        bounds: computes each average, and limits how far the neighbors can move the model with it. The limit grows
            with `bounds.missed`, the number of rounds without any neighbor's update, in which the models drift apart.
    """

    def __init__(self, state: PeerState, initial: Vector, resume: Resume | None, weight: int) -> None:
        self._state = state
        self.vector = initial
        self.weight = weight
        self.mixed = False
        self.last_average: LastAverage | None = None
        self.bounds = Bounds(state.plan, initial)
        self.checkpoints = Checkpoints()
        if resume is not None:
            self._restore(resume.checkpoint, initial)

    def _restore(self, checkpoint: Checkpoint, initial: Vector) -> None:
        """Continue with the model that was saved before a restart."""
        self.vector = checkpoint.base
        self.mixed = checkpoint.mixed
        # Each training round that is not known to have had an average counts as missed. That is all of them here,
        # because `adopt` leaves `released`, the round of the last average, at -1 in its checkpoints.
        rounds_trained = min(checkpoint.round, self._state.plan.rounds)
        rounds_known_averaged = checkpoint.released + 1
        self.bounds.missed = max(0, rounds_trained - rounds_known_averaged)
        self.bounds.steps.resume(initial, checkpoint)

    def take_trained(self, trained: Trained) -> None:
        """Replace the model by the result of local steps."""
        self.bounds.steps.note(trained, self.vector)
        self.vector = trained.vector

    def averaging(self) -> Compute:
        """Return the work that averages the model with the updates that have come. Its result is an `Average`."""
        state = self._state
        round = state.round
        own = self.vector
        contributions = {}
        weights = {}
        for peer, neighbor in state.neighborhood:
            if (update := neighbor.updates.get(round)) is not None:
                contributions[peer] = update.vector
                weights[peer] = state.neighborhood.mixing_weight(peer, update.weight / self.weight)
        if not contributions and not state.is_settling:
            self.bounds.missed += 1

        def work() -> Average:
            return self.bounds.adopted(own, contributions, weights, round)

        return Compute("average", work, own.nbytes * (1 + len(contributions)))

    def adopt(self, average: Average, now: Seconds) -> list[Effect]:
        """Replace the model by the round's average, hand it to the node, and save it if that is due."""
        round = self._state.round
        self.vector = average.vector
        includes_neighbor = bool(average.heard)
        self.mixed = includes_neighbor and not self._state.is_settling
        if includes_neighbor:
            self.last_average = LastAverage(round + 1, self.vector)
        checkpoint = Checkpoint(Round(round + 1), self.vector, update=None, mixed=self.mixed)
        reached = [] if average.bounding is None else [Emit(Bounded(round, average.bounding))]
        return [*reached, Adopt(round, self.vector, self.mixed), *self.checkpoints.save_if_due(checkpoint, now)]


class Checkpoints:
    """Paces the checkpoints of a peer: one is written at a time, and at most one in each `CHECKPOINT_PAUSE`."""

    def __init__(self) -> None:
        self._is_writing = False
        self._next_at = 0.0

    def save_if_due(self, checkpoint: Checkpoint, now: Seconds) -> list[Effect]:
        """Have a checkpoint written in the background; the next rounds do not wait for the disk."""
        if self._is_writing or now < self._next_at:
            return []
        self._is_writing = True
        self._next_at = now + CHECKPOINT_PAUSE
        return [Persist("checkpoint", checkpoint)]

    def on_written(self) -> None:
        """Note that the checkpoint is on the disk."""
        if not self._is_writing:
            raise OutOfTurn("a checkpoint was saved that this machine did not ask for")
        self._is_writing = False


class Bounds:
    """The bounds of one peer's averages.

    Args:
        plan: this peer's plan.
        initial: the common initial model, float32 [parameters].

    Attributes:
        missed: in how many rounds this peer has averaged with nobody, so that the others may be farther away.
        steps: gives the norm bound. If the charter sets none, it follows from the lengths of this peer's updates.
    """

    def __init__(self, plan: Plan, initial: Vector) -> None:
        self.missed = 0
        self.steps = OwnSteps(plan.norm_bound, initial)
        self._plan = plan
        exempt = None if plan.norm_bound is None else plan.norm_bound.exempt
        self._exempt = None if exempt is None else exempt.positions
        # A second limit, on the distance from the initial model. With `shares=1`, it grows by one step in each round.
        self._total_bound = TotalBound(initial, plan.max_step, plan.rounds, shares=1.0) if plan.max_step else None
        self._running: RunningBound | None = None
        if plan.norm_bound is not None and plan.norm_bound.rewritten is not None:
            # It begins when the statistics of every member can have reached this peer.
            rounds = range(nx.diameter(plan.graph), plan.rounds)
            self._running = RunningBound(plan.norm_bound.rewritten, initial, rounds)
        self._last: Vector | None = None
        """The last average within `_running`; None before the first of this run."""
        self._after_training: Vector | None = None
        """This peer's model at the end of training; None before."""
        self._far_neighbors: set[PeerId] = set()
        """The neighbors that sent a far vector while settling. They are left out of all later averages."""
        self._catch_up = 0.0
        """How many norm bounds this peer may move in addition to the usual one, because it has skipped rounds."""

    def skip(self, rounds: int) -> None:
        """Note that this peer has fallen behind, and jumps over some rounds.

        Its neighbors have trained on meanwhile, so it may move one more norm bound for each of these rounds. Otherwise
        its old model would pull them back.
        """
        self.missed += rounds
        self._catch_up += rounds

    def adopted(
        self, own: Vector, others: Mapping[PeerId, Vector], weights: Mapping[PeerId, float], round: Round
    ) -> Average:
        """Return the weighted average of this peer's vector and its neighbors', clipped to the bounds.

        Args:
            own: this peer's vector, float32 [parameters].
            others: the vectors that its neighbors have sent.
            weights: the mixing weight of each neighbor.
            round: the round's number. From `plan.rounds` on, peers settle.
        """
        result = average(own, others, weights)
        bound = self.steps.bound
        vector = result.vector
        is_exceeded = False
        if bound is not None:
            heard = {peer: others[peer] for peer in result.heard}
            if round < self._plan.rounds:
                vector = self._in_training(bound, vector, own, heard, weights)
            else:
                vector = self._in_settling(bound, vector, own, heard, weights)
            vector = self._with_clipped_statistics(bound, vector, own)
            if self._running is not None and heard:
                self._running.note_trained(own)
                vector = self._running.limited(vector, own if self._last is None else self._last, round)
                self._last = vector
            is_exceeded = vector is not result.vector or self._are_exempt_far(bound, result.vector, own)
            if bound.only_warns:
                vector = result.vector
                self._far_neighbors.clear()
        if self._total_bound is not None:
            vector = self._total_bound.limit(vector, round, exempt=self._exempt)
        planned = self._plan.norm_bound
        if planned is not None and planned.variances is not None:
            rounded = planned.variances.rounded_to_zero(vector)
            if vector is result.vector:  # Rounding is no reason to warn.
                result = replace(result, vector=rounded)
            vector = planned.variances.without_negative(rounded, own)
        if vector is not result.vector:
            return replace(result, vector=vector, bounding=Bounding.AVERAGE)
        return replace(result, bounding=Bounding.EXCEEDED) if is_exceeded else result

    def _are_exempt_far(self, bound: NormBound, mean: Vector, own: Vector) -> bool:
        """Return whether an exempt statistic is far beyond this peer's own."""
        if bound.exempt is None:
            return False
        rounds = self._mixing_time + self.missed
        return bound.exempt.are_far(mean, own, bound.exempt.of(own), rounds, bound.radius(rounds))

    def _in_training(
        self, bound: NormBound, mean: Vector, own: Vector, others: dict[PeerId, Vector], weights: Mapping[PeerId, float]
    ) -> Vector:
        """Clip the average `mean` of a training round to a ball around this peer's vector."""
        bounds_allowed = 1 + self._catch_up
        radius = bound.radius(bounds_allowed)
        mean, radii_away = clipped(mean, own, radius, bound.values, self._exempt)
        self._use_catch_up(bounds_away=radii_away * bounds_allowed, heard_weight=sum(weights[peer] for peer in others))
        self.steps.note_average(radii_away)
        if radii_away > FAR:
            # A false vector dominates the average. Clip each vector by itself, so that the honest ones still count.
            # Unlike `clipped`, `step_toward` lets a far vector use only a small share of the radius.
            near = {}
            for peer, vector in others.items():
                near[peer], _ = step_toward(vector, own, radius, bound.values, self._exempt)
            mean = average(own, near, weights).vector
        if radii_away > 1:
            # False values would stay in the tracker for ever, so it is reset to zeros.
            return bound.without_tracker(mean)
        return mean

    def _use_catch_up(self, bounds_away: float, heard_weight: float) -> None:
        """Reduce the allowance for skipped rounds by what an average has used. It ends once this peer has caught up.

        Args:
            bounds_away: the average's distance from this peer's vector, in norm bounds. One is allowed in any round.
            heard_weight: the sum of the mixing weights of the neighbors in that average.
        """
        if not heard_weight or not bounds_away:  # Such a round says nothing about how far behind this peer is.
            return
        # With half of the neighbors' usual weight, an average is only half as far away.
        heard_share = min(1.0, heard_weight / sum(self._plan.weights.values()))
        has_caught_up = bounds_away <= heard_share
        if has_caught_up:
            self._catch_up = 0.0
        elif bounds_away > 1:
            self._catch_up = max(0.0, self._catch_up - (bounds_away - 1))

    def _in_settling(
        self, bound: NormBound, mean: Vector, own: Vector, others: dict[PeerId, Vector], weights: Mapping[PeerId, float]
    ) -> Vector:
        """Clip the average `mean` of a settling round to a ball around this peer's model at the end of training.

        The ball does not move with the model. Otherwise a neighbor that always sends the same vector would draw all
        models to it, round by round, and no training would undo that. Honest peers still reach one model if their balls
        overlap. A neighbor that sends a far vector is dropped for good, since it would hold the model at the edge.
        """
        if self._after_training is None:
            self._after_training = own
        radius = bound.radius(self._mixing_time + self.missed)
        clip = partial(clipped, center=self._after_training, radius=radius, values=bound.values, exempt=self._exempt)
        mean, mean_radii_away = clip(mean)
        if mean_radii_away <= 1 and not self._far_neighbors:
            return mean
        for peer, vector in others.items():
            _, radii_away = clip(vector)
            if radii_away > FAR:
                self._far_neighbors.add(peer)
        near = {peer: vector for peer, vector in others.items() if peer not in self._far_neighbors}
        mean, _ = clip(average(own, near, weights).vector)
        return mean

    def _with_clipped_statistics(self, bound: NormBound, mean: Vector, own: Vector) -> Vector:
        """Clip values such as the running means of batch norm, if the bound has separate limits for them.

        Each such statistic may move by a multiple of its own size; see `gossip/statistics_bound.py`.
        """
        statistics = bound.statistics
        if statistics is None:
            return mean
        center = own if self._after_training is None else self._after_training
        rounds = self._mixing_time + self.missed
        own_statistics = statistics.of(center)
        max_changes = statistics.allowed(center, own_statistics, rounds, floor=bound.radius(rounds))
        return statistics.limited(mean, center, max_changes)

    @cached_property
    def _mixing_time(self) -> float:
        return mixing_time(self._plan.graph)
