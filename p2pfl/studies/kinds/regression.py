"""The study "regression": its terms, its checks and its model's file. `fitting/glm.py` computes the fit."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Literal

from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array, StudyMember, Sums
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.studies.answer import MODEL_FILE, Answer
from p2pfl.studies.fitted import Additive, Fitted, Part, Term, about
from p2pfl.studies.fitting import rules
from p2pfl.studies.fitting.design import Design, design_of, part_of, values_of
from p2pfl.studies.fitting.families import FAMILIES
from p2pfl.studies.fitting.glm import GlmFit, fit_glm
from p2pfl.studies.fitting.terms import FormulaStudy
from p2pfl.studies.fitting.whitening import Outcome
from p2pfl.studies.rows import Rows, verify_rows, verify_size
from p2pfl.studies.study import Needs
from p2pfl.studies.sums import total_of


class Regression(FormulaStudy):
    """Fit a linear, logistic, Poisson or gamma regression."""

    kind = "regression"
    reveals = "the model, the means and covariances of its columns, and their weighted sums in each step of the fit"

    family: Annotated[
        Literal["linear", "logistic", "poisson", "gamma"], Field(description="Poisson and gamma have the log link.")
    ] = "linear"
    robust: Annotated[bool, Field(description="Give sandwich errors (HC0).")] = False

    def needs(self) -> Needs:
        """Return the formula's columns. The outcome of a logistic regression is a category."""
        outcome = self.parsed().outcome
        is_binary = self.family == "logistic"
        if len(outcome) > 1 or (is_binary and outcome[0].function):
            raise InvalidConfig("the formula needs one column before '~'; `time + event ~ ...` is for the study cox")
        if is_binary:
            return self.needs_with(outcome[0].column)
        if self.positive:
            raise InvalidConfig("--positive is for --family logistic; add that, or remove it")
        return self.needs_with()

    def subject(self) -> str:
        """Return the family and the formula."""
        return f"{self.family.capitalize()} regression {self.formula}"

    def check(self, rows: Rows) -> None:
        """Check the formula, and that the outcome and the offset fit the family."""
        super().check(rows)
        name, y = self._outcome(rows)
        verify_size(name, y)
        if self.family == "poisson":
            verify_rows(y < 0, f"the outcome {name} is negative", "choose another --family")
        if self.family == "gamma":
            verify_rows(y <= 0, f"the outcome {name} is 0 or negative", "choose another --family")
        if self.family != "linear":
            self.check_exponent(rows)
        if self.parsed().offset:
            verify_size(f"{name} without its offset", FAMILIES[self.family].net_outcome(y, self.offset_of(rows)))

    def has_sums_of_0_2(self, columns: Mapping[str, ColumnTerms]) -> bool:  # noqa: ARG002
        """Return that members with release 0.2 may take part."""
        return True

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the coefficients, the figures of the fit, and the model."""
        formula = self.parsed()
        family = FAMILIES[self.family]
        outcome = self._outcome(rows)
        offset = self.offset_of(rows)
        design = yield from design_of(member, formula, rows, merge_rare=self.merge_rare)
        if formula.offset:
            yield from rules.verify_offset(member, str(formula.offset), offset, family.first_log_weights(offset))
            # The fit checks only the net outcome, in which an offset can cover up that few rows differ.
            yield from rules.verify_many_differ(member, [outcome.name], [outcome.values])
        fit = yield from fit_glm(member, list(design.columns), design.x, outcome, offset, family, robust=self.robust)
        model = yield from self._model(rows, design, fit, offset)
        notes = [*fit.answer.notes, *design.notes]
        if model.about.classes:
            notes.append(f"The model predicts {model.about.target.column} = {model.about.classes[1]}.")
        return replace(fit.answer, notes=notes, models={MODEL_FILE: model.to_json()})

    def _outcome(self, rows: Rows) -> Outcome:
        (factor,) = self.parsed().outcome
        if self.family == "logistic":
            return Outcome(str(factor), rows[factor.column].labels(self.positive))
        return Outcome(str(factor), values_of(factor, rows))

    def _model(self, rows: Rows, design: Design, fit: GlmFit, offset: Array) -> Sums[Fitted]:
        """Return the fit as a model that can be stored, and that predicts new rows."""
        formula = self.parsed()
        terms = [
            Term(name=name, coefficient=float(fit.slopes[at]), mean=float(fit.means[at]), parts=parts)
            for at, (name, parts) in enumerate(design.columns.items())
        ]
        if formula.offset:
            total = yield from total_of("offset", offset.sum())
            mean = float(total / fit.rows)
            terms.append(Term(name="offset", coefficient=1.0, mean=mean, parts=(part_of(formula.offset),)))
        link = FAMILIES[self.family].link
        body = Additive(link=link, intercept=fit.intercept, terms=tuple(terms), unknown=design.unknown)

        (outcome,) = formula.outcome
        inputs = [factor.column for factor in formula.inputs()]
        if self.family == "logistic":
            classes = rows[outcome.column].classes(self.positive)
            return Fitted(about("regression", rows, inputs, Part(column=outcome.column), classes=classes), body)
        return Fitted(about("regression", rows, inputs, part_of(outcome)), body)
