"""Shows a script's model by the job's names. Messages have tensors by name, and `Weights` has them by key."""

from collections.abc import Callable, Iterable, Mapping, Sequence

from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.script.links.tensor_keys import is_personal, match
from p2pfl.script.links.terms import Terms
from p2pfl.script.model.leaves import is_torch_model
from p2pfl.script.model.loss_buffers import LossBuffers, unchanged
from p2pfl.script.model.weights import Weights


class JobTensors:
    """The tensors of one script. Call `follow` first. All ranks call each method together.

    Attributes:
        key_of_name: the model's key for each name in the job's model.
        loss_buffers: stay at their site, and so are neither loaded nor read.
    """

    def __init__(self, weights: Weights, *, is_first_rank: bool) -> None:
        self._weights = weights
        self._is_first_rank = is_first_rank
        self.loss_buffers = LossBuffers(weights)

    def follow(self, terms: Terms) -> None:
        """Work under these terms. Raises `InvalidConfig` if the model does not fit them."""
        self._charter = terms.charter
        self.key_of_name, self._reshaped_personal = match(self._weights, terms)
        self._constants = frozenset(terms.constants)

    @property
    def personal_keys(self) -> list[str]:
        return [key for name, key in self.key_of_name.items() if is_personal(self._charter, name)]

    @property
    def loaded_keys(self) -> dict[str, str]:
        """The part of `key_of_name` that gets the peer's values."""
        return {name: self.key_of_name[name] for name in self._shared(self.key_of_name)}

    def keys(self, names: Iterable[str]) -> list[str]:
        return [self.key_of_name[name] for name in names]

    def load(self, tensors: Mapping[str, RawTensor]) -> list[str]:
        """Write these values into the model. Return the keys of the constants among them."""
        names = self._shared(tensors)
        self._weights.write({self.key_of_name[name]: tensors[name] for name in names})
        return self.keys(name for name in names if name in self._constants)

    def read(self, names: Sequence[str]) -> dict[str, RawTensor]:
        """Return the present values of these tensors, as `Weights.read` does."""
        return self._read(self._shared(names))

    def reshaped_personal(self) -> dict[str, RawTensor]:
        """Return the personal tensors whose shapes differ from the charter's."""
        return self._read(self._reshaped_personal)

    def update(self, given: Callable[[], Mapping[str, RawTensor]]) -> dict[str, RawTensor]:
        """Return all tensors but the constants. A loss's buffers have the values that the script was `given`."""
        names = [name for name in self.key_of_name if name not in self._constants]
        tensors = self.read(names)
        if self._is_first_rank and (of_loss := set(names) - tensors.keys()):
            start = given()  # A baseline's initial model lacks the buffers that stay the site's own.
            tensors |= {name: unchanged(start[name]) for name in sorted(of_loss & start.keys())}
        return tensors

    def untrained(self) -> list[str]:
        """Return `TrainAnswer.untrained`."""
        if not (self._charter.training.traits.extrapolates and is_torch_model(self._weights.model)):
            return []
        from p2pfl.script.optimizers.untrained import untrained_keys  # noqa: PLC0415 - other frameworks need no torch

        keys = untrained_keys(self._weights)
        return [name for name, key in self.key_of_name.items() if key in keys and name not in self._constants]

    def _shared(self, names: Iterable[str]) -> list[str]:
        return [name for name in names if self.key_of_name[name] not in self.loss_buffers.keys]

    def _read(self, names: Sequence[str]) -> dict[str, RawTensor]:
        keys = {name: self.key_of_name[name] for name in names}
        tensors = self._weights.read(list(keys.values()))
        return {name: tensors[key] for name, key in keys.items() if key in tensors}
