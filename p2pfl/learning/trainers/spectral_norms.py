"""Lets a task with spectral normalization train under DP-SGD."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.parametrize import ParametrizationList
from torch.nn.utils.spectral_norm import SpectralNorm


@contextmanager
def one_power_iteration(model: nn.Module) -> Iterator[None]:
    """Advance each spectral norm as one forward pass does, which needs only the weights, and then hold it still.

    Otherwise its buffers would show the number of forward passes, which depends on the examples.
    """
    held: list[nn.Module] = []
    with torch.no_grad():
        for layer in model.modules():
            if isinstance(layer, ParametrizationList):
                norms = [each for each in layer if isinstance(each, _SpectralNorm) and each.training]
                if norms:
                    layer()
                    held += norms
            for hook in layer._forward_pre_hooks.values():
                if isinstance(hook, SpectralNorm) and layer.training:
                    hook.compute_weight(layer, do_power_iteration=True)
                    held.append(layer)
    try:
        for layer in held:
            layer.training = False
        yield
    finally:
        for layer in held:
            layer.training = True
