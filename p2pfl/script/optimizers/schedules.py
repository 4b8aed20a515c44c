"""Reads where the objects in `keep` stand, so that a change in them shows. It copies no tensor."""

import zlib
from collections import deque
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from itertools import islice
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.model.leaves import is_instance, is_leaf, values_of

RATES_OF_GROUP = ("lr", "initial_lr", "max_lr", "min_lr")
RATES_OF_SCHEDULE = ("base_lrs", "max_lrs", "_last_lr")
_MAX_ITEMS = 1000
"""Of a list or dict in which a wrapper holds others."""


def bare_schedule(kept: Any) -> Any:
    """Return the scheduler inside Accelerate's wrapper, and any other object as it is."""
    return kept.scheduler if is_instance(kept, "accelerate.scheduler", "AcceleratedScheduler") else kept


def schedules_of(objects: Sequence[Any], optimizer: Any) -> Iterator[Any]:
    """Yield torch's schedulers of this optimizer among the objects, and those inside them."""
    for each in objects:
        schedule = bare_schedule(each)
        is_of_torch = is_instance(schedule, "torch.optim.lr_scheduler", "LRScheduler")
        if is_of_torch and schedule.optimizer.param_groups is optimizer.param_groups:  # Either may be a wrapper.
            yield schedule
            yield from schedules_of(getattr(schedule, "_schedulers", ()), optimizer)


def held_by(wrapper: Any) -> Iterator[Any]:
    """Yield an object's attributes, and the items of those that are containers."""
    for attribute in getattr(wrapper, "__dict__", {}).values():
        yield attribute
        if isinstance(attribute, dict | list | tuple):
            yield from islice(attribute.values() if isinstance(attribute, dict) else attribute, _MAX_ITEMS)


def rates_in(keep: Sequence[Any]) -> tuple[float, ...]:
    """Return the learning rates of all torch optimizers."""
    optimizers = [each for each in keep if is_instance(each, "torch.optim", "Optimizer")]
    return tuple(float(group.get("lr") or 0) for optimizer in optimizers for group in optimizer.param_groups)


def is_schedule(kept: Any) -> bool:
    """Return whether an object sets an optimizer's rates."""
    return _may_count(kept) and hasattr(bare_schedule(kept), "optimizer")


def allow_another_step(keep: Sequence[Any]) -> None:
    """Take each `OneCycleLR` back from its end, where a step would raise. The caller restores its state later."""
    for each in map(bare_schedule, filter(is_schedule, keep)):
        allow_another_step(getattr(each, "_schedulers", ()))
        if is_instance(each, "torch.optim.lr_scheduler", "OneCycleLR"):
            each.last_epoch = min(each.last_epoch, each.total_steps - 1)


def is_loader(kept: Any) -> bool:
    """Return whether an object stores its own place in the data, like torchdata's `StatefulDataLoader`."""
    is_other = isinstance(kept, Mapping) or is_instance(kept, "torch.nn", "Module")
    return isinstance(kept, Iterable) and hasattr(type(kept), "load_state_dict") and not is_other


def counters_in(keep: Sequence[Any]) -> dict[object, Hashable]:
    """Return a mark of each entry of a dict, and of each other object that training need not change."""
    counters: dict[object, Hashable] = {}
    for index, kept in enumerate(map(bare_schedule, keep)):
        if isinstance(kept, dict | list):
            counters |= _entries((index,), kept)
        elif is_instance(kept, "torch.nn", "Module"):  # Its `state_dict` could need all ranks.
            counters[index] = _mark([*kept.parameters(), *kept.buffers()])
        elif _may_count(kept):
            # timm's schedulers count nothing, and only set the rates.
            with suppress(Exception):  # Some objects have a state only after their first step.
                counters[index] = (_mark(kept.state_dict()), rates_in([getattr(kept, "optimizer", None)]))
    return counters


def marks_of(keep: Sequence[Any]) -> object:
    """Return `counters_in`, with the settings of optimizers and the states of random generators."""
    groups = [each.param_groups for each in keep if is_instance(each, "torch.optim", "Optimizer")]
    settings = [{**group, "params": len(group["params"])} for each in groups for group in each]
    of_torch = [each.get_state() for each in keep if is_instance(each, "torch", "Generator")]
    of_numpy = [each.bit_generator.state for each in keep if is_instance(each, "numpy.random", "Generator")]
    return counters_in(keep), _mark([settings, of_torch, of_numpy])


def checksum_of(value: Any) -> int:
    """Return a checksum of nested numbers, texts and arrays, which is the same in another process."""
    return zlib.crc32(repr(_mark(value)).encode())


def _entries(path: tuple[object, ...], value: Any) -> dict[object, Hashable]:
    if not (isinstance(value, dict) and value):
        return {path: _mark(value)}
    return {key: mark for name, item in value.items() for key, mark in _entries((*path, name), item).items()}


def _mark(value: Any) -> Hashable:
    if value is None or isinstance(value, int | float | complex | str | range | Enum | Path):
        return repr(value)  # nan does not equal itself.
    if isinstance(value, Mapping):
        return tuple((name, _mark(item)) for name, item in value.items())
    if isinstance(value, bytes | bytearray):
        return zlib.crc32(value)
    if isinstance(value, set | frozenset):
        return tuple(sorted(map(_mark, value), key=repr))
    if isinstance(value, list | tuple | deque):
        return tuple(map(_mark, value))
    with suppress(InvalidConfig, RuntimeError, ValueError):  # It is lazy, sparse or quantized, or JAX has freed it.
        if is_instance(value, "torch", "Tensor"):
            from p2pfl.learning.tensors.pieces import checksum  # noqa: PLC0415 - imports torch
            from p2pfl.script.model.shards import shard_of  # noqa: PLC0415 - imports torch

            return value.shape, checksum(shard_of(value))
        if is_leaf(value):
            return zlib.crc32(values_of(value, "keep").data.data)
    return None


def _may_count(kept: Any) -> bool:
    """Return False for the objects that only training changes."""
    if not hasattr(type(kept), "load_state_dict"):
        return False
    return not (hasattr(kept, "param_groups") or is_loader(kept) or is_instance(kept, "torch.amp", "GradScaler"))
