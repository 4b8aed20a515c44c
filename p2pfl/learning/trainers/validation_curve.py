"""Tracks the loss of each average on one member's held-out examples. No value may leave the member.

It checks decisions to stop, which rest on losses that any member may falsify. To tell a difference from chance, models
are compared over blocks of examples. So `losses` is always a tensor [2, blocks], with the rows `FITTED` and `PLAIN`.
"""

import math
import zlib
from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.learning.evaluation import are_classes
from p2pfl.learning.task import Task
from p2pfl.learning.vector import Vector

BLOCKS = 32
"""Into how many blocks examples are divided to get a standard error. A guess."""
FEWEST_BLOCKS = 8
"""How many blocks it takes to trust that error. A guess."""
ERRORS = 3.0
"""By how many standard errors a difference must exceed its margin. 40 honest runs on real tables reached 2.1."""
TIE = 1e-3
"""Two losses count as equal if they differ by at most this share of the plain loss. The fitted loss would be no scale
for that: it is nearly 0 if all examples have the same class. A guess."""
FITTING_STEPS = 10
"""How many steps of iterative scaling fit the bias of a classifier. A guess."""
FITTED, PLAIN = 0, 1
"""The two kinds of loss, as rows of `losses`."""
MARGINS = {FITTED: 0.02, PLAIN: 1 / 3}
"""The share of each kind of loss that does not count as a difference, chosen on the same runs as `ERRORS`."""


class ValidationCurve:
    """A member's own losses, and its copy of the model with the lowest.

    Args:
        task: provides the loss.
        targets: of the held-out examples, [n, ...].
        patience: how many rounds count as recent.

    Attributes:
        best: the model to keep, float32 [size]; empty before the first `add`. It has the lowest fitted loss in a
            classification, and else the lowest plain loss. Of models that tie, it is the latest.
    """

    def __init__(self, task: Task, targets: Tensor, patience: int) -> None:
        self._task = task
        self._targets = targets
        self._patience = patience
        self._checksum = zlib.crc32(targets.detach().double().numpy().tobytes())
        self._losses: dict[int, Tensor] = {}
        """The losses by round: those of all recent rounds, and of at most two older ones."""
        self.best: Vector = np.empty(0, np.float32)

    def add(self, round: int, model: Vector, outputs: Tensor) -> None:
        """Record the model with which a round began, and its outputs for the held-out examples, [n, ...]."""
        losses = self.measure(outputs)
        self._losses[round] = losses
        # In a regression, a model that is off by a constant must not be kept, and only the plain loss shows that.
        kind = FITTED if are_classes(outputs, self._targets) else PLAIN
        best_round = self._round_with_lowest(kind, self._losses)
        above_best = (losses[kind] - self._losses[best_round][kind]).mean()
        if above_best <= _tie(losses):
            self.best = model.copy()

        # Forget the old rounds, except for those that later comparisons need.
        if old_rounds := self._old_rounds(round):
            best_old_round = self._round_with_lowest(FITTED, old_rounds)  # for `still_falls`
            for old in set(old_rounds) - {best_round, best_old_round}:
                del self._losses[old]

    def rejects(self, outputs: Tensor) -> bool:
        """Return whether a model with these outputs is clearly worse than what this member has seen."""
        if not self._losses:
            return False
        losses = self.measure(outputs)
        lowest = self._losses[self._round_with_lowest(FITTED, self._losses)]
        if _is_clearly_higher(FITTED, losses, than=lowest):
            return True
        # A classifier with a far wrong bias passes that test. So also compare its plain loss with the recorded mean.
        mean_losses = torch.stack(list(self._losses.values())).mean(0)
        return are_classes(outputs, self._targets) and _is_clearly_higher(PLAIN, losses, than=mean_losses)

    def still_falls(self, round: int) -> bool:
        """Return whether a model of the last `patience` rounds is clearly better than all before."""
        old_rounds = self._old_rounds(round)
        if not old_rounds:
            return False
        lowest_before = self._losses[self._round_with_lowest(FITTED, old_rounds)]
        lowest_now = self._losses[self._round_with_lowest(FITTED, self._losses)]
        return _is_clearly_higher(FITTED, lowest_before, than=lowest_now)

    def state(self) -> dict[str, object]:
        """Return what `restore` takes."""
        losses = torch.stack(list(self._losses.values())) if self._losses else None
        best = torch.from_numpy(self.best) if self._losses else None
        return {"checksum": self._checksum, "rounds": list(self._losses), "losses": losses, "best": best}

    def restore(self, state: dict[str, Any], size: int) -> None:
        """Continue from a state, unless it is about other examples.

        Raises:
            ValueError: its model is not float32 [size].
        """
        best = state["best"]
        if best is None or state["checksum"] != self._checksum:
            return
        if best.shape != (size,) or best.dtype != torch.float32:
            raise ValueError("the best model belongs to another task")
        self._losses = dict(zip(state["rounds"], state["losses"], strict=True))
        self.best = best.numpy()

    def _old_rounds(self, round: int) -> list[int]:
        """Return the recorded rounds that are no longer recent in this round."""
        return [each for each in self._losses if each <= round - self._patience]

    def _round_with_lowest(self, kind: int, rounds: Iterable[int]) -> int:
        """Return which of these rounds has the lowest loss of a kind, `FITTED` or `PLAIN`."""
        return min(rounds, key=lambda each: float(self._losses[each][kind].mean()))

    @torch.no_grad()
    def measure(self, outputs: Tensor) -> Tensor:
        """Return the fitted and the plain loss of each block, float64 [2, blocks]."""
        task = self._task
        targets = self._targets
        count = max(1, min(BLOCKS, len(targets) // 2))
        blocks = [slice(first, None, count) for first in range(count)]  # each takes every count-th example
        of_examples = self._losses_of_examples(outputs.double())
        if of_examples is None:  # No bias can be fitted, so the task's loss stands for both.
            of_task = [float(task.loss(outputs[block], targets[block])) for block in blocks]
            losses = torch.tensor([of_task, of_task])
        else:
            losses = torch.stack([of_examples[:, block].mean(1) for block in blocks], 1)
        if not losses.isfinite().all():  # Such a model is worse than any other.
            return torch.full((2, count), torch.finfo(torch.float32).max, dtype=torch.float64)
        return losses.double()

    def _losses_of_examples(self, outputs: Tensor) -> Tensor | None:
        """Return both losses of each example, [2, n]; None unless the outputs are logits or estimate the targets."""
        targets = self._targets
        if are_classes(outputs, targets):
            classes = targets.long()
            fitted = _with_fitted_bias(outputs, classes)
            return torch.stack([functional.cross_entropy(x, classes, reduction="none") for x in (fitted, outputs)])
        if self._estimates_targets(outputs):
            errors = (outputs - targets).reshape(len(targets), -1)  # [n, values of a target]
            fitted_errors = errors - errors.mean(0)
            return torch.stack([fitted_errors, errors]).square().mean(2)
        return None

    def _estimates_targets(self, outputs: Tensor) -> bool:
        """Return whether the task is a regression: outputs that equal the targets would have the loss 0."""
        targets = self._targets
        if outputs.shape != targets.shape or not targets.is_floating_point():
            return False
        return float(self._task.loss(targets, targets)) == 0.0


def _with_fitted_bias(logits: Tensor, classes: Tensor) -> Tensor:
    """Shift logits [n, classes] until each class's probabilities add up to its number of examples."""
    log_counts = torch.bincount(classes, minlength=logits.shape[1]).double().clamp(min=1e-9).log()
    for _ in range(FITTING_STEPS):
        log_predicted_counts = logits.log_softmax(1).logsumexp(0)
        logits = logits + log_counts - log_predicted_counts
    return logits


def _tie(losses: Tensor) -> Tensor:
    """Return the difference within which two losses count as equal."""
    return TIE * losses[PLAIN].mean().abs()


def _is_clearly_higher(kind: int, losses: Tensor, *, than: Tensor) -> bool:
    """Return whether one model's loss of a kind is higher than another's, by a paired t-test over the blocks."""
    margin = MARGINS[kind] * losses[kind].abs()
    gaps = losses[kind] - margin - than[kind] - _tie(losses)  # [blocks]
    return len(gaps) >= FEWEST_BLOCKS and bool(gaps.mean() > ERRORS * gaps.std() / math.sqrt(len(gaps)))
