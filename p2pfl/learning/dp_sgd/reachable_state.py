"""Finds the state that a model and a loss can reach, and undoes what they write into it.

A loss that divides by its running mean lets one outlier change the gradients of all later examples, far beyond the
clip. That mean may be in a buffer, an attribute, a list, a closure, a class or a global variable, so the search follows
all of these. Of the user's own objects and modules it takes only the names that the code on its way mentions: a task's
loss does not lead to the task's data.

Out of its reach are the global variables of installed packages, objects written in C, files, and the insides of the
items of a very long container. `autograd_check` looks for their effect.
"""

import dis
import sys
from abc import ABC, abstractmethod
from argparse import Namespace
from array import array
from collections import OrderedDict, UserDict, UserList, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, cached_property, lru_cache, partial
from itertools import chain, compress
from operator import delitem, is_, setitem
from pathlib import Path
from types import (
    BuiltinMethodType,
    CellType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from p2pfl.learning.dp_sgd.storage_watch import StorageWatch, inner_tensors
from p2pfl.learning.loading import task_files

MODEL = "model"
"""The start of the path of all that the model holds, as in `model.head.weight`."""
_MAX_ITEMS = 1024
"""A longer container is probably data. It is restored, but its items are not searched. A guess."""
_MAX_COPIED = 1 << 16
"""A tensor with more values is copied only when it is written to, and such an array is made read-only. A guess."""
_COPY_ON_WRITE = ("cpu", "cuda")
"""The devices on which torch itself copies memory at the first write."""
_CONSTANTS = frozenset({type(None), bool, int, float, str, bytes})
_CONTAINERS = (dict, list, set, deque, bytearray, array)
_LAYER_TABLES = ("_parameters", "_buffers", "_modules")
_IMPLICIT = {"forward", "backward", "setup_context", "__wrapped__"}
"""Names that torch and decorators use, and that the user's code need not mention."""
_REFLECTION = {"getattr", "setattr", "vars", "__dict__"}
_WRAPPED: dict[type, tuple[str, ...]] = {
    partial: ("func", "args", "keywords"),
    property: ("fget", "fset"),
    cached_property: ("func",),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
    MethodType: ("__self__", "__func__"),
    BuiltinMethodType: ("__self__",),
    FunctionType: ("__defaults__", "__kwdefaults__"),
}
_ABSENT = object()
_Entries = dict[Any, Any]


class _Holder(NamedTuple):
    """Something with entries that code can change: a container, a closure's variable, or an object's attributes."""

    path: str
    read: Callable[[], _Entries]
    write: Callable[[_Entries], None]
    table: _Entries | None = None
    """The plain dict of which `read` returns a copy, if there is one."""


class Bounded(ABC):
    """A model or a loss that leads to a trainer, and so to data and to other threads' objects."""

    @abstractmethod
    def unsearched(self) -> Iterable[object]:
        """Return the objects that the search does not enter."""


class ReachableState:
    """The state of a model and a loss as it is now.

    Attributes:
        changed: the paths of what `protected` has had to undo.
        written: those of them that are tensors, and that torch has seen change in place.
    """

    def __init__(self, model: nn.Module, loss: object) -> None:
        search = _Search()
        for root in (model, loss):
            if isinstance(root, Bounded):
                search.leave_out(root.unsearched())
        search.add(MODEL, model)
        search.add("loss", loss)
        self.changed: set[str] = set()
        self.written: set[str] = set()
        held = [(holder, holder.read()) for holder in search.holders]
        self._holders = [each for each in held if each[0].table is None]
        self._table_holders = [each for each in held if each[0].table is not None]
        self._tables = [holder.table for holder, _ in held if holder.table is not None]
        self._of_tables = _contents(self._tables)
        self._empty = search.empty
        self._empty_containers = [container for _, container in search.empty]
        self._tensors = [_SavedTensor(path, tensor) for path, tensor in search.tensors]
        self._watch = StorageWatch((each.path, each.original) for each in self._tensors if each.is_watched)
        self._arrays = [(path, values, values.copy()) for path, values in search.arrays if not _is_locked(values)]
        self._large_arrays = [values for _, values in search.arrays if _is_locked(values)]
        self._large_arrays.sort(key=lambda values: isinstance(values.base, np.ndarray))  # Bases are unlocked first.

    @contextmanager
    def protected(self, *, compares: bool = False) -> Iterator[None]:
        """Undo all changes afterwards. Only with `compares`, which is slow, does `changed` list writes to `.data`."""
        try:
            for tensor in self._tensors:
                tensor.use_copy()
            for values in self._large_arrays:
                values.flags.writeable = False
            with self._watch.undoing(self.changed):
                yield
            if compares:
                self.changed.update(tensor.path for tensor in self._tensors if tensor.differs())
        finally:
            self._restore_values()
            self._restore_entries()

    def changed_outside_model(self) -> set[str]:
        return {path for path in self.changed if path.partition(".")[0] != MODEL}

    def _restore_values(self) -> None:
        for tensor in self._tensors:
            if tensor.restore():
                self.written.add(tensor.path)
                self.changed.add(tensor.path)
        for values in self._large_arrays:
            values.flags.writeable = True
        for path, values, saved in self._arrays:
            if values.tobytes() != saved.tobytes():
                self.changed.add(path)
                values[...] = saved

    def _restore_entries(self) -> None:
        for path, container in compress(self._empty, self._empty_containers):
            self.changed.add(path)
            container.clear()
        # A model has hundreds of plain dicts, which seldom change. One pass compares them all.
        sizes, keys, values = _contents(self._tables)
        are_same = (sizes, keys) == self._of_tables[:2] and all(map(is_, values, self._of_tables[2], strict=False))
        for holder, saved in self._holders if are_same else [*self._table_holders, *self._holders]:
            now = holder.read() if holder.table is None else holder.table
            if list(now) != list(saved) or not all(map(is_, now.values(), saved.values(), strict=False)):
                keys = [key for key in saved if not _is_same(saved[key], now.get(key, _ABSENT))]
                self.changed.update(_path(holder.path, key) for key in [*keys, *(now.keys() - saved.keys())])
                holder.write(saved)


class _SavedTensor:
    """Gives a tensor other memory for a while. It stays the same object, so this covers every reference to it.

    A large or frozen tensor is copied only if it is written to: by torch, or with `is_watched` by a `StorageWatch`.
    """

    def __init__(self, path: str, tensor: Tensor) -> None:
        self.path = path
        self._tensor = tensor
        self.original = original = tensor.data
        self._is_leaf = tensor.is_leaf
        self._version = self._writes()
        self._copy: Callable[[], Tensor] = original.clone
        is_plain = type(original) is Tensor and original.layout == torch.strided and not original.is_quantized
        is_frozen = isinstance(tensor, nn.Parameter) and not tensor.requires_grad
        is_spared = is_plain and (is_frozen or original.numel() > _MAX_COPIED)
        self.is_watched = is_spared and original.device.type not in _COPY_ON_WRITE
        self._is_wrapper = bool(inner_tensors(tensor)) and not tensor.data_ptr()
        """Whether it has only a shape of its own. The tensors with its values are saved separately."""
        if self.is_watched or self._is_wrapper:
            self._copy = original.detach
        elif is_spared:
            # Copy-on-write needs memory that torch shares with no array, file or process.
            is_shared = not original.untyped_storage().resizable() or (original.is_cpu and original.is_shared())
            with suppress(RuntimeError):  # Some allocators do not support it.
                source = torch._lazy_clone(original.clone() if is_shared else original)
                self._copy = partial(torch._lazy_clone, source)

    def use_copy(self) -> None:
        self._version = self._writes()
        if self.original.is_inference():
            with torch.inference_mode():
                self._tensor.data = self._copy()
        else:
            self._tensor.data = self._copy()

    def differs(self) -> bool:
        now, original = self._tensor.data, self.original
        if self._is_wrapper or now.layout != torch.strided or now.is_quantized or now.is_meta:
            return False
        if (now.shape, now.device) != (original.shape, original.device):
            return True
        return not torch.equal(now, original) and bool(((now != original) & ~original.isnan()).any())

    def restore(self) -> bool:
        """Give the tensor its memory back, and return whether torch has counted a write."""
        self._tensor.data = self.original
        is_written = self._writes() != self._version
        if is_written and self._is_leaf and not self._tensor.is_leaf and not self._tensor._is_view():
            self._tensor.detach_()  # `total += loss` has tied it to an example's graph.
        return is_written

    def _writes(self) -> int:
        return 0 if self._tensor.is_inference() else self._tensor._version


class _Search:
    """Collects all that can change, each with the first path that leads to it."""

    def __init__(self) -> None:
        self.holders: list[_Holder] = []
        self.empty: list[tuple[str, Any]] = []
        """Each layer has a dozen empty tables of hooks, which need no `_Holder`."""
        self.tensors: list[tuple[str, Tensor]] = []
        self.arrays: list[tuple[str, NDArray[Any]]] = []
        self._names = set(_IMPLICIT)
        self._global_names: dict[int, set[str]] = {}
        """For each table of global variables, those that its functions use. `tensor.data` must not lead to `data`."""
        self._by_name: list[_Holder] = []
        self._seen: dict[int, object] = {}
        self._waiting: deque[tuple[str, Any]] = deque()

    def add(self, path: str, root: object) -> None:
        self._follow(path, root)
        while self._waiting:
            while self._waiting:
                self._visit(*self._waiting.popleft())
            for holder in self._by_name:  # Code that was found since may mention more of their names.
                self._follow_all(holder.path, holder.read())

    def leave_out(self, values: Iterable[object]) -> None:
        self._seen.update((id(value), value) for value in values)

    def _is_new(self, value: object) -> bool:
        if type(value) in _CONSTANTS or id(value) in self._seen:
            return False
        self._seen[id(value)] = value
        return True

    def _follow(self, path: str, value: object) -> None:
        if self._is_new(value):
            self._waiting.append((path, value))

    def _follow_all(self, path: str, entries: _Entries) -> None:
        self._waiting.extend((_path(path, key), value) for key, value in entries.items() if self._is_new(value))

    def _hold(self, holder: _Holder) -> None:
        self.holders.append(holder)
        self._follow_all(holder.path, holder.read())

    def _visit(self, path: str, value: Any) -> None:
        kind = type(value)  # `isinstance` would run the code of a proxy.
        if issubclass(kind, Tensor):
            self._visit_tensor(path, value)
        elif issubclass(kind, np.ndarray):
            if value.flags.writeable:
                self.arrays.append((path, value))
        elif issubclass(kind, ModuleType):
            if _origin(vars(value).get("__name__")) == "user":
                self._visit_names(path, vars(value))
        elif issubclass(kind, type):
            self._visit_class(value)
        elif kind in (dict, OrderedDict, list, set) and not value:
            self.empty.append((path, value))
        else:
            if issubclass(kind, (*_CONTAINERS, tuple, frozenset)):
                self._visit_container(path, value)
            if kind is FunctionType:
                self._visit_function(path, value)
            for name in _WRAPPED.get(kind, ()):
                self._follow(path, getattr(value, name))
            self._visit_object(path, value)

    def _visit_tensor(self, path: str, tensor: Tensor) -> None:
        if inner := inner_tensors(tensor):
            self._follow_all(path, inner)
            table = vars(tensor)
            self._hold(_table(path, table, lambda: {name: table[name] for name in inner if name in table}))
        if not nn.parameter.is_lazy(tensor):
            self.tensors.append((path, tensor))

    def _visit_container(self, path: str, container: Any) -> None:
        if isinstance(container, _CONTAINERS):
            table = container if type(container) is dict else None
            self.holders.append(_Holder(path, partial(_items, container), partial(_refill, container), table))
        if len(container) <= _MAX_ITEMS:
            self._follow_all(path, _items(container))

    def _visit_function(self, path: str, function: FunctionType) -> None:
        origin = _origin(function.__globals__.get("__name__"))
        if origin == "platform":
            return
        if origin == "user":
            path = ""
            self._names.update(_names_in(function.__code__))
            self._visit_globals(function)
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            if self._is_new(cell):
                self._hold(_descriptors(path, cell, {name: vars(CellType)["cell_contents"]}))

    def _visit_globals(self, function: FunctionType) -> None:
        table = function.__globals__
        if id(table) not in self._global_names:
            names = self._global_names[id(table)] = set()
            holder = _table("", table, lambda: {name: table[name] for name in table.keys() & names})
            self.holders.append(holder)
            self._by_name.append(holder)
        used = _globals_in(function.__code__)
        self._global_names[id(table)].update(used)
        if "globals" in used:
            self._visit_names("", table)
        for name in used:  # A module that the function imports itself is in none of its variables.
            if name not in table:
                self._follow(name, sys.modules.get(name))

    def _visit_class(self, kind: type) -> None:
        if _origin(kind.__module__) != "user":
            return
        for base in kind.__bases__:
            self._follow("", base)
        for name, method in vars(kind).items():
            # Operators are called without their names, and a package's base class may call any method.
            if type(method) is FunctionType and name != "__init__" and (name.startswith("__") or _is_packaged(kind)):
                self._follow(kind.__name__, method)
        read = partial(self._mentioned, vars(kind))
        holder = _Holder(kind.__name__, read, partial(_assign, read, partial(setattr, kind), partial(delattr, kind)))
        self.holders.append(holder)
        self._by_name.append(holder)

    def _visit_object(self, path: str, value: Any) -> None:
        kind: type = type(value)
        self._follow("", kind)
        is_users = _origin(kind.__module__) == "user"
        if hasattr(kind, "__slots__") and (is_users or _is_packaged(kind)):
            members = [each for base in kind.__mro__ if "__slots__" in vars(base) for each in vars(base).items()]
            self._hold(
                _descriptors(path, value, {name: at for name, at in members if type(at) is MemberDescriptorType})
            )
        try:
            attributes = object.__getattribute__(value, "__dict__")
        except AttributeError:
            return
        if issubclass(kind, nn.Module):
            for table in filter(self._is_new, map(attributes.get, _LAYER_TABLES)):
                self._hold(_whole_table(path, table))
        if issubclass(kind, nn.Module | UserDict | UserList) or _is_packaged(kind):
            self._hold(_whole_table(path, attributes))
        else:
            self._visit_names(path, attributes, is_users=is_users or kind in (SimpleNamespace, Namespace))

    def _visit_names(self, path: str, table: _Entries, *, is_users: bool = False) -> None:
        if self._is_new(table):
            holder = _table(path, table, partial(self._mentioned, table, is_users=is_users))
            self.holders.append(holder)
            self._by_name.append(holder)

    def _mentioned(self, table: Any, *, is_users: bool = False) -> _Entries:
        """Return the entries that the user's code names. Of the user's objects, it may also compute any name."""
        if is_users and not _REFLECTION.isdisjoint(self._names):
            return dict(table)
        return {name: table[name] for name in table.keys() & self._names}


@cache
def _origin(module: str | None) -> Literal["user", "package", "platform"]:
    """Return whose a module is. The platform is Python, torch, numpy and p2pfl, whose insides are left alone."""
    if str(module).startswith(f"{task_files.__name__}."):  # A task's file is loaded under this name.
        return "user"
    package = str(module).partition(".")[0]
    file = getattr(sys.modules.get(package), "__file__", None)
    if package in ("torch", "numpy", "p2pfl") or (file is None and package in sys.stdlib_module_names):
        return "platform"
    file = file or getattr(sys.modules.get(str(module)), "__file__", None)
    if file is None or package == "__main__":
        return "user"
    if not {"site-packages", "dist-packages"}.isdisjoint(Path(file).parts):
        return "package"
    return "platform" if package in sys.stdlib_module_names and file.startswith(sys.base_prefix) else "user"


def _is_packaged(kind: type) -> bool:
    """Return whether a class has code of an installed package, which the search does not read."""
    return any(_origin(base.__module__) == "package" for base in kind.__mro__)


def _is_locked(values: NDArray[Any]) -> bool:
    """Return whether an array is made read-only instead of being copied."""
    try:
        values.flags.writeable = True
    except ValueError:  # numpy could not unlock it again, as with the memory of a tensor.
        return False
    return values.size > _MAX_COPIED


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)
        elif isinstance(constant, str):
            yield constant


@lru_cache(maxsize=4096)
def _globals_in(code: CodeType) -> frozenset[str]:
    """Return the global variables that code uses, and the modules that it imports."""
    own = (each.argval for each in dis.get_instructions(code) if each.opname.endswith(("_GLOBAL", "_NAME")))
    return frozenset(own).union(*(_globals_in(each) for each in code.co_consts if isinstance(each, CodeType)))


def _path(parent: str, key: object) -> str:
    if not isinstance(key, str) or not key.replace("_", "").isalnum():
        return parent
    return f"{parent}.{key}" if parent else key


def _contents(tables: list[_Entries]) -> tuple[list[int], list[Any], list[Any]]:
    """Return the sizes, all keys and all values."""
    return list(map(len, tables)), list(chain(*tables)), list(chain(*map(dict.values, tables)))


def _is_same(one: object, other: object) -> bool:
    return one is other or (type(one) in _CONSTANTS and type(one) is type(other) and one == other)


def _pairs(table: Any) -> _Entries:
    return table.copy() if type(table) is dict else dict(table.items())


def _items(container: Any) -> _Entries:
    return _pairs(container) if isinstance(container, dict) else dict(enumerate(container))


def _refill(container: Any, saved: _Entries) -> None:
    if isinstance(container, array):
        del container[:]
    else:
        container.clear()
    if isinstance(container, dict):
        for key, value in saved.items():
            container[key] = value
    elif isinstance(container, set):
        container.update(saved.values())
    else:
        container.extend(saved.values())


def _table(path: str, table: Any, read: Callable[[], _Entries], *, is_whole: bool = False) -> _Holder:
    write = partial(_assign, read, partial(setitem, table), partial(delitem, table))
    return _Holder(path, read, write, table if is_whole else None)


def _whole_table(path: str, table: Any) -> _Holder:
    return _table(path, table, partial(_pairs, table), is_whole=type(table) is dict)


def _descriptors(path: str, owner: object, descriptors: _Entries) -> _Holder:
    """Return the holder of values that are in no dict: those of `__slots__`, or of a closure's cell."""

    def read() -> _Entries:
        entries = {}
        for name, descriptor in descriptors.items():
            with suppress(AttributeError, ValueError):  # It has no value yet.
                entries[name] = descriptor.__get__(owner)
        return entries

    def put(name: str, value: object) -> None:
        descriptors[name].__set__(owner, value)

    return _Holder(path, read, partial(_assign, read, put, lambda name: descriptors[name].__delete__(owner)))


def _assign(
    read: Callable[[], _Entries], put: Callable[[Any, Any], None], delete: Callable[[Any], None], saved: _Entries
) -> None:
    now = read()
    for key in now.keys() - saved.keys():
        delete(key)
    for key, value in saved.items():
        if now.get(key, _ABSENT) is not value:
            put(key, value)
