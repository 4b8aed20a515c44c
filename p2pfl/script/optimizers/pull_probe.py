"""Measures whether an optimizer pulls the weights back after something else has moved them, as an average does.

The training itself cannot show that: on non-IID data, the gradients pull the same way. So two copies of the optimizer,
each with one small tensor, make a step with the same gradient from different weights. Most optimizers keep that
difference. MADGRAD, which computes the weights from a copy of the first ones, loses a tenth of it.
"""

import inspect
import warnings
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.learning.tensors.pieces import widened

_ENOUGH_VALUES = 64
_SHIFT = 0.01
_LEAST_PULL = 0.005
"""A guess. Less may come from rounding, or from a step that depends on the weights' norm, as in LAMB."""


def pull_of(optimizer: Any, moved: Collection[str]) -> float | None:
    """Return the share of a shift that one step takes back, if the entries `moved` of the state are shifted too.

    The result is None if a copy cannot make a step, as with wrappers, closures and shards.
    """
    with suppress(Exception), torch.no_grad(), torch.random.fork_rng([]), warnings.catch_warnings(action="ignore"):
        weights = [each for group in optimizer.param_groups for each in group["params"] if each.requires_grad]
        weights = [each for each in weights if optimizer.state.get(each)] or weights
        weight = min(weights, key=lambda each: (max(0, _ENOUGH_VALUES - each.numel()), each.numel()))
        if type(weight) is not nn.Parameter:
            return None
        torch.default_generator.manual_seed(0)
        shift, gradient = _SHIFT * torch.randn(2, *weight.shape, device="cpu").sign().to(widened(weight))
        still, shifted = (_after_step(optimizer, weight, gradient, each, moved) for each in (0 * shift, shift))
        lost = (1 - (shifted - still) / shift).flatten().cpu()
        pull = float(lost.median())
        return 0.0 if pull < _LEAST_PULL else min(pull, 1.0)
    return None


def _after_step(optimizer: Any, weight: Tensor, gradient: Tensor, shift: Tensor, moved: Collection[str]) -> Tensor:
    own = nn.Parameter(widened(weight) + shift)
    own.grad = gradient.clone()
    group = next(each for each in optimizer.param_groups if weight in set(each["params"]))
    place = list(map(id, group["params"])).index(id(weight))

    def part_of(value: Any) -> Any:
        """Copy what belongs to this weight. Other objects become None, so that the step cannot reach the model."""
        if isinstance(value, Tensor):
            return own if value is weight else widened(value).clone()
        if isinstance(value, Mapping):
            keys = [key for key in value if key is weight or not isinstance(key, Tensor)]
            return {part_of(key): part_of(value[key]) for key in keys}
        if type(value) in (list, tuple):
            is_by_weight = len(value) == len(group["params"]) and isinstance(value[place], Tensor)
            return [part_of(each) for each in ([value[place]] if is_by_weight else value)]
        return value if isinstance(value, int | float | str | torch.dtype | torch.device) else None

    twin = object.__new__(type(optimizer))
    vars(twin).update(part_of({**vars(optimizer), "param_groups": [{**group, "weight_decay": 0.0}]}))
    twin.state = defaultdict(dict, twin.state)
    for name in twin.state[own].keys() & moved:
        twin.state[own][name] += shift
    inspect.unwrap(type(twin).step)(twin)  # without torch's hooks, which would count it as a step of the training
    return own
