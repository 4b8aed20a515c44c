"""The study "regression": its options, the checks of a member's rows, its answer, and the file of its model.

Several members fit one model to all their rows without sharing any. Each runs `compute` on its rows. Functions that
return `Sums` are generators: they yield this member's numbers and receive the totals over all members, so each `yield
from` is a step that all members make together. The functions of `rules` are such steps. They end the study if a later
total would reveal a few rows, or one member's sums.

`fitting/glm.py` fits the generalized linear models, `FAMILIES`. `further_families.py` has the `FURTHER_FAMILIES`:
negative binomial, and the two whose outcome is a category, `WITH_CLASSES`.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Annotated, Literal, Self

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array, StudyMember, Sums
from p2pfl.studies.answer import MODEL_FILE, Answer, Caution, Table
from p2pfl.studies.column_names import Needs, Usable
from p2pfl.studies.fitting import rules
from p2pfl.studies.fitting.design import Design
from p2pfl.studies.fitting.factor_parts import part_of, values_of
from p2pfl.studies.fitting.families import FAMILIES
from p2pfl.studies.fitting.glm import GlmFit, fit_glm
from p2pfl.studies.fitting.glm_options import GlmOptions
from p2pfl.studies.fitting.newton import Separation
from p2pfl.studies.fitting.outcome_family import verify_family
from p2pfl.studies.fitting.own_intercept import has_finite_intercept
from p2pfl.studies.fitting.terms import WeightedStudy
from p2pfl.studies.fitting.whitening import Outcome
from p2pfl.studies.kinds.further_families import FURTHER_FAMILIES, WITH_CLASSES, further_answer, verify_classes
from p2pfl.studies.models.additive import Additive, Part, Term
from p2pfl.studies.models.fitted import Fitted, about
from p2pfl.studies.rows import Rows, verify_rows, verify_size
from p2pfl.studies.sums import total_of


class Regression(WeightedStudy):
    """Fit a linear, logistic, Poisson, gamma, negative binomial, multinomial or ordinal regression."""

    kind = "regression"
    reveals = "the model, the means and covariances of its columns, and their weighted sums in each step of the fit"

    family: Annotated[
        Literal["linear", "logistic", "poisson", "gamma", "negative-binomial", "multinomial", "ordinal"],
        Field(description="Poisson, gamma and negative binomial have the log link."),
    ] = "linear"
    robust: Annotated[bool, Field(description="Give sandwich errors (HC0), as always with propensity weights.")] = False
    member_intercepts: Annotated[
        bool | None, Field(description="Give each member an intercept of its own, which stays with it.")
    ] = None

    def needs(self) -> Needs:
        """Return the formula's columns. An outcome with classes is a category."""
        outcome = self.parsed().outcome
        has_classes = self.family in ("logistic", *WITH_CLASSES)
        if len(outcome) > 1 or (has_classes and outcome[0].function):
            raise InvalidConfig(
                "the formula needs one column before '~'; `time + event ~ ...` is for the study cox",
                settings=("formula",),
            )
        if self.positive and self.family != "logistic":
            raise InvalidConfig("--positive is for --family logistic; add that, or remove it", settings=("positive",))
        if self.family in FURTHER_FAMILIES:
            self._verify_no_glm_options()
        return self.needs_with(outcome[0].column) if has_classes else self.needs_with()

    def _verify_no_glm_options(self) -> None:
        """Check that there is no option that only generalized linear models have."""
        for option in ("robust", "weights", "cluster", "member_intercepts"):
            if getattr(self, option):
                flag = f"--{option.replace('_', '-')}"
                raise InvalidConfig(
                    f"--family {self.family} has no {flag}; {self._instead_of(option)}", settings=(option,)
                )
        if self.family in WITH_CLASSES and self.parsed().offset:
            raise InvalidConfig(f"--family {self.family} has no offset; make it a term", settings=("formula",))

    def _instead_of(self, option: str) -> str:
        """Return how to ask the same question. Without the option, it would be another."""
        if option == "member_intercepts":
            return "in its place, add a term for a column that names the member"
        other_family = "use --family poisson with --robust"
        if self.family in WITH_CLASSES:
            other_family = "derive an outcome with two values, and use --family logistic"
        if option == "weights":
            return f"if they are counts, repeat each row so many times in their place. Otherwise: {other_family}"
        return other_family

    def has_propensity_weights(self) -> bool:
        """Return whether the weights come from the propensity model."""
        return self.weights in self.made_columns()

    def completed(self, usable: Usable) -> Self:
        """Return the terms to propose. They name the robust errors of propensity weights, so all releases agree."""
        study = super().completed(usable)
        return study.changed(robust=True) if self.has_propensity_weights() and not self.cluster else study

    def subject(self) -> str:
        """Return the family and the formula."""
        return f"{self.family.capitalize()} regression {self.formula}"

    def verify_values(self, name: str, values: Sequence[str]) -> None:
        """Name the family that fits, if this one cannot take the outcome's values."""
        if name == self.parsed().outcome[0].column:
            verify_family(self.family, name, values, positive=self.positive)

    def check(self, rows: Rows) -> None:
        """Check the formula, and that the outcome and the offset fit the family."""
        super().check(rows)
        if self.family in WITH_CLASSES:
            verify_classes(self, self.family, rows[self.parsed().outcome[0].column])
            return
        name, y = self._outcome(rows)
        verify_size(name, y)
        if self.family in ("poisson", "negative-binomial"):
            verify_rows(y < 0, f"the outcome {name} is negative", "choose another --family", settings=("family",))
        if self.family == "gamma":
            verify_rows(y <= 0, f"the outcome {name} is 0 or negative", "choose another --family", settings=("family",))
        if self.family != "linear":
            self.check_exponent(rows)
        if self.parsed().offset and self.family in FAMILIES:
            verify_size(f"{name} without its offset", FAMILIES[self.family].net_outcome(y, self.offset_of(rows)))

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the coefficients with their tests, the figures of the fit, and the model."""
        if self.family in FURTHER_FAMILIES:
            return (yield from further_answer(self, self.family, member, rows))
        family = FAMILIES[self.family]
        outcome = self._outcome(rows)
        offset = self.offset_of(rows)
        has_offset = bool(self.parsed().offset)
        if self.member_intercepts and not self.open_sums:
            yield from self._verify_enough_intercepts(member, outcome)
        design = yield from self.design(member, rows)
        weights = yield from self.checked_weights(member, rows)
        if has_offset:
            yield from self._verify_offset(member, outcome, offset, weights.values if weights else None)
        options = GlmOptions(
            robust=self.robust,
            weights=weights,
            clusters=self.clusters_of(rows),
            member_intercepts=bool(self.member_intercepts),
            has_offset=has_offset,
        )
        try:
            fit = yield from fit_glm(member, list(design.columns), design.x, outcome, offset, family, options)
        except Separation as separation:  # Some terms predict the outcome perfectly; say what to do about it.
            raise self.advised(separation, design) from None

        answer = self._answer(member, rows, design, fit, outcome.name)
        terms = yield from self._model_terms(design, fit, offset)
        models = {MODEL_FILE: self._model(rows, design, fit, terms).to_json()} if _has_intercept(fit) else {}
        return replace(answer, models=models)

    def _verify_enough_intercepts(self, member: StudyMember, outcome: Outcome) -> Sums[None]:
        """Refuse `member_intercepts` if few members get one. The others add nothing to the sums, and hide nobody."""
        has_enough_rows = len(outcome.values) >= member.min_rows
        yield from rules.verify_many_members(
            member,
            self.colluders,
            is_active=has_enough_rows and has_finite_intercept(FAMILIES[self.family], outcome.values),
            needs="enough rows and events for an intercept",
            advice="remove --member-intercepts",
        )

    def _verify_offset(self, member: StudyMember, outcome: Outcome, offset: Array, weights: Array | None) -> Sums[None]:
        """Refuse an offset with which the sums of the fit would reveal a few rows."""
        # The offset sets each row's weight in the fit's first step. A few rows must not have most of that weight.
        log_weights = FAMILIES[self.family].first_log_weights(offset)
        if weights is not None:
            log_weights = log_weights + np.log(weights)
        yield from rules.verify_offset(member, str(self.parsed().offset), offset, log_weights)
        # An outcome must not be equal in all but a few rows. The fit tests that only after it has taken off the offset,
        # which can make all rows differ. So test the outcome itself here.
        yield from rules.verify_many_differ(member, [outcome.name], [outcome.values])

    def _answer(self, member: StudyMember, rows: Rows, design: Design, fit: GlmFit, outcome_name: str) -> Answer:
        """Return the tables and notes that describe a fit."""
        answer = fit.with_figures(fit.coefficients.answer(design.terms, self.contrasts, design.references))
        notes = [*answer.notes, *self._error_notes(), *design.notes]
        if self.family == "logistic":
            notes.append(f"The model predicts {outcome_name} = {rows[outcome_name].event(self.positive)}.")
        notes += self._member_notes(member, fit)
        tables = list(answer.tables)
        if self.member_intercepts:
            own = [[member.name, fit.intercept]]
            tables.append(Table("intercept", "Own intercept", ["member", "estimate"], own, is_own=True))
        return replace(answer, tables=tables, notes=notes).with_own_warnings(self._own_warnings(rows, fit))

    def _own_warnings(self, rows: Rows, fit: GlmFit) -> Iterator[str]:
        if fit.confounded:
            yield (
                f"This member differs from the others in the outcome and in the inputs, which distorts "
                f"{', '.join(fit.confounded)}; add --member-intercepts."
            )
        weights_are_counts = not (self.robust or self.cluster or FAMILIES[self.family].has_dispersion)
        if self.weights and weights_are_counts and (rows[self.weights].numbers() % 1).any():
            yield "The weights have fractions, but the errors take them as numbers of rows; add --robust."

    def _error_notes(self) -> list[str]:
        if self.cluster:
            return [f"The errors are robust for clusters of {self.cluster}, within each member."]
        if self.robust:
            return ["The errors are robust (HC0)."]
        if self.has_propensity_weights():  # Release 0.3 has proposed the study, and its terms are signed.
            return [Caution("The errors are wrong for propensity weights; add --robust.")]
        if self.weights:
            meaning = "precisions" if FAMILIES[self.family].has_dispersion else "numbers of rows"
            return [f"The errors take the weights as {meaning}. For sampling weights, add --robust."]
        return []

    def _member_notes(self, member: StudyMember, fit: GlmFit) -> list[str]:
        if not self.member_intercepts:
            return []
        if not _has_intercept(fit):
            return [
                Caution(
                    f"Each member has its own intercept. "
                    f"{member.name} gets none, and no model: no outcome varies there."
                )
            ]
        return [f"Each member has its own intercept. The model's file has that of {member.name}, and predicts for it."]

    def _outcome(self, rows: Rows) -> Outcome:
        (factor,) = self.parsed().outcome
        if self.family == "logistic":
            return Outcome(str(factor), rows[factor.column].labels(self.positive))
        return Outcome(str(factor), values_of(factor, rows))

    def _model_terms(self, design: Design, fit: GlmFit, offset: Array) -> Sums[list[Term]]:
        """Return a term of the model's file for each column, and for the offset."""
        formula = self.parsed()
        terms = [
            Term(name=name, coefficient=float(fit.slopes[at]), mean=float(fit.means[at]), parts=parts)
            for at, (name, parts) in enumerate(design.columns.items())
        ]
        if formula.offset:
            total = yield from total_of("offset", offset.sum())
            mean = float(total / fit.rows)
            terms.append(Term(name="offset", coefficient=1.0, mean=mean, parts=(part_of(formula.offset),)))
        return terms

    def _model(self, rows: Rows, design: Design, fit: GlmFit, terms: Sequence[Term]) -> Fitted:
        """Return the fit as a model that can be stored, and that predicts new rows."""
        formula = self.parsed()
        link = FAMILIES[self.family].link
        body = Additive(link=link, intercept=fit.intercept, terms=tuple(terms), unknown=design.unknown)

        (outcome,) = formula.outcome
        inputs = [factor.column for factor in formula.inputs()]
        if self.family == "logistic":
            classes = rows[outcome.column].classes(self.positive)
            return Fitted(about("regression", rows, inputs, Part(column=outcome.column), classes=classes), body)
        return Fitted(about("regression", rows, inputs, part_of(outcome)), body)


def _has_intercept(fit: GlmFit) -> bool:
    """Return whether this member has an intercept. With `member_intercepts`, a constant outcome gives it none."""
    return not math.isnan(fit.intercept)
