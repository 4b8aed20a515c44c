"""Stores and restores a dict in `keep`, such as the script's counters."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any
from weakref import WeakValueDictionary

from torch import Tensor, nn

from p2pfl.script.optimizers.in_place import Copier


class KeptDict:
    """A dict of the script's, which stays the same object.

    A tensor that the script updates in place gets its values back, since a variable or a CUDA graph may hold it too.
    One that the script has replaced is replaced again: the first may be a constant, or a view of its data.
    """

    def __init__(self, values: dict[Any, Any], model: nn.Module) -> None:
        self._model = model
        self._values = values
        self._first = WeakValueDictionary(dict(_tensors(values)))

    def state_dict(self) -> dict[Any, Any]:
        return self._values

    def lasting(self) -> list[str]:
        """Return the paths of the tensors that the script has not replaced since it has joined."""
        return [path for path, tensor in _tensors(self._values) if self._first.get(path) is tensor]

    def restore(self, state: Mapping[Any, Any], lasting: Collection[str], copier: Copier, *, has_moved: bool) -> None:
        """Take a stored state, and what `lasting` returned with it. `has_moved`: the model is on another device now."""
        in_place = set(lasting).intersection(self.lasting())
        parameters = set(self._model.parameters())

        def restored(path: str, present: Any, value: Any) -> Any:
            if isinstance(present, dict) and isinstance(value, dict):
                for key, item in list(value.items()):
                    value[key] = restored(f"{path}[{key!r}]", present.get(key), item)
            elif type(present) is type(value) and type(value) in (list, tuple):
                paths = (f"{path}[{index}]" for index in range(len(value)))
                return type(value)([*map(restored, paths, present, value, strict=False), *value[len(present) :]])
            elif isinstance(present, Tensor) and isinstance(value, Tensor):
                if present in parameters:
                    return present
                is_trained = present.requires_grad and present.is_leaf  # An optimizer may hold it.
                if is_trained or path in in_place:
                    value = copier.into(present, value.to(present.dtype))
                if is_trained and value is not present:
                    present.data = value.to(present)
                    return present
                return value.to(present.device) if has_moved else value
            return value

        for key, value in state.items():  # The `update` of a `Counter` would add.
            self._values[key] = restored(f"[{key!r}]", self._values.get(key), value)


def _tensors(value: Any, path: str = "") -> Iterator[tuple[str, Tensor]]:
    if isinstance(value, Tensor):
        yield path, value
    elif isinstance(value, dict) or type(value) in (list, tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _tensors(item, f"{path}[{key!r}]")
