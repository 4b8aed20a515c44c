"""A scorecard: a logistic regression on weights of evidence, as points for each bin (Siddiqi 2006, chapter 6)."""

import math
from dataclasses import replace
from typing import Annotated

import numpy as np
from pydantic import Field

from p2pfl.core.study import NoAnswer, StudyMember, Sums
from p2pfl.studies.answer import MODEL_FILE, Answer, Table
from p2pfl.studies.design import MAX_WIDTH
from p2pfl.studies.fitted import Additive, Fitted, Part, Term, about
from p2pfl.studies.kinds.iv import InformationValue
from p2pfl.studies.kinds.regression import fit
from p2pfl.studies.rows import Rows


class Scorecard(InformationValue):
    """Build a scorecard: monotone bins, a logistic regression on their weights of evidence, and points."""

    kind = "scorecard"
    reveals = f"{InformationValue.reveals}. Also the model, and weighted sums of its columns in each step of the fit"

    min_iv: Annotated[float, Field(ge=0, le=10, description="Columns with a lower information value stay out.")] = 0.02
    points: Annotated[int, Field(ge=0, le=100_000, description="The score at --odds.")] = 600
    odds: Annotated[float, Field(ge=1e-6, le=1e6, description="The odds against the event at --points.")] = 50.0
    pdo: Annotated[float, Field(gt=0, le=10_000, description="The points that double these odds.")] = 20.0

    def subject(self) -> str:
        """See `Study`."""
        return f"Scorecard for {self.target}"

    def compute(self, seat: StudyMember, rows: Rows) -> Sums[Answer]:
        """See `Study`."""
        found = yield from self.binned(seat, rows)
        chosen = [(name, each) for name, each in found.items() if round(each.value, 9) >= max(self.min_iv, 1e-9)]
        if not (used := dict(chosen[:MAX_WIDTH])):
            raise NoAnswer(f"no column has an information value of {self.min_iv:g} for {self.target!r}; lower --min-iv")
        x, y = np.array([each.weights[each.slots] for each in used.values()]), rows[self.target].labels(self.positive)
        model = yield from fit(seat, [*used], x, (self.target, y), np.zeros(len(y)), "logistic", False)
        intercept, factor = float(model.estimates[0]), self.pdo / math.log(2)
        base = (self.points - factor * (math.log(self.odds) + intercept)) / len(used)
        terms, card = [], []
        for (name, bins), slope in zip(used.items(), model.estimates[1:].tolist(), strict=True):
            for (label, part), (good, bad), weight in zip(
                bins.parts.items(), bins.counts.tolist(), bins.weights.tolist(), strict=True
            ):
                points, share = round(base - factor * slope * weight), (good + bad) / model.rows
                terms.append(
                    Term(name=f"{name}: {label}", coefficient=slope * weight, mean=share, parts=(part,), points=points)
                )
                card.append([name, label, points, good + bad, bad / (good + bad) if share else None, weight])
        classes = rows[self.target].classes(self.positive)
        body = Additive(link="logit", intercept=intercept, terms=tuple(terms), takes_missing=True)
        fitted = Fitted(about("scorecard", rows, [*used], Part(column=self.target), classes=classes), body)
        evidence = self.answer_of(seat, rows, found)
        tables = [Table("scorecard", "Scorecard", ["column", "bin", "points", "rows", "rate", "WoE"], card)]
        tables += [*model.answer.tables, *(replace(each, is_shown=False) for each in evidence.tables)]
        notes = [
            f"{self.points} points mean odds of {self.odds:g} to 1 against the event; {self.pdo:g} more double them."
        ]
        if left_out := ", ".join(name for name in found if name not in used):
            notes.append(f"Left out for a low information value: {left_out}.")
        if turned := ", ".join(name for name, slope in zip(used, model.estimates[1:], strict=True) if slope > 0):
            notes.append(f"Beside the other columns, the points of {turned} run against its own evidence; review it.")
        notes += [*evidence.notes, *model.answer.notes]
        return Answer(tables, notes, [*evidence.plots, *model.answer.plots], {MODEL_FILE: fitted.to_json()})
