"""The report that a member gets when a vertical job ends, and its lines for a terminal.

In a *vertical* job, members have different columns about the same people. The *label holder* has the target column, and
the others are its *partners*. The job's *action* decides which fields of a `Report` are filled: `count` and `match`
only find the people whom all have in common, `value` rates each column, `train` fits a joint model, and `transfer`
gives each partner a model of its own.
"""

import shlex
from typing import Literal

from p2pfl.core.settings import Settings
from p2pfl.core.text import printable, table_lines
from p2pfl.vertical.evaluation.metrics import Metrics
from p2pfl.vertical.terms import Action

_NAMES = {"auc": "AUC", "ks": "KS", "log_loss": "log loss", "r2": "R²", "rmse": "RMSE"}
_NAME_WIDTH = 10
"""Characters of the table's first column, and the fewest of each other one."""
WEAK_VALUE = 0.02
"""By the rule of thumb of credit scoring, a column with a lower information value is of no use."""


class ColumnValue(Settings):
    """How well one column predicts the target among the common people, as an information value (IV).

    Attributes:
        member: whose column it is.
        column: its name.
        bins: into how many it was cut.
        value: its information value, rounded; None if it has only one bin.
        chance: the value that a column of noise with as many bins exceeds in one table of 20; None with one bin.
    """

    member: str
    column: str
    bins: int
    value: float | None
    chance: float | None

    @property
    def tells(self) -> bool:
        """Whether the value is at least `WEAK_VALUE`, and beyond chance."""
        if self.value is None or self.chance is None:
            return False
        return self.value >= WEAK_VALUE and self.value > self.chance


class Report(Settings):
    """One member's result. Only the label holder has metrics.

    Attributes:
        action: the job's action.
        member: whose report it is.
        common: how many ids all members have; None at a partner, if the action is `count`.
        people: how many persons these ids belong to; None if each id is a person.
        model: the kind of model.
        held_out: the number of common people on whom the metrics are measured.
        alone: the metrics of such a model with only the label holder's columns, trained on all its other people.
        together: the metrics of the joint model.
        added: for each partner, the AUC or R² with it less that without it. Trees are grown with one partner after the
            other, so there it is the gain over the trees before.
        added_interval: for each partner, the 95 % interval of `added`; None if too few people are held out.
        sums: for each partner, how many sums over the label holder's rows it got in each step of the fit.
        partners: the metrics of each partner's model, if a `transfer` was rehearsed on one machine.
        values: at the label holder, the information values of the partners' columns, and then of its own.
        notes: further lines for the member.
    """

    format: Literal[1] = 1
    action: Action
    member: str
    common: int | None
    people: int | None = None
    model: str | None = None
    held_out: int | None = None
    alone: Metrics | None = None
    together: Metrics | None = None
    added: Metrics | None = None
    added_interval: dict[str, tuple[float, float] | None] | None = None
    sums: dict[str, int] | None = None
    partners: dict[str, Metrics] | None = None
    values: tuple[ColumnValue, ...] | None = None
    notes: tuple[str, ...] = ()

    def telling_columns(self) -> dict[str, list[str]]:
        """Return by partner the columns whose information value is high enough, in the form of `partner_columns`."""
        by_partner: dict[str, list[str]] = {}
        for each in self.values or ():
            if each.tells and each.member != self.member:
                by_partner.setdefault(each.member, []).append(each.column)
        return by_partner

    def lines(self) -> list[str]:
        """Return the report for a terminal."""
        lines = []
        if self.people is not None:
            lines.append(f"{self.common:,} ids of {self.people:,} people are common to all members")
        elif self.common is not None:
            lines.append(f"{self.common:,} people are common to all members")
        if self.values:
            lines += self._value_lines(self.values)
        elif self.partners:
            lines += self._table(self.partners)
        elif self.alone and self.together:
            lines += self._table({"alone": self.alone, "together": self.together})
            lines += self._gain_lines(main_metric=next(iter(self.together)))
        return [*lines, *(f"note: {note}" for note in self.notes)]

    def _gain_lines(self, main_metric: str) -> list[str]:
        """Return a line for each partner, with what it adds to the model."""
        lines = []
        for partner, added in (self.added or {}).items():
            line = f"{partner} adds {_cell(added, '+.4f')} {_NAMES[main_metric]}"
            if interval := (self.added_interval or {}).get(partner):
                low, high = interval
                line += f" (95 % interval: {low:+.4f} to {high:+.4f})"
            lines.append(line)
        return lines

    def _value_lines(self, values: tuple[ColumnValue, ...]) -> list[str]:
        """Return a table of information values, and the options with which a model gets just the telling columns."""
        rows = [("  member", " value", "by chance", "bins", "column")]
        rows += [
            (f"  {each.member}", _cell(each.value, ".3f"), _cell(each.chance, ".3f"), str(each.bins), each.column)
            for each in values
        ]
        lines = table_lines(rows, right=(1, 2, 3))
        picks = [f"{partner}:{','.join(columns)}" for partner, columns in self.telling_columns().items()]
        if picks:
            options = " ".join(f"--partner-columns {shlex.quote(pick)}" for pick in picks)
            lines.append(f"to train with those from {WEAK_VALUE} on that are beyond chance, add: {options}")
        else:
            lines.append(f"no partner has a column from {WEAK_VALUE} on that is beyond chance")
        return ["information values:", *lines, *self._own_pick_lines(values)]

    def _own_pick_lines(self, values: tuple[ColumnValue, ...]) -> list[str]:
        """Return the option that leaves out the label holder's weak columns, if it has any."""
        own = [each for each in values if each.member == self.member]
        telling = [each.column for each in own if each.tells]
        if len(telling) == len(own):
            return []
        if not telling:
            return [f"no column of {self.member} passes that test, but a model uses all unless --columns names some"]
        option = f"--columns {shlex.quote(printable(','.join(telling)))}"
        return [f"to keep only such columns of {self.member}, add: {option}"]

    def _table(self, models: dict[str, Metrics]) -> list[str]:
        """Return a table with a column for each model, and a line for each metric."""
        width = max(_NAME_WIDTH, *map(len, models))  # All columns are equally wide.
        rows = [[" " * _NAME_WIDTH, *(name.rjust(width) for name in models)]]
        for metric in next(iter(models.values())):
            rows.append([f"  {_NAMES[metric]}", *(_cell(metrics[metric], ".4f") for metrics in models.values())])
        title = f"{self.model}, on {self.held_out:,} held-out people:"
        return [title, *table_lines(rows, right=range(1, len(models) + 1))]


def _cell(value: float | None, form: str) -> str:
    return "-" if value is None else format(value, form)
