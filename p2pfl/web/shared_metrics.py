"""A training's metrics, at this member and over all, as curves and tables for the web page."""

import math
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from p2pfl.core.charter import Charter
from p2pfl.core.metric_kinds import modes_of
from p2pfl.node.disk.local_baseline import read_baseline
from p2pfl.node.disk.shared_values import FinalEvaluation, evaluations_in
from p2pfl.node.monitoring.shared_metrics import intervals_in, means_of
from p2pfl.studies.answer import Table
from p2pfl.studies.plots import Plot, Series
from p2pfl.web.charts import ROUND

TITLE = "By round"
OF_ALL, OWN = "all members", "your own rows"
ALONE = "local-only, on your rows"
OWN_TITLE = "On your own rows"
METRICS = {
    "auc": "AUC",
    "accuracy": "accuracy",
    "r2": "R²",
    "ks": "KS",
    "rmse": "RMSE",
    "loss": "loss",
    "log_loss": "loss",
}
"""The label of each metric, in the order in which screens prefer them."""
MAX_CURVES = 20
MAX_CLASSES = 20
"""A larger array, such as a confusion matrix, is only in the file."""

Columns = Mapping[str, Mapping[str, float]]
"""A model's metrics by name, under `OWN`, and under `OF_ALL` if they were shared."""


def metric_plots(charter: Charter, run: Path, own: Mapping[int, Mapping[str, float]]) -> list[Plot]:
    """Return a plot for each metric, the main one first: over all members, on this member's rows, and local-only."""
    shared = {each.rounds: each.metrics for each in evaluations_in(run)}
    baseline = read_baseline(run)
    curves = {OF_ALL: shared, OWN: own, ALONE: {} if baseline is None else baseline.curve}
    names = [name for curve in (shared, own) if curve for name in curve[max(curve)]]
    if not charter.is_script:
        names = [name for name in (*METRICS, *names) if name in names]
    plots = []
    for name in dict.fromkeys((*modes_of(names, charter.training.monitor, charter.training.mode), *names)):
        series = [each for label, curve in curves.items() if len((each := _series(label, curve, name)).x) > 1]
        if series and len(shared) > 1:
            plots.append(Plot("shared", TITLE, "lines", ROUND, _label(charter, name), series))
        elif series:
            plots.append(Plot("curve", OWN_TITLE, "lines", ROUND, METRICS.get(name, name), series))
    return plots[:MAX_CURVES]


def _series(label: str, by_rounds: Mapping[int, Mapping[str, float | None]], name: str) -> Series:
    values = {rounds: metrics.get(name) for rounds, metrics in sorted(by_rounds.items())}
    finite = {rounds: value for rounds, value in values.items() if value is not None and math.isfinite(value)}
    return Series(label, list(finite), list(finite.values()))


def final_table(charter: Charter, now: Columns, initial: Columns, earlier: Columns) -> Table:
    """Return the final model's metrics, each beside that of round 0, or else that of the continued job."""
    columns = {}
    for whose in (OF_ALL, OWN):
        if whose in now:
            columns[whose] = now[whose]
        if initial.get(whose):
            columns[f"{whose}, round 0"] = initial[whose]
        elif earlier.get(whose):
            columns[f"{whose}, earlier job"] = earlier[whose]
    names = now.get(OF_ALL, now[OWN])
    rows = [[_label(charter, name), *(column.get(name) for column in columns.values())] for name in names]
    return Table("shared", "The final model", ["measure", *columns], rows)


def array_tables(final: FinalEvaluation) -> list[Table]:
    """Return a table for each small array among the final model's metrics."""
    tables = []
    for name, value in final.results.items():
        if value.ndim in (1, 2) and max(value.shape) <= MAX_CLASSES:
            matrix = np.atleast_2d(value)
            numbered = [[str(place), *row] for place, row in enumerate(matrix.tolist())]
            tables.append(Table("array", f"{name} over all members", ["", *map(str, range(matrix.shape[1]))], numbered))
    return [table for table in tables if table.rows]


def noisy_tables(final: FinalEvaluation) -> list[Table]:
    """Return the results of an evaluation with DP, each with its interval."""
    results = final.results
    ends = ["95% from", "95% to"]
    rows = [[name, results[name].item(), *interval] for name, interval in intervals_in(results).items()]
    bands = [band.tolist() for band in results.get("calibration", ()) if np.isfinite(band).all()]
    tables = [
        Table("shared", "The final model", ["measure", OF_ALL, *ends], rows),
        Table("calibration", "Calibration", ["risk from", "risk to", "observed rate", *ends], bands),
        *array_tables(final._replace(results={name: results[name] for name in results.keys() & {"confusion"}})),
    ]
    return [table for table in tables if table.rows]


def _label(charter: Charter, name: str) -> str:
    if not charter.is_script:
        return METRICS.get(name, name)
    return f"{name} (mean)" if name in means_of(charter) else name
