"""Whether a member's held-out examples clearly reject a model, beside another one. Nothing here leaves the member.

The norm bound bounds how far a liar moves the model, and not how much harm that does: turning the last layer round is a
short step. So each member judges for itself. Losses are those of `p2pfl.learning.trainers.validation_curve`, which
forgives a model that it does not know the member's shares of the classes.
"""

import math
from typing import NamedTuple

import torch
from torch import Tensor, nn

from p2pfl.learning.evaluation import are_classes, forward
from p2pfl.learning.task import Examples, Task
from p2pfl.learning.trainers.validation_curve import FEWEST_BLOCKS, FITTED, PLAIN, TIE, ValidationCurve

LOST = 0.5
"""The share of what the better model has learned that must be lost. Honest averages on unequal data differ by more than
chance, but not by so much."""
SMALL, SMALL_ERRORS = 0.03, 2.5
"""A gap of this share of the loss of knowing nothing counts from so many standard errors of a paired t-test on."""
LARGE, LARGE_ERRORS = 0.2, 1.5
"""The same for a large gap, which a few dozen examples have to show, too."""
MAX_TARGETS = 10**7
"""With more values than these, outputs are not held in memory, and only the mean loss counts."""


class Losses(NamedTuple):
    """Losses on blocks of held-out examples, each float64 [2, blocks] with the rows `FITTED` and `PLAIN`.

    The plain loss is the ordinary one. The fitted loss is that after the outputs' bias was fitted to these examples.

    Attributes:
        own: the model's losses.
        blank: those of a model that knows nothing.
    """

    own: Tensor
    blank: Tensor

    @property
    def mean(self) -> float:
        """The mean fitted loss."""
        return float(self.own[FITTED].mean())

    def are_clearly_above(self, other: "Losses", *, counts_bias: bool) -> bool:
        """Return whether this model has lost most of what another one knows, beyond chance.

        Args:
            other: of the other model.
            counts_bias: whether a plain loss that is twice as high counts alone. A false bias makes a classifier give
                one class for everything. But a model that has not met the other members' data has a suitable one.
        """
        if self.own.shape != other.own.shape:
            return False
        gaps = self.own - other.own
        blank_loss = abs(float(other.blank[PLAIN].mean()))  # the loss of knowing nothing
        lost_margin = LOST * (float(other.blank[FITTED].mean()) - other.mean)
        # A large gap counts with any number of blocks. The two tests after it need enough blocks to trust the error.
        if _exceeds(gaps[FITTED], max(lost_margin, LARGE * blank_loss), LARGE_ERRORS):
            return True
        if gaps.shape[1] < FEWEST_BLOCKS:
            return False
        is_doubled = _exceeds(gaps[PLAIN], max(float(other.own[PLAIN].mean()), blank_loss), SMALL_ERRORS)
        if is_doubled and counts_bias:
            return True
        standard_errors = LARGE_ERRORS if is_doubled else SMALL_ERRORS
        return _exceeds(gaps[FITTED], max(lost_margin, SMALL * blank_loss), standard_errors)

    def are_as_low_as(self, other: "Losses") -> bool:
        """Return whether this model is no worse than another. With only one class, all fitted losses are nearly 0."""
        if self.own.shape != other.own.shape:
            return True
        return self.mean <= other.mean + TIE * abs(float(other.blank[PLAIN].mean()))


def _exceeds(gaps: Tensor, margin: float, errors: float) -> bool:
    """Return whether the mean of the gaps is above a margin, and above so many standard errors."""
    error = float(gaps.std()) / math.sqrt(len(gaps)) if len(gaps) > 1 else 0.0
    return float(gaps.mean()) > max(margin, errors * error)


def losses_of_rows(task: Task, model: nn.Module, examples: Examples) -> Losses | None:
    """Return a classifier's or a regression's losses; None for other tasks, whose mean loss has to do."""
    targets = examples.targets
    if not isinstance(targets, Tensor) or len(targets) < 2 * FEWEST_BLOCKS or targets.numel() > MAX_TARGETS:
        return None
    if targets.ndim > 1 and not targets.is_floating_point():  # a class for each token or pixel
        return None
    try:
        outputs = forward(model, examples)
        curve = ValidationCurve(task, targets, 0)
        is_classifier = are_classes(outputs, targets)
        blank = torch.zeros_like(outputs) if is_classifier else targets.float().mean(0).expand_as(outputs)
        return Losses(curve.measure(outputs), curve.measure(blank))
    except Exception:  # noqa: BLE001 - a task's outputs and loss may have any form; its own evaluation reports faults
        return None


def losses_of_mean(loss: float, first: Losses | None) -> Losses:
    """Return a mean loss as one block. The first model that was judged stands for knowing nothing."""
    own = torch.full((2, 1), loss if math.isfinite(loss) else torch.finfo(torch.float32).max, dtype=torch.float64)
    return Losses(own, own if first is None else first.blank)
