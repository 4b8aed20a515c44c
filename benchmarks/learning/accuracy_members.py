"""Federated training in one process, with the code that peers run around a sum. Only the sum itself is a plain mean."""

import copy
import math
from collections.abc import Callable, Sequence
from typing import Any

import networkx as nx
import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer

from p2pfl.core.terms import AveragingTerms, TrainingTerms
from p2pfl.core.terms.averaging import join_round
from p2pfl.gossip.group.grouping import stars_in_order
from p2pfl.learning.adam_moments import SharedMoments
from p2pfl.learning.steps.local_steps import LocalSteps, Stepped
from p2pfl.learning.trainers.algorithm_trainer import AlgorithmRounds
from p2pfl.learning.trainers.rounds import Rounds, RoundTerms
from p2pfl.learning.training_terms import algorithm_of
from p2pfl.learning.vector import Vector, assign, flatten, lost_by_rounding


class Member(LocalSteps):
    """A script with its own copy of the model. `train` gets that, its optimizer and the round."""

    def __init__(
        self, model: nn.Module, optimizer: Callable[..., Optimizer], train: Callable[[nn.Module, Optimizer, int], None]
    ) -> None:
        super().__init__(copy.deepcopy(model))
        self.parameters = dict(self.model.named_parameters())
        self.optimizer = optimizer(self.model.parameters())
        self.shared_moments = SharedMoments()
        self._train = train

    def run(self, start: Vector, round: int, *_: object, **__: object) -> Stepped:
        """See `LocalSteps.run`."""
        assign(self.model, start)
        lost = lost_by_rounding(self.model, start)
        self._train(self.model, self.optimizer, round)
        trained = flatten(self.model)
        return Stepped(trained if lost is None else trained + lost, math.nan, steps=1)

    def _unused(self, *_: Any, **__: Any) -> Any:
        raise NotImplementedError("these members neither evaluate nor restart")

    evaluate = state = restore = _unused


def federate(
    members: Sequence[Member],
    test: Callable[[nn.Module], float],
    rounds: int,
    *,
    algorithm: str = "fedavg",
    shares_moments: bool = True,
    graph: nx.Graph | None = None,
    groups: int = 1,
    seed: int = 0,
) -> float:
    """Return the score of the last average of all members, which the first member's model ends as.

    Raises:
        RoundFailed: the training has diverged.
    """
    join = None if graph is None else join_round(rounds)
    peers = [rounds_of(member, algorithm, rounds, join) for member in members]
    vectors = [peer.begin(flatten(members[0].model)) for peer in peers]
    sizes: dict[int, int] = {}  # of the last sum, for each member that was in one
    for round in range(rounds):
        vectors = [local_work(peer, vectors[at], round, sizes.get(at, 0)) for at, peer in enumerate(peers)]
        order = np.random.default_rng([seed, round]).permutation(len(members))
        if round < (join or 0):
            sums = _stars(graph, order.tolist())
        else:
            sums = np.sort(order.reshape(groups if round < rounds - 1 else 1, -1)).tolist()
        for group in sums:
            average = np.mean([vectors[at] for at in group], axis=0)
            for at in group:
                vectors[at] = average
            if shares_moments:
                _share_moments([members[at] for at in group])
        sizes = {} if round == join else {at: len(group) for group in sums for at in group}  # as in the protocol
    assign(members[0].model, vectors[0])
    with torch.no_grad():
        return test(members[0].model)


def rounds_of(member: Member, name: str, rounds: int, join: int | None = None) -> Rounds:
    algorithm = algorithm_of(TrainingTerms(algorithm=name), AveragingTerms())
    exempt = np.zeros(0, np.int64)
    if algorithm is None:
        return Rounds(member, 0.0, exempt)
    return AlgorithmRounds(algorithm, member, 0.0, exempt, has_alarm=False, join_round=join, rounds=rounds)


def local_work(peer: Rounds, vector: Vector, round: int, members: int) -> Vector:
    """Return what a peer sends, after a sum of so many members has given `vector`."""
    terms = RoundTerms(round, steps=1, has_time=lambda: True, may_measure=False, members=members)
    return peer.train(vector, terms, mixed=members > 0).vector


def _stars(graph: nx.Graph, order: list[int]) -> list[Sequence[int]]:
    around = {at: frozenset({at, *graph[at]}) for at in graph}
    return [star for _, star in stars_in_order(order, around, colluders=1, min_filled=3)]


def _share_moments(group: Sequence[Member]) -> None:
    average = np.mean([member.shared_moments.send(member.parameters, [member.optimizer]) for member in group], axis=0)
    for member in group:
        member.shared_moments.receive(member.parameters, [member.optimizer], average, len(group))
