"""Shows a moving average (EMA) that is no torch module as one, so that it is averaged with the model.

The tensors are read from the object's attributes. Its `state_dict` may return copies, and timm's `ModelEma` has none.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.loading.weights import unwrapped
from p2pfl.learning.tensors.subclasses import is_wrapper
from p2pfl.script.model.shards import shard_of

_BACKUPS = frozenset({"collected_params", "temp_stored_params", "backup"})
"""Where torch_ema, diffusers and many scripts put the model's weights aside while they validate the average."""
_MAX_DEPTH = 4


class PlainAverage(nn.Module):
    """Shares the memory of the tensors in `given[name]`. It looks them up at each use, as updates may replace them.

    Args:
        given: the dict or list in `model=`.
        name: the key or index of the average.
        modules: the modules beside it.

    Raises:
        InvalidConfig: the entry holds no weights of its own.
    """

    def __init__(self, given: Any, name: Any, modules: Sequence[nn.Module]) -> None:
        super().__init__()
        self._given = given
        self._name = name
        self._beside = modules
        self._buffer_names = {key.rpartition(".")[2] for module in modules for key, _ in module.named_buffers()}
        self._keys = set(own_weights(self.source, modules))
        if not self._keys:
            raise InvalidConfig(
                f"model[{name!r}] is a {type(self.source).__name__} among torch modules, and holds no copy of their "
                "weights; fill a moving average with clones first, put single parameters into an nn.ParameterList, and "
                "move other objects into keep"
            )

    @property
    def source(self) -> Any:
        """The script's object."""
        return self._given[self._name]

    def counters(self) -> dict[str, Any]:
        """Return the object's numbers. If a restart lost the count of updates, the decay would warm up again."""
        return {name: value for name, value in _table_of(self.source).items() if _is_counter(value, self.source)}

    def restore_counters(self, counters: Mapping[str, Any]) -> None:
        """Give the object what `counters` returned before a restart."""
        _table_of(self.source).update(counters)

    def named_modules(self, *arguments: Any, **options: Any) -> Any:
        """Torch lists parameters and buffers through this method."""
        self._look_up()
        return super().named_modules(*arguments, **options)

    def _save_to_state_dict(self, *arguments: Any, **options: Any) -> None:
        self._look_up()
        super()._save_to_state_dict(*arguments, **options)

    def _look_up(self) -> None:
        of_model = _tensors_of(self._beside)
        addresses = set(map(_address, of_model))
        earlier = self._parameters
        self._parameters, self._buffers, self._modules = {}, {}, {}
        for key, value in _contents(self.source):
            if key not in self._keys:
                continue
            if isinstance(value, nn.Module):
                self._modules[key] = value
                continue
            # After `ema[key] = weight.detach()`, loading the average's tensor would overwrite the model's.
            if value not in of_model and _address(value) in addresses:
                value.data = value.data.clone()
            if isinstance(value, nn.Parameter):
                self._parameters[key] = value
            elif not value.is_floating_point() or key.rpartition(".")[2] in self._buffer_names:
                self._buffers[key] = value
            elif (known := earlier.get(key)) is not None and _address(known) == _address(value):
                self._parameters[key] = known
            else:
                self._parameters[key] = nn.Parameter(value.detach(), requires_grad=False)


def own_weights(source: Any, modules: Sequence[nn.Module]) -> dict[str, Tensor | nn.Module]:
    """Return the tensors and modules in an object, dict or list by their paths, without those of `modules`.

    An object may also refer to the model, or to data. So only tensors that can be copies of the model's count there.
    """
    if hasattr(source, "param_groups") and hasattr(source, "zero_grad"):  # an optimizer, or its wrapper
        return {}
    of_model = _tensors_of(modules)
    addresses = set(map(_address, of_model))
    shapes = {each.shape for each in of_model}

    def is_own(value: Tensor | nn.Module) -> bool:
        if isinstance(value, nn.Module):
            return bool(_tensors_of([value]) - of_model)
        if _is_container(source):
            return value not in of_model
        return not nn.parameter.is_lazy(value) and value.shape in shapes and _address(value) not in addresses

    return {key: value for key, value in _contents(source) if is_own(value)}


def _contents(source: Any) -> Iterator[tuple[str, Tensor | nn.Module]]:
    if not _is_container(source):
        attributes = _table_of(source).items()
        source = {name: value for name, value in attributes if name not in _BACKUPS and not _is_counter(value, source)}
    return _walk(source, ())


def _walk(value: Any, path: tuple[str, ...]) -> Iterator[tuple[str, Tensor | nn.Module]]:
    if isinstance(value, Tensor | nn.Module):
        yield ".".join(path), value if isinstance(value, Tensor) else unwrapped(value)
    elif _is_container(value) and len(path) < _MAX_DEPTH:
        for index, (name, item) in enumerate(value.items() if isinstance(value, Mapping) else enumerate(value)):
            # A key that is a parameter, or its `id`, would differ between members.
            yield from _walk(item, (*path, name if isinstance(name, str) else str(index)))


def _is_container(value: Any) -> bool:
    return isinstance(value, Mapping | list | tuple)


def _table_of(source: Any) -> dict[str, Any]:
    return source if isinstance(source, dict) else getattr(source, "__dict__", {})


def _is_counter(value: Any, source: Any) -> bool:
    return isinstance(value, int | float) or (type(value) is Tensor and not value.ndim and not _is_container(source))


def _tensors_of(modules: Sequence[nn.Module]) -> set[Tensor]:
    tensors = (each for module in modules for each in (*module.parameters(), *module.buffers()))
    return {each for each in tensors if not nn.parameter.is_lazy(each)}


def _address(tensor: Tensor) -> int:
    return shard_of(tensor).data_ptr() if tensor.layout == torch.strided and not is_wrapper(tensor) else id(tensor)
