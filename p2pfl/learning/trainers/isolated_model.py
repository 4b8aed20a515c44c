"""Differentiates a model and its loss for one example at a time, so that no example reaches another or the model.

The model always sees a batch of one. No layer needs a rule of its own, and a tied weight gets the sum of its uses. It
computes with stand-ins for its trained parameters and buffers, and the attributes of its layers are put back after each
call. What code keeps elsewhere, such as in a list or a global variable, is beyond this.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from p2pfl.core.errors import RoundFailed
from p2pfl.learning.nested import Nested, call
from p2pfl.learning.trainers.range_checks import RangeChecks

Loss = Callable[[Nested, Nested], Tensor]
Example = tuple[Nested, Nested]
"""Inputs and targets, as a batch of one: each tensor is [1, ...]."""
Gradients = tuple[Sequence[Tensor], Tensor]
"""For n examples: the gradients of each trained parameter, [n, *its shape], and the losses, [n]."""


class IsolatedModel:
    """A model as it is now; make a new one after it may have changed. Errors of model and loss are passed on."""

    def __init__(self, model: nn.Module, parameters: Sequence[Tensor], loss: Loss) -> None:
        self._model = model
        self._loss = loss
        self._parameters = parameters
        tables: list[Any] = [
            table for layer in model.modules() for table in (vars(layer), layer._parameters, layer._buffers)
        ]
        self._attributes = [(table, dict(table)) for table in tables if isinstance(table, dict)]
        self._slots = [
            (table, name, value) for table in tables for name, value in table.items() if isinstance(value, Tensor)
        ]
        self._buffers = {value for _, _, value in self._slots if not isinstance(value, nn.Parameter)}

    def gradient(self, example: Example) -> Gradients:
        """Differentiate one example by plain autograd, which works for any model."""
        with torch.enable_grad(), self.on_copies() as trained:
            loss = self.loss_of(example)
            gradients = torch.autograd.grad(loss, trained, materialize_grads=True)
        return [gradient.detach().to_dense()[None] for gradient in gradients], loss.detach()[None]

    def gradients(self, examples: Example) -> Gradients:
        """Differentiate stacked examples, [n, 1, ...], by `vmap`. That fails if the model branches on their values."""
        trained = [parameter.detach() for parameter in self._parameters]

        def of_one(*example: Nested) -> Gradients:
            def loss_at(*stand_ins: Tensor) -> Tensor:
                # The buffers need no copies: `torch.func` refuses to write into them.
                with self._replaced(dict(zip(self._parameters, stand_ins, strict=True))):
                    return self.loss_of((example[0], example[1]))

            loss, backward, *_ = torch.func.vjp(loss_at, *trained)
            return backward(torch.ones_like(loss), retain_graph=False), loss

        # The fused kernels of attention have no rule for `vmap`.
        with torch.no_grad(), sdpa_kernel(SDPBackend.MATH):
            of_all: Gradients = torch.func.vmap(of_one, randomness="different")(*examples)
        return of_all

    def verify(self, example: Example, *, differentiates: bool = True) -> list[str]:
        """Check on an example that isolation does not silently change what the model learns.

        Returns:
            The names of the buffers that the model replaces. Undoing that is harmless only for a cache.

        Raises:
            RoundFailed: the model writes into its own state, or the loss bypasses the stand-ins.
        """
        with torch.enable_grad(), self.on_copies() as trained:
            before = {name: (tensor, tensor._version) for name, tensor in self._state().items()}
            loss = self.loss_of(example)
            after = self._state()
            for name, (tensor, version) in before.items():
                if tensor._version != version:
                    raise RoundFailed(
                        f"the model changes its {name} in-place while it computes, and no noise would hide that; under "
                        "DP-SGD only the optimizer may change the model: remove that update"
                    )
            if not _leaves(loss).isdisjoint(self._parameters):
                raise RoundFailed(
                    "the model or the loss keeps a parameter in a list or variable of its own, where DP-SGD gets no "
                    "gradient of it; read it from its layer in each call, or use the optimizer's weight_decay"
                )
            if differentiates or not loss.requires_grad:  # Without a graph, this only raises.
                torch.autograd.grad(loss, trained, allow_unused=True)
        return [name for name, (tensor, _) in before.items() if after.get(name) is not tensor]

    def loss_of(self, batch: tuple[Nested, Nested]) -> Tensor:
        """Return the loss as a scalar. Call it only within `on_copies`."""
        inputs, targets = batch
        with nullcontext() if self._parameters[0].is_cpu else RangeChecks():
            loss = self._loss(call(self._model, inputs), targets)
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            raise ValueError("the loss must be a tensor with one number, such as a mean")
        return loss.reshape(()) if loss.ndim else loss

    @contextmanager
    def on_copies(self) -> Iterator[list[Tensor]]:
        """Let the model compute with copies, and yield those of the trained parameters."""
        # Copies that are no leaves stay out of the cache of `torch.autocast`, which would keep them all.
        trained = {parameter: parameter.detach().requires_grad_().clone() for parameter in self._parameters}
        with self._replaced({buffer: buffer.detach().clone() for buffer in self._buffers} | trained):
            yield list(trained.values())

    @contextmanager
    def _replaced(self, stand_ins: dict[Tensor, Tensor]) -> Iterator[None]:
        """Like `torch.func.functional_call`, but it also covers the loss, and restores all attributes."""
        try:
            for table, name, tensor in self._slots:
                table[name] = stand_ins.get(tensor, tensor)
            yield
        finally:
            for table, name, tensor in self._slots:  # also in the tables of TorchScript, which are no dicts
                table[name] = tensor
            for table, original in self._attributes:
                table.update(original)
                if len(table) > len(original):
                    for name in table.keys() - original.keys():
                        del table[name]

    def _state(self) -> dict[str, Tensor]:
        state = self._model.state_dict(keep_vars=True)
        tensors = [*self._model.named_parameters(), *self._model.named_buffers()]
        return {name: tensor for name, tensor in tensors if name in state}  # Other buffers are caches.


@contextmanager
def without_traces(model: nn.Module) -> Iterator[None]:
    """Put a model's buffers and attributes back afterwards, and keep a value out of range from breaking its device."""
    is_on_cpu = all(parameter.is_cpu for parameter in model.parameters())
    with (
        IsolatedModel(model, [], lambda outputs, _: outputs).on_copies(),
        nullcontext() if is_on_cpu else RangeChecks(),
    ):
        yield


@contextmanager
def in_mode(model: nn.Module, *, training: bool) -> Iterator[None]:
    """Set a model's mode, and afterwards give each layer its own back."""
    modes = {layer: layer.training for layer in model.modules()}
    try:
        model.train(training)
        yield
    finally:
        for layer, mode in modes.items():
            layer.training = mode


def _leaves(loss: Tensor) -> set[Tensor]:
    """Return the tensors to which a backward pass would give gradients."""
    seen: set[Any] = set()
    waiting = [loss.grad_fn]
    while waiting:
        node = waiting.pop()
        if node is not None and node not in seen:
            seen.add(node)
            waiting.extend(following for following, _ in node.next_functions)
    return {node.variable for node in seen if hasattr(node, "variable")}
