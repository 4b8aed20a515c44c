"""Rounds with several gossip steps, and rounds in which all peers get the average of all."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.lab.dense.mixing import Exchange
from p2pfl.lab.exchange.presence import Present
from p2pfl.learning.algorithms.engine import Request
from p2pfl.learning.space import Space


class Repeated:
    """An exchange that consists of `steps` exchanges, each of which averages the results of the one before.

    These are numbered from 0 over the whole run, and each uses the matrix of its number.
    """

    def __init__(self, exchange: Exchange, steps: int) -> None:
        self._exchange = exchange
        self._steps = steps

    def __call__(self, round: int, request: Request, space: Space, spare: list[Tensor]) -> Request:
        """See `Exchange`."""
        for step in range(round * self._steps, (round + 1) * self._steps):
            request = self._exchange(step, request, space, spare)
        return request


@dataclass(frozen=True)
class Global:
    """An exchange that gives all peers their mean in every `every`-th round: Gossip-PGA.

    The source is Chen et al. 2021, arXiv 2105.09080. The peers that are away keep their vectors, and the parts of a
    split network have a mean each.

    Attributes:
        exchange: the exchange of the other rounds.
        every: after how many rounds there is a mean of all.
        schedules: who is present in each seed.
    """

    exchange: Exchange
    every: int
    schedules: Sequence[Present]

    def __call__(self, round: int, request: Request, space: Space, spare: list[Tensor]) -> Request:
        """See `Exchange`."""
        # With several gossip steps, `round` counts exchanges (see `Repeated`), and `number` is that of the true round.
        number, step = divmod(round, self.schedules[0].steps)
        is_global = (number + 1) % self.every == 0
        if not is_global:
            return self.exchange(round, request, space, spare)
        if step > 0:  # All have the mean since the round's first step.
            return request
        groups = []
        first = 0
        for schedule in self.schedules:
            groups += [torch.from_numpy(first + group).to(space.device) for group in schedule.presence.parts(number)]
            first += schedule.presence.peers
        vectors = [vector.clone() for vector in request.vectors]
        scalars = [each.clone() for each in request.scalars]
        for group in groups:
            for vector in vectors:
                space.put_rows(vector, group, space.mean(vector, group).expand(len(group), -1))
            for scalar in scalars:
                scalar[group] = scalar[group].mean()
        return Request(tuple(vectors), tuple(scalars))
