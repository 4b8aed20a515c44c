"""Prepares the rows on which the quality of a vertical model is measured.

A *vertical* model was trained by members that have different columns about the same people. This member has the target,
and must ask its *partners* for their part of each person's score. The rows are either those that the training held out,
or those of a new file, which `rows_of_file` reads. `quality.py` measures them.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.crypto.draws import Array
from p2pfl.tables.table import Table, read_table
from p2pfl.vertical.evaluation.metrics import Metrics, metrics_of
from p2pfl.vertical.evaluation.validation import KnownRows
from p2pfl.vertical.inference.scoring import ALONE, TOGETHER, Scores, score
from p2pfl.vertical.job.scorer import Scorer
from p2pfl.vertical.models import Model
from p2pfl.vertical.rows.applicants import ids_to_score
from p2pfl.vertical.rows.labels import LARGEST
from p2pfl.vertical.rows.people import numbers_of, without_charter
from p2pfl.vertical.rows.persons import persons_of
from p2pfl.vertical.terms import VerticalTerms

_ANY_NUMBER = ColumnTerms(kind="number", low=-LARGEST, high=LARGEST, missing="zero")


class AllScored(NamedTuple):
    """How many rows have a score, together or alone, and the metrics of these scores."""

    rows: int
    metrics: Metrics


@dataclass(frozen=True)
class RowsToMeasure:
    """Rows with known targets, and where they are from.

    Attributes:
        rows: the rows.
        source: what they are, for messages: "held-out rows", "rows of later.csv".
        persons: each row's person as a number, int [rows]; None for held-out rows, which are kept without ids.
        left_out: how many further rows could not be used, by the reason.
        notes: how the file was read, where that is not plain.
        all_scored: the metrics if the rows that were scored alone count too; None if there are no such rows.
    """

    rows: KnownRows
    source: str
    persons: Array | None = None
    left_out: Mapping[str, int] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    all_scored: AllScored | None = None


def rows_of_file(scorer: Scorer, terms: VerticalTerms, file: Path) -> RowsToMeasure:
    """Read a table with ids, columns and the target, and ask the partners about each row that has a target.

    The table reader's messages speak of "the charter". `without_charter` rewords them to speak of the model.

    Raises:
        InvalidConfig: the file cannot be read, or the joint model can score none of its rows.
    """
    model = scorer.model
    columns = {**model.columns, model.target: _target_terms(model)}
    if terms.weights is not None:
        columns[str(terms.weights)] = _ANY_NUMBER
    raw_table = read_table(file, columns, scorer.options, texts=model.id, every_row=True)
    ids, table = ids_to_score(file, raw_table, terms, scorer.options)  # This adds damaged ids to the table's problems.
    x = numbers_of(table, model.columns)  # [columns, rows]
    y = _targets(table, model)
    weights = np.ones(len(table)) if terms.weights is None else table[str(terms.weights)].clipped()

    ask_partners = partial(scorer.asker.look_up, tell=lambda _: None)
    scores = score(model, x, ids, _problems(table, y, weights), ask_partners)
    # A person whom a partner does not know is scored by this member's model alone. That says nothing of the joint one.
    has_partners = bool(model.widths)  # `widths` is by partner. A model from the action `transfer` has none.
    measured_model = TOGETHER if has_partners else ALONE
    used = scores.rows_of(measured_model)
    left_out = _reasons_left_out(scores, measured_model)
    if not len(used):
        commonest_reason = max(left_out, key=left_out.__getitem__, default="it has none")
        raise InvalidConfig(f"{file}: no row can be measured: {without_charter(commonest_reason)}")

    all_scored = None
    scored = np.union1d(used, scores.rows_of(ALONE))
    if len(scored) > len(used):
        metrics = metrics_of(y[scored], scores.values[scored], bool(model.classes), weights[scored])
        all_scored = AllScored(len(scored), metrics)

    from_partners = scores.given  # only for the rows that were scored together
    return RowsToMeasure(
        KnownRows(x[:, used], from_partners, y[used], weights[used]),
        source=f"rows of {file}",
        persons=_persons([ids[row] for row in used.tolist()], terms) if has_partners else None,
        left_out={without_charter(reason): count for reason, count in left_out.most_common()},
        notes=tuple(map(without_charter, raw_table.notes)),
        all_scored=all_scored,
    )


def _reasons_left_out(scores: Scores, measured_model: str) -> Counter[str]:
    """Count the rows that this model has not scored, by the reason. For each row, `scores` has a model and a note."""
    return Counter(note for model, note in zip(scores.models, scores.notes, strict=True) if model != measured_model)


def _problems(table: Table, y: Array, weights: Array) -> dict[int, str]:
    """Return why rows cannot be measured, by row. Of several reasons for a row, the last one below is given."""
    problems = {}
    for row in np.flatnonzero(~(weights > 0)).tolist():
        problems[row] = "the weight is missing, or not above 0"
    for row in np.flatnonzero(np.isnan(y)).tolist():
        problems[row] = "the target is missing or unknown"
    problems.update(table.problems)
    return problems


def _target_terms(model: Model) -> ColumnTerms:
    if not model.classes:
        return _ANY_NUMBER
    return ColumnTerms(kind="category", values=model.classes, other=True, missing="zero")


def _targets(table: Table, model: Model) -> Array:
    """Return each row's target as a number or a class number; NaN where it is missing, or is none of the classes."""
    (y,) = numbers_of(table, {model.target: table[model.target].terms})
    return np.where(y < len(model.classes), y, np.nan) if model.classes else np.asarray(y)


def _persons(ids: list[bytes], terms: VerticalTerms) -> Array:
    """Return a number for the person of each id, int [ids]. A person may have several ids, as one for each month."""
    distinct = sorted(set(ids))
    _, person_of_distinct = persons_of(distinct, terms)
    position = {each: index for index, each in enumerate(distinct)}
    return np.asarray(person_of_distinct[[position[each] for each in ids]])
