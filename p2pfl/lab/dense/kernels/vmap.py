"""The `Kernel` that trains many simulated peers at once with most torch modules, by `torch.func`; see `base.py`.

`vmap` turns the function for one peer's model into one for stacked models. Faster kernels exist for certain models, and
are tested against this one. Some models cannot be stacked. They need the tier "loop".
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.dense.kernels.base import Stacking
from p2pfl.learning.space import Block
from p2pfl.learning.task import Examples, Task, blame, make_model
from p2pfl.learning.vector import layout

UNSUPPORTED_LAYER = "Batching rule not implemented"
"""How torch's error begins for a layer that `vmap` does not support, such as `nn.LSTM`."""


class VmapKernel(Stacking):
    """`vmap(grad(functional_call))` of the task's model and loss, in training mode.

    Each peer gets its own dropout masks from torch's global generator. They are drawn for many peers at once, so they
    depend on the number of peers.

    Args:
        task: gives the model and the loss.
        pool: the examples of all peers. A minibatch is a list of indices into these.
        chunk: the most peers that are computed at once.

    Raises:
        InvalidConfig: the model tracks running statistics, or has a layer that `vmap` does not support.
    """

    tier = "vmap"
    threaded = False

    def __init__(self, task: Task, pool: Examples, chunk: int | None = None) -> None:
        super().__init__(pool, chunk)
        model = make_model(task).to(pool.inputs.device).train()
        verify_pure(task, model)
        verify_vmap_works(task, pool)
        self.draws = _draws_random_numbers(task, pool)
        if pool.inputs.is_floating_point():
            model = model.to(pool.inputs.dtype)
        order = layout(model)
        self.blocks = tuple(
            Block(name, shape, stored=shape) for name, shape in zip(order.names, order.shapes, strict=True)
        )

        # Gradients are taken only of trained tensors, so the loss gets the frozen ones as a separate argument.
        # Both lists hold positions in `blocks`.
        trainable = {name for name, parameter in model.named_parameters() if parameter.requires_grad}
        self._trained = [i for i, name in enumerate(order.names) if name in trainable]
        self._frozen = [i for i, name in enumerate(order.names) if name not in trainable]
        names = [order.names[i] for i in (*self._trained, *self._frozen)]

        def loss(trained: tuple[Tensor, ...], frozen: tuple[Tensor, ...], inputs: Tensor, targets: Tensor) -> Tensor:
            tensors = dict(zip(names, (*trained, *frozen), strict=True))
            return task.loss(functional_call(model, tensors, (inputs,)), targets)

        self._task = task
        self._gradients_and_losses = vmap(grad_and_value(loss), randomness="different")

    def _gradients(self, params: Sequence[Tensor], batches: Tensor, out: Sequence[Tensor]) -> Tensor:
        trained = tuple(params[i] for i in self._trained)
        frozen = tuple(params[i] for i in self._frozen)
        with blame(self._task, "model"):  # reports an exception as a fault of the task's model
            inputs = self._gathered(self._pool.inputs, batches)
            targets = self._gathered(self._pool.targets, batches)
            gradients, losses = self._gradients_and_losses(trained, frozen, inputs, targets)
        for i, gradient in zip(self._trained, gradients, strict=True):
            out[i].copy_(gradient)
        for i in self._frozen:
            out[i].zero_()
        return losses  # type: ignore[no-any-return]


def verify_pure(task: Task, model: nn.Module) -> None:
    """Check that the forward pass does not change the model.

    Raises:
        InvalidConfig: a module tracks running statistics.
    """
    for name, module in model.named_modules():
        if isinstance(module, nn.modules.batchnorm._NormBase) and module.track_running_stats:
            raise InvalidConfig(
                f"{type(task).__name__}.model: {name} tracks running statistics, which the tier vmap does not support; "
                "use the tier loop"
            )


def _draws_random_numbers(task: Task, pool: Examples) -> bool:
    """Return whether a training step takes numbers from torch's global generator, by a trial on two examples."""
    with torch.random.fork_rng([]), torch.no_grad(), suppress(Exception):  # Training reports errors later.
        model = make_model(task).train()
        inputs = pool.inputs[:2].cpu().clone()
        model = model.to(inputs.dtype) if inputs.is_floating_point() else model
        state = torch.get_rng_state()
        task.loss(model(inputs), pool.targets[:2].cpu())
        return not torch.equal(state, torch.get_rng_state())
    return True  # The trial failed, so assume that it does.


def verify_vmap_works(task: Task, pool: Examples) -> None:
    """Check that `vmap` supports all layers, by a trial with a stack of one model. Other errors are left to training.

    Raises:
        InvalidConfig: `vmap` does not support a layer, such as a recurrent one.
    """
    model = make_model(task).to(pool.inputs.device)
    inputs = pool.inputs[:2]
    if inputs.is_floating_point():
        model = model.to(inputs.dtype)
    tensors = {name: value.detach()[None] for name, value in (*model.named_parameters(), *model.named_buffers())}
    try:
        with torch.no_grad(), torch.random.fork_rng([]):
            vmap(lambda of_peer: functional_call(model, of_peer, (inputs,)), randomness="different")(tensors)
    except RuntimeError as error:
        if UNSUPPORTED_LAYER in str(error):
            raise InvalidConfig(
                f"{type(task).__name__}.model: torch cannot compute one of its layers for many peers at once, as the "
                "tier vmap does; use the tier loop"
            ) from error


def stacked_outputs(model: nn.Module, blocks: Sequence[Block]) -> Callable[[Tensor, Tensor], Tensor]:
    """Return a function that computes the outputs, [m, t, ...], of the models [m, P] for the inputs [t, ...].

    Each of the m models is a flat vector of P values, and there are t examples. The function runs the model in
    evaluation mode, without gradients. If `vmap` does not support a layer, it loops over the models.
    """
    model = model.eval()

    def outputs(row: Tensor, inputs: Tensor) -> Tensor:
        parts = torch.split(row, [block.size for block in blocks])
        tensors = {block.name: part.view(block.shape) for block, part in zip(blocks, parts, strict=True)}
        return functional_call(model, tensors, (inputs,))  # type: ignore[no-any-return]

    mapped = vmap(outputs, in_dims=(0, None))

    def run(rows: Tensor, inputs: Tensor) -> Tensor:
        with torch.no_grad():
            try:
                return mapped(rows, inputs)
            except RuntimeError as error:
                if UNSUPPORTED_LAYER not in str(error):
                    raise
                return torch.stack([outputs(row, inputs) for row in rows])

    return run
