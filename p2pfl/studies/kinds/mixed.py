"""The study "mixed": a linear model with a random intercept. `fitting/random_intercept.py` computes the fit."""

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.algebra import times
from p2pfl.studies.alone import only, run_alone
from p2pfl.studies.answer import MODEL_FILE, Answer, Table, table_of_figures
from p2pfl.studies.disclosure import any_member_has, is_small_count
from p2pfl.studies.fitted import Fitted, about
from p2pfl.studies.fitting.coefficients import INTERCEPT, Coefficients, covariance_of
from p2pfl.studies.fitting.design import Design, design_of, part_of, values_of
from p2pfl.studies.fitting.glm import to_coefficients_of
from p2pfl.studies.fitting.random_intercept import Clusters, Profile, fit_random_intercept
from p2pfl.studies.fitting.terms import FormulaStudy
from p2pfl.studies.fitting.whitening import Outcome, Whitened, rows_and_means, whitened
from p2pfl.studies.rows import Rows, count, verify_size
from p2pfl.studies.study import Needs
from p2pfl.studies.sums import total_of


class Mixed(FormulaStudy):
    """Fit a linear mixed model with a random intercept, written as "y ~ age + (1 | ward)"."""

    kind = "mixed"
    reveals = "the model, the covariances of its columns, and the products of their means in clusters of each size"
    takes = ("groups",)

    method: Annotated[Literal["REML", "ML"], Field(description="Use ML to compare models with other terms.")] = "REML"
    member_clusters: Annotated[
        bool, Field(description="Each member is one cluster, and the formula has no (1 | column).")
    ] = False

    def needs(self) -> Needs:
        """Return the formula's columns."""
        formula = self.parsed()
        if len(formula.outcome) > 1 or self.positive:
            raise InvalidConfig("the outcome must be one number; write one column before '~', and no --positive")
        if formula.offset:
            raise InvalidConfig("the formula cannot have an offset here; make it a term")
        if len(formula.groups) != (0 if self.member_clusters else 1):
            raise InvalidConfig(
                "the model needs one kind of cluster; give either one (1 | column) or --member-clusters"
            )
        return self.needs_with()

    def subject(self) -> str:
        """Return the formula."""
        clusters = ", with members as clusters" if self.member_clusters else ""
        return f"Linear mixed model {self.formula}{clusters}"

    def detail(self) -> str:
        """Return that clusters can show. The sums at several ratios of the variances tell their sizes apart."""
        if self.member_clusters:
            return ""
        return "the sums can show the means of a cluster whose size is rare, and a cluster may be one person"

    def check(self, rows: Rows) -> None:
        """Check the formula and the outcome."""
        super().check(rows)
        verify_size(*self._outcome(rows))

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the coefficients, the two variances, and the model for a new cluster."""
        outcome = self._outcome(rows)
        design = yield from self.design(member, rows)
        names = list(design.columns)
        if self.member_clusters:
            yield from self._verify_own_means(member, rows, design)
        columns = yield from whitened(member, names, design.x, outcome)
        centered = outcome.values - columns.outcome_mean
        clusters = Clusters(np.vstack([np.ones(len(centered)), columns.z, centered]), self._cluster_of_row(rows))
        number = yield from self._cluster_count(member, clusters.sizes, columns.rows)
        is_restricted = self.method == "REML"
        mean_size = columns.rows / number
        fit = yield from fit_random_intercept(member, clusters, columns.rows, mean_size, is_restricted=is_restricted)

        to_coefficients = to_coefficients_of(columns)
        estimates = times(to_coefficients, fit.parameters)
        estimates[0] += columns.outcome_mean
        covariance = covariance_of(to_coefficients, fit.covariance)
        coefficients = Coefficients([INTERCEPT, *names], np.r_[True, columns.is_used], estimates, covariance)
        answer = coefficients.answer(design.terms, self.contrasts, design.references)
        tables = [answer.tables[0], self._variances(fit), self._figures(fit, columns, number), *answer.tables[1:]]

        formula = self.parsed()
        inputs = [factor.column for factor in formula.inputs()]
        body = design.additive("identity", estimates, columns.means)
        model = Fitted(about("regression", rows, inputs, part_of(formula.outcome[0])), body)
        notes = [*answer.notes, *design.notes, *self._notes(fit)]
        return replace(answer, tables=tables, notes=notes, models={MODEL_FILE: model.to_json()})

    def _outcome(self, rows: Rows) -> Outcome:
        (factor,) = self.parsed().outcome
        return Outcome(str(factor), values_of(factor, rows))

    def _cluster_of_row(self, rows: Rows) -> Array:
        if self.member_clusters:
            return np.zeros(count(rows), int)
        (name,) = self.parsed().groups
        return np.unique(rows[name].values, return_inverse=True)[1]

    def _verify_own_means(self, member: StudyMember, rows: Rows, design: Design) -> Sums[None]:
        """Refuse the model if some member's own means are about few rows. The refusal names no member or column."""
        outcome = self._outcome(rows)
        is_exposed = False
        if count(rows):
            try:
                run_alone(design_of(only(member), self.parsed(), rows, merge_rare=False))
                run_alone(rows_and_means(only(member), [*design.columns, outcome.name], [*design.x, outcome.values]))
            except NoAnswer:
                is_exposed = True
        if (yield from any_member_has(member, np.array([is_exposed]))):
            advice = "leave rare columns out, or use the study regression with --member-intercepts"
            raise NoAnswer(f"a member's own mean of some column would be about too few rows; {advice}")

    def _cluster_count(self, member: StudyMember, sizes: Array, rows: int) -> Sums[int]:
        """Return the pooled number of clusters, if the two variances can be told apart."""
        advice = "use the study regression"
        if not self.member_clusters:
            if (yield from is_small_count(member, len(sizes))):
                raise NoAnswer("the other members have too few clusters; if each is one, use --member-clusters")
            # Against a plain regression, only the rows that share a cluster make a difference.
            if (yield from is_small_count(member, int(sizes[sizes > 1].sum()))):
                raise NoAnswer(f"too few rows share a cluster; {advice}")
        clusters = int((yield from total_of("clusters", len(sizes), np.int64)))
        if not 1 < clusters < rows:
            raise NoAnswer(f"the model needs several clusters, and some with several rows; {advice}")
        return clusters

    def _variances(self, fit: Profile) -> Table:
        cluster = "member" if self.member_clusters else self.parsed().groups[0]
        variances = [(cluster, fit.ratio * fit.variance), ("Residual", fit.variance)]
        total = (1 + fit.ratio) * fit.variance
        rows = [[name, variance, math.sqrt(variance), variance / total] for name, variance in variances]
        return Table("variances", "Random effects", ["group", "variance", "deviation", "share"], rows)

    def _figures(self, fit: Profile, columns: Whitened, clusters: int) -> Table:
        deviance = fit.deviance
        if self.method == "REML":  # The restricted likelihood depends on the units of the columns.
            deviance -= 2 * np.log(np.diag(columns.basis[columns.is_used])).sum()
        parameters = len(fit.parameters) + 2
        figures = {
            "rows": columns.rows,
            "clusters": clusters,
            "log likelihood": -deviance / 2,
            "AIC": deviance + 2 * parameters,
        }
        return table_of_figures("fit", f"Fit by {self.method}", figures)

    def _notes(self, fit: Profile) -> Iterator[str]:
        if not self.member_clusters:
            yield "A cluster lies within one member: the same value at two members means two clusters."
        if not fit.ratio:
            yield "The variance of the clusters is estimated as 0, so the coefficients are those of a plain regression."
        yield "Tests and intervals use the normal distribution. With few clusters they are too confident."
        yield "The model predicts for a new cluster, whose own intercept is unknown."
