"""A script's metrics over all members, as curves and tables for the web page."""

import math
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from p2pfl.core.charter import Charter
from p2pfl.node.disk.shared_values import FinalEvaluation, evaluations_in
from p2pfl.node.monitoring.shared_metrics import means_of
from p2pfl.studies.answer import Table
from p2pfl.studies.plots import Plot, Series

TITLE = "Over all members"
MAX_CURVES = 4
MAX_CLASSES = 20
"""A larger array, such as a confusion matrix, is only in the file."""


def shared_plots(charter: Charter, run: Path, own: Mapping[int, Mapping[str, float]]) -> list[Plot]:
    """Return a curve for each metric, first the monitored one, with this member's `own` by round beside it."""
    shared = {each.rounds: each.metrics for each in evaluations_in(run)}
    if len(shared) < 2:
        return []
    # After the last shared evaluation, a member may have evaluated an earlier, better model.
    own = {rounds: metrics for rounds, metrics in own.items() if rounds in shared}
    names = sorted(shared[max(shared)], key=lambda name: name != charter.training.monitor)
    plots = []
    for name in names[:MAX_CURVES]:
        both = (_series("all members", shared, name), _series("your held-out rows", own, name))
        series = [each for each in both if len(each.x) > 1]
        plots.append(Plot("shared", TITLE, "lines", "round", _label(charter, name), series))
    return plots


def _series(label: str, by_rounds: Mapping[int, Mapping[str, float | None]], name: str) -> Series:
    values = {rounds: metrics.get(name) for rounds, metrics in sorted(by_rounds.items())}
    finite = {rounds: value for rounds, value in values.items() if value is not None and math.isfinite(value)}
    return Series(label, list(finite), list(finite.values()))


def shared_tables(charter: Charter, final: FinalEvaluation, own: Mapping[str, float]) -> list[Table]:
    """Return the final model's single numbers beside this member's `own`, and a table for each small array."""
    rows = [
        [_label(charter, name), value.item(), own.get(name)] for name, value in final.results.items() if not value.ndim
    ]
    tables = [Table("shared", "The final model", ["measure", "all members", "your held-out rows"], rows)]
    for name, value in final.results.items():
        if value.ndim in (1, 2) and max(value.shape) <= MAX_CLASSES:
            matrix = np.atleast_2d(value)
            numbered = [[str(place), *row] for place, row in enumerate(matrix.tolist())]
            tables.append(Table("array", f"{name} over all members", ["", *map(str, range(matrix.shape[1]))], numbered))
    return [table for table in tables if table.rows]


def _label(charter: Charter, name: str) -> str:
    return f"{name} (mean)" if name in means_of(charter) else name
