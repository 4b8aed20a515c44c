"""Reads and stores tensor subclasses that only wrap other tensors, such as torchao's quantized ones.

They have no memory of their own, and support few operations. `__tensor_flatten__` names the tensors inside.
"""

import sys
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.learning.tensors.state_types import name_of, subclass_named

_CLASS = "p2pfl subclass"
"""The key that marks a dict from `taken_apart`."""


def is_wrapper(value: object) -> bool:
    """Return whether a value is such a subclass. FSDP's `DTensor` does not count, since it is gathered instead."""
    sharded = getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ())
    return isinstance(value, Tensor) and hasattr(value, "__tensor_flatten__") and not isinstance(value, sharded)


def plain_state(model: nn.Module) -> dict[str, Tensor]:
    """Return the tensors of a `state_dict`, with the parts of each frozen wrapper in its place, as `weight.scale`."""
    return dict(part for key, value in model.state_dict(keep_vars=True).items() for part in _parts(key, value))


def _parts(key: str, value: Any) -> Iterator[tuple[str, Tensor]]:
    if is_wrapper(value) and not value.requires_grad:
        for name in value.__tensor_flatten__()[0]:
            yield from _parts(f"{key}.{name}", getattr(value, name))
    elif isinstance(value, Tensor):
        yield key, value


def taken_apart(tensor: Any) -> dict[str, Any]:
    """Return what `put_together` needs to make a wrapper again."""
    names, context = tensor.__tensor_flatten__()
    parts = {name: getattr(tensor, name) for name in names}
    return {_CLASS: name_of(type(tensor)), "arguments": (parts, context, tuple(tensor.shape), tensor.stride())}


def put_together(stored: dict[Any, Any]) -> Any:
    """Undo `taken_apart`, and return any other dict as it is. A stored name never causes an import.

    Raises:
        InvalidConfig: the program has not defined the subclass.
    """
    if _CLASS not in stored:
        return stored
    parts, context, shape, stride = stored["arguments"]
    return subclass_named(Tensor, stored[_CLASS]).__tensor_unflatten__(parts, context, torch.Size(shape), stride)
