"""Finds the values of trained parameters that torch's layers never train, so that noise does not move them.

    layer                                       fixed values
    nn.Embedding, nn.EmbeddingBag               the row `padding_idx`; under peft's LoRA, that column of A
    parametrizations.orthogonal                 the diagonal, which has Householder's signs, and the unread triangle
    torch.nn.utils.prune, torch.ao.pruning      what the mask removes

DP-SGD sets their noisy gradient to zero. That is post-processing, since no example decides where they are. A tied
weight is fixed only where all its layers fix it, so a language model's head still trains the padding row.
"""

from collections.abc import Iterator

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrizations import _OrthMaps, _Orthogonal
from torch.nn.utils.parametrize import ParametrizationList

_Masks = Iterator[tuple[Tensor, Tensor]]
"""Parameters, each with a mask that is True at fixed values, and broadcasts to its shape."""


def fixed_values(model: nn.Module) -> dict[Tensor, Tensor]:
    """Return those of the `fixed_masks` that fix any value."""
    return {parameter: mask for parameter, mask in fixed_masks(model).items() if mask.any()}


def fixed_masks(model: nn.Module) -> dict[Tensor, Tensor]:
    """Return a mask for each trained parameter that may have fixed values. It is True there, and broadcasts."""
    of_owners: dict[tuple[nn.Module, Tensor], Tensor] = {}
    for layer in model.modules():
        for parameter, mask in (*_padding(layer), *_pruned(layer), *_orthogonal(layer)):
            owner = next(each for each in layer.modules() if any(parameter is own for own in each.parameters(False)))
            of_owners[owner, parameter] = mask | of_owners.get((owner, parameter), False)
    masks = {parameter: mask for (_, parameter), mask in of_owners.items() if parameter.requires_grad}
    for layer in model.modules():
        for parameter in layer.parameters(recurse=False):
            if parameter in masks:
                masks[parameter] = masks[parameter] & of_owners.get((layer, parameter), False)
    return masks


def fixed_buffers(model: nn.Module) -> set[str]:
    """Return the names of the pruning masks, and of the bases of orthogonal layers."""
    names = set()
    layers = dict(model.named_modules())
    for path in dict(model.named_buffers()):
        owner, _, name = path.rpartition(".")
        layer = layers.get(owner)  # A script's model is here only tensors under their names, without layers.
        is_mask = name.endswith("_mask") and hasattr(layer, f"{name.removesuffix('_mask')}_orig")
        if is_mask or isinstance(layer, _Orthogonal):
            names.add(path)
    return names


def hidden_fixed_values(layer: nn.Module) -> str:
    """Return why a layer's fixed values are no entries of a parameter, and what to do; empty if they are."""
    if not isinstance(layer, nn.Embedding | nn.EmbeddingBag | ParametrizationList):
        return ""
    if not any(parameter.requires_grad for parameter in layer.parameters()):
        return ""
    if isinstance(layer, ParametrizationList):
        if any(map(_has_signs, list(layer)[1:])):
            return "noise would change the signs of an orthogonal parametrization that follows another; apply it first"
    elif layer.padding_idx is not None and _stored(layer, "weight") is None:
        return "noise would move the padding row of its computed weight; remove that parametrization, or padding_idx"
    return ""


def moved_by_noise_in_sums(model: nn.Module) -> dict[str, str]:
    """Return what to do about each layer that breaks if all values of its parameters get noise, by the layer's name."""
    masks = fixed_values(model)
    refused = {}
    for name, layer in model.named_modules():
        if reason := hidden_fixed_values(layer):
            refused[name] = reason
        elif any(parameter in masks for parameter, _ in _padding(layer)):
            refused[name] = "noise would move its padding row; use DP-SGD, freeze the layer, or remove padding_idx"
        elif isinstance(layer, ParametrizationList) and _has_signs(layer[0]) and layer.original.requires_grad:
            refused[name] = (
                'noise would turn its signs into zeros; use DP-SGD, or give orthogonal() orthogonal_map="cayley"'
            )
    return refused


def _padding(layer: nn.Module) -> _Masks:
    table = getattr(layer, "base_layer", layer)  # peft's wrapper looks its own table up with the same index.
    if not isinstance(table, nn.Embedding | nn.EmbeddingBag) or table.padding_idx is None:
        return
    padding = table.padding_idx % table.num_embeddings
    if table is not layer:
        for adapter in getattr(layer, "lora_embedding_A", {}).values():
            yield adapter, torch.arange(table.num_embeddings, device=adapter.device) == padding
    elif (weight := _stored(layer, "weight")) is not None:
        yield weight, torch.arange(table.num_embeddings, device=weight.device)[:, None] == padding


def _pruned(layer: nn.Module) -> _Masks:
    for name, parameter in layer.named_parameters(recurse=False):
        mask = layer._buffers.get(f"{name.removesuffix('_orig')}_mask")
        if name.endswith("_orig") and mask is not None and mask.shape == parameter.shape:
            yield parameter, mask == 0
    if isinstance(layer, ParametrizationList) and _is_sparsity(layer[0]):
        yield layer.original, layer[0].get_buffer("mask") == 0


def _orthogonal(layer: nn.Module) -> _Masks:
    if isinstance(layer, ParametrizationList) and isinstance(layer[0], _Orthogonal):
        rows, columns = layer.original.shape[-2:]
        everywhere = torch.ones(rows, columns, dtype=torch.bool, device=layer.original.device)
        yield layer.original, everywhere.tril() if rows < columns else everywhere.triu()


def _stored(layer: nn.Module, name: str) -> Tensor | None:
    """Return the parameter behind a layer's tensor; None if more than a pruning mask lies between them."""
    steps = getattr(layer, "parametrizations", {})
    if name in steps:
        return steps[name].original if all(map(_is_sparsity, steps[name])) else None
    return layer._parameters.get(f"{name}_orig" if f"{name}_mask" in layer._buffers else name)


def _is_sparsity(step: nn.Module) -> bool:
    return type(step).__module__.startswith("torch.ao.pruning") and type(step).__name__ == "FakeSparsity"


def _has_signs(step: nn.Module) -> bool:
    return isinstance(step, _Orthogonal) and step.orthogonal_map == _OrthMaps.householder
