"""Finds a model's torch optimizers, and stores and restores what their `state_dict` lacks, or refuses to give."""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.model.leaves import is_instance
from p2pfl.script.optimizers.corrected_rate import correction
from p2pfl.script.optimizers.kept_dict import KeptDict
from p2pfl.script.optimizers.schedules import RATES_OF_GROUP, RATES_OF_SCHEDULE, bare_schedule, schedules_of
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake

Groups = Sequence[Sequence[tuple[str | None, bool]]]
"""For each tensor of each parameter group: its key in the model, if it has one, and whether it requires a gradient."""
_FIRST_RATES: WeakKeyDictionary[Any, list[float]] = WeakKeyDictionary()
"""By optimizer. One that joins again, as in a notebook, may have had its rates changed by the loop."""
_TRAINED_BEFORE: WeakKeyDictionary[Any, list[Tensor]] = WeakKeyDictionary()
"""By optimizer, what it trained before a restart. Empty once the script's loop has begun."""


class _Stepped(threading.local):
    """The optimizers that have made a step, by `id`. Threads may train for different members."""

    def __init__(self) -> None:
        self.optimizers: WeakValueDictionary[int, Optimizer] = WeakValueDictionary()
        self.counts: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self.listeners: list[Callable[[Optimizer], None]] = []


@cache
def _stepped() -> _Stepped:
    """Begin to note steps. The hook stays, because removing it could break another thread's step."""
    stepped = _Stepped()

    def note(optimizer: Optimizer, *_: object) -> None:
        if not torch.compiler.is_compiling():
            stepped.optimizers[id(optimizer)] = optimizer
            stepped.counts[optimizer] = stepped.counts.get(optimizer, 0) + 1
            for listener in stepped.listeners:
                listener(optimizer)

    register_optimizer_step_post_hook(note)
    return stepped


@contextmanager
def after_each_step(listener: Callable[[Optimizer], None]) -> Iterator[None]:
    """Call `listener` with each torch optimizer that has made a step in this thread, unless the step is compiled."""
    listeners = _stepped().listeners
    listeners.append(listener)
    try:
        yield
    finally:
        listeners.remove(listener)


def steps_of(optimizer: Any) -> int:
    """Return how many steps of a torch optimizer have been noted; 0 for any other object."""
    return _stepped().counts.get(optimizer, 0) if isinstance(optimizer, Optimizer) else 0


def optimizers_of(model: nn.Module, keep: Sequence[Any]) -> list[Any]:
    """Return the model's optimizers that are in `keep` or have stepped since the first call, and those that they wrap.

    A wrapper need not be an `Optimizer`, and may have the same `state` as the one inside.
    """
    own = set(model.parameters())
    optimizers = {}
    waiting = [*_stepped().optimizers.values(), *keep]
    while waiting:
        each = waiting.pop()
        if id(each) in optimizers or not hasattr(type(each), "step"):
            continue
        if any(not own.isdisjoint(group["params"]) for group in getattr(each, "param_groups", ())):
            optimizers[id(each)] = each
            waiting += getattr(each, "__dict__", {}).values()
    return list(optimizers.values())


def groups_of(kept: Any, model_state: Mapping[str, Tensor]) -> Groups:
    """Return which tensors an optimizer trains; nothing for any other object."""
    if not isinstance(kept, Optimizer):
        return []
    keys = {id(tensor): key for key, tensor in model_state.items()}
    return [[(keys.get(id(each)), each.requires_grad) for each in group["params"]] for group in kept.param_groups]


def names_in(kept: Any, model_state: Mapping[str, Tensor]) -> list[str]:
    """Return the keys of a dict, or those of the tensors that an optimizer or a schedule's optimizer trains."""
    if isinstance(kept, dict):
        return sorted(map(str, kept))
    groups = groups_of(getattr(bare_schedule(kept), "optimizer", kept), model_state)
    return [key for group in groups for key, _ in group if key is not None]


def restore_groups(optimizer: Any, groups: Groups, model_state: Mapping[str, Tensor]) -> None:
    """Unfreeze the parameters and add the groups that fine-tuning had come to before a restart.

    Raises:
        InvalidConfig: a missing group had a tensor that is not in the model.
    """
    keys = [key for group in groups for key, was_trained in group if key and was_trained]
    trained = [model_state[key] for key in keys if key in model_state]
    for each in trained:
        each.requires_grad_()
    if trained:
        _TRAINED_BEFORE.setdefault(optimizer, trained)
    for index, group in enumerate(groups):
        parameters = [model_state[key] for key, _ in group if key and key in model_state]
        if index < len(optimizer.param_groups):
            continue
        if len(parameters) < len(group):
            raise InvalidConfig(
                f"p2pfl.join: {type(optimizer).__name__} had a further group before the restart, with tensors outside "
                "the model; add that group before p2pfl.join"
            )
        optimizer.add_param_group({"params": parameters})


def frozen_since_restart(keep: Sequence[Any]) -> list[Tensor]:
    """Return, once, the parameters that were trained before a restart, and that the script has frozen after `join`."""
    frozen = []
    for optimizer in (each for each in keep if isinstance(each, Optimizer)):
        frozen += [each for each in _TRAINED_BEFORE.get(optimizer, ()) if not each.requires_grad]
        _TRAINED_BEFORE[optimizer] = []
    return frozen


def unfreeze_again(keep: Sequence[Any]) -> None:
    """Undo the freezing with which a script begins. Its line that unfreezes may be in an epoch before the restart."""
    for each in frozen_since_restart(keep):
        each.requires_grad_()


def restore_dtypes(optimizer: Any, stored: Any) -> None:
    """Undo the cast of each state to its parameter's dtype, by which `load_state_dict` rounds, as to bfloat16."""
    if not (isinstance(optimizer, Optimizer) and isinstance(stored, dict) and isinstance(stored.get("state"), dict)):
        return
    for index, weight in enumerate(each for group in optimizer.param_groups for each in group["params"]):
        state, earlier = optimizer.state.get(weight), stored["state"].get(index)
        if not (isinstance(state, dict) and isinstance(earlier, dict)):
            continue
        for name, value in earlier.items():
            loaded = state.get(name)
            if isinstance(loaded, Tensor) and isinstance(value, Tensor) and value.dtype != loaded.dtype == weight.dtype:
                state[name] = value.to(loaded.device)


def first_rates(kept: Any) -> list[float]:
    """Return the rate with which each group of a torch optimizer began, or 0; nothing for any other object."""
    if not isinstance(kept, Optimizer):
        return []
    rates = [float(group.get("initial_lr", group.get("lr")) or 0) for group in kept.param_groups]
    return _FIRST_RATES.setdefault(kept, rates)


def correct_rates(keep: Sequence[Any], earlier_rates: Sequence[Sequence[float]]) -> None:
    """Scale torch's restored optimizers and schedules. `earlier_rates` has the earlier `first_rates` of each object."""
    for optimizer, earlier in zip(keep, earlier_rates, strict=False):
        for index, (before, now) in enumerate(zip(earlier, first_rates(optimizer), strict=False)):
            group = optimizer.param_groups[index]
            factor = correction(before, now, float(group.get("lr") or 0), is_scheduled="initial_lr" in group)
            if factor == 1:
                continue
            group.update({key: group[key] * factor for key in RATES_OF_GROUP if key in group})
            for schedule in set(schedules_of(keep, optimizer)):
                for name in vars(schedule).keys() & RATES_OF_SCHEDULE:
                    getattr(schedule, name)[index] *= factor


def warn_of_lost_accountant(keep: Sequence[Any], restored: Sequence[Any]) -> None:
    """After a restart, warn if Opacus's optimizer goes on while its accountant begins at zero."""
    has_optimizer = any(is_instance(each, "opacus.optimizers", "DPOptimizer") for each in keep)
    if has_optimizer and not any(is_instance(each, "opacus.accountants", "IAccountant") for each in restored):
        stop(
            Mistake(
                "accountant-lost",
                "Opacus's epsilon is too low, because it lacks the steps before this restart",
                "count them yourself, and put engine.accountant into keep in the next job",
            )
        )


def storable(kept: Any, model: nn.Module) -> Any:
    """Return the object whose `state_dict` stands for one in `keep`.

    Raises:
        InvalidConfig: it is an optimizer whose state cannot be restored.
    """
    if isinstance(kept, dict) and not hasattr(kept, "load_state_dict"):
        return KeptDict(kept, model)
    if not is_instance(kept, "torch.distributed.optim", "ZeroRedundancyOptimizer"):
        return kept
    if kept._overlap_with_ddp:
        raise InvalidConfig(
            "p2pfl.join: with overlap_with_ddp, ZeroRedundancyOptimizer takes no state before its first steps; "
            "turn that off, or remove it from keep"
        )
    return _ZeroShard(kept)


class _ZeroShard:
    """One rank's part of a `ZeroRedundancyOptimizer`, whose own `state_dict` needs all parts at one rank."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer

    def state_dict(self) -> dict[str, Any]:
        # A schedule sets the outer groups, which reach the inner optimizer only in the next step.
        groups = self._optimizer.param_groups
        settings = [{name: value for name, value in group.items() if name != "params"} for group in groups]
        return {"shard": self._optimizer.optim.state_dict(), "settings": settings}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if "shard" not in state:  # 0.3.0 has stored a state that the script had consolidated.
            self._optimizer.load_state_dict(state)
            return
        self._optimizer.optim.load_state_dict(state["shard"])
        for group, settings in zip(self._optimizer.param_groups, state["settings"], strict=True):
            group.update(settings)
