"""Spectral extrapolation, which needs no traffic and leaves local steps alone.

Centralized training adds all members' updates, and FedAvg takes their mean. Where the loss is flat, FedAvg is therefore
n times too slow. Where it is steep, a longer step diverges. The steep directions of a weight matrix are mostly its
update's strongest singular directions, so only the others are lengthened; see `extrapolation.py`.

The last fifth of the rounds is not extrapolated, because longer steps raise the noise of a model that has converged.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import accumulate

import torch
from torch import Tensor

from p2pfl.core.algorithm_traits import spectral_bound
from p2pfl.core.arrays import joined
from p2pfl.core.cores import Task, parts_for, run_all
from p2pfl.core.terms.averaging import join_round
from p2pfl.learning.algorithms.algorithm import Algorithm, State, fraction
from p2pfl.learning.algorithms.diffusion import ExactDiffusion
from p2pfl.learning.algorithms.engine import LocalWork, Request, RoundContext
from p2pfl.learning.algorithms.extrapolation import add_momentum, extrapolate
from p2pfl.learning.space import Space

PERIOD = 3
"""One in so many rounds starts from the plain average. Each extrapolation enlarges the differences between members'
starts, which would otherwise grow from rounding errors to a whole update in 4 to 8 rounds."""
GAIN_PER_MEMBER = 2
GAIN_ON_GRAPH = 3
"""Both gains were measured on the programs of `benchmarks/accuracy.py`."""


@dataclass(frozen=True)
class Spectral(Algorithm):
    """FedAvg whose rounds start ahead of the last average a(t), which had n members.

        start(t + 1) = a(t) + (the extrapolation of a(t) - start(t), with a gain of 2 n) + beta (a(t) - a(t - 1))

    The step is made in `propose`, so after each round "x" is the plain average. Until then it is the start.

    Missed round: the peer no longer knows the others' start, and does not extrapolate until all have started from a
    plain average again.

    Attributes:
        beta: the outer momentum, as in `FedAvgM`. In short rounds it resonates with the optimizer's own momentum.
    """

    beta: float = 0.0

    name = "spectral"
    source = "our own; compare IsoLoCo, arXiv 2607.03011, whose code makes all singular values equal"
    outer = True

    def __post_init__(self) -> None:
        fraction("beta", self.beta)

    def init(self, x: Tensor, space: Space) -> State:
        """Start without an update. "next" is the round that can use "start", and "in_step" whether all had that."""
        state = {"x": x, "start": x, "next": x.new_full((space.n,), -1), "in_step": x.new_zeros(space.n)}
        return {**state, "previous": x} if self.beta else state

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Make the outer step and the local steps; request the mean of the models."""
        after = self._started(state, local.context, space)
        return after, Request((local.steps(after["x"]).x,))

    def _started(self, state: State, context: RoundContext, space: Space) -> State:
        average = state["x"]
        members = torch.tensor(context.members, device=space.device)
        has_update = (state["next"] == context.round) & (members > 1)
        if context.round % PERIOD and _is_early(context):
            in_step = has_update & (state["in_step"] > 0)
            gains = torch.where(in_step, GAIN_PER_MEMBER * members, 1).tolist()
        else:
            in_step = has_update if self.beta else (members > 1) | context.has_average
            in_step = in_step | (context.round == 0)
            gains = [1] * space.n

        start = average
        if self.beta or max(gains) > 1:
            start = _copy_of(average)
            previous = state.get("previous", average)

            def move(peer: int, weights: Tensor, old: Tensor, new: Tensor, last: Tensor) -> None:
                extrapolate(weights, old, gains[peer])
                if self.beta and has_update[peer]:
                    add_momentum(weights, new, old, (new - last).mul_(self.beta))

            _on_cores(move, _trained(context, space, start, state["start"], average, previous), context.meanwhile)
            if context.clip_norm:
                start = _within(start, average, (spectral_bound(self.options()) - 1) * context.clip_norm, space)

        following = torch.full_like(state["next"], context.round + 1)
        after = {"x": start, "start": start, "next": following, "in_step": in_step.to(start.dtype)}
        if self.beta:
            after["previous"] = average
        return after

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Take the mean."""
        del local, space
        return {**state, "x": reply.vectors[0]}

    def missed(self, before: State, state: State, request: Request, local: LocalWork, space: Space) -> State:
        """Keep the local steps. An engine may replace them with an average that the peer has fetched."""
        del before, state, local
        return self.init(request.vectors[0], space)


@dataclass(frozen=True)
class SpectralDiffusion(ExactDiffusion):
    """The form for graphs, where a sum's members have no common start: each extrapolates its own, corrected update.

    The order and the small gain matter. Before the correction and with a gain of n, skewed labels cost 30 points.
    Each tensor that a peer sends stays within the range of the trained one, which a script may have clamped.
    """

    name = "spectral-diffusion"
    source = Spectral.source

    def _sent(self, start: Tensor, trained: Tensor, added: Tensor, local: LocalWork, space: Space) -> Tensor:
        context = local.context
        sent = added.add_(trained)
        if _is_early(context):
            tensors = _trained(context, space, sent, start)
            _on_cores(lambda _, weights, old: extrapolate(weights, old, GAIN_ON_GRAPH), tensors)
        for _, _, (weights, own) in _tensors(space, sent, trained):
            weights.clamp_(*own.aminmax())
        return sent


def _on_cores(
    move: Callable[..., None], tensors: Iterable[tuple[int, list[Tensor]]], meanwhile: Task | None = None
) -> None:
    """Call `move` with each peer and its views of one tensor. A tensor stays in one thread, and so keeps its bits."""
    largest_first = sorted(tensors, key=lambda each: -each[1][0].numel())
    sizes = [views[0].numel() for _, views in largest_first]
    threads = torch.get_num_threads()

    def move_one(peer: int, views: list[Tensor]) -> None:
        torch.set_num_threads(threads)  # Each thread has its own number, which decides how products are rounded.
        move(peer, *views)

    # A move needs two temporary copies of its tensor, and all together may take one copy of the model.
    half = sum(sizes) / 2
    fitting = sum(so_far <= half for so_far in accumulate(sizes))
    most = min(fitting, parts_for(4 * sum(sizes)) // threads)
    run_all([partial(move_one, *each) for each in largest_first], max(1, most), meanwhile)


def _copy_of(flat: Tensor) -> Tensor:
    """On a real peer, take a buffer that is idle between two sums, so that the copy does not add to the peak."""
    return torch.from_numpy(joined(flat.numpy())) if flat.is_cpu and flat.dtype == torch.float32 else flat.clone()


def _is_early(context: RoundContext) -> bool:
    return context.round < join_round(context.rounds)


def _tensors(space: Space, *flats: Tensor) -> Iterator[tuple[str, int, list[Tensor]]]:
    """Yield the name of each tensor that has values, each peer, and that peer's views of it in the flat tensors."""
    for block, *views in zip(space.blocks, *map(space.views, flats), strict=True):
        if block.size:
            for peer in range(space.n):
                yield block.name, peer, [block.unpadded(view[peer]) for view in views]


def _trained(context: RoundContext, space: Space, *flats: Tensor) -> Iterator[tuple[int, list[Tensor]]]:
    return ((peer, views) for name, peer, views in _tensors(space, *flats) if name in context.trained)


def _within(start: Tensor, average: Tensor, radius: float, space: Space) -> Tensor:
    """Shorten the outer step to what the norm bounds allow for. A false average, or an absence, lengthens it."""
    squares = start.new_zeros(space.n)
    for _, peer, (new, old) in _tensors(space, start, average):  # by tensor, to need no further copy of the model
        squares[peer] += (new - old).square_().sum()
    lengths = squares.sqrt()
    if (lengths <= radius).all():
        return start
    return space.scale(start.sub_(average), radius / lengths.clamp(min=radius)).add_(average)
