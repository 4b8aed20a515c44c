"""The interface of a member's local steps: a model's vector goes in, and the trained one comes out."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, runtime_checkable

from torch import nn

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.text import round_text
from p2pfl.learning.vector import Vector


class Stepped(NamedTuple):
    """The model after local steps, as a new float32 [size]; their mean loss, nan if unknown; and their number."""

    vector: Vector
    loss: float
    steps: int


@dataclass
class RoundMoments:
    """Adam's second moments on their way between a vector and one round's steps, past the algorithm.

    Attributes:
        names: the tensors whose moments are shared, in the vector's order.
        average: that of the last sum, float32 [the sum of `moments_length`]; None if it is not to be applied.
        members: how many members were in that sum.
        own: what the steps have left for the next sum; None for zeros.
        lacking: the tensors without moments, if the steps have changed any of them.
    """

    names: tuple[str, ...] = ()
    average: Vector | None = None
    members: int = 0
    own: Vector | None = None
    lacking: frozenset[str] = frozenset()


class LocalSteps(ABC):
    """Trains and evaluates on one member's data. Given vectors are float32 [size], and are never changed.

    Attributes:
        model: tells the names and shapes of the tensors in a vector, and which of them are trained.
        moments: the trainer replaces them before each round. Only a script's steps use them.
        untrained: the parameters in a vector that no optimizer trains, such as a script's EMA.
        state_source: the task's method to blame if a checkpoint cannot hold the state.
    """

    untrained: frozenset[str] = frozenset()
    state_source = "train"

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self.moments = RoundMoments()

    @property
    def rate(self) -> float:
        """The learning rate; nan if it is unknown."""
        return math.nan

    @abstractmethod
    def run(self, start: Vector, round: int, goes_on: Callable[[int], bool], steer: Callable[[], None]) -> Stepped:
        """Make the steps of a round. A user's own loop ignores `goes_on` and `steer`.

        Args:
            start: the model to begin with.
            round: counts from 0.
            goes_on: gets the number of steps made so far, and returns whether to make another one.
            steer: is called before each step of the optimizer, and may change the gradients in `model`.

        Raises:
            RoundFailed: the task fails, or its loss is not finite.
        """

    def before_outer_step(self, average: Callable[[], Vector], round: int) -> None:
        """Note that `run` or `reset` comes next. Until `run` returns, `average` gives the model before the step."""

    def prepare(self) -> None:
        """Do what need not wait for the outer step. Without this call, `run` does that."""

    def gradient(self, start: Vector, round: int, *, again: bool) -> Stepped:
        """Leave in `model` the gradients over the next minibatch, or `again` over the last one. Only buffers move."""
        del start, round, again
        raise InvalidConfig("this algorithm needs the gradients of single steps; use a p2pfl.Task")

    def measure(self, start: Vector, round: int) -> Stepped | None:
        """Return the model with the statistics that `Task.measure` writes in place of steps; None if it writes none."""
        del start, round
        return None

    @abstractmethod
    def evaluate(self, vector: Vector) -> dict[str, float]:
        """Return a model's metrics on the held-out examples."""

    def take_note(self) -> str:
        """Return, once, what the operator should know after a round; empty for nothing."""
        return ""

    def reset(self) -> None:
        """Forget what a failed round may have spoiled."""

    @abstractmethod
    def state(self) -> dict[str, object]:
        """Return the entries of a checkpoint that `restore` takes."""

    @abstractmethod
    def restore(self, values: dict[str, Any], restore_trainer: Callable[[], None]) -> list[str]:
        """Continue from a checkpoint; return notes on what could not be restored.

        Args:
            values: has what `state` returned.
            restore_trainer: restores the trainer's part of the checkpoint. It is called once `values` are known to fit
                and before this object changes, so that a checkpoint that does not fit changes neither.
        """


@runtime_checkable
class MakesSteps(Protocol):
    """A task that brings its own local steps, as that of a script does."""

    def make_steps(self, local_steps: int) -> LocalSteps:
        """Return them, for the charter's number of steps in a round."""


def verify_finite(round: int, what: str, value: float) -> None:
    """Check that a result of training is finite.

    Raises:
        RoundFailed: the value is nan or infinite.
    """
    if not math.isfinite(value):
        raise RoundFailed(
            f"training diverged in {round_text(round)}: the {what} is {value}; "
            "lower the learning rate in the task's optimizer, or bring its inputs to a smaller scale"
        )
