"""Checks that the lab's engine "dense" trains a user's task as real peers do, by trying it on a few examples.

For speed, that engine stacks the models of many peers into one tensor, and a *kernel* computes all their gradients at
once. It treats a model as a pure function of its parameters. So it cannot run a task that changes anything else in a
step, such as a counter, or that acts on gradients by hooks. The slower engine "simnet" runs real trainers, and can.
"""

import inspect
import math
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.lab.dense.evaluation import Evaluator
from p2pfl.lab.dense.kernels import kernel_for
from p2pfl.lab.dense.kernels.vmap import NeedsSimnet, verify_pure
from p2pfl.learning.constants import tensors_of
from p2pfl.learning.loading.task_errors import reason_of
from p2pfl.learning.loading.task_loader import copy_of, is_built_in
from p2pfl.learning.seeding import seeded
from p2pfl.learning.space import Space
from p2pfl.learning.task import Data, Examples, LoopTask, Task, make_model
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import flatten, layout

_EXAMPLES = 8
_TOLERANCE = 0.01
"""The largest relative difference of two gradients that count as equal. Rounding in 32 bits stays far below it, and a
part of the model that the kernel leaves out gives far more."""


def verify_suits(task: Task, data: Data, *, own_optimizer: bool) -> None:
    """Check that stacked peers train a task as real ones do.

    Args:
        task: the task, with the optimizer that it will have.
        data: the examples of all peers.
        own_optimizer: whether that optimizer makes the steps, and not plain SGD.

    Raises:
        InvalidConfig: stacked peers would train the task differently. The message names the engine to take.
    """
    if is_built_in(task):
        return
    with seeded(0):
        obstacle = next(_obstacles(copy_of(task), data, own_optimizer), None)
    if obstacle is not None:
        raise InvalidConfig(
            f'{type(task).__name__}: {obstacle}, which the engine "dense" does not support; use the engine "simnet"'
        )


def _obstacles(task: Task, data: Data, own_optimizer: bool) -> Iterator[str]:
    """Yield what the task does that the engine cannot.

    The caller stops at the first obstacle. So each check may assume that those before it have passed.
    """
    if isinstance(task, LoopTask):
        yield "it trains in a loop of its own"
    if not (data.train.is_plain and data.test.is_plain):
        yield "its examples are a dataset, dicts or tuples"
    evenly_spread = torch.linspace(0, len(data.train) - 1, min(_EXAMPLES, len(data.train))).long()
    few = data.train.subset(evenly_spread)
    trainer = Trainer(task, Data(few, few), local_steps=1, batch_size=len(few), clip_norm=0.0, seed=0)
    model = trainer.model
    verify_pure(task, model)  # refuses running statistics, as in batch norm

    # Train for two rounds as a real peer does, and see what that changes beside the parameters.
    before = _state(task, model)
    try:
        first_round = trainer.train(trainer.start(), 0)
        trainer.train(first_round.vector, 1)
    except P2pflError:
        return  # The task fails for real peers, too. That is no matter of the engine, and the run will report it.
    after = _state(task, model)
    # Names that only `after` has are no change: they are values that the model computes once and caches.
    changed = [name for name, old in before.items() if not _are_same(old, after.get(name))]
    changed += task.changing_buffers
    if changed:
        yield f"training changes {changed[0]}"

    yield from _parameter_obstacles(model, own_optimizer)
    if not isinstance(model(few.inputs.clone()), Tensor):
        yield "its model has several outputs"
    yield from _kernel_obstacles(task, few)


def _parameter_obstacles(model: nn.Module, own_optimizer: bool) -> Iterator[str]:
    """Yield what is unusual about the gradients of a model that has just been trained."""
    for name, parameter in model.named_parameters():
        if parameter._backward_hooks or getattr(parameter, "_post_accumulate_grad_hooks", None):
            yield f"{name} has a hook on its gradient"
        if parameter.grad is not None and parameter.grad.is_sparse:
            yield f"{name} has a sparse gradient"
        if own_optimizer and parameter.requires_grad and parameter.grad is None:
            yield f"its optimizer skips {name}, for lack of a gradient"


def _kernel_obstacles(task: Task, few: Examples) -> Iterator[str]:
    """Yield an obstacle if the kernel fails on the task, or computes another gradient than a real peer."""
    try:
        if not _gradients_agree(task, few):
            yield "its gradient depends on more than its layers and its loss"
    except NeedsSimnet:  # This error already names the obstacle and the other engine.
        raise
    except Exception as error:  # noqa: BLE001 - a real trainer has shown that the task itself works
        cause = reason_of(error.__cause__ or error).split(". ")[0]
        yield f"torch cannot compute it for many peers at once ({cause})"


def _state(task: Task, model: nn.Module) -> dict[str, object]:
    """Return copies of all that a step may change beside the parameters, by name: buffers, and attributes' numbers."""
    state: dict[str, object] = {name: buffer.clone() for name, buffer in model.named_buffers()}
    prefix = f"{type(task).__name__}."
    state |= _numbers(prefix, _attributes(task))
    # A counter may begin as an attribute of the class, or be in the task's state.
    state |= _numbers(prefix, {name: inspect.getattr_static(task, name) for name in dir(type(task))})
    state |= {f"{prefix}state_dict()[{key!r}]": repr(value) for key, value in task.state_dict().items()}
    for name, module in model.named_modules():
        state |= _numbers(f"{name}." if name else "", _attributes(module))
    return state


def _attributes(owner: object) -> dict[str, object]:
    """Return an object's attributes, without the flag that `train` and `eval` set."""
    return {name: value for name, value in vars(owner).items() if name != "training"}


def _numbers(prefix: str, values: dict[str, object]) -> dict[str, object]:
    return {prefix + name: value for name, value in values.items() if isinstance(value, int | float)}


def _are_same(old: object, new: object) -> bool:
    """Return whether a value of `_state` is unchanged. NaN counts as equal to NaN."""
    if isinstance(old, Tensor) and isinstance(new, Tensor):
        return old.shape == new.shape and bool(((old == new) | (old.isnan() & new.isnan())).all())
    if isinstance(old, float) and isinstance(new, float) and math.isnan(old):
        return math.isnan(new)
    return old == new


def _gradients_agree(task: Task, few: Examples) -> bool:
    """Return whether the kernel computes the same gradient on these examples as plain autograd does."""
    model = make_model(task).train()
    kernel = kernel_for(task, few)
    # A `Space` converts between the engine's stacked tensor and one row of parameters for each peer. Here it has two
    # peers, with the same model and the same minibatch.
    peers = 2
    dtype = few.inputs.dtype if few.inputs.is_floating_point() else torch.float32
    space = Space(peers, kernel.blocks, dtype)
    parameters = torch.from_numpy(flatten(model)).to(space.dtype)
    minibatches = torch.arange(len(few)).expand(peers, -1)
    gradients, _ = kernel.gradient(space, space.from_rows(parameters), minibatches)
    of_kernel = space.rows(gradients)[0]  # the first peer's
    Evaluator(task, kernel.blocks, few).outputs(parameters[None])  # raises if stacked models cannot be evaluated
    if kernel.draws:  # With random draws, as in dropout, two gradients always differ. It is enough that the kernel ran.
        return True
    of_autograd = _autograd_gradient(task, model, few)
    is_different = (of_kernel - of_autograd).norm() > _TOLERANCE * of_autograd.norm() + 1e-6
    return not bool(is_different)


def _autograd_gradient(task: Task, model: nn.Module, few: Examples) -> Tensor:
    """Return the gradient of the task's loss as one flat vector, in the order of `flatten`."""
    task.loss(model(few.inputs.clone()), few.targets).backward()  # type: ignore[no-untyped-call]
    tensors = [tensors_of(model)[name] for name in layout(model).names]
    gradients = [torch.zeros_like(tensor) if tensor.grad is None else tensor.grad for tensor in tensors]
    return torch.cat([gradient.reshape(-1) for gradient in gradients])
