"""Lays the figures of a study's exact answer and of its answer with privacy noise side by side.

`rehearsal.py` runs a study both ways on local tables, so that a user sees what the noise costs before proposing it.
Figures are matched by *name*: the cells that label their line, and then their column, such as ("age", "estimate").
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from p2pfl.studies.answer import MODEL_FILE, Answer, Cell, Table
from p2pfl.studies.descriptive.table_one import ALL
from p2pfl.studies.fitting.coefficients import INTERCEPT
from p2pfl.studies.models.fitted import read_fitted
from p2pfl.studies.rows import Rows


class _Figure(NamedTuple):
    """A figure and its standard error. Each is None if an answer does not have it."""

    value: Cell = None
    error: Cell = None


class _Layout(NamedTuple):
    """Where a table has its figures.

    Attributes:
        keys: how many columns at the left label a line.
        figures: the columns to compare; None for all others. A column "error" has the first one's standard error.
    """

    keys: int
    figures: tuple[str, ...] | None = None


_COMPARED = {
    "counts": _Layout(keys=1),
    "numbers": _Layout(keys=2),
    "levels": _Layout(keys=3, figures=("share",)),
    "groups": _Layout(keys=1, figures=("rows", "events", "median time")),
    "curves": _Layout(keys=2, figures=("survival",)),
    "incidence": _Layout(keys=3, figures=("incidence",)),
    "test": _Layout(keys=0, figures=("p",)),
    "metrics": _Layout(keys=0),
    "coefficients": _Layout(keys=1, figures=("estimate",)),
    "contrasts": _Layout(keys=1, figures=("estimate",)),
    "values": _Layout(keys=1, figures=("IV",)),
}
"""The tables that are compared, by name."""
_BEFORE_ANY_EVENT = {"curves": 1.0, "incidence": 0.0}
"""The tables whose last key is a time, and the value with which their curves begin."""
_Name = tuple[Any, ...]


def comparison_table(exact: Answer, noisy: Answer, rows: Rows) -> Table:
    """Return each figure of the noisy answer beside the exact one. Both are answers for these `rows`."""
    exact_tables = {table.name: table for table in exact.tables}
    incomparable = with_other_reference(exact, noisy)
    lines = []
    for table in noisy.tables:
        if table.name not in _COMPARED or table.name not in exact_tables:
            continue
        exact_figures = dict(_figures(exact_tables[table.name]))
        for name, figure in _figures(table):
            counterpart = _counterpart(table.name, name, exact_figures, incomparable)
            lines.append([_label(table.name, name), counterpart.value, figure.value, counterpart.error, figure.error])
    if noisy.models:
        lines.append(["AUC of the model on these rows", _auc(exact, rows), _auc(noisy, rows), None, None])
    head = ["figure", "exact", "noisy", "exact standard error", "noisy standard error"]
    has_errors = any(error is not None for *_, error in lines)
    width = len(head) if has_errors else head.index("exact standard error")
    return Table("comparison", "Exact and noisy", head[:width], [line[:width] for line in lines])


def _counterpart(table: str, name: _Name, exact_figures: Mapping[_Name, _Figure], categories: list[str]) -> _Figure:
    """Return the exact figure that matches a noisy one; an empty figure if none is comparable.

    `categories` are those from `with_other_reference`. Their coefficients and the intercept mean different things in
    the two answers.
    """
    if table in _BEFORE_ANY_EVENT:
        return _on_curve(exact_figures, name, _BEFORE_ANY_EVENT[table])
    if table in ("coefficients", "contrasts"):
        term = name[0]  # such as "region[north]"
        if any(INTERCEPT in term or f"{column}[" in term for column in categories):
            return _Figure()
    return exact_figures.get(name, _Figure())


def with_other_reference(exact: Answer, noisy: Answer) -> list[str]:
    """Return the categorical columns whose reference level may differ between two regressions.

    The reference is the level without a coefficient, with which the others are compared. With noise, a rare level
    cannot be the reference. A different first term of a column is taken as the sign of that.
    """
    noisy_terms = _first_terms(noisy)
    return [column for column, term in _first_terms(exact).items() if noisy_terms.get(column) != term]


def _first_terms(answer: Answer) -> dict[str, str]:
    """Return the name of each categorical column's first term in a regression; nothing for another study."""
    if not answer.models:
        return {}
    model: Any = read_fitted(answer.models[MODEL_FILE], MODEL_FILE)
    if model.about.kind != "regression":
        return {}
    first_terms = {}
    for term in reversed(model.body.terms):  # An earlier term overwrites a later one.
        factor = term.parts[0]
        is_level_of_category = bool(factor.ranges)
        if is_level_of_category:
            first_terms[factor.column] = term.name
    return first_terms


def _figures(table: Table) -> Iterator[tuple[_Name, _Figure]]:
    """Yield each figure of a table, named by the keys of its line and by its column."""
    keys, columns = _COMPARED[table.name]
    for row in table.rows:
        cells = dict(zip(table.columns[keys:], row[keys:], strict=True))
        for column in columns or cells:
            error = cells.get("error") if columns and column == columns[0] else None
            yield (*row[:keys], column), _Figure(cells[column], error)


def _on_curve(curves: Mapping[_Name, _Figure], name: _Name, beginning: float) -> _Figure:
    """Return the value of an exact step curve at the time in a noisy figure's name.

    The two answers have their points at different times, so this is the last exact point up to that time. A point's
    name is (keys of its curve..., time, column), and the points of a curve are in the order of time.
    """
    *curve, time, _ = name
    latest = _Figure(beginning)
    for (*curve_of_point, time_of_point, _), figure in curves.items():
        if curve_of_point == curve and time_of_point <= time:
            latest = figure
    return latest


def _label(table: str, name: _Name) -> str:
    parts = [f"{part:.15g}" if isinstance(part, float) else str(part) for part in name]
    if table != "counts":  # There "all" is a margin. Elsewhere it only says that there are no groups.
        parts = [part for part in parts if part != ALL]
    return ", ".join(parts)


def _auc(answer: Answer, rows: Rows) -> float | None:
    """Return the AUC of an answer's model, for the rows that it predicts."""
    model = read_fitted(answer.models[MODEL_FILE], MODEL_FILE)
    chances = model.predict(rows)[:, 1]
    labels = model.truth(rows[model.about.target.column])
    others, events = (np.sort(chances[(labels == label) & ~np.isnan(chances)]) for label in (0, 1))
    if not len(others) or not len(events):
        return None
    # For each event, twice the number of other rows with a lower prediction, plus the number of ties.
    doubled_wins = others.searchsorted(events, "left") + others.searchsorted(events, "right")
    return float(doubled_wins.mean() / 2 / len(others))
