"""Describes those layers of a torch model on which a trial's advice depends."""

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

_FEW_BATCHES = 10
"""A script may pass so many through a new model, as for a summary of its layers."""


def embedding_share(model: nn.Module) -> float:
    """Return the share of the trained parameters that are in embeddings."""
    tables = {id(each.weight) for each in model.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag)}
    factors = [each for each in model.parameters(recurse=False) if each.ndim == 2]
    if len(factors) == 2 and factors[0].shape[1] == factors[1].shape[1]:  # a matrix factorization without layers
        tables.update(map(id, factors))
    sizes = {id(each): each.numel() for each in model.parameters() if each.requires_grad}
    return sum(sizes.get(table, 0) for table in tables) / max(sum(sizes.values()), 1)


def has_pretrained_norm(model: nn.Module) -> bool:
    """Return whether a layer has running statistics from an earlier training. Old checkpoints lack the count."""
    for layer in model.modules():
        variance = getattr(layer, "running_var", None)
        batches = int(getattr(layer, "num_batches_tracked", None) or 0)
        if isinstance(variance, torch.Tensor) and (variance != 1).any() and not 0 < batches <= _FEW_BATCHES:
            return True
    return False


def watch_first_batch(model: nn.Module, tell: Callable[[int], None]) -> RemovableHandle:
    """Tell the length of the next input with which the model trains. The hook is global, so the model still pickles."""
    layers = {id(each) for each in model.modules()}

    def see(layer: nn.Module, inputs: tuple[Any, ...]) -> None:
        batch = next((each for each in inputs if isinstance(each, torch.Tensor) and each.ndim), None)
        if batch is not None and id(layer) in layers and torch.is_grad_enabled():
            hook.remove()
            tell(len(batch))

    hook = nn.modules.module.register_module_forward_pre_hook(see)
    return hook
