"""Lets members share the shape of Adam's second moments, which brings FedAvg closer to centralized training.

Adam divides each gradient by its own typical size. A member that lacks a class therefore pushes against it as hard as
its owner pushes for it. View a tensor's `exp_avg_sq` as a matrix `own` of `shape[0]` rows. With rel(x) = x / mean(x),

    each member sends   rel(row means) ** 0.25 and rel(column means) ** 0.25
    and then sets       own = max(mean(own) * outer(rel(R), rel(C)), own / n)

R and C are the fourth powers of the averages over n members. The level, mean(own), stays with the member. Otherwise one
member with a much larger loss would shrink the steps of all.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.optim import Adam, AdamW, Optimizer

from p2pfl.core.vector_layout import moments_length
from p2pfl.learning.tensors.copies import overwrite, to_cpu
from p2pfl.learning.vector import Vector

MIN_STEPS = 10
"""The fewest steps of a tensor between two averages that it takes. `own / n` compounds: without this pause, one false
peak ruins a job that makes one step in a round."""
MAX_RISE = 8
"""A tensor takes no average while its level is over so many times what its own gradients give. The floor `own / n` adds
to the level, and a false peak that moves about would compound that until the training stalls."""
_BLOCK = 1 << 17
"""Values that are set at a time on a CPU, so that they stay in a core's cache. Other devices take 8 times as many."""


class _Due(NamedTuple):
    """A tensor's `exp_avg_sq` that may take an average. `decay` is what Adam has left of it since the last one."""

    name: str
    own: Tensor
    step: int
    decay: float
    rows: Vector
    columns: Vector


class SharedMoments:
    """One member's side. `parameters` has the tensors by name, in the same order at all members.

    Attributes:
        taken_at: by name, Adam's count of steps when the tensor last took an average.
        added: by name, the part of its level that came from averages, at that step.
    """

    def __init__(self) -> None:
        self.taken_at: dict[str, int] = {}
        self.added: dict[str, float] = {}

    def send(self, parameters: Mapping[str, Tensor], optimizers: Iterable[Optimizer]) -> Vector:
        """Return what is averaged, float32 [the sum of `moments_length`]. A tensor without a usable state has zeros."""
        sent = np.zeros(sum(moments_length(each.shape) for each in parameters.values()), np.float32)
        spans = []
        sums = []
        for _, state, _, span in _states(parameters, optimizers):
            own = state["exp_avg_sq"].unsqueeze(-1)
            spans.append(span)
            sums += [own.sum(tuple(range(1, own.ndim)), dtype=torch.float32), own.sum(0, dtype=torch.float32).flatten()]
        arrays = [each.numpy() for each in to_cpu(sums)]
        for span, rows, columns in zip(spans, arrays[::2], arrays[1::2], strict=True):
            if _is_usable(rows) and _is_usable(columns):
                sent[span] = np.concatenate((_relative(rows), _relative(columns))) ** 0.25
        return sent

    def receive(
        self, parameters: Mapping[str, Tensor], optimizers: Iterable[Optimizer], average: Vector, members: int
    ) -> None:
        """Change the optimizers' states by the average of what so many members have sent, this one among them."""
        due = self._due(list(_states(parameters, optimizers)), average)
        taking = []
        for each, level in zip(due, _levels([each.own for each in due]), strict=True):
            added = self.added.get(each.name, 0.0) * each.decay
            if level <= MAX_RISE * (level - added) < math.inf:
                taking.append((each, level, added))
        _reshape([(each, level) for each, level, _ in taking], members)
        for (each, level, added), new in zip(taking, _levels([each.own for each, *_ in taking]), strict=True):
            self.taken_at[each.name] = each.step
            self.added[each.name] = added + new - level

    def _due(self, states: Sequence[tuple[str, dict[str, Any], float, slice]], average: Vector) -> list[_Due]:
        """Return the tensors that have made enough steps, and whose average is usable."""
        due = []
        counts = to_cpu([_as_tensor(state["step"]) for _, state, _, _ in states])  # Fused Adam counts on the GPU.
        for (name, state, beta, span), step in zip(states, map(int, counts), strict=True):
            if step < self.taken_at.get(name, 0):  # The optimizer has been replaced.
                del self.taken_at[name]
                self.added.pop(name, None)
            own = state["exp_avg_sq"]
            steps = step - self.taken_at.get(name, 0)
            if steps < MIN_STEPS:
                continue
            rows, columns = np.split(np.maximum(average[span], 0, dtype=np.float64) ** 4, [len(own)])
            if _is_usable(rows) and _is_usable(columns):
                decay = float(torch.tensor(beta, dtype=own.dtype, device="cpu"))  # In bfloat16, 0.999 is 1.
                due.append(_Due(name, own, step, decay**steps, _relative(rows), _relative(columns)))
        return due


def mark_idle(sent: Vector, parameters: Mapping[str, Tensor], optimizers: Iterable[Optimizer]) -> None:
    """Write -1 over the zeros of tensors that do have Adam's state, such as those whose gradients were all 0 so far."""
    for *_, span in _states(parameters, optimizers):
        if not sent[span].any():
            sent[span] = -1


def adam_states(optimizer: Optimizer) -> dict[int, dict[str, Any]]:
    """Return the states whose moments can be shared, by the id of their parameter.

    AMSGrad does not divide by `exp_avg_sq`. Sharded and quantized states are subclasses of `Tensor`.
    """
    if not isinstance(optimizer, Adam | AdamW):
        return {}
    usable = {}
    for parameter, state in optimizer.state.items():
        own = state.get("exp_avg_sq")
        is_plain = type(own) is Tensor and own.is_floating_point() and own.shape == parameter.shape
        if is_plain and "step" in state and "max_exp_avg_sq" not in state:
            usable[id(parameter)] = state
    return usable


def _states(
    parameters: Mapping[str, Tensor], optimizers: Iterable[Optimizer]
) -> Iterator[tuple[str, dict[str, Any], float, slice]]:
    """Yield the name, state, beta2 and place in the vector of each tensor that has them. The last optimizer counts."""
    states: dict[int, tuple[dict[str, Any], float]] = {}
    for optimizer in optimizers:
        if usable := adam_states(optimizer):
            for group in optimizer.param_groups:
                beta = float(group["betas"][1])
                states |= {key: (usable[key], beta) for key in map(id, group["params"]) if key in usable}
    start = 0
    for name, parameter in parameters.items():
        length = moments_length(parameter.shape)
        if length and id(parameter) in states:
            yield name, *states[id(parameter)], slice(start, start + length)
        start += length


def _as_tensor(step: Tensor | float) -> Tensor:
    return step if isinstance(step, Tensor) else torch.tensor(step, device="cpu")


def _is_usable(values: np.ndarray) -> bool:
    return bool(0 < values.sum(dtype=np.float64) < math.inf)


def _relative(values: np.ndarray) -> Vector:
    relative: Vector = (values.astype(np.float64) / values.mean(dtype=np.float64)).astype(np.float32)
    return relative


def _levels(moments: Sequence[Tensor]) -> list[float]:
    return [float(mean) for mean in to_cpu([own.mean(dtype=torch.float32) for own in moments])]


@torch.no_grad()
def _reshape(with_levels: Sequence[tuple[_Due, float]], members: int) -> None:
    moments = []
    pairs = []
    for each, level in with_levels:
        # An infinite moment would stop its weight for ever.
        if level * float(each.rows.max()) * float(each.columns.max()) < min(torch.finfo(each.own.dtype).max, 1e38):
            moments.append(each.own)
            for values in map(torch.from_numpy, (level * each.rows, each.columns)):
                pairs.append((torch.empty_like(values, device=each.own.device), values))
    overwrite(pairs)
    for own, (rows, _), (columns, _) in zip(moments, pairs[::2], pairs[1::2], strict=True):
        by_row = rows.view(-1, *[1] * (own.ndim - 1))
        by_column = columns.view(own.shape[1:])
        height = max(1, (_BLOCK if own.is_cpu else 8 * _BLOCK) // len(columns))
        for block, factors in zip(own.split(height), by_row.split(height), strict=True):
            torch.maximum(block.div_(members), (factors * by_column).to(own.dtype), out=block)
