"""The study "evaluate": how well a fitted model, or a column of scores, predicts a target over all members' rows.

The base class `Study` sets the order. The proposer calls `completed`, which fills in the options that follow from the
model. Each member then reads the columns that `needs` names, and `prepare` scores its rows. Last, all members run
`compute` together, where each `yield from` adds numbers up over all members. `metrics.py` has the formulas.

With two classes, the second is the *event*, such as a default. `model.about` describes a model's columns and classes.
"""

from dataclasses import replace
from typing import Annotated, NamedTuple, Self

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array, StudyMember, Sums
from p2pfl.studies.answer import Answer, Caution
from p2pfl.studies.column_names import MaybeName, Names, Needs, Positive, Usable
from p2pfl.studies.metrics import binary_metrics, multiclass_metrics, number_metrics
from p2pfl.studies.models.fitted import load_fitted
from p2pfl.studies.rows import Column, Rows, count, held_out, take
from p2pfl.studies.study import WITHOUT_MEMBER, Prepared, Study

TRUTH, SCORE = "\0truth", "\0score"
"""The names of the columns that `prepare` adds for `compute`. No file has such a name. Among more than two classes,
each has a column of scores. These are all named `SCORE`, and stand under the keys SCORE0, SCORE1 and so on."""


class _Scored(NamedTuple):
    """A member's rows with their scores.

    Attributes:
        truth: the target's value, or the position of its class; float64 [rows], NaN if unknown.
        scores: [rows, 1] with a predicted number or a score for the event; for more than two classes, the
            probabilities [rows, classes]. NaN for a row that cannot be scored.
        is_used: which rows are to be measured.
    """

    truth: Array
    scores: Array
    is_used: Array


class Evaluate(Study):
    """Measure a model or a column of scores: AUC, KS, Brier score and calibration, or the errors of numbers."""

    kind = "evaluate"
    reveals = "the metrics, fine quantiles of the scores (rows' own values), and the events in each band of scores"

    model: Annotated[
        str, Field(max_length=4096, description="An earlier study: its job's id, folder or model.json.")
    ] = ""
    score: Annotated[MaybeName, Field(description="Instead: a column that is higher where the event is likelier.")] = ""
    target: Annotated[MaybeName, Field(description="The outcome. Default: the model's.")] = ""
    positive: Positive = ""
    higher_is_safer: Annotated[bool | None, Field(description="The event is likelier where --score is lower.")] = None
    all_rows: Annotated[bool, Field(description="Use all rows, and not only those that the model held out.")] = False
    # The model's inputs, which `completed` fills in. Without a description, the field is no option of the command.
    columns: Annotated[Names, Field(description="")] = ()

    def needs(self) -> Needs:
        """Return the target, and the column of scores or the model's inputs."""
        self._verify_options()
        if self.score:
            return Needs(complete=(self.score, self.target), outcomes=(self.target,))
        # Rows that lack a `complete` column are left out. The target is empty until `completed` has named it.
        # The column `by`, which divides the rows into groups, is read anyway.
        inputs = tuple(name for name in self.columns if name != self.by)
        return Needs(inputs, complete=(self.target,) if self.target else ())

    def _verify_options(self) -> None:
        """Check that the options are those for a model, or those for a column of scores."""
        has_both_or_neither = bool(self.model) == bool(self.score)
        if has_both_or_neither or (self.score and not self.target):
            raise InvalidConfig("evaluate needs either --model, or --score and --target", settings=("score",))
        has_model_options = self.all_rows or self.columns
        if (self.model and self.positive) or (self.score and has_model_options):
            raise InvalidConfig("--positive is for --score, and --all-rows for --model; remove it")
        if self.model and self.higher_is_safer:
            raise InvalidConfig("--higher-is-safer is for --score; remove it")

    def completed(self, usable: Usable) -> Self:  # noqa: ARG002
        """Return the terms with the columns and levels that the model reads."""
        if not self.model:
            return self
        about = load_fitted(self.model).about
        target = self.target or about.target.column
        columns = dict(about.columns)
        if about.classes:
            columns[target] = about.target_terms
        levels = {name: terms.values for name, terms in columns.items() if terms.values}
        return self.changed(target=target, columns=list(about.columns), levels=levels | self.levels)

    def subject(self) -> str:
        """Return what is measured, and the target."""
        return f"Quality of {self.score or 'a model'} for {self.target}"

    def needs_person(self) -> str:
        """Return why no policy may approve the evaluation of a model."""
        return "the proposer's model can single out rows" if self.model else ""

    def prepare(self, rows: Rows) -> Prepared:
        """Return the rows that can be scored, with further columns for their truth and their scores."""
        prepared = super().prepare(rows)
        scored = self._scored_by_column(prepared.rows) if self.score else self._scored_by_model(prepared.rows)
        columns = {**prepared.rows, TRUTH: Column(TRUTH, scored.truth)}
        for at, scores in enumerate(scored.scores.T):
            columns[f"{SCORE}{at}"] = Column(SCORE, scores)
        is_known = np.isfinite(scored.truth) & np.isfinite(scored.scores).all(1)
        rows = take(columns, scored.is_used & is_known)
        if count(rows) < self.min_rows and not self.where:  # A filter may leave a member with fewer rows.
            advice = WITHOUT_MEMBER if scored.is_used.all() else "add --all-rows"
            needed = f"each member needs at least {self.min_rows}"
            raise InvalidConfig(f"only {count(rows)} rows can be scored, and {needed}; {advice}", settings=("score",))
        unscored = int((scored.is_used & ~is_known).sum())
        return Prepared(rows, dropped=prepared.dropped + unscored, warnings=prepared.warnings)

    def _scored_by_column(self, rows: Rows) -> _Scored:
        truth = rows[self.target].labels(self.positive)
        scores = rows[self.score].numbers()
        if self.higher_is_safer:
            scores = -scores
        return _Scored(truth, scores[:, None], np.ones(count(rows), bool))

    def _scored_by_model(self, rows: Rows) -> _Scored:
        model = load_fitted(self.model)
        if missing := [name for name in model.about.columns if name not in rows]:
            raise InvalidConfig(f"the model reads {missing[0]!r}, which the study does not name; propose it anew")
        truth = model.truth(rows[self.target])
        scores = model.predict(rows).reshape(count(rows), len(model.about.classes) or 1)
        if len(model.about.classes) == 2:
            scores = scores[:, 1:]  # those of the event
        is_used = np.ones(count(rows), bool)
        if model.about.held_out and not self.all_rows:
            # A hash of each row's inputs decides whether it is held out, so these are the same rows as in training.
            is_used = held_out(list(model.inputs(rows).values()), share=model.about.held_out)
        return _Scored(truth, scores, is_used)

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the metrics that fit the target: two classes, more classes, or a number."""
        about = load_fitted(self.model).about if self.model else None
        classes = about.classes if about else rows[self.target].classes(self.positive)
        truth = rows[TRUTH].values
        scores = np.array([column.values for column in rows.values() if column.name == SCORE])  # [1 or classes, rows]
        if len(classes) == 2:
            answer = yield from binary_metrics(member, self.target, truth.astype(int), scores[0])
        elif classes:
            answer = yield from multiclass_metrics(truth.astype(int), scores)
        else:
            answer = yield from number_metrics(truth, scores[0])

        notes = list(answer.notes)
        if len(classes) == 2:
            notes.append(f"The event is {self.target} = {classes[1]}.")
        if self.score and answer["metrics"]["AUC"][0] < 0.5:
            change = "remove" if self.higher_is_safer else "add"
            notes.append(
                Caution(f"An AUC below 0.5 means that {self.score} runs the other way; {change} --higher-is-safer.")
            )
        if about and about.held_out and not self.all_rows:
            notes.append(f"Of the {about.held_out:.0%} of rows that the model held out; --all-rows takes all.")
        elif about:
            notes.append("If the model was trained on any of these rows, it looks better than it is.")
        return replace(answer, notes=notes)
