"""Finds state that `reachable_state` cannot put back by its effect: the loss of a synthetic example changes."""

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress

import numpy as np
import torch
from torch import Tensor

from p2pfl.learning.dp_sgd.autograd_check import CPU_TOLERANCE, DEVICE_TOLERANCE
from p2pfl.learning.dp_sgd.isolated_model import Example, IsolatedModel, Loss, unless_flagged
from p2pfl.learning.nested import Nested, on_tensors, tensors
from p2pfl.learning.seeding import seeded
from p2pfl.learning.task import Task
from p2pfl.learning.tensors.copies import send

HAS_STATE = (
    "the model or the loss keeps state between calls: its result for one synthetic row has changed, so one row could "
    "change the gradients of all others under DP-SGD, and nothing is released; replace running means and counters by "
    "constants"
)
_WARM_UP_CALLS = 32
"""A guess. State that acts only after more calls is found in the step in which it does."""
_CLASSES = 10
"""So many labels are read in a step. If there are more, each step draws others."""
_STATELESS = (torch.nn.functional.cross_entropy, Task.loss)
_Reading = dict[str, Tensor]
_OF_MODEL = "loss of the model's outputs"
_OF_LABEL = "label"


class StateProbe:
    """Reads model and loss on the first of `examples` that works after one of `fills` has replaced its values."""

    def __init__(
        self, model: IsolatedModel, loss: Loss, examples: Iterable[Example], fills: Sequence[Callable[[Tensor], Tensor]]
    ) -> None:
        self._model = model
        self._loss = loss
        self._example: Example | None = None
        self._before: _Reading = {}
        self._seed = random.getrandbits(64)
        for example in examples:
            # The last fill may keep real values. An outlier among its targets would move the state before any reading.
            for of_inputs, of_targets in [
                *zip(fills[:-1], fills, strict=False),
                *((fills[-1], each) for each in fills),
            ]:
                with suppress(Exception):  # A row may hold a tensor that cannot be filled.
                    self._example = on_tensors(of_inputs, example[0]), on_tensors(of_targets, example[1])
                self._before = self._read()
                if _any([each.any() for name, each in self._before.items() if not name.startswith(_OF_LABEL)]):
                    return

    def warm_up(self) -> None:
        """Call the loss many times. Some state acts only after a warm-up."""
        if self._example is None:
            return
        with suppress(Exception, SystemExit), self._outputs(self._example) as (outputs, targets):
            for _ in range(_WARM_UP_CALLS):
                self._loss(*on_tensors(torch.clone, (outputs, targets)))

    def has_changed(self) -> bool:
        """Return whether a new reading differs from the first by more than rounding."""
        after = self._read()
        if after.keys() != self._before.keys():
            return True
        changes = []
        for name, before in self._before.items():
            if before.shape != after[name].shape:
                return True
            tolerance = DEVICE_TOLERANCE if name == _OF_MODEL and not before.is_cpu else CPU_TOLERANCE
            tolerance = max(tolerance, torch.finfo(before.dtype).eps)
            changes.append((before - after[name]).abs().max() > tolerance * before.abs().max())
        return _any(changes)

    def _read(self) -> _Reading:
        """Return what can be computed. The steps report errors, and no example may end a training by one."""
        reading: _Reading = {}
        if self._example is None:
            return reading
        with (
            suppress(Exception, SystemExit),
            self._model.flagging() as flags,
            self._outputs(self._example) as (outputs, targets),
        ):
            of_model = flags[:]

            def note(name: str, values: Tensor) -> None:  # Where a CPU has raised, a device reads zeros.
                reading[name] = unless_flagged(values.detach().clone(), flags, 0.0)

            # Other members steer the model, and could move its outputs to where the loss shows nothing.
            made_up = on_tensors(_synthetic_output, outputs)
            leaves = [each for each in tensors(made_up) if each.requires_grad]
            for name, target in {"example": targets, **self._labels(leaves, targets)}.items():
                with suppress(Exception, SystemExit):
                    loss = self._loss(*on_tensors(torch.clone, (made_up, target)))
                    note(f"{name}: loss", loss)
                    gradients = torch.autograd.grad(loss, leaves, materialize_grads=True)
                    note(f"{name}: gradient", torch.cat([each.flatten() for each in gradients]))
                flags[:] = of_model
            note(_OF_MODEL, self._loss(outputs, targets))
        usable = {name: each for name, each in reading.items() if each.is_floating_point() and each.numel()}
        return {name: each.nan_to_num(0, 0, 0) for name, each in usable.items()}

    def _labels(self, outputs: Sequence[Tensor], targets: Nested) -> dict[str, Tensor]:
        """Return targets of several classes, if the target is one number. A loss may keep state for each class."""
        if is_stateless(self._loss):  # The labels take several milliseconds in each step.
            return {}
        if not outputs or not isinstance(targets, Tensor) or targets.numel() != 1:
            return {}
        classes = 2 if targets.is_floating_point() else max(2, outputs[0].numel())
        labels = np.random.default_rng(self._seed).choice(classes, min(classes, _CLASSES), replace=False)
        return {f"{_OF_LABEL} {label}": torch.full_like(targets, int(label)) for label in labels}

    @contextmanager
    def _outputs(self, example: Example) -> Iterator[tuple[Nested, Nested]]:
        """Yield outputs and targets under fixed seeds. The rows' secret generators go on afterwards."""
        inputs, targets = on_tensors(torch.clone, example)
        of_python, of_numpy = random.getstate(), np.random.get_state()
        random.seed(0)
        np.random.seed(0)
        try:
            with seeded(0, self._model.parameters[0].device), self._model.outputs(inputs) as outputs:
                yield outputs, targets
        finally:
            random.setstate(of_python)
            np.random.set_state(of_numpy)


def is_stateless(loss: Loss) -> bool:
    """Return whether a loss is one of the usual ones, which read and write nothing but their arguments."""
    return getattr(loss, "__func__", loss) in _STATELESS


def _any(conditions: Sequence[Tensor]) -> bool:
    """Return whether any of these scalars is true, and wait for a device once."""
    on_device = [each for each in conditions if not each.is_cpu]
    return any(each for each in conditions if each.is_cpu) or (bool(on_device) and bool(torch.stack(on_device).any()))


def _synthetic_output(like: Tensor) -> Tensor:
    """Return other values than those of a synthetic target, for which many losses would be zero."""
    return (0.1 + synthetic(like) / 2).requires_grad_() if like.requires_grad else like


def synthetic(like: Tensor) -> Tensor:
    """Return ones, or floats between 0 and 1 that differ: a normalization would turn equal ones into zeros."""
    if not like.is_floating_point() or like.layout != torch.strided:
        return torch.ones_like(like)
    values = torch.rand(like.shape, generator=torch.Generator().manual_seed(0), device="cpu")
    return send(values.to(like.dtype), like.device)


FILLS = (synthetic, torch.zeros_like, torch.ones_like)
"""The ways to replace an example's values, in the order in which they are tried."""
