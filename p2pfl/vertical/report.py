"""What a member is told when a vertical job ends: plain data, and its lines."""

from typing import Literal

import numpy as np

from p2pfl.core.settings import Settings
from p2pfl.crypto.draws import Array
from p2pfl.vertical.terms import Action

Metrics = dict[str, float | None]
"""`auc`, `ks` and `log_loss` for two classes; `r2` and `rmse` for a number. None where the rows do not define one."""
_NAMES = {"auc": "AUC", "ks": "KS", "log_loss": "log loss", "r2": "R²", "rmse": "RMSE"}


class Report(Settings):
    """One member's result. Only the label holder has metrics.

    Attributes:
        common: how many ids all members have; None at a partner after a count.
        held_out: the common people on whom the metrics are measured.
        alone: of the same kind of model on the label holder's columns, trained on all its other people.
        together: of the joint model.
        added: for each partner, by how much AUC or R² fall without it.
        sums: how many sums each partner got in each step.
        partners: in a rehearsal of a transfer, the metrics of each partner's own model.
    """

    format: Literal[1] = 1
    action: Action
    member: str
    common: int | None
    model: str | None = None
    held_out: int | None = None
    alone: Metrics | None = None
    together: Metrics | None = None
    added: Metrics | None = None
    sums: dict[str, int] | None = None
    partners: dict[str, Metrics] | None = None
    notes: tuple[str, ...] = ()

    def lines(self) -> list[str]:
        """Return the report for a terminal."""
        lines = [] if self.common is None else [f"{self.common:,} people are common to all members"]
        columns = self.partners or {"alone": self.alone or {}, "together": self.together or {}}
        if first := next(iter(columns.values())):
            width = max(10, *map(len, columns)) + 2
            lines.append(f"{self.model}, on {self.held_out:,} held-out people:")
            lines.append(" " * 10 + "".join(name.rjust(width) for name in columns))
            for key in first:
                cells = (_cell(each[key], ".4f").rjust(width) for each in columns.values())
                lines.append(f"  {_NAMES[key]:8}{''.join(cells)}")
            for name, gain in (self.added or {}).items():
                lines.append(f"{name} adds {_cell(gain, '+.4f')} {_NAMES[next(iter(first))]}")
        return [*lines, *(f"note: {note}" for note in self.notes)]


def _cell(value: float | None, form: str) -> str:
    return "-" if value is None else format(value, form)


def measured(y: Array, predicted: Array, is_logistic: bool) -> Metrics:
    """Return the metrics of predictions, the main one first."""
    if not is_logistic:
        error = float(((predicted - y) ** 2).mean())
        return {"r2": 1 - error / float(y.var()) if y.var() else None, "rmse": error**0.5}
    loss = float(-np.log(np.maximum(np.where(y == 1, predicted, 1 - predicted), 1e-15)).mean())
    if y.min() == y.max():
        return {"auc": None, "ks": None, "log_loss": loss}
    ties = np.unique(predicted, return_inverse=True)[1]
    no, yes = (np.bincount(ties, weights) / weights.sum() for weights in (1 - y, y))
    return {"auc": float(yes @ (no.cumsum() - no / 2)), "ks": float(abs((no - yes).cumsum()).max()), "log_loss": loss}


def gain(together: Metrics, without: Metrics) -> float | None:
    """Return the difference in the main metric."""
    first, second = next(iter(together.values())), next(iter(without.values()))
    return None if first is None or second is None else first - second
