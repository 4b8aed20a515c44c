"""Tests whether one model is clearly worse than another, by a paired t-test over blocks of held-out examples.

A small change, such as a negated last layer, can ruin a model, so norm bounds do not prevent poisoning. Each member
therefore compares the averages on its own data. Nothing that is computed here leaves the member.

A model has *learned* as much as its fitted loss is below that of a *blank* one, which predicts all classes alike, or
the mean of the targets.
"""

import math
from typing import NamedTuple

import torch
from torch import Tensor, nn

from p2pfl.core.held_out_check import LOST_SHARE
from p2pfl.learning.evaluation import are_classes, forward
from p2pfl.learning.task import Examples, Task
from p2pfl.learning.trainers.validation_curve import FEWEST_BLOCKS, FITTED, PLAIN, TIE, ValidationCurve

SMALL_GAP, LARGE_GAP = 0.03, 0.2
"""Two thresholds for the difference between two models' losses, as shares of the blank model's loss."""
STRICT_ERRORS, LENIENT_ERRORS = 2.5, 1.5
"""How many standard errors a gap must exceed. A large gap needs fewer, so that a few dozen examples can show it."""
MAX_TARGETS = 10**7
"""With more values than these, outputs are not held in memory, and only the mean loss counts."""


class Losses(NamedTuple):
    """Losses on blocks of held-out examples, each float64 [2, blocks] with the rows `FITTED` and `PLAIN`.

    Attributes:
        model: the losses of the model.
        blank: those of the blank model on the same blocks.
    """

    model: Tensor
    blank: Tensor

    @property
    def mean(self) -> float:
        """The mean fitted loss."""
        return float(self.model[FITTED].mean())

    def are_clearly_above(self, other: Losses) -> bool:
        """Return whether the fitted loss is clearly higher, and lacks `LOST_SHARE` of what the other has learned."""
        gaps = self.model[FITTED] - other.model[FITTED]
        blank_loss = abs(float(other.blank[PLAIN].mean()))
        lost = LOST_SHARE * (float(other.blank[FITTED].mean()) - other.mean)
        # A doubled plain loss is evidence too, so then the lenient test is enough.
        errors = LENIENT_ERRORS if self._has_doubled(other, self.model[PLAIN] - other.model[PLAIN]) else STRICT_ERRORS
        has_large_gap = _exceeds(gaps, max(lost, LARGE_GAP * blank_loss), LENIENT_ERRORS)
        return has_large_gap or _exceeds(gaps, max(lost, SMALL_GAP * blank_loss), errors)

    def have_false_bias(self, other: Losses) -> bool:
        """Return whether its bias alone has doubled the loss, as when a classifier always predicts one class."""
        gaps = self.model - other.model
        return self._has_doubled(other, gaps[PLAIN] - gaps[FITTED].clamp(min=0))

    def _has_doubled(self, other: Losses, gaps: Tensor) -> bool:
        return _exceeds(
            gaps, max(float(other.model[PLAIN].mean()), abs(float(other.blank[PLAIN].mean()))), STRICT_ERRORS
        )

    def are_as_low_as(self, other: Losses) -> bool:
        """Return whether this model is at least as good as another."""
        # The tolerance is relative to the plain loss, because with only one class all fitted losses are nearly 0.
        tolerance = TIE * abs(float(other.blank[PLAIN].mean()))
        return self.mean <= other.mean + tolerance


def _exceeds(gaps: Tensor, margin: float, standard_errors: float) -> bool:
    """Return whether the mean of the gaps is above a margin, and above so many standard errors."""
    error = float(gaps.std()) / math.sqrt(len(gaps))
    return float(gaps.mean()) > max(margin, standard_errors * error)


def losses_of_rows(task: Task, model: nn.Module, examples: Examples) -> Losses | None:
    """Return a classifier's or a regression's losses; None for other tasks."""
    targets = examples.targets
    if not isinstance(targets, Tensor) or len(targets) < 2 * FEWEST_BLOCKS or targets.numel() > MAX_TARGETS:
        return None
    if targets.ndim > 1 and not targets.is_floating_point():  # a class for each token or pixel
        return None
    try:
        outputs = forward(model, examples)
        curve = ValidationCurve(task, targets, patience=0)  # used only to measure
        is_classifier = are_classes(outputs, targets)
        blank = torch.zeros_like(outputs) if is_classifier else targets.float().mean(0).expand_as(outputs)
        return Losses(curve.measure(outputs), curve.measure(blank))
    except Exception:  # noqa: BLE001 - a task's outputs and loss may have any form; its own evaluation reports faults
        return None
