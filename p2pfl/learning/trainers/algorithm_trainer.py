"""Runs a decentralized algorithm, such as DiLoCo or gradient tracking, on one peer.

An `Algorithm` has two halves in each round: `propose` does the local work and returns vectors to average, and `apply`
takes their average. A `Trainer` has only `train`. So each call of `train` first ends the last round with the average
that it gets (`_state_after`), and then begins the next (`_propose`). In between, the algorithm's state is in
`_proposed`; its entry "x" is the model. If the peer's vector did not get into the average, the round was *missed*, and
the argument `mixed` is false.

The vector that is averaged has up to three sections:

1. The model, without the tensors that members do not share (`shared_part.py`).
2. For gradient tracking and K-GT, the *tracker*: a mean gradient, from which each member corrects its own gradients.
3. With a tracker, and if the charter asks for it, one more value: the *alarm*.

The alarm defends against false updates, which would stay in the corrections for ever:

* If an average moves the model further than honest members can (`p2pfl.gossip.norm_bound`), the peer sets its tracker
  to zero before it passes the average to this trainer.
* A trainer that finds such a cleared tracker lets its corrections *fade*, that is shrink in every later round. It also
  sets the alarm in its vectors from then on.
* A trainer that finds an alarm in an average does the same. So soon the corrections of all members fade.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.learning.algorithms import Algorithm, State
from p2pfl.learning.algorithms.engine import Request, Steps
from p2pfl.learning.algorithms.tracking import faded
from p2pfl.learning.seeding import seeded
from p2pfl.learning.space import Block, Space
from p2pfl.learning.task import Data, Task, make_model
from p2pfl.learning.trainers.shared_part import SharedPart, positions, to_tensor, to_vector
from p2pfl.learning.trainers.task_steps import verify_finite
from p2pfl.learning.trainers.trainer import Trained, Trainer, round_seed
from p2pfl.learning.vector import Vector, assign, flatten, layout, lost_by_rounding

FADING = 0.25
"""The share by which corrections fade in each round. Resetting them once would not do: they must sum to zero over all
members, so all would have to reset them in the same round."""
ALARM = 2.0**-10
"""The last value of a member's vector once its corrections fade: small beside a step, large beside a sum's rounding."""
_FAINTEST_ALARM = ALARM / 1024
"""What is left of one member's alarm in an average of a thousand members."""
FADES = (
    "an average was beyond a member's norm bound, so from now on the algorithm's corrections fade; a false update "
    "would stay in them for ever"
)
"""The note for the user when the corrections begin to fade."""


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
        has_alarm: whether vectors with a tracker end in one more value, which tells all members that corrections fade.
            If only some members' did, the model would come to fit only their data.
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
        self._has_alarm = has_alarm and algorithm.vectors > 1  # The second vector is the tracker.
        self._fades = False
        """Whether corrections fade in each round. It is never turned off again."""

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
        return trackers * self._shared.width + int(self._has_alarm)

    def begin(self, initial: Vector) -> Vector:
        """Return the vector that `train` takes in the first round: the shared part of `initial`, followed by zeros."""
        self._initial = to_tensor(initial)
        return self._join((self._initial,))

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
        if not self._fades and self._signals_false_update(vector, mixed):
            self._fades = True
            note = FADES
        if self._fades:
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
        """Return whether another member has set the alarm in an average, or this peer has cleared its tracker."""
        if self._has_alarm and abs(vector[-1]) > _FAINTEST_ALARM:
            return True
        return mixed and self._is_tracker_cleared(vector)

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
        start = self._shared.masked(state["x"])  # a copy, because the steps may overwrite the state
        local = _RoundWork(self, round, until, self._work.rate, self._local_steps)
        with seeded(round_seed(self._seed, round), self._device), self._verifying_constants(round):
            state, request = self._algorithm.propose(state, local, self._space)
        model, *trackers = request.vectors
        if self._is_shared_buffer is not None:  # Algorithms move only parameters. Buffers are sent as they are now.
            model = torch.where(self._is_shared_buffer, torch.from_numpy(flatten(self._model)), model)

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

    def _join(self, vectors: tuple[Tensor, ...]) -> Vector:
        """Return the vector to average, with the sections that the top of this file lists."""
        joined = self._shared.join(vectors, spare=int(self._has_alarm))
        if self._has_alarm and self._fades:
            joined[-1] = ALARM
        return joined

    def _state_after(self, vector: Vector, mixed: bool) -> State:
        """Return the algorithm's state after the last round. If `mixed`, `vector` is that round's average."""
        parts = self._shared.split(vector[:-1] if self._has_alarm else vector)
        model = parts[0]
        proposed = self._proposed
        if proposed is None:  # before the first round
            return self._algorithm.init(self._shared.merge(self._initial, model), self._space)
        if not proposed.vectors:  # the last round only wrote statistics
            return {**proposed.state, "x": self._shared.merge(proposed.state["x"], model)}
        # `apply` and `missed` make no steps. They read only the learning rate and the number of steps.
        local = _RoundWork(self, round=0, until=0.0, lr=proposed.lr, count=proposed.count)
        if mixed and not self._is_tracker_cleared(vector):  # the ordinary case
            state = self._algorithm.apply(proposed.state, Request(parts), local, self._space)
            x = state["x"]
            if self._is_shared_buffer is not None:  # buffers take the plain average, whatever the algorithm does
                x = torch.where(self._is_shared_buffer, model, x)
            return {**state, "x": x}
        # Without an average, or without its tracker, the round counts as missed.
        # `missed` takes the states before and after the proposal. No algorithm here reads the first, so it is not kept.
        request = Request(proposed.vectors)
        state = self._algorithm.missed(proposed.state, proposed.state, request, local, self._space)
        return {**state, "x": self._shared.merge(state["x"], model)}

    def _is_tracker_cleared(self, vector: Vector) -> bool:
        """Return whether the tracker in an average is all zeros. The norm bound clears it in an average beyond it."""
        proposed = self._proposed
        tracker = vector[self._shared.width :]
        if proposed is None or len(proposed.vectors) <= 1:
            return False
        has_nonzero = tracker[::1024].any() or tracker.any()  # The sample usually saves reading all values.
        return not has_nonzero

    # What a checkpoint holds

    def _extra_state(self) -> dict[str, object]:
        proposed = self._proposed
        if proposed is None:
            return {"proposed": None}
        kept = [proposed.state, list(proposed.vectors), proposed.lr, proposed.count]
        return {"proposed": kept, "fades": self._fades}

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
        self._fades = bool(values.get("fades"))  # older states lack it

    # Local work, for `_RoundWork`

    def _gradient(self, x: Tensor, round: int, again: bool) -> tuple[Tensor, float]:
        """Return the gradient at `x` over the next minibatch, or `again` over the last one, and the loss."""
        assign(self._model, to_vector(x))
        self._model.train()
        loss = self._task_steps.backward(round, again=again)
        gradient = torch.zeros_like(x)
        for parameter, place in self._trainable:
            if parameter.grad is not None:
                gradient[place] = parameter.grad.reshape(-1).to(torch.float32)
        return gradient, loss

    def _corrected_steps(
        self, x: Tensor, round: int, until: float, steer: Callable[[], None]
    ) -> tuple[Tensor, float, int]:
        """Make local steps from `x`; return the resulting model, the mean loss and the number of steps."""
        start = to_vector(x)
        assign(self._model, start)
        # A model in 16 bits cannot hold `start` exactly. What it loses is added back after the steps.
        lost = lost_by_rounding(self._model, start)
        loss, steps = self._steps(round, until, steer)
        trained = flatten(self._model)
        return torch.from_numpy(trained if lost is None else trained + lost), loss, steps


class _RoundWork:
    """The local work of a round, with the interface of `p2pfl.learning.algorithms.engine.LocalWork`.

    Attributes:
        lr: the learning rate.
        count: the number of steps to make; afterwards the number that was made.
        loss: their mean loss; nan before.
    """

    def __init__(self, trainer: AlgorithmTrainer, round: int, until: float, lr: float, count: int) -> None:
        self.lr = lr
        self.count = count
        self.loss = math.nan
        self._trainer = trainer
        self._round = round
        self._until = until

    def gradient(self, x: Tensor, *, again: bool = False) -> Tensor:
        """See `LocalWork.gradient`."""
        gradient, self.loss = self._trainer._gradient(x, self._round, again)
        self.count = 1
        return gradient

    def steps(
        self,
        x: Tensor,
        *,
        correction: Tensor | None = None,
        prox: float = 0.0,
        anchor: Tensor | None = None,
        momentum: Tensor | None = None,
        beta: float = 0.0,
        nesterov: bool = False,
        out: Tensor | None = None,
    ) -> Steps:
        """See `LocalWork.steps`. `out` is ignored."""
        del out
        if prox and anchor is None:
            raise ValueError("prox has no anchor")
        pull = anchor if prox else None  # the model toward which the proximal term pulls

        def steer() -> None:
            """Change the gradients before each step of the optimizer, by the formulas of `LocalWork.steps`."""
            if correction is None and pull is None and momentum is None:
                return
            for parameter, place in self._trainer._trainable:
                gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
                if correction is not None:
                    gradient = gradient + _like(correction[place], parameter)
                if pull is not None:
                    gradient = gradient + prox * (parameter.detach() - _like(pull[place], parameter))
                if momentum is not None:
                    momentum[place].mul_(beta).add_(gradient.reshape(-1).to(momentum))
                    m = _like(momentum[place], parameter)
                    gradient = gradient + beta * m if nesterov else m.clone()
                parameter.grad = gradient

        moved, self.loss, self.count = self._trainer._corrected_steps(x, self._round, self._until, steer)
        return Steps(moved, torch.tensor([self.loss]), momentum)


def _space(model: nn.Module) -> Space:
    order = layout(model)
    return Space(1, tuple(Block(name, shape, shape) for name, shape in zip(order.names, order.shapes, strict=True)))


def _trainable(model: nn.Module, space: Space) -> list[tuple[nn.Parameter, slice]]:
    """Return the trainable parameters with their positions in the vector."""
    places = positions(space)
    return [(p, places[name]) for name, p in model.named_parameters() if p.requires_grad]


def _norm(vector: Tensor) -> float:
    return float(torch.linalg.vector_norm(vector, dtype=torch.float64))


def _like(flat: Tensor, parameter: Tensor) -> Tensor:
    """Return flat values in the shape and dtype of a parameter, and on its device."""
    return flat.view(parameter.shape).to(parameter)
