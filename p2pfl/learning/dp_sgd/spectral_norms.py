"""Lets a model with spectral normalization train under DP-SGD."""

import torch
from torch import nn
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.parametrize import ParametrizationList
from torch.nn.utils.spectral_norm import SpectralNorm


def iterates(layer: nn.Module) -> bool:
    """Return whether a layer makes a power iteration in each forward pass."""
    parts = (layer, *layer._forward_pre_hooks.values())
    return layer.training and any(isinstance(part, _SpectralNorm | SpectralNorm) for part in parts)


@torch.no_grad()
def one_power_iteration(model: nn.Module) -> None:
    """Advance each spectral norm as one forward pass does, which needs only the weights.

    A step holds it still. Otherwise its buffers would show the number of forward passes, which depends on the examples.
    """
    for layer in model.modules():
        if isinstance(layer, ParametrizationList) and any(map(iterates, layer)):
            layer()
        for hook in layer._forward_pre_hooks.values():
            if isinstance(hook, SpectralNorm) and layer.training:
                hook.compute_weight(layer, do_power_iteration=True)
