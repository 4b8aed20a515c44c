"""Lets a restart copy into the tensors, groups and states that the script has.

`load_state_dict` replaces them all. A tensor that the script holds as its rate would then no longer reach the
optimizer, and a captured CUDA graph would step freed memory. So each object loads as its class defines, and afterwards
gets its former containers back, with the loaded values in them.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from p2pfl.learning.tensors.subclasses import is_wrapper
from p2pfl.script.model.shards import shard_of
from p2pfl.script.optimizers.schedules import RATES_OF_GROUP, RATES_OF_SCHEDULE, held_by, schedules_of

_WITH_STEP_ON_DEVICE = ("fused", "capturable")
_SCRIPTS_CHOICE = ("foreach", *_WITH_STEP_ON_DEVICE)
_NUMBERS_OR_TENSORS = (*RATES_OF_GROUP, *RATES_OF_SCHEDULE, "betas", "weight_decay")
"""`torch.compile` and CUDA graphs need these as tensors, and `foreach` refuses that. The script has chosen."""


class Copier:
    """Writes restored values into the script's tensors, but never into the memory of `model_tensors`."""

    def __init__(self, model_tensors: Iterable[Tensor]) -> None:
        self._of_model = {each.untyped_storage() for each in map(shard_of, model_tensors) if _is_dense(each)}
        self._written: dict[int, Tensor] = {}  # by address

    def into(self, present: Any, restored: Any) -> Any:
        """Return `restored`, in which each tensor has moved into the one at its place in `present`, if it fits."""
        if type(present) is type(restored) and type(present) in (list, tuple):
            return type(present)([*map(self.into, present, restored, strict=False), *restored[len(present) :]])
        if isinstance(present, dict) and isinstance(restored, dict):
            restored.update({key: self.into(present.get(key), item) for key, item in restored.items()})
        if not (isinstance(present, Tensor) and isinstance(restored, Tensor)) or present is restored:
            return restored
        target, values = shard_of(present), shard_of(restored)
        if not (_is_dense(target) and _is_dense(values)) or target.untyped_storage() in self._of_model:
            return restored
        if (target.shape, target.dtype) != (values.shape, values.dtype) or 0 in target.stride():  # 0: expanded
            return restored
        if (written := self._written.get(target.data_ptr())) is not None:  # Groups share the tensor of their rate.
            return present if written.equal(values.to(written.device)) else restored
        with torch.inference_mode() if target.is_inference() else torch.no_grad():
            self._written[target.data_ptr()] = target.copy_(values)
        return present

    def into_setting(self, name: str, present: Any, restored: Any) -> Any:
        """Do `into` for a setting of an optimizer or a schedule, which stays a tensor or a number."""
        if name not in _NUMBERS_OR_TENSORS:
            return self.into(present, restored)
        if isinstance(present, list | tuple) and isinstance(restored, list | tuple) and len(present) == len(restored):
            return type(restored)(self.into_setting(name, *pair) for pair in zip(present, restored, strict=True))
        if isinstance(present, Tensor) and isinstance(restored, Tensor | int | float):
            values = torch.as_tensor(restored, dtype=present.dtype, device=present.device)
            return self.into(present, values.reshape(present.shape) if values.numel() == present.numel() else values)
        if isinstance(present, int | float) and isinstance(restored, Tensor) and restored.numel() == 1:
            return restored.item()
        return restored


@contextmanager
def keeping_containers(objects: Sequence[Any], copier: Copier) -> Iterator[None]:
    """Return a context in which these optimizers and schedules, and those inside them, may load their states."""
    optimizers = _with_inner(objects)
    groups = [(each, each.param_groups, [*map(dict, each.param_groups)]) for each in optimizers]
    states = [(each, each.state, _entries(each.state)) for each in optimizers if _has_own(each, "state", dict)]
    schedules = {each for optimizer in optimizers for each in schedules_of(objects, optimizer)}
    rates = [(each, name, vars(each)[name]) for each in schedules for name in vars(each).keys() & RATES_OF_SCHEDULE]
    yield
    for optimizer, former, settings in groups:
        _put_groups_back(optimizer, former, settings, copier)
    for optimizer, state, entries in states:
        _put_state_back(optimizer, state, entries, copier)
    for schedule, name, present in rates:
        setattr(schedule, name, copier.into_setting(name, present, getattr(schedule, name)))


def _put_groups_back(optimizer: Any, former: list[Any], settings: Sequence[dict[str, Any]], copier: Copier) -> None:
    loaded = [*map(dict, optimizer.param_groups)]
    for group, present, restored in zip(former, settings, loaded, strict=False):
        if _counts_on_device(present) != _counts_on_device(restored):
            _move_steps(getattr(optimizer, "state", {}), present["params"], to_device=_counts_on_device(present))
        group.clear()
        group.update({name: copier.into_setting(name, present.get(name), each) for name, each in restored.items()})
        group.update({name: present[name] for name in ("params", *_SCRIPTS_CHOICE) if name in present})
    former[len(settings) :] = optimizer.param_groups[len(settings) :]
    optimizer.param_groups = former


def _put_state_back(optimizer: Any, former: dict[Any, Any], entries: Mapping[Any, Any], copier: Copier) -> None:
    loaded = dict(optimizer.state)
    for key, (container, present) in entries.items():
        if isinstance(loaded.get(key), dict):
            restored = copier.into(present, dict(loaded[key]))
            container.clear()
            container.update(restored)
            loaded[key] = container
    former.clear()
    former.update(loaded)
    optimizer.state = former


def _entries(state: Mapping[Any, Any]) -> dict[Any, tuple[dict[Any, Any], dict[Any, Any]]]:
    """Return each parameter's dict, and a copy of it, since loading may write into that dict."""
    return {key: (each, dict(each)) for key, each in state.items() if isinstance(each, dict)}


def _counts_on_device(group: Mapping[str, Any]) -> bool:
    return any(map(group.get, _WITH_STEP_ON_DEVICE))


def _move_steps(state: Mapping[Tensor, Any], weights: Collection[Tensor], *, to_device: bool) -> None:
    """Put each count of steps where torch would have made it."""
    for weight in weights:
        if isinstance(step := state.get(weight, {}).get("step"), Tensor):
            state[weight]["step"] = step.to(weight.device, torch.float32) if to_device else step.cpu()


def _with_inner(objects: Iterable[Any]) -> list[Any]:
    """Return the optimizers among and inside these objects that hold their groups themselves, and not by a property."""
    seen = {}
    waiting = list(objects)
    while waiting:
        each = waiting.pop()
        if id(each) not in seen and hasattr(type(each), "step"):
            seen[id(each)] = each
            waiting += held_by(each)
    return [each for each in seen.values() if _has_own(each, "param_groups", list)]


def _has_own(holder: Any, name: str, kind: type) -> bool:
    return isinstance(getattr(holder, "__dict__", {}).get(name), kind)


def _is_dense(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and not is_wrapper(tensor)
