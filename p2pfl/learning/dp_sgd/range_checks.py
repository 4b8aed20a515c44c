"""Lets a label or an index that is out of range fail on every device as it does on the CPU.

On CUDA it would trip an assertion in the kernel, after which the process cannot use the device. One example would then
end a training, which other members see.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode


class RangeChecks(TorchFunctionMode):
    """Raises `IndexError` before the usual losses and lookups get a value that is out of range, also under `vmap`."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in _CHECKS:
            _CHECKS[func](*args, **kwargs)
        return func(*args, **kwargs)


def _require(is_in_range: Tensor) -> None:
    # `vmap` allows no branch on a value, so a lookup on the CPU does the raising.
    index = (~is_in_range).any().long().reshape(1).cpu()
    try:
        torch.zeros(1, device="cpu")[index]
    except IndexError:
        raise IndexError("a label, an index or a probability is out of range") from None


def _classes(scores: Tensor, target: Tensor, *_: object, ignore_index: int = -100, **__: object) -> None:
    if not target.is_floating_point():
        labels, classes = target.long(), scores.shape[min(1, scores.ndim - 1)]
        _require((labels == ignore_index) | ((labels >= 0) & (labels < classes)))


def _probabilities(predicted: Tensor, target: Tensor, *_: object, **__: object) -> None:
    _require((predicted >= 0) & (predicted <= 1) & (target >= 0) & (target <= 1))


def _tokens(tokens: Tensor, weight: Tensor, *_: object, **__: object) -> None:
    _require((tokens >= 0) & (tokens < len(weight)))


def _lookup(table: Tensor, index: object) -> None:
    if isinstance(index, Tensor) and index.dtype in (torch.int32, torch.int64):
        _require((index >= -len(table)) & (index < len(table)))


_CHECKS: dict[object, Callable[..., None]] = {
    functional.cross_entropy: _classes,
    functional.nll_loss: _classes,
    functional.binary_cross_entropy: _probabilities,
    functional.embedding: _tokens,
    Tensor.__getitem__: _lookup,
}
