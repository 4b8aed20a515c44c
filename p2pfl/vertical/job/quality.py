"""What `p2pfl evaluate` and `p2pfl importance` find out about a vertical model.

In such a model, the *label holder* has the target and some columns, and *partners* have other columns about the same
people. The label holder's `Model` predicts *alone*, from its columns `rows.x`, or *together*, with the partners' scores
or answers in `rows.given`. A partner has only a `Part`, and no labels to measure it by.

`Metrics` are values by name. The first is the main metric, and `gain` is the difference of two models in it.
"""

import statistics
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.draws import Array
from p2pfl.models.importance import MAX_ROWS, SEED, SHUFFLES, Importance, Importances
from p2pfl.models.quality import Measured, Quality
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.table import read_table
from p2pfl.vertical.evaluation.interval import gain_interval
from p2pfl.vertical.evaluation.metrics import Metrics, gain
from p2pfl.vertical.evaluation.validation import KnownRows, shuffled_columns
from p2pfl.vertical.inputs import Linear
from p2pfl.vertical.job.quality_rows import RowsToMeasure
from p2pfl.vertical.models import Model, Part
from p2pfl.vertical.partner_scores import column_effects
from p2pfl.vertical.rows.people import numbers_of, without_charter
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.scale import Scale
from p2pfl.vertical.tree_models import SharedTrees

# Under `SharedTrees`, no member can evaluate the joint trees by itself, so their columns cannot be shuffled one by one.
SHARED_LEAVES_NOTE = (
    "the leaves are shared, so a column's figure is that in the trees which were grown alone; "
    "all that the joint trees add to those is in their own line"
)


def metric_lines(alone: Metrics | None, together: Metrics) -> list[str]:
    """Return a line for each metric and model. `alone` is None for a model without partners."""
    lines = []
    for name, value in together.items():
        if alone is None:
            lines.append(f"{name}: {_figure(value)}")
        else:
            lines += [f"{name} alone: {_figure(alone[name])}", f"{name} together: {_figure(value)}"]
    return lines


def _figure(value: float | None) -> str:
    """Return a metric as text. It is None where the rows do not define it, such as an AUC with one class."""
    return "nan" if value is None else f"{value:.4g}"


def measured_on(member: str, model: Model, selection: RowsToMeasure, scale: Scale | None) -> Measured:
    """Measure a model on the selected rows: together with the partners, and for comparison alone."""
    rows = selection.rows
    together = model.predict(rows.x, rows.given)
    alone = model.predict(rows.x)
    metrics = rows.metrics(model, together)
    metrics_alone = rows.metrics(model, alone) if rows.given else None
    is_weighted = bool(np.ptp(rows.weights))

    lines = [f"{member}'s model on {len(rows.y):,} {selection.source}{', with their weights' if is_weighted else ''}:"]
    lines += metric_lines(metrics_alone, metrics)
    if metrics_alone is not None and selection.persons is not None:
        added = gain(metrics, metrics_alone)
        interval = gain_interval(_as_sample(rows, selection.persons, model), together, alone, SEED)
        if added is not None and interval is not None:
            low, high = interval
            main_metric = next(iter(metrics))
            lines.append(f"partners add {added:+.4f} {main_metric} (95 % interval {low:+.4f} to {high:+.4f})")
    lines += _lines_on_other_people(selection)

    def quality(values: Metrics, predicted: Array) -> Quality:
        figures = {name: np.nan if value is None else value for name, value in values.items()}
        return Quality(figures, predicted if model.classes else None)

    return Measured(
        member,
        quality(metrics, together),
        selection.source,
        examples=len(rows.y),
        classes=model.classes,
        alone=None if metrics_alone is None else quality(metrics_alone, alone),
        positive=rows.y == 1 if model.classes else None,
        left_out=selection.left_out,
        notes=selection.notes,
        lines=tuple(lines),
        weights=rows.weights if is_weighted else None,
        to_points=None if scale is None else scale.points,
    )


def _lines_on_other_people(selection: RowsToMeasure) -> list[str]:
    """Return what the joint model's figures leave out: the people who are scored alone, and usually less well."""
    only_known = "these figures are only for people whom all partners know"
    if selection.all_scored is not None:
        count, metrics = selection.all_scored
        figures = ", ".join(f"{name} {_figure(value)}" for name, value in metrics.items())
        scored_alone = count - len(selection.rows.y)
        return [only_known, f"all {count:,} rows, with {scored_alone:,} scored alone: {figures}"]
    is_held_out = selection.persons is None and bool(selection.rows.given)
    return [f"{only_known}; name a file to measure on the others, too"] if is_held_out else []


def _as_sample(rows: KnownRows, persons: Array, model: Model) -> Sample:
    """Adapt rows to `gain_interval`, a bootstrap that draws whole persons from the held-out rows of a `Sample`.

    So all rows count as held out. A `Sample` maps rows to ids, and ids to `persons`; here each row has its own id.
    """
    each_row = np.arange(len(rows.y))
    return Sample(
        x=rows.x,
        levels=[],
        y=rows.y,
        is_logistic=bool(model.classes),
        weights=rows.weights,
        id_of_row=each_row,
        person_of_id=persons,
        places=each_row,
        training_ids=0,
    )


def importances_on(
    member: str, model: Model, selection: RowsToMeasure, watch: Callable[[int, int], None]
) -> Importances:
    """Measure how far the main metric falls if one of the member's columns, or all of a partner's, are shuffled.

    `watch` is told after each column how many are done, and of how many.

    Raises:
        InvalidConfig: all rows have the same target.
    """
    rows = selection.rows.at_most(MAX_ROWS)
    metrics = rows.metrics(model, model.predict(rows.x, rows.given))
    metric, baseline = next(iter(metrics.items()))
    if baseline is None:
        raise InvalidConfig(
            f"the {selection.source} have no {metric}, because all have the same target; name a file with others, too"
        )
    random = np.random.default_rng(SEED)
    columns = []
    for name, predict in shuffled_columns(model, rows):
        drops = []
        for _ in range(SHUFFLES):
            order = random.permutation(len(rows.y))
            shuffled_metrics = rows.metrics(model, predict(order))  # with this column in that order
            drops.append(gain(metrics, shuffled_metrics) or 0.0)
        columns.append(Importance(name, statistics.fmean(drops), statistics.stdev(drops)))
        watch(len(columns), len(model.columns) + len(rows.given))
    columns.sort(key=lambda column: -column.drop)
    notes = (*selection.notes, SHARED_LEAVES_NOTE) if isinstance(model.together, SharedTrees) else selection.notes
    return Importances(member, metric, baseline, len(rows.y), tuple(columns), selection.left_out, notes)


def shares_of_part(member: str, part: Part | Model, file: Path, options: ReadOptions) -> Importances:
    """Return how much each column counts at a member that has no labels, on the rows of its table.

    That member is a partner, or has got a `Model` of its own from a transfer job.

    For a linear model, that is how far the column moves the score of a row from the average. For trees, it is the
    number of distinct splits on the column: only the label holder knows how much each split changes a prediction.

    Raises:
        InvalidConfig: the file cannot be read.
    """
    table = read_table(file, part.columns, options, every_row=True)
    unreadable_rows = list(table.problems)
    x = np.delete(numbers_of(table, part.columns), unreadable_rows, axis=1)  # [columns, rows]
    if not x.size:
        raise InvalidConfig(f"{file}: has no row that the model can read; name another table")
    score = part.score if isinstance(part, Part) else part.alone
    if isinstance(score, Linear):
        measure = "mean effect"
        sizes = np.abs(column_effects(score, x)).mean(1).tolist()
    else:
        measure = "cuts asked about"
        splits = set(part.own_questions) if isinstance(part, Part) else set()
        cuts = Counter(split.column for split in splits)
        sizes = [cuts[place] for place in range(len(x))]
    columns = [Importance(name, size, 0.0) for name, size in zip(part.columns, sizes, strict=True)]
    columns.sort(key=lambda column: -column.drop)
    left_out = Counter(map(without_charter, table.problems.values()))
    notes = tuple(map(without_charter, table.notes))
    return Importances(member, measure, None, x.shape[1], tuple(columns), left_out, notes)
