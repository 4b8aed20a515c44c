"""Inputs, targets and outputs that are tensors, or dicts, tuples and lists of them, to any depth.

Importing this module does not load torch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.core.annotations import signature_of

if TYPE_CHECKING:
    from torch import Tensor, nn

Nested = Any
"""A tensor, or a dict, tuple, list or dataclass of such values."""

LABELS = "labels"
"""The key of the targets in a minibatch that is a dict, as in `transformers`."""


def each(function: Callable[..., Any], first: Nested, *others: Nested) -> Nested:
    """Return `first` with `function` applied to each value in it, and to the same values of `others`."""
    if isinstance(first, Mapping):
        mapped = {key: each(function, value, *(other[key] for other in others)) for key, value in first.items()}
        # The outputs of `transformers` are both mappings and dataclasses, and keep their class.
        return type(first)(**mapped) if is_dataclass(first) else mapped
    if isinstance(first, tuple | list):
        items = [each(function, *values) for values in zip(first, *others, strict=True)]
        is_named_tuple = hasattr(first, "_fields")
        return type(first)(*items) if is_named_tuple else type(first)(items)
    if is_dataclass(first) and not isinstance(first, type):
        return replace(first, **each(function, _fields_of(first), *map(_fields_of, others)))
    return function(first, *others)


def _fields_of(instance: Any) -> dict[str, Any]:
    return {field.name: getattr(instance, field.name) for field in fields(instance)}


def on_tensors(function: Callable[[Tensor], Any], value: Nested) -> Nested:
    """Return `value` with `function` applied to each tensor. All else stays."""
    from torch import Tensor  # noqa: PLC0415 - importing this module must not load torch

    if isinstance(value, Tensor):
        return function(value)
    return each(lambda leaf: function(leaf) if isinstance(leaf, Tensor) else leaf, value)


def tensors(value: Nested) -> Iterator[Tensor]:
    """Yield the tensors in a value, in its order."""
    collected: list[Tensor] = []
    on_tensors(collected.append, value)
    yield from collected


def as_tensors(value: Any, *, are_targets: bool = False) -> Nested:
    """Return arrays, data frames and lists of numbers as tensors. Tensors stay as they are.

    Floating point becomes float32, as models have it, and integer targets become int64, as losses need it.

    Raises:
        ValueError: the value contains something else, such as text.
    """
    import torch  # noqa: PLC0415 - importing this module must not load torch

    if isinstance(value, torch.Tensor):
        return value
    if isinstance(value, Mapping):
        return {key: as_tensors(item, are_targets=are_targets) for key, item in value.items()}
    if isinstance(value, tuple):
        return tuple(as_tensors(item, are_targets=are_targets) for item in value)
    try:
        array = np.asarray(value)
    except ValueError:  # rows of different lengths
        array = np.empty(0, object)
    if array.dtype.kind not in "biuf":  # truth values, signed and unsigned integers, floating point
        raise ValueError(
            f"a {type(value).__name__} that is no table of numbers cannot become a tensor; give tensors or arrays, or "
            "a Dataset and Task.collate for text and for examples of different lengths"
        )
    wanted = array.dtype
    if array.dtype.kind == "f":
        wanted = np.dtype(np.float32)
    elif array.dtype.kind in "iu" and (are_targets or array.dtype != np.uint8):  # Pixels stay bytes.
        wanted = np.dtype(np.int64)
    return torch.from_numpy(np.require(array, wanted, ["C_CONTIGUOUS", "WRITEABLE"]))


def call(model: nn.Module, inputs: Nested, through: Callable[..., Nested] | None = None) -> Nested:
    """Call a model: with a dict as named arguments, and with a tuple or list as positional ones.

    If `forward` has a single parameter, and unpacking would not fit it, it gets the dict or tuple as that one argument.
    When a dict is unpacked, its key `labels` is left out unless `forward` accepts it.

    Args:
        model: the model.
        inputs: a minibatch.
        through: is called in place of the model, with the same arguments.
    """
    function = through or model
    if not isinstance(inputs, Mapping | tuple | list):
        return function(inputs)
    uncompiled = getattr(model, "_orig_mod", model)  # The wrapper of `torch.compile` hides the signature.
    parameters = signature_of(uncompiled.forward).parameters
    takes_anything = any(one.kind in (one.VAR_KEYWORD, one.VAR_POSITIONAL) for one in parameters.values())
    takes_one = len(parameters) == 1 and not takes_anything
    if not isinstance(inputs, Mapping):
        takes_whole_tuple = takes_one and len(inputs) > 1
        return function(inputs) if takes_whole_tuple else function(*inputs)
    arguments = dict(inputs.items())
    if not takes_anything and LABELS not in parameters:
        arguments.pop(LABELS, None)
    takes_whole_dict = takes_one and arguments.keys() != parameters.keys()
    return function(inputs) if takes_whole_dict else function(**arguments)


def scores_in(outputs: Nested) -> Tensor:
    """Return the tensor that stands for a model's outputs: its `logits`, or else the first with a row for each input.

    Raises:
        ValueError: there is none.
    """
    logits = outputs.get("logits") if isinstance(outputs, Mapping) else getattr(outputs, "logits", None)
    scores = next((tensor for tensor in tensors(outputs if logits is None else logits) if tensor.ndim), None)
    if scores is None:
        raise ValueError("the model's outputs have no tensor with a row for each input")
    return scores
