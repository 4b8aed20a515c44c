"""Keeps clipping from biasing a model of two classes.

Plain clipping shortens the gradients of the rare class most, so the model predicts too low a risk. Here a row is
scaled by the longer of the gradients that the two labels would give it, which does not depend on its own label. Both
are multiples of one vector, so their ratio follows from the loss alone, without another pass through the model.

A loss is recognized by how it behaves on constants, so it may be written in any way. The guarantee does not rest on
any of this: a ratio depends on one row only, and `ClippedSum` never lets it lengthen a gradient.
"""

from collections.abc import Hashable
from contextlib import suppress

import torch
from torch import Tensor
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy

from p2pfl.learning.dp_sgd.isolated_model import LOGITS, IsolatedModel, Loss, Scores, unless_flagged
from p2pfl.learning.dp_sgd.state_probe import is_stateless
from p2pfl.learning.nested import Nested

_OTHER_SCORES = (-0.25, 1.25)
"""Beyond 0 and 1, the loss of a regression pulls a score back. Farther out, label smoothing would do so too."""


class _WithLogits(dict[str, Tensor]):
    """Stands in for outputs such as Hugging Face's."""

    @property
    def logits(self) -> Tensor:
        return self[LOGITS]


class BinaryLoss:
    """Compares the gradients of both labels. Without a `loss`, the model's own counts if it is the cross-entropy."""

    def __init__(self, loss: Loss | None) -> None:
        self._loss = loss
        self._is_stateless = loss is None or is_stateless(loss)
        self._is_binary: dict[Hashable, bool] = {}

    def begin_step(self) -> None:
        """Probe anew. A loss may read the model, and it depends on the rows in which step a shape first occurs."""
        if not self._is_stateless:
            self._is_binary.clear()

    def ratios(self, model: IsolatedModel, outputs: Scores, targets: Nested, losses: Tensor) -> Tensor | None:
        """Return the norm of the other label's gradient over that of the row's own, [n]; None for any other loss.

        Scores and targets are stacked, [n, 1, ...]. A ratio is not finite if the row's own gradient underflows.
        """
        if not outputs or not isinstance(targets, Tensor):
            return None
        ((name, scores),) = outputs.items()
        key = (name, scores.shape[1:], scores.dtype, targets.shape[1:], targets.dtype)
        if targets[0].numel() not in (1, scores[0].numel()):
            return None
        if key not in self._is_binary:
            self._is_binary[key] = self._probe(model, name, torch.zeros_like(scores[:1]), torch.zeros_like(targets[:1]))
        if not self._is_binary[key]:
            return None
        own_losses, own = self._differentiate(model, name, scores, targets)
        _, other = self._differentiate(model, name, scores, (1 - targets.float()).clamp(0, 1).to(targets.dtype))
        direction = _toward_class_one(scores)
        ratios = ((other * direction).sum(1) / (own * direction).sum(1)).abs()
        if self._loss is None:
            return ratios.where(torch.isclose(own_losses, losses.float(), rtol=0.02, atol=1e-6), 1.0)
        return ratios

    def _probe(self, model: IsolatedModel, name: str, blank_scores: Tensor, blank_targets: Tensor) -> bool:
        """Return whether the label 1 raises each score that the loss accepts, and the label 0 lowers it."""

        def pull(score: float, label: int) -> Tensor:
            scores = _filled(blank_scores, score)
            with suppress(Exception), model.flagging() as flags:  # A loss of probabilities refuses other scores.
                loss, slopes = self._differentiate(model, name, scores, _filled(blank_targets, label))
                counts = loss.isfinite()[0]
                if blank_targets.numel() == 2:  # They may be separate labels.
                    counts &= ~(slopes.sum().abs() > 0.02 * slopes.abs().sum())
                toward_label = (slopes * _toward_class_one(scores)).sum() * (1 - 2 * label)
                return unless_flagged(toward_label.where(counts, 0.0), flags, 0.0)
            return scores.new_zeros((), dtype=torch.float32)

        pulls = torch.stack([pull(score, label) for score in (0.5, *_OTHER_SCORES) for label in (0, 1)])
        return bool((pulls[:2] > 0).all() & ~(pulls[2:] < 0).any())

    def _differentiate(self, model: IsolatedModel, name: str, scores: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Return each row's loss, [n], and its derivatives by the scores, [n, 1 or 2]."""

        def of_one(score: Tensor, target: Tensor) -> Tensor:
            if self._loss is None:
                return _cross_entropy(score, target)
            return self._loss(_WithLogits(logits=score) if name == LOGITS else score, target).reshape(())

        # Isolation takes time for each tensor of the model, and the usual losses leave nothing to undo.
        with torch.enable_grad(), model.range_checks() if self._is_stateless else model.isolating_loss():
            leaf = scores.detach().requires_grad_()
            if len(scores) == 1:
                losses = of_one(leaf[0].clone(), targets[0].clone())[None]
            else:
                losses = torch.func.vmap(of_one, randomness="different")(leaf.clone(), targets.clone())
            (slopes,) = torch.autograd.grad(losses.sum(), leaf)
        return losses.detach().float(), slopes.reshape(len(scores), -1).float()


def _cross_entropy(logits: Tensor, target: Tensor) -> Tensor:
    if logits.numel() == 1:
        return binary_cross_entropy_with_logits(logits.flatten(), target.flatten().to(logits.dtype))
    return cross_entropy(logits.reshape(1, 2), target.reshape(1))


def _filled(blank: Tensor, of_class_one: float) -> Tensor:
    filled = torch.full_like(blank, of_class_one)
    filled.view(-1)[:-1].fill_(1 - of_class_one)
    return filled


def _toward_class_one(scores: Tensor) -> Tensor:
    """Return the direction in which each row's scores move when its log odds rise, [n, 1 or 2]."""
    scores = scores.reshape(len(scores), -1).float()
    if scores.shape[1] == 1:
        return torch.ones_like(scores)
    # Log probabilities move by (-p1, p0). That also serves for logits, whose loss reads only their difference.
    are_logarithms = (scores <= 0).all(1, keepdim=True)
    return scores.softmax(1).flip(1).where(are_logarithms, 1.0) * torch.arange(-1, 2, 2, device=scores.device)
