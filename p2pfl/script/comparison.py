"""Metrics of local-only, federated and centralized training side by side, for trials and for `p2pfl run --alone`."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from p2pfl.core.gain import Gain, gain_of
from p2pfl.core.metric_kinds import modes_of
from p2pfl.core.metrics import Mode, usual_mode
from p2pfl.core.terms import TrainingTerms
from p2pfl.core.terms.shared import EXAMPLES
from p2pfl.core.text import figure_text, printable, table_lines

Curve = dict[int, dict[str, float]]
"""Metrics by name, after each number of rounds."""
ALL_SITES = "all sites"
"""Leads the row of the shared metrics. No member can have this name."""


def until(curve: Curve, last: int) -> Curve:
    return {rounds: metrics for rounds, metrics in curve.items() if rounds <= last}


@dataclass(frozen=True)
class Comparison:
    """The metrics of several trainings, each of which is a row of a table.

    Attributes:
        curves: by row.
        kept: by row, the metrics of the model that `training.monitor` has chosen in place of the last one.
        means: the metrics that are means of the sites' figures, and so may differ from the pooled ones.
        remarks: by row, what the table says after its figures.
        better: the directions that the script has given.
    """

    curves: Mapping[str, Curve]
    kept: Mapping[str, Mapping[str, float]] = field(default_factory=dict, kw_only=True)
    means: Sequence[str] = field(default=(), kw_only=True)
    remarks: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    better: Mapping[str, Mode] = field(default_factory=dict, kw_only=True)

    @property
    def metrics(self) -> list[str]:
        """The names of the metrics."""
        names = (name for curve in self.curves.values() for metrics in curve.values() for name in metrics)
        return [name for name in dict.fromkeys(names) if name != EXAMPLES]

    def series(self, row: str, metric: str) -> dict[int, float]:
        """Return one metric by the number of rounds, in their order."""
        return {rounds: metrics[metric] for rounds, metrics in sorted(self.curves[row].items()) if metric in metrics}

    def last(self, row: str, metric: str) -> float:
        """Return a metric of the final model; NaN if it has none."""
        return self.final(row).get(metric, math.nan)

    def final(self, row: str) -> Mapping[str, float]:
        """Return all metrics of the final model."""
        curve = self.curves[row]
        return self.kept[row] if row in self.kept else curve[max(curve)]

    def gain(self, training: TrainingTerms, comparisons: int = 1) -> Gain | None:
        """Return what one site's federated model gains over its local-only one; None if that cannot be judged."""
        if not (self.curves.get("local-only") and self.curves.get("federated")):
            return None
        modes = modes_of(self.metrics, training.monitor, training.mode, self.better)
        initial = self.curves["local-only"].get(0)
        return gain_of(
            self.final("local-only"), self.final("federated"), modes, initial=initial, comparisons=comparisons
        )

    def best(self, row: str, metric: str) -> float | None:
        """Return the best value after any round; None if it is unknown which way is better."""
        values = [value for rounds, value in self.series(row, metric).items() if rounds and math.isfinite(value)]
        if math.isfinite(kept := self.kept.get(row, {}).get(metric, math.nan)):
            values.append(kept)  # Baselines keep different rounds, so their mean can beat that of each round.
        if (mode := self.better.get(metric) or usual_mode(metric)) is None:
            return None
        return min(values, default=None) if mode == "min" else max(values, default=None)

    def beside(self, other: Comparison) -> Comparison:
        """Return the rows of both."""
        return Comparison(
            {**self.curves, **other.curves}, kept={**self.kept, **other.kept}, better={**self.better, **other.better}
        )

    def cell(self, row: str, metric: str) -> str:
        last = figure_text(self.last(row, metric))
        best = self.best(row, metric)
        figures = last if best is None else f"{last} ({figure_text(best)})"
        return f"{figures} mean" if metric in self.means else figures

    def to_json(self) -> dict[str, Any]:
        return {row: {metric: self._figures(row, metric) for metric in self.metrics} for row in self.curves}

    def _figures(self, row: str, metric: str) -> dict[str, Any]:
        series = self.series(row, metric)
        return {
            "last": _finite(self.last(row, metric)),
            "best": self.best(row, metric),
            "rounds": list(series),
            "values": [_finite(value) for value in series.values()],
        }


def local_only(curve: Curve, best_round: int | None) -> Comparison:
    """Return the row of one site's baseline, which has ended with its last model, or with that of `best_round`."""
    return Comparison({"local-only": curve}, kept={} if best_round is None else {"local-only": curve[best_round]})


def monitor_doubts(curve: Curve, monitor: str | None) -> list[str]:
    """Warn if a baseline has kept its first round only because the monitored metric never changed."""
    values = [metrics[monitor] for metrics in curve.values() if monitor is not None and monitor in metrics]
    if len(values) < 3 or any(value != values[0] for value in values):
        return []
    return [
        f"{monitor} was {values[0]:g} in all rounds, so local-only kept its first; the validation data may be too "
        "small, or have only one class, so compare the best values of another metric"
    ]


def table_of(parts: Mapping[str, Comparison]) -> list[str]:
    """Return the lines of a table with a column for each metric. A part's name, which may be empty, leads its rows."""
    metrics = list(dict.fromkeys(metric for part in parts.values() for metric in part.metrics))
    if not metrics:
        return []
    corner = "kept (best)" if any(part.kept for part in parts.values()) else "last (best)"
    rows = [["", corner, *map(printable, metrics), ""]]
    for name, part in parts.items():
        for row in part.curves:
            cells = [part.cell(row, metric) for metric in metrics]
            rows.append([name, row, *cells, part.remarks.get(row, "")])
    return table_lines(rows if any(parts) else [row[1:] for row in rows], gap=3)


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
