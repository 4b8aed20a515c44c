"""Runs a decentralized algorithm, such as DiLoCo or gradient tracking, on one peer.

An `Algorithm` has two halves in each round: `propose` does the local work and returns vectors to average, and `apply`
takes their average. A `Trainer` has only `train`. So each call of `train` first ends the last round with the average
that it gets (`_state_after`), and then begins the next (`_propose`). In between, the algorithm's state is in
`_proposed`; its entry "x" is the model. If the peer's vector did not get into the average, the round was *missed*, and
the argument `mixed` is false.

The vector that is averaged has up to three sections:

1. The *shared* values of the model: all but those of *personal* tensors, which stay with the peer (`shared_part.py`).
2. For gradient tracking and K-GT, the *tracker*: a mean gradient, from which each member corrects its own gradients.
3. With a tracker, and if the charter asks for it, one more value: the *alarm*. It tells all members to let their
   corrections *fade*, because one of them suspects a false update (`fading.py`).

The suspicion arises if an average moves the model further than honest training could. The peer's protocol then
*clears* the tracker in that average, that is sets it to zero, before it calls `train`.
"""

import math
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from p2pfl.learning.algorithms import Algorithm, State
from p2pfl.learning.algorithms.engine import Request
from p2pfl.learning.algorithms.tracking import faded
from p2pfl.learning.seeding import seeded
from p2pfl.learning.space import Block, Space
from p2pfl.learning.task import Data, Task, make_model
from p2pfl.learning.trainers.fading import FADES, FADING, Fading
from p2pfl.learning.trainers.round_work import LocalModel, RoundWork
from p2pfl.learning.trainers.shared_part import SharedPart, positions, to_tensor, to_vector
from p2pfl.learning.trainers.task_steps import verify_finite
from p2pfl.learning.trainers.trainer import Trained, Trainer, round_seed
from p2pfl.learning.vector import Vector, assign, flatten, layout


@dataclass(frozen=True)
class _Proposed:
    """The state of the algorithm between its local work and the result of the averaging.

    Attributes:
        state: the algorithm's state after its proposal.
        vectors: the vectors that it wants averaged, each of the model's size; empty after a round without steps.
        lr: the learning rate of the steps; nan if the optimizer has several.
        count: the number of steps.
    """

    state: State
    vectors: tuple[Tensor, ...]
    lr: float
    count: int


class AlgorithmTrainer(Trainer):
    """A trainer that does the local work that an algorithm asks for.

    Local steps use the task's optimizer, with the algorithm's corrections added to the gradients. The model's buffers
    are averaged, whatever the algorithm does with the parameters.

    Args:
        algorithm: the algorithm to run.
        task: see `Trainer`.
        data: see `Trainer`.
        has_alarm: whether a vector with a tracker ends in the alarm. Without it, corrections may fade at only some
            members, which biases the model.
        terms: see `Trainer`. `clip_norm` limits the distance between the model that is averaged and the one before the
            steps.

    Raises:
        InvalidConfig: see `Trainer`; or the algorithm does not fit the model.
    """

    def __init__(self, algorithm: Algorithm, task: Task, data: Data, *, has_alarm: bool = False, **terms: Any) -> None:
        super().__init__(task, data, **terms)
        self._algorithm = algorithm
        self._space = _space(self._model)  # the layout of the model's tensors in a flat vector
        self._initial = torch.from_numpy(flatten(self._model))
        algorithm.init(self._initial, self._space)  # raises if the algorithm does not fit the model
        self._shared = SharedPart(algorithm, self._space)
        self._trainable = _trainable(self._model, self._space)
        self._is_shared_buffer = self._shared_buffers()
        self._proposed: _Proposed | None = None
        self._fading = Fading(has_alarm and algorithm.vectors > 1)  # The second vector is the tracker.

    def _shared_buffers(self) -> Tensor | None:
        """Return which values are averaged but not trained, bool [size]; None if there are none."""
        is_buffer = torch.ones(self._space.size, dtype=torch.bool)
        for _, place in self._trainable:
            is_buffer[place] = False
        if self._shared.indices is not None:
            is_shared = torch.zeros_like(is_buffer)
            is_shared[self._shared.indices] = True
            is_buffer &= is_shared
        return is_buffer if bool(is_buffer.any()) else None

    @staticmethod
    def verify(algorithm: Algorithm, task: Task) -> None:
        """Check that an algorithm fits the model of a task.

        Raises:
            InvalidConfig: the algorithm does not fit the model.
        """
        model = make_model(task)
        algorithm.init(torch.from_numpy(flatten(model)), _space(model))

    @property
    def fixed(self) -> int:
        """How many values at the end of an averaged vector do not belong to the model."""
        trackers = self._algorithm.vectors - 1
        return trackers * self._shared.width + self._fading.width

    def begin(self, initial: Vector) -> Vector:
        """Return the vector that `train` takes in the first round: the shared part of `initial`, followed by zeros."""
        self._initial = to_tensor(initial)
        return self._join((self._initial,))

    def shared_positions(self, positions: NDArray[np.int64]) -> NDArray[np.int64]:
        """See `Trainer.shared_positions`."""
        shared = self._shared.indices
        return positions if shared is None else np.flatnonzero(np.isin(shared.numpy(), positions))

    def model_after(self, vector: Vector, mixed: bool) -> Vector:
        """Return the model, float32 [size], of a peer whose state is `vector`."""
        return to_vector(self._state_after(vector, mixed)["x"])

    def train(self, vector: Vector, round: int, seconds: float = math.inf, mixed: bool = True) -> Trained:
        """Apply the result of the last round, do the local work of this one, and return the vector to average.

        Args:
            vector: the state of the peer, float32. It is not changed.
            round: the round.
            seconds: see `Trainer.train`.
            mixed: whether `vector` is the average with the last returned vector in it. If not, the peer missed that
                round: the model is taken from `vector`, and the algorithm says what becomes of the rest of its state.

        Raises:
            RoundFailed: see `Trainer.train`.
            InvalidConfig: see `Trainer.train`.
        """
        until = self._deadline(round, seconds)
        state = self._state_after(vector, mixed)
        note = ""
        if not self._fading.is_on and self._signals_false_update(vector, mixed):
            self._fading.is_on = True
            note = FADES
        if self._fading.is_on:
            state = faded(state, FADING)
        assign(self._model, to_vector(state["x"]))
        try:
            if self._writes_statistics(round):
                return self._propose_statistics(state, round)
            return replace(self._propose(state, round, until), note=note)
        except Exception:
            self._work.reset()
            raise

    def _signals_false_update(self, vector: Vector, mixed: bool) -> bool:
        """Return whether an average has some member's alarm, or a tracker that this peer's protocol has cleared."""
        return self._fading.is_alarm_in(vector) or (mixed and self._is_tracker_cleared(vector))

    def _propose_statistics(self, state: State, round: int) -> Trained:
        """Return the model to average in a round without steps. The algorithm has no part in such a round.

        Some tasks use their first rounds to measure their data, such as the means of a table's columns. The task has
        just written these statistics into the model.
        """
        measured = self._without_steps(round, to_vector(state["x"]))
        model = to_tensor(measured.vector)
        self._proposed = _Proposed({**state, "x": model}, vectors=(), lr=math.nan, count=0)
        return replace(measured, vector=self._join((model,)))

    def _propose(self, state: State, round: int, until: float) -> Trained:
        """Let the algorithm do its local work, and clip the model that it wants averaged."""
        start = self._shared.masked(state["x"])  # a copy, which the steps cannot overwrite; personal values are 0
        local = self._round_work(round, until, self._work.rate, self._local_steps)
        with seeded(round_seed(self._seed, round), self._device), self._constant_check.during(round):
            state, request = self._algorithm.propose(state, local, self._space)
        model, *trackers = request.vectors
        if self._is_shared_buffer is not None:  # Algorithms move only parameters. Buffers are sent as they are now.
            model = torch.where(self._is_shared_buffer, torch.from_numpy(flatten(self._model)), model)

        start[self.exempt] = model[self.exempt]
        norm = _norm(model - start)
        verify_finite(round, "model", norm)
        for tracker in trackers:
            verify_finite(round, "mean step", _norm(tracker))
        clipped = bool(self._clip_norm) and norm > self._clip_norm
        if clipped:
            model = start + (model - start) * (self._clip_norm / norm)

        vectors = (model, *trackers)
        # A single assignment, because another thread may ask for the model.
        self._proposed = _Proposed(state, vectors, local.lr, local.count)
        return Trained(self._join(vectors), local.loss, norm, clipped=clipped, steps=local.count)

    def _round_work(self, round: int, until: float, lr: float, count: int) -> RoundWork:
        """Return the object through which the algorithm computes gradients and makes local steps.

        The first step is always made, and further ones only before the clock time `until`.
        """

        def backward(reuses_minibatch: bool) -> float:
            return self._task_steps.backward(round, again=reuses_minibatch)

        model = LocalModel(self._model, self._trainable)
        return RoundWork(model, backward, partial(self._steps, round, until), lr, count)

    def _join(self, vectors: tuple[Tensor, ...]) -> Vector:
        """Return the vector to average, with the sections that the top of this file lists."""
        joined = self._shared.join(vectors, spare=self._fading.width)
        self._fading.write_alarm(joined)
        return joined

    def _state_after(self, vector: Vector, mixed: bool) -> State:
        """Return the algorithm's state after the last round. If `mixed`, `vector` is that round's average."""
        averages = self._shared.split(self._fading.without_alarm(vector))  # the model, and perhaps the tracker
        model = averages[0]

        def with_personal_values_of(own: Tensor) -> Tensor:
            return self._shared.merge(own, model)

        proposed = self._proposed
        if proposed is None:  # before the first round
            return self._algorithm.init(with_personal_values_of(self._initial), self._space)
        if not proposed.vectors:  # the last round only wrote statistics
            return {**proposed.state, "x": with_personal_values_of(proposed.state["x"])}
        # `apply` and `missed` make no steps. They read only the learning rate and the number of steps.
        local = self._round_work(round=0, until=0.0, lr=proposed.lr, count=proposed.count)
        if mixed and not self._is_tracker_cleared(vector):  # the ordinary case
            state = self._algorithm.apply(proposed.state, Request(averages), local, self._space)
            x = state["x"]
            if self._is_shared_buffer is not None:  # buffers take the plain average, whatever the algorithm does
                x = torch.where(self._is_shared_buffer, model, x)
            return {**state, "x": x}
        # Without an average, or without its tracker, the round counts as missed.
        # `missed` takes the states before and after the proposal. No algorithm here reads the first, so it is not kept.
        request = Request(proposed.vectors)
        state = self._algorithm.missed(proposed.state, proposed.state, request, local, self._space)
        # Of the algorithm's model only the personal values are kept. The shared ones are those of `vector`.
        return {**state, "x": with_personal_values_of(state["x"])}

    def _is_tracker_cleared(self, vector: Vector) -> bool:
        """Return whether an average has a tracker, and the protocol has cleared it to all zeros."""
        proposed = self._proposed
        tracker = vector[self._shared.width :]
        if proposed is None or len(proposed.vectors) <= 1:
            return False
        has_nonzero = tracker[::1024].any() or tracker.any()  # Every 1024th value usually suffices, which is faster.
        return not has_nonzero

    # What a checkpoint holds

    def _extra_state(self) -> dict[str, object]:
        proposed = self._proposed
        if proposed is None:
            return {"proposed": None}
        kept = [proposed.state, list(proposed.vectors), proposed.lr, proposed.count]
        return {"proposed": kept, "fades": self._fading.is_on}

    def _restore_extra(self, values: dict[str, Any]) -> None:
        if values["proposed"] is None:
            self._proposed = None
            return
        state, vectors, lr, count = values["proposed"]
        fresh_state = self._algorithm.init(self._initial, self._space)
        for name, tensor in fresh_state.items():
            if state[name].shape != tensor.shape or state[name].dtype != tensor.dtype:
                raise ValueError(f"{name} belongs to another model")
        if any(each.shape != self._initial.shape for each in vectors):
            raise ValueError("the vectors belong to another model")
        self._proposed = _Proposed(state, tuple(vectors), float(lr), int(count))
        self._fading.is_on = bool(values.get("fades"))  # older states lack it


def _space(model: nn.Module) -> Space:
    """Return the layout of a model's tensors in a flat vector. A `Space` holds `n` peers' models; here one."""
    order = layout(model)
    blocks = [Block(name, shape, stored=shape) for name, shape in zip(order.names, order.shapes, strict=True)]
    return Space(n=1, blocks=tuple(blocks))


def _trainable(model: nn.Module, space: Space) -> list[tuple[nn.Parameter, slice]]:
    """Return the trainable parameters with their positions in the vector."""
    places = positions(space)
    return [(p, places[name]) for name, p in model.named_parameters() if p.requires_grad]


def _norm(vector: Tensor) -> float:
    return float(torch.linalg.vector_norm(vector, dtype=torch.float64))
