"""Copies tensors only when they are written to, on devices where torch itself cannot, such as Apple's GPUs.

No array can share such a device's memory, so each write through torch is an operation that its dispatcher shows. A
tensor's version would miss a write through `.data`.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from p2pfl.learning.nested import tensors

_UNDECLARED = ("running_mean", "running_var")
"""Batch norm writes to these arguments, although its schema does not say so."""


class StorageWatch(TorchDispatchMode):
    """Watches the memory of dense tensors, and so all their views."""

    supports_higher_order_operators = True

    def __init__(self, watched: Iterable[tuple[str, Tensor]]) -> None:
        super().__init__()
        self._paths = {tensor.untyped_storage(): path for path, tensor in watched}
        self._saved: dict[torch.UntypedStorage, Tensor] = {}

    @contextmanager
    def undoing(self, changed: set[str]) -> Iterator[None]:
        """Undo all writes afterwards, and add the paths of their tensors to `changed`."""
        try:
            with self if self._paths else nullcontext():
                yield
        finally:
            while self._saved:
                storage, saved = self._saved.popitem()
                now = _bytes_of(storage)[: len(saved)]
                if not now.equal(saved):
                    now.copy_(saved)
                    changed.add(self._paths[storage])

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if hasattr(func, "_schema"):
            for position, name in _written_arguments(func):
                self._save(_storages(args[position] if position < len(args) else kwargs.get(name)))
        else:  # An operator such as `cond` runs functions whose operations are not shown here.
            self._save(self._paths)
        return func(*args, **kwargs)

    def _save(self, storages: Iterable[torch.UntypedStorage]) -> None:
        for storage in storages:
            if storage in self._paths and storage not in self._saved:
                self._saved[storage] = _bytes_of(storage).clone()


@cache
def _written_arguments(operation: Any) -> list[tuple[int, str]]:
    return [
        (position, argument.name)
        for position, argument in enumerate(operation._schema.arguments)
        if argument.name in _UNDECLARED or (argument.alias_info and argument.alias_info.is_write)
    ]


def inner_tensors(tensor: Any) -> dict[str, Tensor]:
    """Return the tensors that hold the values of a wrapper such as a quantized weight; none for any other tensor."""
    names = tensor.__tensor_flatten__()[0] if hasattr(tensor, "__tensor_flatten__") else []
    return {name: getattr(tensor, name) for name in names}


def _storages(argument: Any) -> Iterator[torch.UntypedStorage]:
    for tensor in tensors(argument):
        if inner := inner_tensors(tensor):
            yield from _storages(inner)
        elif tensor.layout == torch.strided:
            yield tensor.untyped_storage()


def _bytes_of(storage: torch.UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
