"""The local work of a `LoopTask`: calls its loop, and keeps its state."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.learning.constants import tensors_of
from p2pfl.learning.loading.task_loader import open_loop
from p2pfl.learning.loop_task import LoopData, LoopTask
from p2pfl.learning.seeding import seeded
from p2pfl.learning.task import Task, blame
from p2pfl.learning.trainers.kept_state import load_into, state_of
from p2pfl.learning.trainers.task_steps import verify_finite

_Simple = bool | int | float | Tensor


class LoopSteps:
    """Has the methods of `p2pfl.learning.trainers.task_steps.TaskSteps`, for a task with its own loop.

    Args:
        task: the task. It does not change: the loop runs in a copy.
        data: what `read_data` returned for it.
        model: the model, on its device.
        local_steps, batch_size, seed: see `p2pfl.learning.trainers.trainer.Trainer`.

    Raises:
        InvalidConfig: the task fails.
    """

    rate = math.nan

    def __init__(
        self, task: LoopTask, data: LoopData, model: nn.Module, local_steps: int, batch_size: int, seed: int
    ) -> None:
        loop = data.opened() or open_loop(task, data.settings)[0]
        self._loop = loop
        self._model = model
        self._local_steps = local_steps
        self._seed = seed
        loop.local_steps = local_steps
        loop.batch_size = batch_size
        with blame(loop, "setup"), seeded(seed):
            loop.setup(model)
        self._at_start = {name: (value, getattr(value, "_version", 0)) for name, value in vars(loop).items()}
        """Each attribute after `setup`, with torch's count of the writes into it, so that changes can be found."""

    def run(self, number: int, goes_on: Callable[[int], bool], steer: Callable[[], None]) -> tuple[float, int]:
        """Call the loop; return its loss, nan if it has none, and the charter's number of steps."""
        del goes_on, steer
        self._model.train()
        with blame(self._loop, "train", RoundFailed, f"round {number}: "), torch.enable_grad():
            returned = type(self._loop).train(self._loop, self._model, number)  # an attribute `train` may be a loader
            if isinstance(returned, Tensor):
                returned = returned.detach()
            loss = None if returned is None else float(returned)
        if loss is not None:
            verify_finite(number, "loss", loss)
        return math.nan if loss is None else loss, self._local_steps

    def evaluate(self) -> dict[str, float]:
        """Return the task's metrics. Each call draws the same random numbers, so that two models compare."""
        self._model.eval()
        with blame(self._loop, "evaluate", RoundFailed), seeded(self._seed):
            metrics = type(self._loop).evaluate(self._loop, self._model)
            if not isinstance(metrics, Mapping):
                raise TypeError(f"it returned {type(metrics).__name__}, and not a dict of numbers")
            return {str(name): torch.as_tensor(value, dtype=torch.float64).item() for name, value in metrics.items()}

    def reset(self) -> None:
        """Do nothing: only the task knows its optimizers."""

    def state(self) -> dict[str, object]:
        """Return what `restore` takes."""
        loop = self._loop
        with blame(loop, "state_dict"):
            return {"loop": dict(loop.state_dict()), "kept": dict(self._kept_states()), "set": dict(self._changed())}

    def restore(self, values: dict[str, Any], and_the_rest: Callable[[], None]) -> list[str]:
        """Continue from a state; return notes on what could not be restored.

        The state has three parts: `loop` from the task's `state_dict`, `kept` from `_kept`, and `set` from `_changed`.
        `and_the_rest` restores the trainer's own part, and is called before anything changes here.
        """
        loop = self._loop
        task_state = values["loop"]
        saved = values["kept"]
        changed = values["set"]
        and_the_rest()
        with blame(loop, "load_state_dict"):
            for name, value in changed.items():
                old = getattr(loop, name, None)
                if isinstance(old, Tensor) and isinstance(value, Tensor):  # an optimizer may refer to it
                    old.data = value.to(old.device)
                else:
                    setattr(loop, name, value)
            self._at_start = {name: at_start for name, at_start in self._at_start.items() if name not in changed}
            kept = dict(self._kept())
            for name in kept.keys() & saved.keys():
                load_into(kept[name], saved[name])
            if task_state:
                loop.load_state_dict(task_state)
        return [
            f"{type(loop).__name__}.{name} starts anew, because `train` makes it; make it in `setup` to keep its state"
            for name in saved.keys() - kept.keys()
        ]

    def _kept(self) -> Iterator[tuple[str, Any]]:
        """Yield the objects with a state, by name: attributes, and the items of attributes that are short lists."""
        shared = {id(tensor) for tensor in tensors_of(self._model).values()}
        for name, value in vars(self._loop).items():
            items: Iterable[tuple[Any, Any]] = ()
            if isinstance(value, dict):
                items = value.items()
            elif type(value) in _LISTS:
                items = enumerate(value)
            inner = [(f"{name}[{key!r}]", item) for (key, item), _ in zip(items, range(_MAX_ITEMS), strict=False)]
            for place, item in [(name, value), *inner]:
                if isinstance(item, nn.Module):
                    # The model's own tensors come from the average, also if another module wraps them.
                    if shared.isdisjoint(map(id, tensors_of(item).values())):
                        yield place, item
                elif isinstance(item, torch.Generator) or (
                    hasattr(item, "state_dict") and hasattr(item, "load_state_dict") and not isinstance(item, type)
                ):
                    yield place, item

    def _kept_states(self) -> Iterator[tuple[str, object]]:
        return ((name, state_of(value)) for name, value in self._kept())

    def _changed(self) -> Iterator[tuple[str, object]]:
        """Yield the numbers and tensors that were set or written since `setup`. The data is not among them."""
        shared = {id(tensor) for tensor in tensors_of(self._model).values()}
        for name, value in vars(self._loop).items():
            old, version = self._at_start.get(name, (None, 0))
            is_new = value is not old or getattr(value, "_version", 0) != version
            if is_new and isinstance(value, _Simple) and id(value) not in shared:
                yield name, value


_LISTS = (list, tuple)
_MAX_ITEMS = 64
"""Longer lists are data, and not optimizers."""


def refusal(task: Task, what: str, todo: str) -> InvalidConfig:
    """Return the error for something that cannot work with a loop of the task's own."""
    return InvalidConfig(f"{type(task).__name__} trains in a loop of its own, and {what}; {todo}")
