"""Presents a trainer's loss of one row as a model that returns its own loss, which DP-SGD knows how to isolate."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook
from torch.optim.lr_scheduler import LRScheduler

from p2pfl.learning.dp_sgd.autograd_check import NotIsolated
from p2pfl.learning.dp_sgd.isolated_model import LOGITS, logits_in
from p2pfl.learning.dp_sgd.reachable_state import Bounded
from p2pfl.learning.nested import LABELS, Nested
from p2pfl.script.optimizers.schedules import held_by

CHANGES_OPTIMIZER = (
    "the loss changes the optimizer's {setting}, and under DP-SGD no code that sees a row may do that; set it in a "
    "scheduler, or in a hook that gets no batch"
)


class TrainerLoss(nn.Module, Bounded):
    """Takes what `arguments_of` makes of a batch, and returns its `loss`, and for a classifier its `logits`.

    Args:
        model: the trainer's model.
        loss_of: the trainer's loss of a batch.
        optimizers: the trainer's. What the loss or an evaluation writes into their settings is undone.
        schedules: the trainer's, likewise.
        holders: whatever else the script's code may keep state in, such as the trainer.
        unsearched: see `Bounded`.
    """

    def __init__(
        self,
        model: nn.Module,
        loss_of: Callable[[Nested], Tensor],
        optimizers: Sequence[Any],
        schedules: Sequence[Any],
        holders: Sequence[object],
        unsearched: Callable[[], Iterable[object]],
    ) -> None:
        super().__init__()
        self.model = model
        self._loss_of = loss_of
        self._optimizers = optimizers
        self._unsearched = unsearched
        self._holders = [*holders, *map(vars, _with_parts(schedules))]
        self._scorers = frozenset(id(each) for each in model.modules() if next(each.parameters(), None) is not None)
        self._groups: list[dict[str, Any]] = []

    def unsearched(self) -> Iterable[object]:
        """See `Bounded`. A restart gives the optimizers new groups, so these are looked up before each search."""
        # In place, or an outer search would report a change.
        self._groups[:] = [group for each in self._optimizers for group in each.param_groups]
        return [*self._unsearched(), *self._optimizers]

    def forward(self, batch: Nested, labels: Tensor | None = None) -> dict[str, Tensor]:
        """Compute the loss. Raise `NotIsolated` if it changes an optimizer, since that would be undone unnoticed."""
        settings = self._settings()
        may_classify = labels is not None and labels.numel() <= 2
        outputs = self._with_logits(batch) if may_classify else {"loss": self._loss_of(batch)}
        if changed := settings.items() ^ self._settings().items():
            raise NotIsolated(CHANGES_OPTIMIZER.format(setting=min(name for (_, name), _ in changed)))
        return outputs

    def _with_logits(self, batch: Nested) -> dict[str, Tensor]:
        """Also return the outputs of the module with parameters that ends last. No trainer returns the scores.

        Clipping uses them only for rows whose loss is their cross-entropy; see `BinaryLoss`.
        """
        last: list[Any] = [None, None]

        def note(module: nn.Module, _: object, result: Nested) -> None:
            if id(module) in self._scorers:
                last[:] = module, result

        with register_module_forward_hook(note):
            loss = self._loss_of(batch)
        module, scores = last[0], logits_in(last[1])
        may_go_on = module is not self.model and bool(self.model._parameters)  # as with a head in `functional.linear`
        if may_go_on or not isinstance(scores, Tensor) or not scores.ndim:
            return {"loss": loss}
        return {"loss": loss, LOGITS: scores}

    def _settings(self) -> dict[tuple[int, str], float]:
        groups = enumerate(self._groups)
        return {(at, name): value for at, group in groups for name, value in group.items() if isinstance(value, float)}


def _with_parts(schedules: Sequence[Any]) -> list[Any]:
    """Add the schedules that these chain or wrap. The search for state does not enter torch's objects by itself."""
    found, waiting = [], list(schedules)
    while waiting:
        found.append(schedule := waiting.pop())
        waiting += [each for each in held_by(schedule) if isinstance(each, LRScheduler) and each not in found]
    return found


def arguments_of(collate: Callable[[list[Any]], Nested]) -> Callable[[list[Any]], dict[str, Nested]]:
    """Return what makes the arguments of `TrainerLoss` from a list of rows, given a loader's `collate_fn`."""

    def arguments(rows: list[Any]) -> dict[str, Nested]:
        batch = collate(rows)
        labels = None
        if isinstance(batch, Mapping):
            labels = batch.get(LABELS, batch.get("label"))
        elif isinstance(batch, tuple | list) and len(batch) > 1:
            labels = batch[-1]
        return {"batch": batch, LABELS: labels} if isinstance(labels, Tensor) else {"batch": batch}

    return arguments
