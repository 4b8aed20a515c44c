"""The observers of quantization-aware training, whose shapes and ranges torch leaves open until the first pass."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake

LOCAL_RANGES = Mistake(
    "local-ranges",
    "the job's initial model has no ranges for quantization, so they are not averaged: each member gets another "
    "quantized model, whose file shows the extremes of its own data",
    "call the model once, on typical data that all may see, before p2pfl.join and p2pfl.save_model",
)


@contextmanager
def watching_ranges(model: nn.Module) -> Iterator[None]:
    """Stop if a round sets a range that was infinite. A buffer that begins so stays with each member."""
    unset = list(filter(_lacks_range, model.modules()))
    yield
    if not all(map(_lacks_range, unset)):
        stop(LOCAL_RANGES)


def _lacks_range(module: nn.Module) -> bool:
    least = getattr(module, "min_val", None) if hasattr(module, "calculate_qparams") else None
    return isinstance(least, torch.Tensor) and bool(least.isinf().any())


@torch.no_grad()
def size_observers(model: nn.Module) -> None:
    """Show each new observer with a range for each channel its layer's weight. That needs none of a member's data."""
    layer: Any
    for layer in model.modules():
        children = dict(layer.named_children())
        quantizer: Any = children.get("weight_fake_quant")
        observer: Any = getattr(quantizer, "activation_post_process", None)
        if not hasattr(observer, "min_val") or observer.min_val.numel():
            continue
        weight = layer.weight
        if (norm := children.get("bn")) is not None:  # A fused layer quantizes the product with its batch norm.
            weight = weight * (norm.weight / (norm.running_var + norm.eps).sqrt()).view(-1, *[1] * (weight.ndim - 1))
        observer(weight)
        for buffer, values in zip((quantizer.scale, quantizer.zero_point), observer.calculate_qparams(), strict=True):
            buffer.data = values.to(buffer)
