"""Notices a copy of a torch model that is not averaged, such as an EMA in `keep`. Each member would end with another.

A module in `keep` is named at once. Plain tensors may be a copy of a global model, as for the best one so far or for
FedProx, so they are named only when local training has moved them.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.script.model.modules import parts_of, plain_averages_in
from p2pfl.script.model.plain_ema import own_weights
from p2pfl.script.model.shards import sample_of, samples_of, spaced_values
from p2pfl.script.warning import Mistake

KEPT_COPY = Mistake(
    "kept-copy",
    "the {kind} in keep is a copy of the model, such as an EMA, and stays local, so it differs between members",
    'to average it, move it from keep into model={{"model": model, "ema": ema}}',
)
PRIVATE_COPY = replace(KEPT_COPY, advice="under DP-SGD, update it only after federation.step() has returned True")
NEVER_UPDATED = Mistake(
    "average-never-updated",
    "no round has changed model[{name!r}], so an EMA that the script makes anew at each update has stayed local",
    "assign its entries, as in ema[key] = ..., and not the variable; leave constant tensors out of model=",
)
_LEAST_COSINE = 0.5
"""Tensors that are less like the weights are something else, such as control variates. A guess."""


class CopyWatch:
    """Watches the objects in `keep`, and the plain averages in `model=`. DP-SGD takes none of the latter."""

    def __init__(self, model: nn.Module, keep: Sequence[Any], *, is_private: bool) -> None:
        self._model = model
        self._keep = keep
        self._is_private = is_private
        self._own = [sample_of(weights[0]) for weights in self._trained()]
        self._global: dict[Tensor, Tensor] = {}
        self._before: dict[tuple[int, Tensor], list[Tensor]] = {}
        self._idle = plain_averages_in(model)
        self._averages: dict[str, Tensor] = {}
        self._has_first_round = False

    def at_join(self) -> Mistake | None:
        """Return the mistake if a module in `keep` has a tensor of its own for each trained parameter of a module."""
        for index, _ in self._copies():
            if isinstance(self._keep[index], nn.Module) and not self._is_private:
                return KEPT_COPY.format(kind=type(self._keep[index]).__name__)
        return None

    def begin_round(self, round: int) -> None:
        self._has_first_round |= round == 0
        self._global = {weights[0]: spaced_values(weights[0]) for weights in self._trained()}
        self._before = {key: list(map(sample_of, copies)) for key, copies in self._copies().items()}
        self._averages = {name: _samples(average) for name, average in self._idle.items()}

    def end_round(self, *, is_last: bool) -> Mistake | None:
        """Return the mistake if local weights have moved a copy in `keep`, or no round has moved an average."""
        self._idle = {name: each for name, each in self._idle.items() if _samples(each).equal(self._averages[name])}
        if is_last and self._has_first_round and self._idle:
            return NEVER_UPDATED.format(name=min(self._idle))
        for (index, weight), copies in self._copies().items():
            if weight not in self._global:
                continue
            start = self._global[weight].cpu().double()
            earlier = self._before.get((index, weight), [start] * len(copies))
            for copy, before in zip(copies, earlier, strict=False):
                if self._follows(sample_of(copy), before, start, weight, torch.finfo(copy.dtype).eps):
                    mistake = PRIVATE_COPY if self._is_private else KEPT_COPY
                    return mistake.format(kind=type(self._keep[index]).__name__)
        return None

    def _follows(self, now: Tensor, before: Tensor, start: Tensor, weight: Tensor, rounding: float) -> bool:
        """Return whether a copy resembles a weight, and has moved elsewhere than straight toward its global value."""
        if not now.shape == before.shape == start.shape:  # Only one of them is sharded.
            return False
        references = [each for each in (sample_of(weight), *self._own) if each.shape == now.shape]
        if not any(torch.cosine_similarity(now, each, dim=0) > _LEAST_COSINE for each in references):
            return False
        move = now - before
        direction = nn.functional.normalize(start - before, dim=0)
        return bool((move - move.dot(direction) * direction).norm() > 4 * rounding * now.norm())

    def _trained(self) -> Iterator[list[Tensor]]:
        """Yield each module's trained parameters. The first has the rarest shape, by which its copy is found."""
        for part in parts_of(self._model):
            shapes = Counter(each.shape for each in part.state_dict(keep_vars=True).values() if _has_floats(each))
            weights: list[Tensor] = list(filter(is_trained, part.parameters()))
            if weights:
                yield sorted(weights, key=lambda each: (each.numel() == 1, shapes[each.shape], -each.numel()))

    def _copies(self) -> dict[tuple[int, Tensor], list[Tensor]]:
        """Return the tensors that may be copies of a watched parameter, by index in `keep` and by that parameter."""
        of_model = set(self._model.parameters())
        copies = {}
        for index, kept in enumerate(self._keep):
            held = [kept] if isinstance(kept, nn.Module) else own_weights(kept, [self._model]).values()
            tensors = [each for value in held for each in _tensors(value) if each not in of_model]
            shapes = Counter(each.shape for each in tensors)
            for weights in self._trained() if tensors else ():
                if Counter(each.shape for each in weights) <= shapes:
                    copies[index, weights[0]] = [each for each in tensors if each.shape == weights[0].shape]
        return copies


def is_trained(tensor: Tensor) -> bool:
    return isinstance(tensor, nn.Parameter) and tensor.requires_grad and _has_floats(tensor)


def _has_floats(value: object) -> bool:
    if not isinstance(value, Tensor) or nn.parameter.is_lazy(value):
        return False
    return value.is_floating_point() and value.layout == torch.strided and not value.is_meta


def _tensors(value: Tensor | nn.Module) -> list[Tensor]:
    return list(filter(_has_floats, [value] if isinstance(value, Tensor) else [*value.parameters(), *value.buffers()]))


def _samples(average: nn.Module) -> Tensor:
    return torch.cat([torch.empty(0, device="cpu"), *samples_of(_tensors(average))])
