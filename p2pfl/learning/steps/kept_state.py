"""Saves and restores what an exact restart needs beside the vector and the optimizer.

That is the tensors that change but are not averaged, the task's state and learning-rate schedules, and other objects of
the user's, such as random generators.
"""

import gc
import zlib
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim.lr_scheduler import LRScheduler

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.constants import constants_of, fingerprints, names_not_in_vector
from p2pfl.learning.loading.task_errors import blame
from p2pfl.learning.task_contract import Task
from p2pfl.learning.tensors.state_types import with_types, without_types
from p2pfl.learning.tensors.tensor_codec import encode

_CHANGING = {"last_epoch", "best", "num_bad_epochs", "cooldown_counter", "T_cur", "T_i"}
"""The attributes of torch's schedules that change during training, and so are no settings."""


class HeldTensors:
    """The tensors of a model that cannot be averaged, so that each peer has to save its own.

    These are integer tensors, such as the counter of a batch norm, and buffers that begin with infinite values, such as
    a running minimum. Many of those buffers never change, such as attention masks, so only changed ones are saved.
    """

    def __init__(self, task: Task, model: nn.Module) -> None:
        self._model = model
        # The vector leaves out two kinds of floating-point tensors: the task's constants, and these buffers.
        infinite_buffers = names_not_in_vector(model) - constants_of(task).keys()
        self._first_checksums = fingerprints(model, infinite_buffers)

    def state(self) -> dict[str, Tensor]:
        """Return all integer tensors, and those of the buffers that have changed since the start, by name."""
        checksums = fingerprints(self._model, self._first_checksums)
        changed = {name for name, checksum in checksums.items() if checksum != self._first_checksums[name]}
        return {
            name: tensor
            for name, tensor in _tensors(self._model).items()
            if name in changed or not tensor.is_floating_point()
        }

    def matching(self, saved: Mapping[str, Tensor]) -> list[tuple[Tensor, Tensor]]:
        """Pair each saved tensor, as `state` returned them, with the model's tensor: (the model's, the saved one).

        Raises:
            ValueError: the saved tensors belong to another model.
        """
        tensors = _tensors(self._model)
        required = {name for name, tensor in tensors.items() if not tensor.is_floating_point()}
        allowed = required | self._first_checksums.keys()
        has_right_names = required <= saved.keys() <= allowed
        if not (has_right_names and all(_are_alike(value, tensors[name]) for name, value in saved.items())):
            raise ValueError("it belongs to a model with other tensors")
        return [(tensors[name], value) for name, value in saved.items()]


def _tensors(model: nn.Module) -> dict[str, Tensor]:
    return {name: t for name, t in model.state_dict(keep_vars=True).items() if isinstance(t, Tensor)}


def _are_alike(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and one.dtype == other.dtype


def task_state(task: Task, optimizer: torch.optim.Optimizer) -> dict[str, object]:
    """Return what a task keeps beside its optimizer: its `state_dict`, and the states of learning-rate schedules."""
    with blame(task, "state_dict"):
        of_task = dict(task.state_dict())
    return {"own": of_task, "schedules": [_encodable(each) for each in schedules_of(task, optimizer)]}


def restore_task(task: Task, optimizer: torch.optim.Optimizer, state: Mapping[str, Any] | None) -> list[str]:
    """Give a task back what `task_state` returned, after its new optimizer got its state.

    `state` is None if the checkpoint has none. Then all schedules start anew.

    Returns:
        Notes for the user about what could not be restored, one line each.
    """
    schedules = schedules_of(task, optimizer)
    saved = [None] * len(schedules) if state is None else state["schedules"]
    if state is not None and state["own"]:
        with blame(task, "load_state_dict"):
            task.load_state_dict(state["own"])
    if len(saved) != len(schedules):
        raise ValueError(f"it has {len(saved)} learning-rate schedules, and the task makes {len(schedules)}")
    lost = []
    for schedule, values in zip(schedules, saved, strict=True):
        if values is None:
            lost.append(
                f"{type(schedule).__name__}: the checkpoint does not have this schedule's state; it starts anew"
            )
            continue
        load_into(schedule, values)
    return lost


def state_of(stateful: Any) -> Any:
    """Return the state of a random generator or an object with `state_dict`, in types that a checkpoint holds."""
    if isinstance(stateful, np.random.Generator):
        return without_types(stateful.bit_generator.state)
    return stateful.get_state() if isinstance(stateful, torch.Generator) else without_types(stateful.state_dict())


def load_into(stateful: Any, state: Any) -> None:
    """Give an object back what `state_of` returned."""
    if isinstance(stateful, torch.Generator) and state.shape != stateful.get_state().shape:
        # It was on another kind of device. Its first seed would repeat the draws of the first rounds.
        stateful.manual_seed(zlib.crc32(state.numpy().tobytes()))
    elif isinstance(stateful, torch.Generator):
        stateful.set_state(state)
    elif isinstance(stateful, GradScaler) and not state:  # It was switched off.
        return
    elif isinstance(stateful, np.random.Generator):
        stateful.bit_generator.state = with_types(state, dict)
    else:
        stateful.load_state_dict(with_types(state, stateful.state_dict))


def schedules_of(task: Task, optimizer: torch.optim.Optimizer) -> list[LRScheduler]:
    """Return the learning-rate schedules of an optimizer, wherever the task keeps them, always in the same order.

    A schedule refers to its optimizer, and not the other way round. Tasks have no common place for theirs: some keep
    them only in a hook of the optimizer. So the garbage collector is asked what refers to the optimizer.
    """
    candidates = list(vars(task).values())
    # The search takes a tenth of a second. Skip it unless a schedule has wrapped `step`, or there is a hook.
    may_have_schedule = hasattr(optimizer.step, "_wrapped_by_lr_sched") or optimizer._optimizer_step_post_hooks
    if may_have_schedule:
        candidates += _objects_referring_to(optimizer)
    schedules = {id(each): each for each in candidates if _is_schedule(each, optimizer)}
    # A schedule such as `SequentialLR` saves the states of the schedules in it.
    nested = {id(inner) for schedule in schedules.values() for inner in getattr(schedule, "_schedulers", ())}
    outermost = [schedule for identity, schedule in schedules.items() if identity not in nested]
    # The collector's order changes from process to process, so sort the schedules by their settings.
    return sorted(outermost, key=_sort_key)


def _objects_referring_to(optimizer: torch.optim.Optimizer) -> list[Any]:
    objects = []
    for referrer in gc.get_referrers(optimizer):
        objects.append(referrer)
        if isinstance(referrer, dict):  # It may be the attributes of an object.
            objects += gc.get_referrers(referrer)
    return objects


def _is_schedule(value: object, optimizer: torch.optim.Optimizer) -> bool:
    return isinstance(value, LRScheduler) and getattr(value, "optimizer", None) is optimizer


def _sort_key(schedule: LRScheduler) -> tuple[str, str, str]:
    """Return a schedule's class, first rates and settings, such as gamma. Nothing in it changes with the steps."""
    settings = [
        (name, value)
        for name, value in vars(schedule).items()
        if isinstance(value, int | float | str) and not name.startswith("_") and name not in _CHANGING
    ]
    return type(schedule).__name__, str(getattr(schedule, "base_lrs", "")), str(sorted(settings))


def _encodable(schedule: LRScheduler) -> dict[str, Any] | None:
    """Return a schedule's state; None if a checkpoint cannot hold it."""
    state: dict[str, Any] = state_of(schedule)
    try:
        encode(state, type(schedule).__name__)
    except InvalidConfig:
        return None
    return state
