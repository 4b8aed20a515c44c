"""How well a model or a column of scores predicts, over all members' rows."""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Any, Self

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.crypto.small_cells import has_rows
from p2pfl.studies.answer import Answer, Table
from p2pfl.studies.fitted import load_fitted
from p2pfl.studies.plots import Plot, Series
from p2pfl.studies.pooled import add_up, counts_shown, merge_until_enough, sums_by, twice_ranks
from p2pfl.studies.rows import Column, Rows, count, held_out, take
from p2pfl.studies.study import MaybeName, Names, Needs, Positive, Prepared, Study, Usable

BANDS, DECILES = 100, 10
TRUTH, SCORE = "\0truth", "\0score"
"""Columns that `prepare` adds. No column of a file has such a name."""


class Evaluate(Study):
    """Measure a model or a column of scores: AUC, KS, Brier score and calibration, or the errors of numbers."""

    kind = "evaluate"
    reveals = "the metrics, fine quantiles of the scores (rows' own values), and the events in each band of scores"

    model: Annotated[str, Field(max_length=4096, description="The folder or model.json of an earlier study.")] = ""
    score: Annotated[MaybeName, Field(description="Instead: a column that is higher where the event is likelier.")] = ""
    target: Annotated[MaybeName, Field(description="The outcome. Default: the model's.")] = ""
    positive: Positive = ""
    all_rows: Annotated[bool, Field(description="Use all rows, and not only those that the model held out.")] = False
    columns: Annotated[Names, Field(description="")] = ()

    def needs(self) -> Needs:
        """See `Study`."""
        if bool(self.model) == bool(self.score) or (self.score and not self.target):
            raise InvalidConfig("evaluate needs either --model, or --score and --target")
        if (self.model and self.positive) or (self.score and (self.all_rows or self.columns)):
            raise InvalidConfig("--positive is for --score, and --all-rows for --model; remove it")
        if self.score:
            return Needs(complete=(self.score, self.target), outcomes=(self.target,))
        # The model may read the column of `by`, too.
        return Needs(tuple(name for name in self.columns if name != self.by), (self.target,) * bool(self.target))

    def completed(self, usable: Usable) -> Self:  # noqa: ARG002
        """Return the terms with the columns and levels that the model reads."""
        if not self.model:
            return self
        about = load_fitted(self.model).about
        target = self.target or about.target.column
        terms: Mapping[str, ColumnTerms] = about.columns | ({target: about.target_terms} if about.classes else {})
        levels = {name: each.values for name, each in terms.items() if each.values}
        return self.changed(target=target, columns=[*about.columns], levels=levels | self.levels)

    def subject(self) -> str:
        """See `Study`."""
        return f"Quality of {self.score or 'a model'} for {self.target}"

    def needs_person(self) -> str:
        """See `Study`."""
        return "the proposer's model can single out rows" * bool(self.model)

    def prepare(self, rows: Rows) -> Prepared:
        """Also score the rows."""
        prepared = super().prepare(rows)
        rows, target = prepared.rows, prepared.rows[self.target]
        is_used = np.ones(count(rows), bool)
        if self.score:
            truth, scores = target.labels(self.positive), rows[self.score].numbers()[:, None]
        else:
            fitted = load_fitted(self.model)
            if missing := [name for name in fitted.about.columns if name not in rows]:
                raise InvalidConfig(f"the model reads {missing[0]!r}, which the study does not name; propose it anew")
            truth, scores = fitted.truth(target), fitted.predict(rows).reshape(count(rows), -1)
            scores, share = scores[:, 1:] if len(fitted.about.classes) == 2 else scores, fitted.about.held_out
            is_used = held_out([*fitted.inputs(rows).values()], share) if share and not self.all_rows else is_used
        is_known = np.isfinite(truth) & np.isfinite(scores).all(1)
        added = {f"{SCORE}{at}": Column(SCORE, each) for at, each in enumerate(scores.T)}
        rows = take({**rows, TRUTH: Column(TRUTH, truth), **added}, is_known & is_used)
        if count(rows) < self.min_rows:
            raise InvalidConfig(f"only {count(rows)} rows can be scored; each member needs at least {self.min_rows}")
        return Prepared(rows, prepared.dropped + int((~is_known & is_used).sum()))

    def compute(self, seat: StudyMember, rows: Rows) -> Sums[Answer]:
        """See `Study`."""
        about = load_fitted(self.model).about if self.model else None
        classes = about.classes if about else rows[self.target].classes(self.positive)
        truth, scores = rows[TRUTH].values, np.array([each.values for each in rows.values() if each.name == SCORE])
        if len(classes) == 2:
            answer = yield from _of_two_classes(seat, self.target, truth.astype(int), scores[0])
        else:
            answer = yield from _of_others(truth, scores)
        notes = [
            *answer.notes,
            *(f"The event is {self.target} = {event}." for event in classes[1:] * (len(classes) == 2)),
        ]
        if about and about.held_out and not self.all_rows:
            notes.append(f"Of the {about.held_out:.0%} of rows that the model held out; --all-rows takes all.")
        elif about:
            notes.append("Rows that the model was trained on make it look better than it is.")
        return replace(answer, notes=notes)


def _metrics(found: Mapping[str, Any]) -> Table:
    return Table("metrics", "Quality", [*found], [[*found.values()]])


def _of_others(truth: Array, scores: Array) -> Sums[Answer]:
    if len(scores) > 1:
        own = scores[truth.astype(int), np.arange(len(truth))]
        right, loss = (scores.argmax(0) == truth).sum(), -np.log(own.clip(1e-15)).sum()
        rows, right, loss = yield from add_up("errors", len(truth), right, loss)
        return Answer([_metrics({"rows": round(float(rows)), "accuracy": right / rows, "log loss": loss / rows})])
    rows, total = yield from add_up("mean", len(truth), truth.sum())
    errors = truth - scores[0]
    squares, sizes, spread = yield from add_up(
        "errors", errors @ errors, abs(errors).sum(), ((truth - total / rows) ** 2).sum()
    )
    found = {"rows": round(float(rows)), "RMSE": math.sqrt(squares / rows), "MAE": sizes / rows}
    return Answer([_metrics(found | {"R squared": 1 - squares / spread if spread else None})])


def _of_two_classes(seat: StudyMember, target: str, label: Array, score: Array) -> Sums[Answer]:
    classes = yield from counts_shown(seat, np.bincount(label, minlength=2))
    if (classes <= 0).any():
        raise NoAnswer(f"too few rows have one of the two values of {target!r}; choose other rows")
    others, events, rows = int(classes[0]), int(classes[1]), int(classes.sum())
    ((twice, ties),) = yield from twice_ranks(seat, [score], np.array([rows]))
    if len(ties) == 1:
        raise NoAnswer("too few rows differ from the others in their score; choose other rows")
    # The ranks of the events are summed as one number, so that no fine bin shows a label.
    (ranks,) = yield from add_up("ranks", twice @ label, kind=np.int64)
    found: dict[str, Any] = {"rows": rows, "events": events}
    found |= {"AUC": (int(ranks) / 2 - events * (events + 1) / 2) / (events * others)}
    used = np.unique(((2 * ties.cumsum() - ties + 1) * BANDS // (2 * rows + 1))[ties > 0])
    band = used.searchsorted(twice * BANDS // (2 * rows + 1))
    own = np.bincount(2 * band + label, minlength=2 * len(used)).reshape(-1, 2)
    (group,) = yield from merge_until_enough(seat, [own])
    (bands,) = yield from add_up("bands", sums_by(group, own), kind=np.int64)
    false, true = np.r_[[[0, 0]], bands[::-1].cumsum(0) / classes].T
    found["KS"] = np.abs(true - false).max()
    roc = Table("roc", "ROC", ["false positive rate", "true positive rate"], [*zip(false, true, strict=True)], False)
    plots = [Plot("roc", "ROC", "lines", roc.columns[0], roc.columns[1], [Series("", [*false], [*true])], True)]
    notes = [f"The AUC is approximate, from {len(ties)} bins of scores, and KS from {len(bands)} bands."]
    if (yield from has_rows(seat, np.array([((score < 0) | (score > 1)).sum()])))[0]:
        return Answer(
            [_metrics(found), roc], [*notes, "The scores are no probabilities, so nothing is calibrated."], plots
        )
    sizes = bands.sum(1)
    decile = np.unique((2 * sizes.cumsum() - sizes) * DECILES // (2 * rows), return_inverse=True)[1]
    counts = sums_by(decile, bands)
    own_sums = np.bincount(decile[group[band]], score, len(counts))
    brier, expected = yield from add_up("calibration", ((score - label) ** 2).sum(), own_sums)
    predicted, observed = expected / counts.sum(1), counts[:, 1] / counts.sum(1)
    lines = [*zip(range(1, len(counts) + 1), counts.sum(1), counts[:, 1], predicted, observed, strict=True)]
    calibration = Table("calibration", "Calibration", ["band", "rows", "events", "predicted", "observed"], lines)
    series = [Series("", [*predicted], [*observed])]
    plots.append(Plot("calibration", "Calibration", "lines", "predicted", "observed", series, has_diagonal=True))
    return Answer([_metrics(found | {"Brier score": brier / rows}), calibration, roc], notes, plots)
