"""Reason codes: which columns of a row speak most for its label.

The method is integrated gradients (Sundararajan et al. 2017, arXiv 1703.01365). It divides the difference between a
row's score and that of the reference, the mean of the member's training rows, among the columns. For a linear model a
column's effect is its weight times its distance from the mean.
"""

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.evaluation import CHUNK
from p2pfl.report.trained_model import TrainedModel
from p2pfl.tables.input_layout import places_of

STEPS = 32
"""Points on the way from the reference to a row, at which the gradient is taken. With 32, the effects add up to the
difference of the scores within 1% in tests."""


class Reasons:
    """Explains the scores of a table's model.

    Args:
        trained: the model.
        count: how many reasons each row gets.

    Raises:
        InvalidConfig: the model does not read a table, or the member's data is not on this machine.
    """

    def __init__(self, trained: TrainedModel, count: int) -> None:
        if trained.table is None:
            raise InvalidConfig("--reasons: is for tables; this task reads another kind of file")
        places = places_of(trained.table)
        self._model = trained.model.eval()
        self._names = tuple(places)
        self._count = min(count, len(places))
        self._reference = trained.data().train.inputs.mean(0, keepdim=True)
        self._column_of = torch.empty(self._reference.shape[1], dtype=torch.int64)
        for number, each in enumerate(places.values()):
            self._column_of[torch.from_numpy(each)] = number

    def effects(self, inputs: Tensor, labels: Tensor | None = None) -> Tensor:
        """Return each column's effect on each row's score, float32 [rows, columns].

        The score is the log-odds of a class, or the number that the model gives.

        Args:
            inputs: float32 [rows, width].
            labels: the class whose log-odds are explained, int64 [rows]; by default each row's most probable one.
        """
        parts = []
        for start in range(0, len(inputs), CHUNK):
            rows = slice(start, start + CHUNK)
            parts.append(self._effects(inputs[rows], None if labels is None else labels[rows]))
        return torch.cat(parts) if parts else torch.empty(0, len(self._names))

    def _effects(self, inputs: Tensor, labels: Tensor | None) -> Tensor:
        way = inputs - self._reference
        total = torch.zeros_like(inputs)
        with torch.no_grad():
            outputs = self._model(inputs)
        if labels is None and outputs.ndim == 2:
            labels = outputs.argmax(1)
        for step in range(STEPS):
            point = (self._reference + (step + 0.5) / STEPS * way).requires_grad_()
            (gradient,) = torch.autograd.grad(score(self._model(point), labels).sum(), point)
            total += gradient
        return torch.zeros(len(inputs), len(self._names)).index_add_(1, self._column_of, total * way / STEPS)

    def explain(self, inputs: Tensor, labels: Tensor | None = None) -> dict[str, list[str] | NDArray[np.float64]]:
        """Return the columns of the result: `reason 1` with the name of a column, `effect 1`, and so on.

        Only columns that speak for the label are reasons; of a number, those that change it most in either direction.
        """
        effects = self.effects(inputs, labels)
        with torch.no_grad():
            is_number = self._model(self._reference).ndim == 1
        return reason_columns(effects.double().numpy(), self._names, self._count, is_number=is_number)


def reason_columns(
    effects: NDArray[np.float64], names: Sequence[str], count: int, *, is_number: bool
) -> dict[str, list[str] | NDArray[np.float64]]:
    """Return `Reasons.explain` for the effects [rows, columns] of any model."""
    order = np.argsort(-(np.abs(effects) if is_number else effects), axis=1, kind="stable")[:, :count]
    found: dict[str, list[str] | NDArray[np.float64]] = {}
    for rank, chosen in enumerate(order.T, 1):
        effect = effects[np.arange(len(effects)), chosen]
        speaks = effect != 0 if is_number else effect > 0
        reasons = [names[each] if given else "" for each, given in zip(chosen.tolist(), speaks, strict=True)]
        found |= {f"reason {rank}": reasons, f"effect {rank}": np.where(speaks, effect, np.nan)}
    return found


def score(outputs: Tensor, labels: Tensor | None) -> Tensor:
    """Return the log-odds of each row's label, or the numbers themselves if the model gives numbers, float32 [rows]."""
    if labels is None:
        return outputs
    own = outputs.gather(1, labels[:, None])[:, 0]
    others = outputs.scatter(1, labels[:, None], -torch.inf)
    return own - others.logsumexp(1)
