"""Trains one peer's model on its own data for one round: takes a vector, and returns the trained and clipped vector.

A trainer owns the model, the state of the optimizer and the order of the examples, and can save and restore them.
Vectors are on the CPU; the model, and what it computes, may be on another device.

In `Trainer`, a vector holds just the model's values. Subclasses (see `make_trainer.py`) append extra values, such as a
tracked gradient. So callers convert between the two with methods that are trivial here:

    vector = trainer.begin(initial_model)
    for round in rounds:
        vector = average_with_others(trainer.train(vector, round).vector)
    model = trainer.model_after(vector, mixed=True)

The optimizer steps are made by `TaskSteps`, or by `LoopSteps` for a task with a training loop of its own.
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.text import round_text
from p2pfl.learning.constants import constants_of, fingerprints
from p2pfl.learning.devices import CPU, moved
from p2pfl.learning.evaluation import score
from p2pfl.learning.loading.task_loader import is_built_in
from p2pfl.learning.loop_task import LoopData, LoopTask
from p2pfl.learning.record import note
from p2pfl.learning.seeding import seeded
from p2pfl.learning.task import Data, Task, blame, make_model
from p2pfl.learning.tensor_codec import DECODE_ERRORS, Encoding, decode
from p2pfl.learning.trainers.kept_state import HeldTensors
from p2pfl.learning.trainers.loop_steps import LoopSteps, refusal
from p2pfl.learning.trainers.task_steps import TaskSteps, verify_finite
from p2pfl.learning.vector import Vector, assign, flatten, layout, lost_by_rounding, share_the_rest

STATE_FORMAT = 1


@dataclass(frozen=True)
class Trained:
    """The result of a round of local steps.

    Attributes:
        vector: the model after the steps, float32 [size]. It belongs to the caller.
        loss: the mean loss of the minibatches; nan if a task's own loop reports none.
        norm: the L2 norm of the update before clipping.
        clipped: whether the update was scaled down.
        steps: the number of optimizer steps; fewer than configured if time ran out.
        note: a message for the operator; empty for none.
        ended_in: None, unless the members have stopped training early; see `p2pfl.core.machine.Trained`.
    """

    vector: Vector
    loss: float
    norm: float
    clipped: bool
    steps: int
    note: str = ""
    ended_in: int | None = None


class Trainer:
    """Trains one peer's model on its own examples. `train` and `evaluate` share the model; only one may run at a time.

    Equal arguments give equal results on the same machine. Layers that draw random numbers, such as dropout, use
    torch's global generator. The trainer seeds it from `seed` and the round, and restores its state afterwards. So
    results are reproducible as long as no other thread uses that generator at the same time.

    Args:
        task: provides the model, the loss, the metrics and the optimizer.
        data: this peer's examples.
        local_steps: the number of optimizer steps per call of `train`, unless time runs out.
        batch_size: the number of examples per step. If the peer has fewer, a step uses all.
        clip_norm: the largest L2 norm of an update; 0 for no limit.
        seed: determines the order of the examples; at least 0.
        clock: returns the time in seconds, and never goes back.
        device: where the model is, and where local steps and evaluations compute.

    Raises:
        InvalidConfig: a number is out of range, or the task fails to make its model or optimizer.
    """

    def __init__(
        self,
        task: Task,
        data: Data,
        *,
        local_steps: int,
        batch_size: int,
        clip_norm: float,
        seed: int,
        clock: Callable[[], float] = time.monotonic,
        device: torch.device = CPU,
    ) -> None:
        _verify_settings(local_steps, batch_size, clip_norm, seed)
        self._task = task
        self._data = data
        self._local_steps = local_steps
        self._clip_norm = clip_norm
        self._seed = seed
        self._clock = clock
        self._device = device
        self._model = moved(make_model(task), device)
        if task.evaluation_batch is None and not is_built_in(task):
            # A user's model may be large, so evaluation takes no more examples at a time than training does.
            note(self._model, evaluation_batch=batch_size)
        self._layout = layout(self._model)
        self.may_measure = True
        """Whether `Task.measure` is called before a round's steps."""
        self.exempt: NDArray[np.int64] = np.zeros(0, np.int64)
        """The positions in the model's vector that `clip_norm` neither counts nor scales."""
        self._held_tensors = HeldTensors(task, self._model)
        """The model's tensors that are not averaged, such as integer counters. `state` must save them."""
        self._checksums: dict[str, int] | None = None
        """Those of the constant tensors before the first steps."""
        self._work: TaskSteps | LoopSteps
        """Makes the optimizer steps and the evaluations, and owns the optimizer."""
        if isinstance(task, LoopTask) and isinstance(data.train, LoopData):
            self._work = LoopSteps(task, data.train, self._model, local_steps, batch_size, seed)
        else:
            self._work = TaskSteps(task, data, self._model, batch_size, seed, device)

    @property
    def size(self) -> int:
        """The length of a model's vector."""
        return self._layout.size

    def start(self) -> Vector:
        """Return the values of the untrained model that the task made, float32 [size]. Call it before `train`."""
        return flatten(self._model)

    @property
    def fixed(self) -> int:
        """How many extra values a subclass appends to the model's values in a vector."""
        return 0

    def begin(self, initial: Vector) -> Vector:
        """Return the vector for the first call of `train`, given the values of the members' common initial model."""
        return initial

    @property
    def has_measure(self) -> bool:
        """Whether the task overrides `Task.measure`, and so may write statistics into any buffer."""
        return type(self._task).measure is not Task.measure

    def shared_positions(self, positions: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return where these values of the model are in an averaged vector, without those that stay with the peer."""
        return positions

    def model_after(self, vector: Vector, mixed: bool) -> Vector:
        """Return the model's values in a vector.

        `mixed` says whether this peer's last update went into the vector; it is false if the averaging failed. Only
        subclasses need it.
        """
        del mixed
        return vector

    @property
    def model(self) -> nn.Module:
        """The model as the last call of `train` or `evaluate` left it."""
        return self._model

    def train(self, vector: Vector, round: int, seconds: float = math.inf, mixed: bool = True) -> Trained:
        """Make `local_steps` optimizer steps from `vector`, float32 [size], which is not changed.

        No further step starts after `seconds`, except that the first step always runs. A step is never interrupted, so
        the call may take longer by one step.

        The update u is clipped as a whole: the result is x + u * min(1, clip_norm / |u|) (flat clipping, McMahan et al.
        2018, arXiv 1710.06963). The state of the optimizer is kept for the next round, even if an average replaces the
        vector in between. `mixed` is as in `model_after`.

        A task may use a round to write statistics of its data, such as the mean of each input, into the model's buffers
        (`Task.measure`). Then no step is made, nothing is clipped, and the loss is that on all training examples.

        Raises:
            RoundFailed: the task fails, or the loss or the vector is not finite. The optimizer is then reset.
            InvalidConfig: the vector does not fit the model, or `seconds` is nan.
        """
        del mixed
        until = self._deadline(round, seconds)
        assign(self._model, vector)
        try:
            if self._writes_statistics(round):
                return self._without_steps(round, vector)
            # A model in half precision rounds the vector. The difference is added back after the steps.
            rounding_error = lost_by_rounding(self._model, vector)
            with seeded(round_seed(self._seed, round), self._device), self._checking_constants(round):
                loss, steps = self._steps(round, until)
            trained = flatten(self._model)
            if rounding_error is not None:
                trained += rounding_error
            norm = _distance(trained, vector, self.exempt)
            verify_finite(round, "model", norm)
        except Exception:
            self._work.reset()
            raise
        if self._clip_norm and norm > self._clip_norm:
            scale = np.float32(self._clip_norm / norm)
            scaled = vector + (trained - vector) * scale
            scaled[self.exempt] = trained[self.exempt]
            return Trained(scaled, loss, norm, clipped=True, steps=steps)
        return Trained(trained, loss, norm, clipped=False, steps=steps)

    def evaluate(self, vector: Vector) -> dict[str, float]:
        """Return the loss and the task's metrics on the test examples for a vector, float32 [size].

        Raises:
            RoundFailed: the task fails.
            InvalidConfig: the vector does not fit the model.
        """
        assign(self._model, vector)
        return self._work.evaluate()

    def state(self) -> bytes:
        """Return everything besides the vector and the round that a new trainer needs to continue identically.

        This is the state of the optimizer, of learning-rate schedules and of the task, the tensors of the model that
        are in no vector, the rest of the current epoch, and the generator that shuffles. Torch's global generator is
        not included, because each round seeds it again. Must not be called while another thread trains.

        Raises:
            InvalidConfig: the optimizer's state holds something other than tensors, numbers, strings, None, lists,
                tuples and dicts.
        """
        finish_encoding = self.begin_state()
        return finish_encoding()

    def begin_state(self) -> Callable[[], bytes]:
        """Take a snapshot for `state` without waiting for copies from a GPU; return a function that gives its bytes.

        Any thread may call that function, also while further steps are made.
        """
        state = self._extra_state() | self._work.state() | {"format": STATE_FORMAT, "held": self._held_tensors.state()}
        method_to_blame = "optimizer" if isinstance(self._work, TaskSteps) else "train"  # if it cannot be encoded
        return Encoding(state, f"{type(self._task).__name__}.{method_to_blame}: its state")

    def restore(self, state: bytes) -> list[str]:
        """Continue from a state that `state` returned.

        The next call of `train` then gives the result that the saved trainer's next call would have given.

        Returns:
            Notes for the user about what could not be restored, one line each.

        Raises:
            InvalidConfig: the state is damaged, or belongs to another task or other settings. This trainer is then
                unchanged.
        """
        try:
            values = decode(state)
            if values["format"] != STATE_FORMAT:
                raise InvalidConfig(
                    f"the trainer's state has format {values['format']}; this version of p2pfl reads {STATE_FORMAT}"
                )
            # A state that does not fit must change nothing. So `_work.restore` first checks its own part, then
            # calls `restore_own_part`, and only then changes the optimizer. The model's tensors are overwritten last.
            tensors_and_values: list[tuple[Tensor, Tensor]] = []

            def restore_own_part() -> None:
                tensors_and_values.extend(self._held_tensors.matching(values["held"]))
                self._restore_extra(values)

            notes = self._work.restore(values, restore_own_part)
        except DECODE_ERRORS as error:
            raise InvalidConfig(f"not the state of a trainer for this task: {' '.join(str(error).split())}") from error
        with torch.no_grad():
            for tensor, restored in tensors_and_values:
                tensor.copy_(restored)
        return notes

    def _deadline(self, round: int, seconds: float) -> float:
        """Return the time after which no further step starts."""
        if math.isnan(seconds):
            raise InvalidConfig(f"{round_text(round)}: the time to train is {seconds}; it must be a number of seconds")
        return self._clock() + seconds

    @contextmanager
    def _checking_constants(self, round: int) -> Iterator[None]:
        """Raise `RoundFailed` at the end of the context if a constant tensor has changed: it is never averaged."""
        names = constants_of(self._task)
        if self._checksums is None:
            self._checksums = fingerprints(self._model, names)
        yield
        after = fingerprints(self._model, names)
        changed = [name for name in names if self._checksums[name] != after[name]]
        if changed:
            raise RoundFailed(
                f"{round_text(round)}: training changes {changed[0]}, which stays as in the initial model under this "
                "charter; unfreeze it in that model, or make it a buffer and name it in the task's changing_buffers; "
                "then draw the model again: p2pfl charter model"
            )

    def _writes_statistics(self, round: int) -> bool:
        """Let the task write statistics into the model; return whether it did."""
        return self.may_measure and _write_statistics(self._task, self._model, self._data, self._device, round)

    def _without_steps(self, round: int, vector: Vector) -> Trained:
        """Return the model with the statistics that the task wrote into its buffers."""
        loss = score(self._task, self._model, self._data.train, RoundFailed, only_loss=True)["loss"]
        measured = flatten(self._model)
        norm = _distance(measured, vector, self.exempt)
        verify_finite(round, "loss", loss)
        verify_finite(round, "model", norm)
        return Trained(measured, loss, norm, clipped=False, steps=0)

    def _extra_state(self) -> dict[str, object]:
        """Return what a subclass saves in addition."""
        return {}

    def _restore_extra(self, values: dict[str, Any]) -> None:
        """Restore what `_extra_state` returned. Must change nothing if it raises an error."""

    def _steps(self, round: int, until: float, steer: Callable[[], None] = lambda: None) -> tuple[float, int]:
        """Make up to `local_steps` steps; return their mean loss and their number.

        `steer` is called before each step and may change the gradients.
        """

        def goes_on(steps: int) -> bool:
            return steps < self._local_steps and (steps == 0 or self._clock() < until)

        return self._work.run(round, goes_on, steer)

    @property
    def _task_steps(self) -> TaskSteps:
        """`_work`, for a subclass that needs single gradients or the optimizer, which a task's own loop hides."""
        if not isinstance(self._work, TaskSteps):
            raise refusal(self._task, "this needs the gradients of single steps", "use a p2pfl.Task")
        return self._work


def _verify_settings(local_steps: int, batch_size: int, clip_norm: float, seed: int) -> None:
    for name, value, minimum in (("local_steps", local_steps, 1), ("batch_size", batch_size, 1), ("seed", seed, 0)):
        if value < minimum:
            raise InvalidConfig(f"{name} is {value}; it must be at least {minimum}")
    if not (math.isfinite(clip_norm) and clip_norm >= 0):
        raise InvalidConfig(f"clip_norm is {clip_norm}; it must be at least 0, where 0 does not clip")


def round_seed(seed: int, round: int) -> int:
    """Combine the peer's seed and the round into a seed for torch. Knuth's odd multiplier keeps peers apart."""
    return (seed * 6364136223846793005 + round) % 2**63


def _distance(new: Vector, old: Vector, exempt: NDArray[np.int64]) -> float:
    # In float64, so that large updates do not overflow and the sum over many parameters stays accurate.
    with np.errstate(over="ignore", invalid="ignore"):  # the caller reports values that are not finite
        difference = torch.from_numpy(new - old)
    difference[exempt] *= 0  # Unlike an assignment, this keeps values that are not finite visible.
    return float(torch.linalg.vector_norm(difference, dtype=torch.float64))


def _write_statistics(task: Task, model: nn.Module, data: Data, device: torch.device, round: int) -> bool:
    """Call `Task.measure` with the training examples. Return whether it has written into the model on `device`.

    Raises:
        RoundFailed: the task fails.
    """
    if type(task).measure is Task.measure:
        return False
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
