"""Reads where the schedulers and counters in `keep` stand. It calls none of their methods, and copies no state."""

from collections.abc import Mapping, Sequence
from numbers import Real
from typing import Any

from p2pfl.script.arrays.leaves import is_instance


def bare_schedule(kept: Any) -> Any:
    """Return the scheduler inside Accelerate's wrapper, and any other object as it is."""
    return kept.scheduler if is_instance(kept, "accelerate.scheduler", "AcceleratedScheduler") else kept


def rates_in(keep: Sequence[Any]) -> tuple[float, ...]:
    """Return the learning rates of all torch optimizers."""
    optimizers = [each for each in keep if is_instance(each, "torch.optim", "Optimizer")]
    return tuple(float(group.get("lr") or 0) for optimizer in optimizers for group in optimizer.param_groups)


def counters_in(keep: Sequence[Any]) -> dict[object, object]:
    """Return a hashable value for each number in a dict, and for each other object that counts, such as a scheduler."""
    counters: dict[object, object] = {}
    for index, kept in enumerate(map(bare_schedule, keep)):
        if isinstance(kept, dict):
            counters |= {(index, name): number for name, number in _numbers_in(kept)}
        elif _may_count(kept) and (numbers := _numbers_in(getattr(kept, "__dict__", {}))):
            # timm's schedulers count nothing, and only set the rates.
            counters[index] = (numbers, rates_in([getattr(kept, "optimizer", None)]))
    return counters


def _numbers_in(values: Mapping[Any, Any]) -> tuple[tuple[object, Real], ...]:
    return tuple((name, value) for name, value in values.items() if isinstance(value, Real))


def _may_count(kept: Any) -> bool:
    """Return False for the objects whose plain numbers are only settings."""
    with_tensors = (("torch.optim", "Optimizer"), ("torch.nn", "Module"), ("torch.amp", "GradScaler"))
    return hasattr(type(kept), "load_state_dict") and not any(is_instance(kept, *kind) for kind in with_tensors)
