"""Finds and replaces the leaves of a nest.

Keys are dotted as in a `state_dict`, so members with numpy, Flax and torch can train together.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any, NamedTuple

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.script.model.leaves import is_leaf, is_writable, with_values


class _Container(NamedTuple):
    """One level of a nest. `refill` takes new children, and returns the container with them, in place if possible."""

    names: list[Any]
    children: list[Any]
    refill: Callable[[list[Any]], Any]


def leaves_of(nest: Any) -> dict[str, Any]:
    """Return the arrays and numbers of a nest by key.

    Raises:
        InvalidConfig: the nest has something else, or has a key or a mutable part twice.
    """
    leaves = {}
    key_of_mutable: dict[int, str] = {}
    for key, part in _parts(nest, ""):
        # Averages are written in place, so the second one would overwrite the first.
        is_mutable = is_writable(part) or (isinstance(part, MutableMapping | list) and len(part) > 0)
        if is_mutable:
            first_key = key_of_mutable.setdefault(id(part), key)
            if first_key != key:
                raise InvalidConfig(f"the pytree has one object as {first_key} and as {key}; copy it, or leave one out")
        if is_leaf(part):
            if key in leaves:
                raise InvalidConfig(f"the pytree has two arrays with the key {key}; rename one")
            leaves[key] = part
    return leaves


def with_tensors(nest: Any, tensors: Mapping[str, RawTensor], key: str = "") -> Any:
    """Return the nest with these values, by key. What can be changed in place is; the rest is built anew."""
    if is_leaf(nest):
        return with_values(nest, tensors[key], key) if key in tensors else nest
    container = _container(nest, key)
    pairs = zip(container.names, container.children, strict=True)
    return container.refill([with_tensors(child, tensors, _key_below(key, name)) for name, child in pairs])


def _parts(nest: Any, key: str) -> Iterator[tuple[str, Any]]:
    """Yield the nest and all containers and leaves in it, each with its key."""
    yield key, nest
    if not is_leaf(nest):
        container = _container(nest, key)
        for name, child in zip(container.names, container.children, strict=True):
            yield from _parts(child, _key_below(key, name))


def _key_below(key: str, name: object) -> str:
    return f"{key}.{name}" if key else str(name)


def _container(value: Any, key: str) -> _Container:
    if value is None or isinstance(value, str):  # These hold no array, and pass through unchanged.
        return _Container([], [], lambda _: value)
    if isinstance(value, dict):
        return _mutable(value, list(value))
    if isinstance(value, list):
        return _mutable(value, list(range(len(value))))
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return _Container(list(value._fields), list(value), type(value)._make)  # type: ignore[attr-defined]
    if isinstance(value, tuple):
        return _Container(list(range(len(value))), list(value), tuple)
    if "jax" in sys.modules and (pytree := _pytree(value)) is not None:
        return pytree
    if isinstance(value, MutableMapping):
        return _mutable(value, list(value))
    raise InvalidConfig(
        f"{key or 'the model'} is a {type(value).__name__}; p2pfl takes a model of torch, Keras or Flax, "
        "or dicts, lists and tuples of arrays"
    )


def _mutable(container: Any, names: list[Any]) -> _Container:
    def refill(children: list[Any]) -> Any:
        for name, child in zip(names, children, strict=True):
            container[name] = child
        return container

    return _Container(names, [container[name] for name in names], refill)


def _pytree(value: Any) -> _Container | None:
    """Return one level of a class that is registered with JAX; None if it is not."""
    tree_util = sys.modules["jax"].tree_util
    # JAX stops at leaves. So calling everything below `value` a leaf flattens exactly one level.
    paths_and_children, structure = tree_util.tree_flatten_with_path(value, is_leaf=lambda part: part is not value)
    children = [child for _, child in paths_and_children]
    if any(child is value for child in children):  # JAX returns an object of an unknown class as its own leaf.
        return None
    names = [tree_util.keystr(path, simple=True) for path, _ in paths_and_children]
    return _Container(names, children, structure.unflatten)
