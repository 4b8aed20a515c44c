"""Trains one peer's model on its own data for one round: takes a vector, and returns the trained and clipped vector.

A trainer is composed of three parts, and can save and restore their state:

    local steps   `TaskSteps`, `PrivateSteps` for DP-SGD, `LoopSteps` for a user's loop, or those of a script
    an algorithm  `Rounds` for FedAvg, or `AlgorithmRounds`
    an encoding   `SumEncoding`, which fits vectors into masked sums

Vectors are on the CPU, and may hold more than the model (`VectorLayout`). So callers convert between the two:

    vector = trainer.begin(initial_model)
    for round in rounds:
        vector = average_with_others(trainer.train(vector, round).vector)
    model = trainer.model_after(vector, mixed=True)
"""

import math
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from p2pfl.core.cut_off import CutOff
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.text import round_text
from p2pfl.core.vector_layout import Positions, VectorLayout
from p2pfl.learning.algorithms import Algorithm
from p2pfl.learning.constants import float_buffers
from p2pfl.learning.devices import CPU
from p2pfl.learning.dp_sgd.steps import ExampleNoise, PrivateSteps
from p2pfl.learning.loop_task import LoopData, LoopTask, ScriptLoop
from p2pfl.learning.steps.local_steps import LocalSteps, MakesSteps, RoundMoments
from p2pfl.learning.steps.loop_steps import LoopSteps
from p2pfl.learning.steps.task_steps import TaskSteps
from p2pfl.learning.task import Data, Task
from p2pfl.learning.tensors.tensor_codec import DECODE_ERRORS, Encoding, decode
from p2pfl.learning.tensors.tensor_names import running_statistics, running_variances
from p2pfl.learning.trainers.algorithm_trainer import AlgorithmRounds
from p2pfl.learning.trainers.moments_section import MomentsSection
from p2pfl.learning.trainers.rounds import LocalResult, Rounds, RoundTerms
from p2pfl.learning.trainers.sum_encoding import SumEncoding, SumTerms, large_matrices, moment_lengths, positions_of
from p2pfl.learning.vector import Vector, flatten, layout

__all__ = ["LocalResult", "Trainer"]

STATE_FORMAT = 1
NO_UPDATE = "this member sends only noise in rounds whose steps fail, as they do without usable rows: {reason}"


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
        example_noise, steps_max: for DP-SGD; see `PrivateSteps`.
        algorithm, has_alarm: for another algorithm than FedAvg; see `AlgorithmRounds`.
        sums: what the charter's sums ask of vectors. With these, `begin` must be called first.

    Attributes:
        steps: makes the local steps and the evaluations.
        size: the length of a model's vector.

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
        example_noise: ExampleNoise | None = None,
        steps_max: int = 1,
        algorithm: Algorithm | None = None,
        has_alarm: bool = False,
        sums: SumTerms | None = None,
    ) -> None:
        _verify_settings(local_steps, batch_size, clip_norm, seed)
        self._task = task
        self._data = data
        self._local_steps = local_steps
        self._clock = clock
        self._device = device
        self._sums = sums or SumTerms()
        self._has_measure = type(task).measure is not Task.measure
        self._may_measure = True
        self._members = 0
        self._has_average = False
        self._has_noted_failure = False

        self.steps: LocalSteps
        if isinstance(task, ScriptLoop) and isinstance(task, MakesSteps):
            self.steps = task.make_steps(local_steps)  # Under DP-SGD, the script adds the noise.
        elif example_noise is None or isinstance(task, ScriptLoop):  # Without its script, that refuses to train.
            self.steps = _exact_steps(task, data, local_steps, batch_size, seed, device)
        else:
            private = PrivateSteps(
                task,
                data,
                example_noise=example_noise,
                local_steps=local_steps,
                steps_max=steps_max,
                batch_size=batch_size,
                seed=seed,
                device=device,
            )
            self.steps = private
            self._local_steps = private.local_steps
        self.size = layout(self.model).size

        buffers = float_buffers(self.model)
        self._exempt = self._sums.exempt_buffers(buffers, clips=clip_norm > 0, has_measure=self._has_measure)
        exempt = positions_of(self.model, self._exempt)
        if algorithm is None:
            self._rounds = Rounds(self.steps, clip_norm, exempt)
        else:
            self._rounds = AlgorithmRounds(
                algorithm,
                self.steps,
                clip_norm,
                exempt,
                has_alarm=has_alarm,
                seed=seed,
                join_round=self._sums.join_round,
                rounds=self._sums.rounds,
            )
        lengths = moment_lengths(self.model, self._rounds.are_shared) if self._sums.shares_moments else {}
        self._moments = MomentsSection(lengths, self._sums.masked.clip if self._sums.masked else 0.0)
        self._encoding = SumEncoding(self._sums, self.model, self._rounds.layout)

    @property
    def model(self) -> nn.Module:
        """The model as the last call of `train` or `evaluate` left it."""
        return self.steps.model

    @property
    def layout(self) -> VectorLayout:
        """The layout of the vectors that `train` takes and returns; complete after `begin`."""
        return self._encoding.layout

    @property
    def cut_off(self) -> CutOff | None:
        """See `SumEncoding`."""
        return self._encoding.cut_off

    def start(self) -> Vector:
        """Return the values of the untrained model that the task made, float32 [size]. Call it before `train`."""
        return flatten(self.model)

    def begin(self, initial: Vector) -> Vector:
        """Return the vector for the first call of `train`, given the values of the members' common initial model."""

        def positions(names: list[str]) -> Positions:
            return self._rounds.shared_positions(positions_of(self.model, names))

        first, sections = self._first_vector(initial)
        buffers = float_buffers(self.model)
        writes_statistics = self._sums.measures_once if self._sums.has_table else self._has_measure
        may_write_once = self._has_measure and not self._sums.has_table
        unencoded = replace(
            sections,
            moments=self._moments.size,
            exempt=positions(self._exempt),
            running=positions([] if may_write_once else running_statistics(self._exempt)),
            variances=positions(running_variances(buffers)),
            matrices=large_matrices(self.model, self._rounds.shared_positions),
            is_clipped=sections.is_clipped and not writes_statistics,
        )
        return self._encoding.begin(first, unencoded, positions(buffers))

    def model_after(self, vector: Vector, mixed: bool) -> Vector:
        """Return the model, float32 [size], of a peer that has this vector.

        `mixed` says whether this peer's last update went into the vector; it is false if the averaging failed.
        """
        return self._rounds.model_after(self._encoding.received(vector), mixed)

    def model_after_miss(self, vector: Vector) -> Vector:
        """Return the model after a round without an average, with any step that the algorithm then makes alone."""
        return self._rounds.model_after_miss(self._encoding.received(vector))

    def watch_starts(self, note: Callable[[Vector], None]) -> None:
        """Let `note` get each start, float32 [size], that the next state will have unchanged, when the steps begin."""
        self._rounds.note_start = note

    def note_late_average(self, round: int, average: Vector) -> None:
        """Take note of a round's average that lacks this peer's update. Another thread may be training meanwhile.

        `train` does not get such an average by itself, and an outer optimizer needs it to stay in step with the others.
        """
        self._rounds.note_late_average(round, self._encoding.received(average))

    def note_stored_average(self, average: Vector) -> None:
        """After `restore`, take note of the average into which the stored round's update went.

        A peer that catches up passes a later average to `train`. Its algorithm must still learn from this one.
        """
        self._rounds.note_stored_average(self._encoding.received(average))

    def train(
        self,
        vector: Vector,
        round: int,
        seconds: float = math.inf,
        mixed: bool = True,
        *,
        members: int = 0,
        has_average: bool = False,
    ) -> LocalResult:
        """Make `local_steps` optimizer steps from `vector`, float32 [layout.size], which is not changed.

        No further step starts after `seconds`, except that the first step always runs. A step is never interrupted, so
        the call may take longer by one step.

        The update u is clipped as a whole: the result is x + u * min(1, clip_norm / |u|) (flat clipping, McMahan et al.
        2018, arXiv 1710.06963). The state of the optimizer is kept for the next round, even if an average replaces the
        vector in between. `mixed` is as in `model_after`. `members` is how many were in the sum that gave `vector`;
        with 0, its shared moments are not applied, and it is not extrapolated. `has_average` says that `vector` is the
        last round's average, even if not `mixed`.

        A task may use a round to write statistics of its data, such as the mean of each input, into the model's buffers
        (`Task.measure`). Then no step is made, nothing is clipped, and the loss is that on all training examples.

        Raises:
            RoundFailed: the task fails, or the loss or the vector is not finite. The optimizer is then reset.
                See also `SumEncoding.sent` and `SumTerms.hides_failures`.
            InvalidConfig: the vector does not fit the model, or `seconds` is nan.
        """
        self._may_measure = self._encoding.may_measure(vector)
        self._members, self._has_average = members, has_average
        section = vector[self.layout.span("moments")].copy()
        average = self._moments.received(section) if members and self.layout.moments else None
        self.steps.moments = moments = RoundMoments(self._moments.names, average, members)
        try:
            trained = self._next_vector(self._encoding.received(vector), round, seconds, mixed)
            section, moments_note = self._moments.sent(moments.own, moments.lacking, section)
            sent, note = self._encoding.sent(trained.vector, vector, round, section)
        except RoundFailed as error:
            if not self._sums.hides_failures:
                raise
            note = "" if self._has_noted_failure else NO_UPDATE.format(reason=error)
            self._has_noted_failure = True
            return LocalResult(vector.copy(), math.nan, 0.0, clipped=False, steps=0, note=note)
        notes = (trained.note, self.steps.take_note(), moments_note, note)
        return replace(trained, vector=sent, note="; ".join(filter(None, notes)))

    def evaluate(self, vector: Vector) -> dict[str, float]:
        """Return the loss and the task's metrics on the test examples for a vector, float32 [size].

        Raises:
            RoundFailed: the task fails.
            InvalidConfig: the vector does not fit the model.
        """
        try:
            return self.steps.evaluate(vector)
        except Exception:
            if not self._sums.hides_failures:
                raise
            return {}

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
        state = self._extra_state() | self.steps.state() | {"format": STATE_FORMAT}
        return Encoding(
            state, f"{type(self._task).__name__}.{self.steps.state_source}: its state", self._rounds.constants()
        )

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
            values = decode(state, [self._device])
            if values["format"] != STATE_FORMAT:
                raise InvalidConfig(
                    f"the trainer's state has format {values['format']}; this version of p2pfl reads {STATE_FORMAT}"
                )
            return self.steps.restore(values, lambda: self._restore_extra(values))
        except DECODE_ERRORS as error:
            raise InvalidConfig(f"not the state of a trainer for this task: {' '.join(str(error).split())}") from error

    # `StoppingTrainer` overrides the rest. It works between the algorithm and the encoding.

    def _first_vector(self, initial: Vector) -> tuple[Vector, VectorLayout]:
        return self._rounds.begin(initial), self._rounds.layout

    def _next_vector(self, vector: Vector, round: int, seconds: float, mixed: bool) -> LocalResult:
        if math.isnan(seconds):
            raise InvalidConfig(f"{round_text(round)}: the time to train is {seconds}; it must be a number of seconds")
        until = self._clock() + seconds
        terms = RoundTerms(
            round, self._local_steps, lambda: self._clock() < until, self._may_measure, self._members, self._has_average
        )
        try:
            return self._rounds.train(vector, terms, mixed)
        except Exception:
            self.steps.reset()
            raise

    def _extra_state(self) -> dict[str, object]:
        return self._rounds.state()

    def _restore_extra(self, values: dict[str, Any]) -> None:
        self._rounds.restore(values)


def _exact_steps(
    task: Task, data: Data, local_steps: int, batch_size: int, seed: int, device: torch.device
) -> LocalSteps:
    """Return the local steps of a task, without noise."""
    if isinstance(task, LoopTask) and isinstance(data.train, LoopData):
        return LoopSteps(task, data.train, local_steps, batch_size, seed, device)
    return TaskSteps(task, data, batch_size, seed, device)


def _verify_settings(local_steps: int, batch_size: int, clip_norm: float, seed: int) -> None:
    for name, value, minimum in (("local_steps", local_steps, 1), ("batch_size", batch_size, 1), ("seed", seed, 0)):
        if value < minimum:
            raise InvalidConfig(f"{name} is {value}; it must be at least {minimum}")
    if not (math.isfinite(clip_norm) and clip_norm >= 0):
        raise InvalidConfig(f"clip_norm is {clip_norm}; it must be at least 0, where 0 does not clip")
