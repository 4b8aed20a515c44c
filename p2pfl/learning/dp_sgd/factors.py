"""Keeps the gradients of linear layers and convolutions as two factors, if these are much smaller than the weight.

An example's gradient of such a weight is the sum over its positions of (gradient of the outputs) x (inputs). Writing
that out for each example is most of the work of DP-SGD. `ClippedSum` clips and sums the factors instead, and its bound
holds for any factors, so the guarantee does not rest on this module.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd import forward_ad
from torch.autograd.graph import GradientEdge, get_gradient_edge
from torch.nn import functional
from torch.overrides import TorchFunctionMode

_MIN_SAVING = 2
"""A weight has at least so many times the values of its factors. Fitted to benchmarks/private_step.py."""
_MIN_WEIGHT = 1 << 8
"""Smaller gradients are written out, which takes fewer operations. Fitted in the same way."""
_MAX_FACTOR = 1 << 16
"""The most values in an example's factor. `integer_factors` then rounds them to at least 11 bits."""
_DIFFERENTIATING = (torch.autograd.grad, torch.autograd.backward, Tensor.backward)
_Unfold = Callable[[Tensor], Tensor]


class Factors(NamedTuple):
    """The gradients of a weight for n examples: `slopes.mT @ unfold(inputs)`.

    Attributes:
        slopes: the gradients of the layer's outputs, [n, positions, outputs].
        inputs: the layer's inputs, [n, ...].
        unfold: copies any number of inputs to [that number, positions, values of the weight for one output], and pads
            with zeros.
    """

    slopes: Tensor
    inputs: Tensor
    unfold: _Unfold


class _Use(NamedTuple):
    inputs: Tensor
    outputs: GradientEdge
    channel: int
    """The dimension of the outputs that the weight's rows give."""


class Factoring(TorchFunctionMode):
    """Watches one example's forward pass. It replaces a weight's first use by its twin, which is not differentiated.

    Args:
        stand_ins: the tensors with which the model computes.
        twins: other leaves with the same values, by the indices of those that `may_be_factored`.

    Attributes:
        unfolds: see `Factors`, by the index of the weight.
    """

    def __init__(self, stand_ins: Sequence[Tensor], twins: Mapping[int, Tensor]) -> None:
        super().__init__()
        self.unfolds: dict[int, _Unfold] = {}
        self._stand_ins = stand_ins
        self._twins = twins
        self._indices = {id(stand_ins[index]): index for index in twins}
        self._uses: dict[int, _Use] = {}
        self._level = torch._C._functorch.maybe_current_level()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in _DIFFERENTIATING and self._uses:  # The result would depend on a twin in a second way.
            raise RuntimeError("a model that differentiates itself is computed one example at a time")
        is_layer = (func is functional.linear or func is functional.conv2d) and len(args) > 1 and not kwargs
        if is_layer and id(args[1]) in self._indices and args[1].requires_grad and self._is_plain_pass(args[1]):
            return self._layer(func, *args)
        return func(*args, **(kwargs or {}))

    def differentiate(self, loss: Tensor) -> tuple[dict[int, Tensor], dict[int, tuple[Tensor, Tensor]]]:
        """Return whole gradients, and the slopes and inputs of the other weights, by their indices."""
        if any(self._stand_ins[index]._backward_hooks for index in self._uses):
            raise RuntimeError("a model that hooks into its weights is computed one example at a time")
        wanted: list[Any] = [*self._stand_ins, *(use.outputs for use in self._uses.values())]
        found = torch.autograd.grad(loss, wanted, allow_unused=True) if loss.requires_grad else [None] * len(wanted)
        whole = {index: each for index, each in enumerate(found[: len(self._stand_ins)]) if each is not None}
        factors = {}
        for (index, use), of_outputs in zip(self._uses.items(), found[len(self._stand_ins) :], strict=True):
            if of_outputs is None:
                continue
            weight = self._stand_ins[index]
            slopes = of_outputs.movedim(use.channel, -1).reshape(-1, len(weight))
            if index in whole:  # It has other uses, as a tied weight does.
                first = slopes.T @ self.unfolds[index](use.inputs[None])[0]
                whole[index] = whole[index] + first.reshape(weight.shape)
            else:
                factors[index] = slopes, use.inputs
        for index, stand_in in enumerate(self._stand_ins):
            if index not in whole and index not in factors:
                whole[index] = torch.zeros_like(stand_in)
        return whole, factors

    def _is_plain_pass(self, weight: Tensor) -> bool:
        is_transformed = torch._C._functorch.maybe_current_level() != self._level or forward_ad._current_level >= 0
        return torch.is_grad_enabled() and not is_transformed and not _is_under_autocast(weight.device.type)

    def _layer(self, func: Any, inputs: Tensor, weight: Tensor, *others: Any) -> Any:
        unfold: _Unfold
        if func is functional.linear and weight.ndim == 2:
            unfold, channel = partial(_rows, weight.shape[1]), -1
            positions = inputs.numel() // weight.shape[1]
        elif (
            len(others) == 5
            and all(isinstance(each, tuple) and len(each) == 2 for each in others[1:4])
            and others[4] == 1
        ):
            windows = weight.shape[2:], *others[1:4]  # as `nn.Conv2d` gives them
            unfold, channel = partial(_windows, *windows), -3
            positions = inputs.shape[:-3].numel()
            for size, kernel, stride, padding, dilation in zip(inputs.shape[-2:], *windows, strict=True):
                positions *= (size + 2 * padding - dilation * (kernel - 1) - 1) // stride + 1
        else:
            return func(inputs, weight, *others)
        sizes = positions * len(weight), positions * weight.shape[1:].numel()
        if not positions or max(sizes) > _MAX_FACTOR or _MIN_SAVING * sum(sizes) > weight.numel():
            return func(inputs, weight, *others)
        index = self._indices[id(weight)]
        outputs = func(inputs, self._twins[index], *others)
        del self._indices[id(weight)]
        self._uses[index] = _Use(inputs.detach().clone(), get_gradient_edge(outputs), channel)
        self.unfolds[index] = unfold
        return outputs.clone()  # The slopes would miss a hook on `outputs` itself, and a write to it if it is a view.


def may_be_factored(weight: Tensor) -> bool:
    """Return whether a parameter is large enough. Its device must also have `arithmetic.has_exact_products`."""
    is_plain = type(weight) is Tensor and weight.dtype == torch.float32
    return is_plain and weight.ndim > 1 and weight.numel() >= _MIN_WEIGHT


def _is_under_autocast(device_type: str) -> bool:
    return torch.amp.is_autocast_available(device_type) and torch.is_autocast_enabled(device_type)


def _rows(features: int, inputs: Tensor) -> Tensor:
    return inputs.reshape(len(inputs), -1, features)


def _windows(
    kernel: Sequence[int], stride: Sequence[int], padding: Sequence[int], dilation: Sequence[int], inputs: Tensor
) -> Tensor:
    """Return what `functional.unfold` does, in less time."""
    images = inputs.reshape(-1, *inputs.shape[-3:])
    if any(padding):
        images = functional.pad(images, (padding[1], padding[1], padding[0], padding[0]))
    for axis in (0, 1):
        span = dilation[axis] * (kernel[axis] - 1) + 1
        images = images.unfold(2 + axis, span, stride[axis])[..., :: dilation[axis]]
    return images.permute(0, 2, 3, 1, 4, 5).reshape(len(inputs), -1, inputs.shape[-3] * kernel[0] * kernel[1])
