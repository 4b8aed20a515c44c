"""Compares the gradient of DP-SGD with that of plain autograd, so that isolation changes no training in silence.

A plain loop keeps state from one example to the next, and differentiates the real parameters, with their hooks and
views. DP-SGD does neither. Whatever depends on that shows as a difference, and needs no rule of its own.
"""

import math
import random
from collections.abc import Callable
from contextlib import suppress

import numpy as np
import torch
from torch import Tensor
from torch.linalg import vector_norm

from p2pfl.core.errors import RoundFailed
from p2pfl.learning.dp_sgd.isolated_model import Example, Gradients, IsolatedModel
from p2pfl.learning.nested import on_tensors
from p2pfl.learning.seeding import seeded

CPU_TOLERANCE = 1e-5
"""The relative difference that another order of summation may cause. A guess."""
DEVICE_TOLERANCE = 1e-2
"""The same on a GPU, whose kernels are not deterministic, and may compute in half precision. A guess."""
_MAX_NAMES = 3


class NotIsolated(RoundFailed):
    """The model and the loss work, but DP-SGD would not compute what they mean. Another example does not help."""


def compare_with_autograd(model: IsolatedModel, example: Example) -> bool:
    """Differentiate an example in both ways. This reseeds the global generators of Python and numpy.

    Returns:
        Whether the gradient is finite and not zero. Otherwise the comparison shows little.

    Raises:
        NotIsolated: the gradients differ, or the model writes into its `state_dict`.
    """

    def run(differentiate: Callable[[Example], Gradients], row: Example = example) -> Gradients:
        random.seed(0)
        np.random.seed(0)
        with seeded(0, model.parameters[0].device):
            return differentiate(on_tensors(torch.clone, row))

    with model.protected(compares=True):
        plain = run(model.plain_gradient)
    if written := model.state.written & model.saved_paths():
        raise NotIsolated(
            f"{min(written)} changes in-place while the model computes, and no noise would hide that; under DP-SGD "
            "only the optimizer may change the model: remove that update"
        )
    bypassed = model.bypassed(on_tensors(torch.clone, example))
    is_carried = False
    # The other example may be invalid, and a kept graph may allow no second backward pass.
    with suppress(Exception), model.protected(compares=True):
        with suppress(Exception):
            run(model.plain_gradient, (on_tensors(_other_values, example[0]), example[1]))
        is_carried = _most_different(plain, run(model.plain_gradient)) is not None
    different = _most_different(plain, run(model.gradient))
    if is_carried:
        names = ", ".join((model.undone() or sorted(model.state.changed))[:_MAX_NAMES])
        raise NotIsolated(
            f"the model or the loss keeps state between calls, in {names or 'a package or a random generator'}, so one "
            "row could change the gradients of all others under DP-SGD; use constants, and torch's global generator"
        )
    if different is not None or bypassed:
        name = model.name_of(bypassed[0] if different is None else model.parameters[different])
        raise NotIsolated(
            f"DP-SGD gets another gradient of {name} than plain autograd; read it from its layer in each call, not "
            "from a stored view, list or variable, and instead of a gradient hook, change .grad before optimizer.step()"
        )
    return 0 < sum(map(_norm, plain[0])) < math.inf


def _other_values(tensor: Tensor) -> Tensor:
    """Return larger floats, which also move a running maximum, or other integers."""
    return 10 * tensor + 1 if tensor.is_floating_point() else (tensor == 0).to(tensor.dtype)


def _most_different(one: Gradients, other: Gradients) -> int | None:
    """Return the index of the parameter whose gradients differ most, or None if all agree up to rounding."""
    gradients = one[0]
    distances = [_norm(first - second) for first, second in zip(gradients, other[0], strict=True)]
    rounding = max(torch.finfo(gradient.dtype).eps for gradient in gradients)
    tolerance = max(rounding, CPU_TOLERANCE if gradients[0].is_cpu else DEVICE_TOLERANCE)
    if math.hypot(*distances) > tolerance * math.hypot(*map(_norm, gradients)):
        return distances.index(max(distances))
    return None


def _norm(tensor: Tensor) -> float:
    return float(vector_norm(tensor.float()))
