"""Tensors that stay as they are in training, so that no peer sends them: frozen parameters and constant buffers.

`hold` binds their values to a task. Each model that `make_model` makes for this task then has these values in shared
memory, and its vector (`p2pfl.learning.vector`) leaves them out.
"""

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn

from p2pfl.core.terms import ModelTerms
from p2pfl.learning.task_contract import Task

_HELD = "_p2pfl_constants"
"""The attribute of tasks and models with what is held: of a task the tensors by name, of a model their names."""
_FIRST_INTEGERS = "_p2pfl_integers"
"""The attribute of a task with the first values of its tensors that are not floating point, by name."""
OWN_SHAPES = "_p2pfl_own_shapes"
"""The attribute of a member's task and models with the names of tensors whose shapes differ from the charter's."""
_HUGE = 1e30


def hold(task: Task, model: nn.Module, buffers: Iterable[str]) -> None:
    """Let all models that `make_model` makes for a task from now on have the constants of `model`.

    Args:
        task: the task.
        model: a model of the task.
        buffers: the names of its constant buffers. Parameters that require no gradient are constant, too.
    """
    tensors = tensors_of(model)
    names = [*frozen_parameters(model), *(name for name in buffers if name in tensors)]
    setattr(task, _HELD, {name: tensors[name].detach() for name in names})
    hold_integers(task, model)


def hold_integers(task: Task, model: nn.Module) -> None:
    """Let the task's models begin with the integers of `model`. No vector has them, and `model()` may draw them."""
    whole = {name: tensor.detach() for name, tensor in tensors_of(model).items() if not tensor.is_floating_point()}
    vars(task)[_FIRST_INTEGERS] = {name: tensor.clone() for name, tensor in whole.items()}


def hold_constants(task: Task, model: nn.Module, terms: ModelTerms) -> None:
    """Let a task's models have the constants of the initial model, `model`, as far as the charter has any."""
    if terms.averaged is not None:
        hold(task, model, terms.constant or ())
    else:
        hold_integers(task, model)


def mark(task: Task, model: nn.Module) -> None:
    """Give a new model the constants of its task, and note which of its tensors no vector holds.

    These are the task's constants, and buffers with infinite values, such as causal masks: nothing can average them.
    """
    held = constants_of(task)
    tensors = tensors_of(model)
    vars(model)[OWN_SHAPES] = vars(task).get(OWN_SHAPES, frozenset())
    for name, value in held.items():
        if name in tensors and tensors[name].shape == value.shape:
            tensors[name].data = value
    for name, value in vars(task).get(_FIRST_INTEGERS, {}).items():
        if name in tensors and tensors[name].shape == value.shape:
            tensors[name].data = value.clone()  # each model may count in it
    parameters = {id(parameter) for parameter in model.parameters()}
    infinite = [
        name
        for name, tensor in tensors.items()
        if id(tensor) not in parameters and tensor.is_floating_point() and not bool(tensor.isfinite().all())
    ]
    if held or infinite:
        # Not by setattr, which wrappers such as torch.compile pass on to the module in them.
        vars(model)[_HELD] = frozenset([*held, *infinite])


def constants_of(task: Task) -> Mapping[str, Tensor]:
    """Return the values that `hold` bound to a task, by name."""
    held: Mapping[str, Tensor] = vars(task).get(_HELD, {})
    return held


def held_names(model: nn.Module) -> frozenset[str]:
    """Return the names of the tensors that the model's vector leaves out although they are floating point."""
    names: frozenset[str] = vars(model).get(_HELD, frozenset())
    return names


def tensors_of(model: nn.Module) -> dict[str, Tensor]:
    """Return each tensor of the model's state once, under its first name, so that tied weights do not count twice."""
    seen: set[int] = set()
    tensors: dict[str, Tensor] = {}
    for name, tensor in model.state_dict(keep_vars=True).items():
        if isinstance(tensor, Tensor) and id(tensor) not in seen:
            seen.add(id(tensor))
            tensors[name] = tensor
    return tensors


def frozen_parameters(model: nn.Module) -> list[str]:
    """Return the names of the parameters that require no gradient."""
    frozen = {id(parameter) for parameter in model.parameters() if not parameter.requires_grad}
    return [name for name, tensor in tensors_of(model).items() if id(tensor) in frozen and tensor.is_floating_point()]


def float_buffers(model: nn.Module) -> list[str]:
    """Return the names of the persistent floating point buffers that a vector may hold."""
    parameters = {id(parameter) for parameter in model.parameters()}
    held = held_names(model)
    return [
        name
        for name, tensor in tensors_of(model).items()
        if id(tensor) not in parameters and tensor.is_floating_point() and name not in held
    ]


def huge_buffers(model: nn.Module) -> list[str]:
    """Return the names of buffers with values that no statistic has, such as masks with the lowest float32."""
    tensors = tensors_of(model)
    return [name for name in float_buffers(model) if not bool((tensors[name].abs() < _HUGE).all())]


def fingerprints(model: nn.Module, names: Iterable[str]) -> dict[str, int]:
    """Return a checksum of each of these tensors, by name."""
    tensors = tensors_of(model)
    return {name: _checksum(tensors[name]) for name in names}


def _checksum(tensor: Tensor) -> int:
    """Return the sum of a tensor's bits, read as integers."""
    words = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[tensor.element_size()]
    return int(tensor.detach().reshape(-1).view(words).sum(dtype=torch.int64))
