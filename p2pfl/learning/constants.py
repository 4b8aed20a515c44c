"""Keeps track of the tensors that training does not change, so that no peer sends them.

Peers exchange a model as one *vector* of its floating point tensors (`p2pfl.learning.vector`). Frozen parameters and
constant buffers, the *constants*, are left out of it. Every model of a task must still have the same constants:

1. Once, `hold` stores the constants of the initial model in the task.
2. For each new model, `make_model` calls `mark`. The model then shares the memory of the stored constants, and carries
   their names, so that its vector leaves them out.

Integer tensors are in no vector either, and their initial values are stored and handed on in the same way.

Tasks and models are users' objects, so all this is kept in attributes of theirs that begin with `_p2pfl`.
"""

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn

from p2pfl.core.terms import ModelTerms
from p2pfl.learning.task_contract import Task

_CONSTANTS = "_p2pfl_constants"
"""The attribute of a task with its constant tensors, by name."""
_NOT_IN_VECTOR = "_p2pfl_not_in_vector"
"""The attribute of a model with the names of the floating point tensors that its vector leaves out."""
_FIRST_INTEGERS = "_p2pfl_integers"
"""The attribute of a task with the first values of its tensors that are not floating point, by name."""
OWN_SHAPES = "_p2pfl_own_shapes"
"""The attribute of a task and its models with the names of tensors whose shapes differ from member to member, such as
a personal output layer. Loading a model does not insist on their shapes."""
_HUGE = 1e30
"""A buffer with a value of this size is a mask or the like, and no running statistic that should be averaged."""


def hold(task: Task, model: nn.Module, buffers: Iterable[str]) -> None:
    """Store the constants and integer tensors of `model` in the task, for all models that are made from now on.

    Args:
        task: the task.
        model: a model of the task.
        buffers: the names of its constant buffers. Parameters that require no gradient are constant, too.
    """
    tensors = tensors_of(model)
    names = [*frozen_parameters(model), *(name for name in buffers if name in tensors)]
    setattr(task, _CONSTANTS, {name: tensors[name].detach() for name in names})
    _hold_integers(task, model)


def _hold_integers(task: Task, model: nn.Module) -> None:
    """Store the tensors of `model` that are not floating point in the task, as the initial values of its models.

    A task may draw them at random, for example a permutation. Members would then differ, as they are never averaged.
    """
    vars(task)[_FIRST_INTEGERS] = {
        name: tensor.detach().clone() for name, tensor in tensors_of(model).items() if not tensor.is_floating_point()
    }


def hold_constants(task: Task, model: nn.Module, terms: ModelTerms) -> None:
    """Call `hold` for the initial model, with the constant buffers that the members have agreed on in `terms`."""
    has_constants = terms.averaged is not None  # None means that every floating point tensor is averaged.
    if has_constants:
        hold(task, model, terms.constant or ())
    else:
        _hold_integers(task, model)


def mark(task: Task, model: nn.Module) -> None:
    """Give a new model the constants of its task, and note which of its tensors no vector holds.

    These are the task's constants, and buffers with infinite values, such as causal masks: nothing can average them.
    """
    constants = constants_of(task)
    first_integers = vars(task).get(_FIRST_INTEGERS, {})
    tensors = tensors_of(model)
    for name, value in constants.items():
        if name in tensors and tensors[name].shape == value.shape:
            tensors[name].data = value
    for name, value in first_integers.items():
        if name in tensors and tensors[name].shape == value.shape:
            tensors[name].data = value.clone()  # a copy, because a model may change it, as batch norm does its counter
    # Not by setattr, which wrappers such as torch.compile pass on to the module in them.
    vars(model)[OWN_SHAPES] = vars(task).get(OWN_SHAPES, frozenset())
    if left_out := frozenset([*constants, *_infinite_buffers(model)]):
        vars(model)[_NOT_IN_VECTOR] = left_out


def _infinite_buffers(model: nn.Module) -> list[str]:
    parameters = {id(parameter) for parameter in model.parameters()}
    buffers = {name: tensor for name, tensor in tensors_of(model).items() if id(tensor) not in parameters}
    return [name for name, tensor in buffers.items() if tensor.is_floating_point() and not tensor.isfinite().all()]


def constants_of(task: Task) -> Mapping[str, Tensor]:
    """Return the values that `hold` stored in a task, by name."""
    constants: Mapping[str, Tensor] = vars(task).get(_CONSTANTS, {})
    return constants


def names_not_in_vector(model: nn.Module) -> frozenset[str]:
    """Return the names of the tensors that the model's vector leaves out although they are floating point."""
    names: frozenset[str] = vars(model).get(_NOT_IN_VECTOR, frozenset())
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
    left_out = names_not_in_vector(model)
    return [
        name
        for name, tensor in tensors_of(model).items()
        if id(tensor) not in parameters and tensor.is_floating_point() and name not in left_out
    ]


def huge_buffers(model: nn.Module) -> list[str]:
    """Return the names of buffers with huge values, such as attention masks that are filled with the lowest float32."""
    tensors = tensors_of(model)
    return [name for name in float_buffers(model) if not bool((tensors[name].abs() < _HUGE).all())]


def fingerprints(model: nn.Module, names: Iterable[str]) -> dict[str, int]:
    """Return a checksum of each of these tensors, by name."""
    tensors = tensors_of(model)
    return {name: checksum(tensors[name]) for name in names}


def checksum(tensor: Tensor) -> int:
    """Return the sum of a tensor's bits, read as integers."""
    words = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[tensor.element_size()]
    return int(tensor.detach().reshape(-1).view(words).sum(dtype=torch.int64))
