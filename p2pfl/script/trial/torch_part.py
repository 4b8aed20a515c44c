"""A peer's part of a torch dataset. A script must be able to use it as it uses the whole at a real member."""

from typing import Any

from torch.utils.data import Subset

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.trial.datasets import length_of, select

_OF_SUBSET = ("dataset", "indices")


def part_of(dataset: Any, indices: list[int]) -> Subset[Any]:
    """Return these examples. The part of a `Subset` has its `dataset`, so that `indices` keeps its meaning."""
    if type(dataset) is Subset:
        return Subset(dataset.dataset, [int(dataset.indices[index]) for index in indices])
    return Part(dataset, indices)


class Part(Subset[Any]):
    """Has the whole's attributes, such as `classes`. Those with a value for each example are copies for its own."""

    def __getattr__(self, name: str) -> Any:
        if name in _OF_SUBSET or name.startswith("__"):  # Copying asks for these while the object is empty.
            raise AttributeError(name)
        value = getattr(self.dataset, name)
        if self._is_by_example(value):
            return vars(self).setdefault(name, select(value, list(self.indices)))
        return value

    def __setattr__(self, name: str, value: Any) -> None:
        if name in _OF_SUBSET:
            vars(self)[name] = value
        elif self._is_by_example(getattr(self.dataset, name, None)):
            raise InvalidConfig(f"a part's {name} cannot be replaced in a trial; set it before p2pfl.partition")
        else:  # Only the whole loads examples, so a new `transform` belongs there.
            setattr(self.dataset, name, value)

    def _is_by_example(self, value: Any) -> bool:
        return length_of(value) == length_of(self.dataset)
