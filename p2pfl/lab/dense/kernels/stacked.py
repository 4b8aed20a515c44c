"""The middle tier: `nn.Sequential` models with stacked parameters, with one call of autograd for a chunk of peers.

A linear layer is a batched matrix product. For convolutions, the images of all peers are the channels of one batch, so
all peers need only one grouped convolution. The memory format is channels last, with which pooling is 4 times as fast.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.dense.kernels.base import Kernel, has_hooks
from p2pfl.learning.space import Block
from p2pfl.learning.task import Examples, Task, blame, make_model
from p2pfl.learning.vector import layout

ELEMENTWISE = (nn.ReLU, nn.Tanh, nn.Sigmoid, nn.GELU, nn.SiLU, nn.ELU, nn.LeakyReLU, nn.Softplus, nn.Identity)
"""Modules that process each value separately, so they work on any layout."""

POOLING = (nn.MaxPool2d, nn.AvgPool2d)
"""Modules that process each channel separately."""

Forward = Callable[[Tensor, Sequence[Tensor], int], Tensor]
"""Computes a layer's outputs from its inputs, its parameters, [m, *shape] each, and m, the number of peers. Inputs and
outputs are rows, [m, B, features], or planes, [B, m * channels, height, width]."""


@dataclass(frozen=True)
class Layer:
    """A layer's forward pass, and the number of its parameter tensors."""

    forward: Forward
    tensors: int


def layers(model: nn.Module, inputs: Tensor) -> list[Layer] | None:
    """Return a model's layers for inputs of this shape, [n, ...]; None if this tier does not support the model."""
    if inputs.ndim not in (2, 4) or not inputs.is_floating_point() or has_hooks(model):
        return None
    is_planes = inputs.ndim == 4  # whether the next layer gets planes or rows; see `Forward`
    stacked_layers = []
    for module in _leaves(model):
        layer = _on_planes(module) if is_planes else _on_rows(module)
        if layer is None:
            return None
        if isinstance(module, nn.Flatten):
            is_planes = False
        elif isinstance(module, nn.Unflatten):
            is_planes = True
        stacked_layers.append(layer)
    tensors = layout(model).names if list(model.parameters()) else ()
    trainable = [name for name, parameter in model.named_parameters() if parameter.requires_grad]
    are_all_trained = list(tensors) == trainable
    are_all_distinct = sum(layer.tensors for layer in stacked_layers) == len(trainable)
    ends_in_rows = not is_planes
    return stacked_layers if ends_in_rows and are_all_trained and are_all_distinct else None


class StackedKernel(Kernel):
    """SGD of sequential models of linear, convolution, pooling, norm and elementwise layers, with the task's own loss.

    Raises:
        InvalidConfig: the model has other modules, or tensors that are shared or not trained.
    """

    tier = "stacked"

    def __init__(self, task: Task, pool: Examples, chunk: int | None = None) -> None:
        super().__init__(pool, chunk)
        model = make_model(task)
        stacked_layers = layers(model, pool.inputs)
        if stacked_layers is None:
            raise InvalidConfig(
                f"{type(task).__name__}: the tier stacked supports only nn.Sequential of Linear, Conv2d, pooling, "
                "GroupNorm and elementwise layers, all trained; use the tier vmap"
            )
        order = layout(model)
        self.blocks = tuple(
            Block(name, shape, shape) for name, shape in zip(order.names, order.shapes, strict=True)
        )  # fmt: skip
        self._task = task
        self._layers = stacked_layers
        self._param_ranges = list(pairwise(accumulate((layer.tensors for layer in stacked_layers), initial=0)))
        self._losses = _cross_entropies if type(task).loss is Task.loss else torch.vmap(task.loss)

    def _gradients(self, params: Sequence[Tensor], batches: Tensor, out: Sequence[Tensor]) -> Tensor:
        gradients, losses = self._differentiate(params, batches)
        torch._foreach_copy_(list(out), gradients)
        return losses

    def _descend(self, params: Sequence[Tensor], batches: Tensor, lr: float, scratch: Sequence[Tensor]) -> Tensor:
        del scratch
        total = torch.zeros(len(batches), dtype=params[0].dtype, device=batches.device)
        for step in range(batches.shape[1]):
            gradients, losses = self._differentiate(params, batches[:, step])
            torch._foreach_add_(list(params), gradients, alpha=-lr)
            total += losses
        return total

    def _differentiate(self, params: Sequence[Tensor], batches: Tensor) -> tuple[tuple[Tensor, ...], Tensor]:
        with torch.enable_grad(), blame(self._task, "loss"):
            # detach() would share the version counter of the flat tensor, to which other threads write, too.
            leaves = [param.data.requires_grad_() for param in params]
            losses = self._losses(self._outputs(leaves, batches), self._pool.targets[batches])
            return torch.autograd.grad(losses.sum(), leaves), losses.detach()

    def _outputs(self, params: Sequence[Tensor], batches: Tensor) -> Tensor:
        if self._pool.inputs.ndim == 2:
            values: Tensor = self._pool.inputs[batches]
        else:
            images = self._pool.inputs[batches.t()]
            values = _channels_last(images.flatten(1, 2))
        for layer, (start, end) in zip(self._layers, self._param_ranges, strict=True):
            values = layer.forward(values, params[start:end], len(batches))
        return values


def _cross_entropies(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross entropy of each peer, [m], for logits [m, B, classes]."""
    each = functional.cross_entropy(outputs.flatten(0, 1), targets.flatten(), reduction="none")
    return each.view(targets.shape).mean(1)


def _leaves(model: nn.Module) -> list[nn.Module]:
    if type(model) is nn.Sequential:
        return [leaf for module in model for leaf in _leaves(module)]
    return [model]


def _on_rows(module: nn.Module) -> Layer | None:
    match module:
        case nn.Linear() if type(module) is nn.Linear:
            return Layer(_linear, 1 if module.bias is None else 2)
        case nn.Flatten(start_dim=1, end_dim=-1):
            return Layer(_same, 0)
        case nn.Unflatten(dim=1) if len(module.unflattened_size) == 3:
            sides = tuple(int(side) for side in module.unflattened_size)
            return Layer(lambda values, _, peers: _to_planes(values, sides, peers), 0)
    return Layer(lambda values, _, __: module(values), 0) if type(module) in ELEMENTWISE else None


def _on_planes(module: nn.Module) -> Layer | None:
    match module:
        case nn.Conv2d(padding_mode="zeros") if type(module) is nn.Conv2d:
            return Layer(_convolution(module), 1 if module.bias is None else 2)
        case nn.GroupNorm(affine=True):
            return Layer(_norm(module), 2)
        case nn.Flatten(start_dim=1, end_dim=-1):
            return Layer(_to_rows, 0)
    return Layer(lambda values, _, __: module(values), 0) if type(module) in (*ELEMENTWISE, *POOLING) else None


def _same(values: Tensor, params: Sequence[Tensor], peers: int) -> Tensor:
    del params, peers
    return values


def _linear(values: Tensor, params: Sequence[Tensor], peers: int) -> Tensor:
    del peers
    weight = params[0].transpose(1, 2)
    return torch.bmm(values, weight) if len(params) == 1 else torch.baddbmm(params[1].unsqueeze(1), values, weight)


def _convolution(module: nn.Conv2d) -> Forward:
    def forward(values: Tensor, params: Sequence[Tensor], peers: int) -> Tensor:
        bias = params[1].reshape(-1) if len(params) == 2 else None
        return functional.conv2d(
            values, _channels_last(params[0].flatten(0, 1)), bias, module.stride, module.padding, module.dilation,
            peers * module.groups,
        )  # fmt: skip

    return forward


def _norm(module: nn.GroupNorm) -> Forward:
    def forward(values: Tensor, params: Sequence[Tensor], peers: int) -> Tensor:
        weight, bias = (tensor.reshape(-1) for tensor in params)
        return functional.group_norm(values, peers * module.num_groups, weight, bias, module.eps)

    return forward


def _to_planes(values: Tensor, sides: tuple[int, ...], peers: int) -> Tensor:
    return _channels_last(values.transpose(0, 1).reshape(values.shape[1], peers * sides[0], *sides[1:]))


def _to_rows(values: Tensor, params: Sequence[Tensor], peers: int) -> Tensor:
    del params
    return values.reshape(len(values), peers, -1).transpose(0, 1)


def _channels_last(images: Tensor) -> Tensor:
    return images.contiguous(memory_format=torch.channels_last)
