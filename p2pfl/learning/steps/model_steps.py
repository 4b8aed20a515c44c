"""Local steps on a torch model in the peer's own process: moves vectors into the model, and out of it."""

from abc import abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.core.errors import RoundFailed
from p2pfl.core.text import round_text
from p2pfl.learning.constants import constants_of, fingerprints
from p2pfl.learning.devices import CPU, moved
from p2pfl.learning.evaluation import score
from p2pfl.learning.loading.task_loader import is_built_in
from p2pfl.learning.record import note
from p2pfl.learning.seeding import seeded
from p2pfl.learning.steps.kept_state import HeldTensors
from p2pfl.learning.steps.local_steps import LocalSteps, Stepped, verify_finite
from p2pfl.learning.task import Data, Task, blame, make_model
from p2pfl.learning.vector import Vector, assign, flatten, layout, lost_by_rounding, share_the_rest


class ModelSteps(LocalSteps):
    """Owns the task's model on its device. Subclasses train it in place. `Trainer` explains the arguments."""

    def __init__(self, task: Task, data: Data, batch_size: int, seed: int, device: torch.device) -> None:
        super().__init__(moved(make_model(task), device))
        self._task = task
        self._data = data
        self._seed = seed
        self._device = device
        if task.evaluation_batch is None and not is_built_in(task):
            # A user's model may be large, so evaluation takes no more examples at a time than training does.
            note(self.model, evaluation_batch=batch_size)
        layout(self.model)  # Raises if no vector can hold the model.
        self._held_tensors = HeldTensors(task, self.model)
        """The model's tensors that are not averaged, such as integer counters. `state` must save them."""
        self._checksums: dict[str, int] | None = None
        """Those of the constant tensors before the first steps."""
        self._loaded: Vector | None = None
        """The vector that `measure` has just put into the model, which saves `run` a copy."""

    def measure(self, start: Vector, round: int) -> Stepped | None:
        """See `LocalSteps.measure`. The loss is that on all training examples."""
        if type(self._task).measure is Task.measure:
            return None
        assign(self.model, start)
        if not _write_statistics(self._task, self.model, self._data, self._device, round):
            self._loaded = start
            return None
        return self._without_steps(round)

    def _without_steps(self, round: int) -> Stepped:
        loss = score(self._task, self.model, self._data.train, RoundFailed, only_loss=True)["loss"]
        verify_finite(round, "loss", loss)
        return Stepped(flatten(self.model), loss, steps=0)

    def run(self, start: Vector, round: int, goes_on: Callable[[int], bool], steer: Callable[[], None]) -> Stepped:
        """See `LocalSteps.run`."""
        if start is not self._loaded:
            assign(self.model, start)
        self._loaded = None
        # A model in half precision rounds the vector. The difference is added back after the steps.
        rounding_error = lost_by_rounding(self.model, start)
        with self._training(round):
            loss, steps = self._run(round, goes_on, steer)
        trained = flatten(self.model)
        if rounding_error is not None:
            trained += rounding_error
        return Stepped(trained, loss, steps)

    def evaluate(self, vector: Vector) -> dict[str, float]:
        """See `LocalSteps.evaluate`."""
        assign(self.model, vector)
        return self._evaluate()

    def state(self) -> dict[str, object]:
        """See `LocalSteps.state`."""
        return self._state() | {"held": self._held_tensors.state()}

    def restore(self, values: dict[str, Any], restore_trainer: Callable[[], None]) -> list[str]:
        """See `LocalSteps.restore`. The model's tensors are overwritten last."""
        tensors_and_values: list[tuple[Tensor, Tensor]] = []

        def match_and_restore() -> None:
            tensors_and_values.extend(self._held_tensors.matching(values["held"]))
            restore_trainer()

        notes = self._restore(values, match_and_restore)
        with torch.no_grad():
            for tensor, restored in tensors_and_values:
                tensor.copy_(restored)
        return notes

    @abstractmethod
    def _run(self, round: int, goes_on: Callable[[int], bool], steer: Callable[[], None]) -> tuple[float, int]:
        """Train the model; return the mean loss and the number of steps."""

    @abstractmethod
    def _evaluate(self) -> dict[str, float]: ...

    @abstractmethod
    def _state(self) -> dict[str, object]: ...

    @abstractmethod
    def _restore(self, values: dict[str, Any], restore_trainer: Callable[[], None]) -> list[str]: ...

    @contextmanager
    def _training(self, round: int) -> Iterator[None]:
        """Seed torch. Raise `RoundFailed` at the end if a constant tensor has changed: it is never averaged."""
        names = constants_of(self._task)
        if self._checksums is None:
            self._checksums = fingerprints(self.model, names)
        with seeded(round_seed(self._seed, round), self._device):
            yield
        after = fingerprints(self.model, names)
        changed = [name for name in names if self._checksums[name] != after[name]]
        if changed:
            raise RoundFailed(
                f"{round_text(round)}: training changes {changed[0]}, which stays as in the initial model under this "
                "charter; unfreeze it in that model, or make it a buffer and name it in the task's changing_buffers; "
                "then draw the model again: p2pfl charter model"
            )


def round_seed(seed: int, round: int) -> int:
    """Combine the peer's seed and the round into a seed for torch. Knuth's odd multiplier keeps peers apart."""
    return (seed * 6364136223846793005 + round) % 2**63


def _write_statistics(task: Task, model: nn.Module, data: Data, device: torch.device, round: int) -> bool:
    """Call `Task.measure` with the training examples. Return whether it has written into the model on `device`.

    Raises:
        RoundFailed: the task fails.
    """
    on_cpu = model
    if device != CPU:  # The examples are on the CPU, so the task gets a copy of the model there.
        on_cpu = make_model(task)
        _copy(model, on_cpu)
    with blame(task, "measure", RoundFailed, f"{round_text(round)}: "), torch.no_grad():
        has_written = task.measure(on_cpu, data.train)
    if on_cpu is not model:
        _copy(on_cpu, model)
    return has_written


def _copy(source: nn.Module, target: nn.Module) -> None:
    assign(target, flatten(source))
    share_the_rest(source, target)  # the tensors that are in no vector
