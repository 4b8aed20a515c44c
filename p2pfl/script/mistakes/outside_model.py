"""Notices tensors that a torch optimizer trains outside the model, such as a classifier inside the loss.

They are never averaged, so each member would end with another function. Some are outside for a good reason, and are not
named: those that are made anew in each round, such as an adversarial input or a probe; master weights, which the script
copies into the model; and a second model with an optimizer like the model's, such as a local baseline.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
from torch import Tensor, nn

from p2pfl.script.optimizers.state import after_each_step
from p2pfl.script.warning import Mistake, some

TRAINED_OUTSIDE = Mistake(
    "trained-outside-model",
    "an optimizer trains parameters outside the model, with the shapes {shapes}; they are never averaged or exported, "
    "so each member ends with other values, and a restart resets those that keep lacks",
    "{step}, which needs a new job; if they are meant to differ, also make them personal layers",
)
_IN_OWN_LOOP = 'add their module, as in model={"model": model, "head": head}, or an nn.ParameterList of single ones'
_IN_TRAINER = (
    "attach them to the trainer's model before the training, as in model.head = head, or model[0].head = head in an "
    "nn.Sequential such as a SentenceTransformer"
)

_Shapes = tuple[torch.Size, ...]


class OutsideWatch:
    """Watches the optimizers that step in a round, also those that `keep` lacks."""

    def __init__(self, model: nn.Module, keep: Sequence[Any]) -> None:
        self._model = model
        self._kept = [each for each in keep if isinstance(each, torch.optim.Optimizer)]
        self._earlier: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
        """The tensors outside the model that earlier rounds have trained, by `id`."""

    @contextmanager
    def round(self, report: Callable[[Mistake], None], *, has_trainer: bool) -> Iterator[None]:
        """Watch a round's training, and `report` at its end."""
        steps = _Steps(self._model)
        with after_each_step(steps.note):
            yield
        for optimizer in self._kept:  # The hook misses compiled steps.
            steps.note(optimizer)
        kept = {id(each) for optimizer in self._kept for each in _tensors_of(optimizer)}
        outside = steps.outside()
        lasting = [each for key, each in outside.items() if key in kept or key in self._earlier]
        self._earlier.update(outside)
        if lasting:
            shapes = some([str(list(each.shape)) for each in lasting])
            report(TRAINED_OUTSIDE.format(shapes=shapes, step=_IN_TRAINER if has_trainer else _IN_OWN_LOOP))


class _Steps:
    """What the optimizers of one round have trained. It keeps neither them nor their tensors alive."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._shapes: WeakKeyDictionary[Any, _Shapes] = WeakKeyDictionary()
        self._groups: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        self._own: set[int] = set()
        """The `id` of each tensor of the model. Buffers count, since they are averaged too."""
        self._held: set[int] = set()
        """Those of them that an optimizer holds."""
        self._of_model: set[_Shapes] = set()
        """For each optimizer of the model, the shapes of the model's tensors in it."""
        self._idle: WeakKeyDictionary[Any, list[Tensor]] = WeakKeyDictionary()
        """By optimizer, its tensors outside the model that have not had a gradient yet."""
        self._trained: dict[_Shapes, WeakValueDictionary[int, Tensor]] = {}
        """Those that have had one, by the shapes of all tensors in their optimizer."""

    def note(self, optimizer: Any) -> None:
        """Note a step. Only the first one, and one after a new group, looks at all tensors."""
        if self._groups.get(optimizer) != len(optimizer.param_groups):
            self._groups[optimizer] = len(optimizer.param_groups)
            self._look_at(optimizer)
        if idle := self._idle[optimizer]:
            trained = self._trained.setdefault(self._shapes[optimizer], WeakValueDictionary())
            trained.update({id(each): each for each in idle if each.grad is not None})
            self._idle[optimizer] = [each for each in idle if each.grad is None]

    def outside(self) -> dict[int, Tensor]:
        """Return the trained tensors that still exist and stand for none of the model's, by `id`."""
        if not (self._held and self._trained):  # Without `_held`, only copies can have trained the model.
            return {}
        parameters = list(self._model.parameters())
        own = set(map(id, parameters))
        copied = {each.shape for each in parameters if each.requires_grad and id(each) not in self._held}
        return {
            key: each
            for shapes, trained in self._trained.items()
            if shapes not in self._of_model
            for key, each in trained.items()
            if key not in own and each.shape not in copied
        }

    def _look_at(self, optimizer: Any) -> None:
        self._own = self._own or set(map(id, (*self._model.parameters(), *self._model.buffers())))
        tensors = _tensors_of(optimizer)
        if inside := [each for each in tensors if id(each) in self._own]:
            self._held.update(map(id, inside))
            self._of_model.add(tuple(each.shape for each in inside))
        self._shapes[optimizer] = tuple(each.shape for each in tensors)
        self._idle[optimizer] = [each for each in tensors if id(each) not in self._own]


def _tensors_of(optimizer: Any) -> list[Tensor]:
    """Return its tensors, without those of lazy layers that were never called, which have no shape."""
    tensors = (each for group in optimizer.param_groups for each in group["params"])
    return [each for each in tensors if not nn.parameter.is_lazy(each)]
