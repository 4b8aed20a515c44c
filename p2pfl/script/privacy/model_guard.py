"""Stops the usual ways in which data gets into a model without noise: other gradients, optimizers, and buffers.

It catches mistakes of the member's own script. It is no defense against a script that means harm.
"""

import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any
from weakref import WeakSet

from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils.hooks import unserializable_hook

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.dp_sgd.spectral_norms import iterates, one_power_iteration
from p2pfl.learning.tensors.pieces import checksum
from p2pfl.script.optimizers.schedules import bare_schedule
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake

OTHER_BACKWARD = (
    "federation.private: another backward pass has reached the model, and its gradient would have no noise; remove "
    "loss.backward(), since `for _ in private` sets each .grad, and regularize with the optimizer's weight_decay"
)
USED_OPTIMIZER = (
    "federation.private: {kind} has a state from earlier steps, which this job's noise does not cover; make a new "
    "optimizer, and put it into keep=, which restores it after a restart"
)
FOLLOWS_METRIC = Mistake(
    "schedule-follows-metric",
    "{kind} lets a metric steer updates, and epsilon does not cover the rows behind it",
    "use a fixed schedule, such as CosineAnnealingLR",
    caller="federation.private",
)
CHANGED_BUFFER = (
    "federation.private: the round has changed the buffer {name}, which no noise protects, so nothing is sent; leave "
    "buffers constant, and normalize with nn.GroupNorm or nn.LayerNorm"
)


class ModelGuard:
    """Watches a model from `arm` to `release`. Raises `InvalidConfig` if an optimizer in `keep` has been used."""

    def __init__(self, model: nn.Module, keep: Sequence[Any]) -> None:
        self._model = model
        self._hooks = ExitStack()
        self._is_in_step = False
        self._buffers: dict[str, int] = {}
        self._checked: WeakSet[Optimizer] = WeakSet()
        for kept in keep:  # now, because a restart gives them the state of paid steps
            self._verify_kept(kept)
        _verify_schedules(keep)

    def admit(self, unlisted: Sequence[Any]) -> None:
        """Check what p2pfl has added to `keep`. A used optimizer may be idle, and is refused only if it steps."""
        for each in unlisted:
            with suppress(InvalidConfig):
                self._verify_kept(each)
        _verify_schedules(unlisted)

    def arm(self) -> None:
        """Drop all gradients, forbid backward passes, and note the buffers."""
        self.release()
        for parameter in self._model.parameters():
            parameter.grad = None
            if parameter.requires_grad:
                self._hooks.enter_context(parameter.register_hook(self._refuse_gradient))
        self._hooks.enter_context(register_optimizer_step_pre_hook(self._verify_unused))
        for kind in _following_metrics():
            self._watch_schedules(kind)
        self._buffers = self._checksums()

    @contextmanager
    def private_step(self) -> Iterator[None]:
        """Advance the spectral norms, and allow the backward passes of the comparison with plain autograd."""
        if any(map(iterates, self._model.modules())):
            self.verify_buffers()
            one_power_iteration(self._model)
            self._buffers = self._checksums()
        with self.allowing_backward():
            yield

    @contextmanager
    def allowing_backward(self) -> Iterator[None]:
        """Allow backward passes whose gradients are dropped, or get noise."""
        self._is_in_step = True
        try:
            yield
        finally:
            self._is_in_step = False

    def verify_buffers(self) -> None:
        """Raise `InvalidConfig` if a buffer has changed since `arm`. One that is never sent can still steer others."""
        if changed := self._checksums().items() ^ self._buffers.items():
            name, _ = min(changed)
            raise InvalidConfig(CHANGED_BUFFER.format(name=name))

    def release(self) -> None:
        self._hooks.close()

    def _watch_schedules(self, kind: Any) -> None:
        """Stop the step of one that the script makes later. torch has no hook for schedulers."""
        step = kind.step

        def checked_step(schedule: Any, *arguments: Any, **options: Any) -> None:
            optimized = {each for group in schedule.optimizer.param_groups for each in group["params"]}
            if not optimized.isdisjoint(self._model.parameters()):
                stop(FOLLOWS_METRIC.format(kind=kind.__name__))
            step(schedule, *arguments, **options)

        kind.step = checked_step
        self._hooks.callback(setattr, kind, "step", step)

    def _checksums(self) -> dict[str, int]:
        return {name: checksum(buffer) for name, buffer in self._model.named_buffers()}

    def _verify_kept(self, kept: Any) -> None:
        """Check an optimizer and those that it wraps, as that of Accelerate does: the inner ones make the steps."""
        if isinstance(kept, Optimizer):
            self._verify_unused(kept)
        for value in getattr(kept, "__dict__", {}).values():
            for inner in value if isinstance(value, list | tuple) else [value]:
                if isinstance(inner, Optimizer) and inner not in self._checked:
                    self._verify_kept(inner)

    def _verify_unused(self, optimizer: Optimizer, *_: object) -> None:
        if optimizer in self._checked:
            return
        states = [optimizer.state.get(parameter) for parameter in self._model.parameters()]
        if any(state and state.get("step", 1) for state in states):  # Adagrad has a state before its first step.
            raise InvalidConfig(USED_OPTIMIZER.format(kind=type(optimizer).__name__))
        self._checked.add(optimizer)

    def _refuse_gradient(self, _: Tensor) -> None:
        if not self._is_in_step:
            raise InvalidConfig(OTHER_BACKWARD)

    unserializable_hook(_refuse_gradient)  # Otherwise `torch.save` warns of it.


def _verify_schedules(keep: Sequence[Any]) -> None:
    for kind in _following_metrics():
        if any(isinstance(bare_schedule(each), kind) for each in keep):
            stop(FOLLOWS_METRIC.format(kind=kind.__name__))


def _following_metrics() -> list[type]:
    """Return the known kinds of schedules that step on a metric."""
    greedy = getattr(sys.modules.get("transformers.optimization"), "GreedyLR", None)
    return [ReduceLROnPlateau] if greedy is None else [ReduceLROnPlateau, greedy]
