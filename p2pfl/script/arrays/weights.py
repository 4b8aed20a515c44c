"""The `Weights` of a model that is no torch module."""

import copy
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from enum import Enum, auto
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import round_text
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.script.arrays.holders import KerasModel, Nest, holder_of
from p2pfl.script.arrays.kept import Kept
from p2pfl.script.arrays.keras_fit import KerasFit
from p2pfl.script.model.leaves import are_equal, has_fractions, is_instance, shape_of, values_of
from p2pfl.script.model.weights import Evaluate, Mark, Parts, grid_of
from p2pfl.script.warning import Mistake, warn

AVERAGE_NOT_TAKEN = Mistake(
    "average-not-read",
    "{round} has set federation.model without reading it, so it may not have trained from the average",
    "begin each round with params = federation.model",
)
OPTIMIZER_NOT_KEPT = Mistake(
    "incomplete-keep",
    "keep lacks the optimizer {kind}, so a restarted script would begin its state and its schedule anew",
    "compile the model before p2pfl.join",
)
_STATELESS = ["iteration", "learning_rate"]
"""The variables of Keras's plain SGD. With a schedule, an optimizer lacks the second."""


class _Average(Enum):
    """What the script has done with the average of the present round.

    JAX's arrays cannot be changed in place. So a script must fetch the average from `federation.model`, and assign the
    trained arrays to it. A script that forgets the first half would train alone, without any error.
    """

    UNREAD = auto()
    READ = auto()
    REPLACED_UNREAD = auto()


class ArrayWeights:
    """Reads and writes a model's arrays; see `p2pfl.script.model.weights.Weights`.

    Raises:
        InvalidConfig: the model or an object in `keep` is of no known kind.
    """

    def __init__(self, model: Any, keep: Sequence[Any]) -> None:
        self._holder = holder_of(model)
        compiled = getattr(model, "optimizer", None) if isinstance(self._holder, KerasModel) else None
        is_unlisted = compiled is not None and not any(each is compiled for each in keep)
        self.keep = [*keep, compiled] if is_unlisted else keep
        self._kept = Kept(self.keep, model)
        self._keras_fit = KerasFit()
        self._first_shapes = self.shapes()
        self._integer_keys: set[str] = set()
        """The keys of the arrays that the charter's model has as integers. These are never averaged."""
        self._average = _Average.READ
        self._has_warned = False
        self._is_assigned = False
        self._last_optimizer: Any = None
        self._has_warned_of_keep = False
        self.changed_after_step: set[str] = set()

    @property
    def is_trained_in_place(self) -> bool:
        """Whether the model is plain arrays that the script has never handed back, so that new ones would be missed."""
        return isinstance(self._holder, Nest) and not self._is_assigned

    @property
    def is_immutable(self) -> bool:
        """Whether an average reaches the script's arrays only when it reads `federation.model`."""
        leaves = self._holder.leaves().values()
        return isinstance(self._holder, Nest) and any(is_instance(leaf, "jax", "Array") for leaf in leaves)

    @property
    def model(self) -> Any:
        """The model, which the script sees as `federation.model`. If its steps return new arrays, it assigns them."""
        if self._average is _Average.UNREAD:
            self._average = _Average.READ
        return self._holder.value

    @model.setter
    def model(self, model: Any) -> None:
        self._is_assigned = True
        if model is self._holder.value:
            return
        if self._average is _Average.UNREAD:
            self._average = _Average.REPLACED_UNREAD
        self._holder = holder_of(model)

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shape of each array by key."""
        return {key: shape_of(leaf) for key, leaf in self._holder.leaves().items()}

    def tied(self) -> dict[str, str]:
        """Return which keys share one array with another key. Only torch modules have such tied weights."""
        return {}

    def parameters_among(self, keys: Collection[str], *, guess: bool) -> list[str]:
        """Return those of the keys that `save_model` would store as trained parameters."""
        if isinstance(self._holder, Nest) and not guess:
            return []
        leaves = self._holder.leaves()
        untrained = {*self._holder.buffers(), *self._holder.frozen()}
        candidates = [key for key in keys if key not in untrained and not key.endswith("num_batches_tracked")]
        return [key for key in candidates if values_of(leaves[key], key).is_floating]

    def write(self, tensors: Mapping[str, RawTensor]) -> None:
        """Copy these values into the model."""
        self._verify_shapes()
        self._holder.write(tensors)
        self._integer_keys |= {key for key, values in tensors.items() if not values.is_floating}

    def add_outer_step(self, average: Mapping[str, RawTensor], start: Mapping[str, RawTensor]) -> bool:
        """See `Weights.add_outer_step`."""
        tensors = self.read(start.keys())
        changed = {key for key, raw in tensors.items() if not are_equal(average[key], raw)}
        self.changed_after_step |= changed
        moved = {}
        for key in tensors.keys() & self.changed_after_step:
            own, new = tensors[key].numbers(), start[key].numbers()
            if key in changed:
                new = own - average[key].numbers() + new
            moved[key] = RawTensor.of(np.where(own == 0, own, new))
        self._holder.write({**start, **moved})
        return not changed

    def note_result(self) -> None:
        """Do nothing, since only torch's optimizers are searched for weights."""

    def read(self, keys: Collection[str]) -> dict[str, RawTensor]:
        """Return the present values of these arrays.

        Raises:
            InvalidConfig: the script has trained an array that is never averaged.
        """
        self._verify_shapes()
        leaves = self._holder.leaves()
        tensors = {key: values_of(leaves[key], key) for key in keys}
        integer_keys = self._integer_keys & tensors.keys()
        if trained := [key for key in integer_keys if has_fractions(tensors[key])]:
            raise InvalidConfig(
                f"p2pfl.join: the charter's model has {min(trained)} as integers, which are not averaged, and the "
                "script has fractions there; begin it with 0.0 in place of 0, and save the model for a new charter"
            )
        return tensors

    @contextmanager
    def watch_round(self, round: int) -> Iterator[None]:
        """Warn if the training in this context replaces the average without having read it."""
        self._average = _Average.UNREAD
        with self._keras_fit.round(self._holder.value) if isinstance(self._holder, KerasModel) else nullcontext():
            yield
        if self._average is _Average.REPLACED_UNREAD and not self._has_warned:
            self._has_warned = True
            warn(AVERAGE_NOT_TAKEN.format(round=round_text(round)))
        if isinstance(self._holder, KerasModel):
            self._warn_unless_kept(getattr(self._holder.value, "optimizer", None))

    def _warn_unless_kept(self, optimizer: Any) -> None:
        """Name a Keras optimizer that has carried its state from the last round into this one."""
        earlier, self._last_optimizer = self._last_optimizer, optimizer
        if optimizer is not earlier or self._has_warned_of_keep or any(each is optimizer for each in self.keep):
            return
        if getattr(optimizer, "built", False) and [each.name for each in optimizer.variables] != _STATELESS:
            self._has_warned_of_keep = True
            warn(OPTIMIZER_NOT_KEPT.format(kind=type(optimizer).__name__))

    def each_whole(self, keys: Sequence[str]) -> Iterator[RawTensor]:
        """Yield these arrays. They leave their device one by one."""
        self._verify_shapes()
        leaves = self._holder.leaves()
        return (values_of(leaves[key], key) for key in keys)

    def marks(self, keys: Collection[str]) -> dict[str, Mark]:
        """Return the marks of these arrays."""
        self._verify_shapes()
        leaves = self._holder.leaves()
        return {key: Mark(zlib.crc32(values_of(grid_of(leaves[key]), key).data.data)) for key in keys}

    def checksums(self, keys: Collection[str]) -> dict[str, int]:
        """Return the checksums of these arrays. They leave their device one by one."""
        leaves = self._holder.leaves()
        return {key: zlib.crc32(values_of(leaves[key], key).data.data) for key in keys}

    def metrics(self, evaluate: Evaluate) -> object:
        """Call the user's evaluation function on the model, and return its result."""
        return evaluate(self._holder.value)

    def kept_state(self, progress: Mapping[str, Any] | None = None) -> Parts:
        """Return the states of the objects in `keep`."""
        return [self._kept.state(progress)]

    def restore(self, kept_state: bytes) -> dict[str, Any]:
        """Give the objects in `keep` their states from before a restart, and return the loop's progress."""
        # A dict in `keep` may hold the model beside the optimizer's state. Its old values must not replace the average.
        average = copy.deepcopy(self.read(self._first_shapes.keys()))
        progress = self._kept.restore(kept_state)
        self._holder.write(average)
        return progress

    def _verify_shapes(self) -> None:
        """Check that the model has the keys and shapes that it began with. New arrays would never be averaged."""
        if differences := self.shapes().items() ^ self._first_shapes.items():
            key, _ = min(differences)
            raise InvalidConfig(
                f"p2pfl.join: the array {key} is missing, new, or of another shape since the start; "
                "federation.model must keep the keys and shapes of the model that join got"
            )
