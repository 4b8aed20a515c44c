"""What `p2pfl.join` needs of a script's model, whatever its framework."""

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from p2pfl.learning.tensors.raw_tensor import Part, RawTensor

Evaluate = Callable[[Any], Mapping[str, Any]]
"""The user's function from the model to its metrics by name."""
Parts = Sequence[Part]
"""Bytes in several pieces. An optimizer's state is larger than the model, and joining the pieces would copy it."""
_SAMPLE_SIZE = 1024


class Mark(NamedTuple):
    """What is cheap to know of a tensor.

    Attributes:
        sample: a checksum of the values that `grid_of` picks.
        version: changes when the framework writes or replaces the tensor; None if it does not tell.
    """

    sample: int
    version: object = None


def grid_of(array: Any) -> Any:
    """Return evenly spaced values of any framework's array, at most `_SAMPLE_SIZE`."""
    shape = tuple(getattr(array, "shape", ()))
    if math.prod(shape) <= _SAMPLE_SIZE:
        return array
    per_axis = int(_SAMPLE_SIZE ** (1 / sum(side > 1 for side in shape)))
    return array[tuple(slice(None, None, math.ceil(side / per_axis)) for side in shape)]


@dataclass(frozen=True)
class DefaultEvaluate:
    """An `Evaluate` that the script has not asked for. Only `p2pfl run`, shared metrics and early stopping use it.

    Elsewhere it would lengthen rounds that have a deadline, and its loss could reject the last average.

    Attributes:
        runs_always: True for a function that the user has written for another framework to call.
    """

    function: Evaluate
    runs_always: bool = False

    def __call__(self, model: Any) -> Mapping[str, Any]:
        """Return the model's metrics."""
        return self.function(model)


class Weights(Protocol):
    """The tensors of a script's model, and the objects in `join(keep=...)`, whose states must survive a restart."""

    model: Any
    """The model, as `as_one_model` has returned it."""
    changed_after_step: set[str]
    """The keys of the tensors that keep their zeros in `add_outer_step`."""

    @property
    def keep(self) -> Sequence[Any]:
        """The objects whose states a restart restores."""

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shape of each tensor by key. A tied tensor is there under each of its keys."""

    def tied(self) -> dict[str, str]:
        """Return, for each further key of a tied tensor, its first key."""

    def parameters_among(self, keys: Collection[str], *, guess: bool) -> list[str]:
        """Return those of the keys that are trainable parameters, and so no buffers.

        Plain arrays do not tell. With `guess` their names decide, and otherwise none is returned.
        """

    def write(self, tensors: Mapping[str, RawTensor]) -> None:
        """Copy these values into the model, by key. Keep no reference to them, and convert their dtypes."""

    def add_outer_step(self, average: Mapping[str, RawTensor], start: Mapping[str, RawTensor]) -> bool:
        """Move these tensors from the `average` that they were given to the `start`, by key.

        One that the script has changed meanwhile moves by the difference, except where it is 0, as after pruning.
        It keeps its zeros in later rounds too: once all members have pruned, the mask no longer changes the average.
        Return whether none was changed.
        """

    def note_result(self) -> None:
        """Note that the model has the job's result."""

    def read(self, keys: Collection[str]) -> dict[str, RawTensor]:
        """Return the present values of these tensors, by key. They may share the model's memory.

        If the script runs as several processes, as with torch.distributed, all but the first get an empty result.
        """

    def each_whole(self, keys: Sequence[str]) -> Iterator[RawTensor]:
        """Yield the values of these tensors at every rank, one at a time."""

    def watch_round(self, round: int) -> AbstractContextManager[None]:
        """Return a context for a round's training."""

    def marks(self, keys: Collection[str]) -> dict[str, Mark]:
        """Return the marks of these tensors, or of this rank's shards, in a time that their sizes do not change."""

    def checksums(self, keys: Collection[str]) -> dict[str, int]:
        """Return a checksum over all values of each of these tensors, or of this rank's shards."""

    def metrics(self, evaluate: Evaluate) -> object:
        """Return what the user's function says of the model."""

    def kept_state(self, progress: Mapping[str, Any] | None = None) -> Parts:
        """Return the states in `keep` and the loop's `progress`, in any format; empty if there is neither.

        The parts may share the objects' memory, so read them before the script goes on.
        """

    def restore(self, kept_state: bytes) -> dict[str, Any]:
        """Give the objects in `keep` what `kept_state` returned before a restart, and return the progress in it."""
