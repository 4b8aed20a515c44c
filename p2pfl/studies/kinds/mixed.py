"""The study "mixed": a linear model in which each cluster of rows, such as a ward, has a random intercept.

The rows stay with the members, and only sums are exchanged. A method that returns `Sums` is a generator: it yields this
member's part of each sum, and is sent the total. This file checks the options, refuses models that would expose few
rows, and builds the answer. `fitting/random_intercept.py` computes the fit.

The fit works on *whitened* columns, which are transformed to have the mean 0 and the identity as their covariance.
"""

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.algebra import times
from p2pfl.studies.alone import only, run_alone
from p2pfl.studies.answer import MODEL_FILE, Answer, Caution, Table, table_of_figures
from p2pfl.studies.column_names import Needs
from p2pfl.studies.disclosure import any_member_has, is_small_count
from p2pfl.studies.fitting.coefficients import INTERCEPT, Coefficients, covariance_of
from p2pfl.studies.fitting.design import Design, design_of
from p2pfl.studies.fitting.factor_parts import part_of, values_of
from p2pfl.studies.fitting.random_intercept import Clusters, Profile, fit_random_intercept
from p2pfl.studies.fitting.terms import FormulaStudy
from p2pfl.studies.fitting.whitening import Outcome, Whitened, rows_and_means, to_coefficients_of, whitened
from p2pfl.studies.models.fitted import Fitted, about
from p2pfl.studies.rows import Rows, count, verify_size
from p2pfl.studies.sums import total_of

FEW_CLUSTERS = 30
"""Tests use the normal distribution. With fewer clusters, Student's intervals would be over 4 % wider."""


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
            raise InvalidConfig(
                "the outcome must be one number; write one column before '~', and no --positive", settings=("formula",)
            )
        if formula.offset:
            raise InvalidConfig("the formula cannot have an offset here; make it a term", settings=("formula",))
        if len(formula.groups) != (0 if self.member_clusters else 1):
            raise InvalidConfig(
                "the model needs one kind of cluster; give either one (1 | column) or --member-clusters",
                settings=("random_intercept", "member_clusters"),
                brief="either choose one, or tick --member-clusters",
            )
        return self.needs_with()

    def subject(self) -> str:
        """Return the formula."""
        clusters = ", with members as clusters" if self.member_clusters else ""
        return f"Linear mixed model {self.formula}{clusters}"

    def detail(self) -> str:
        """Return the warning that the study can expose small groups of rows; empty if the members are the clusters.

        The fit sums over the clusters for several ratios of the two variances, with weights that depend on a cluster's
        size. From these sums, the part of each size can be worked out.
        """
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
        if self.member_clusters:
            yield from self._verify_own_means(member, rows, design)
        columns = yield from whitened(member, list(design.columns), design.x, outcome)
        centered_outcome = outcome.values - columns.outcome_mean
        intercept = np.ones(len(centered_outcome))
        clusters = Clusters(np.vstack([intercept, columns.z, centered_outcome]), self._cluster_of_row(rows))
        cluster_count = yield from self._cluster_count(member, clusters.sizes, columns.rows)
        is_restricted = self.method == "REML"
        mean_size = columns.rows / cluster_count
        fit = yield from fit_random_intercept(member, clusters, columns.rows, mean_size, is_restricted=is_restricted)
        return self._answer_of(rows, design, columns, fit, cluster_count)

    def _answer_of(self, rows: Rows, design: Design, columns: Whitened, fit: Profile, cluster_count: int) -> Answer:
        """Return the tables, the notes and the model, with the coefficients in the units of the given columns."""
        to_coefficients = to_coefficients_of(columns)  # a matrix that undoes the whitening
        estimates = times(to_coefficients, fit.parameters)
        estimates[0] += columns.outcome_mean  # The intercept undoes the centering of the outcome.
        covariance = covariance_of(to_coefficients, fit.covariance)
        is_estimated = np.r_[True, columns.is_used]  # the intercept, and each column that is not redundant
        coefficients = Coefficients([INTERCEPT, *design.columns], is_estimated, estimates, covariance)
        answer = coefficients.answer(design.terms, self.contrasts, design.references)
        coefficients_table, *other_tables = answer.tables
        tables = [coefficients_table, self._variances(fit), self._figures(fit, columns, cluster_count), *other_tables]

        formula = self.parsed()
        inputs = [factor.column for factor in formula.inputs()]
        body = design.additive("identity", estimates, columns.means)
        model = Fitted(about("regression", rows, inputs, part_of(formula.outcome[0])), body)
        notes = [*answer.notes, *design.notes, *self._notes(fit, cluster_count)]
        return replace(answer, tables=tables, notes=notes, models={MODEL_FILE: model.to_json()})

    def _outcome(self, rows: Rows) -> Outcome:
        (factor,) = self.parsed().outcome
        return Outcome(str(factor), values_of(factor, rows))

    def _cluster_of_row(self, rows: Rows) -> Array:
        """Return the number of each row's cluster, from 0, among this member's clusters."""
        if self.member_clusters:
            return np.zeros(count(rows), int)
        (name,) = self.parsed().groups
        _, cluster_of_row = np.unique(rows[name].values, return_inverse=True)
        return cluster_of_row

    def _verify_own_means(self, member: StudyMember, rows: Rows, design: Design) -> Sums[None]:
        """Refuse the model if a mean over one member's rows would rest on too few of them.

        If members are clusters, their own means can be worked out. So each member first computes them locally, as if it
        were the only member, to see whether the usual privacy rules refuse that. The refusal names no member or column.
        """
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

    def _cluster_count(self, member: StudyMember, sizes: Array, row_count: int) -> Sums[int]:
        """Return the number of all clusters, given the `sizes` of this member's clusters and the number of all rows.

        Raises:
            NoAnswer: the clusters would expose few rows, or cannot separate the two variances.
        """
        advice = "use the study regression"
        if not self.member_clusters:
            if (yield from is_small_count(member, len(sizes))):
                raise NoAnswer("the other members have too few clusters; if each is one, use --member-clusters")
            # The difference from a plain regression comes only from the rows that share a cluster, and exposes them.
            if (yield from is_small_count(member, int(sizes[sizes > 1].sum()))):
                raise NoAnswer(f"too few rows share a cluster; {advice}")
        clusters = int((yield from total_of("clusters", len(sizes), np.int64)))
        if not 1 < clusters < row_count:
            raise NoAnswer(f"the model needs several clusters, and some with several rows; {advice}")
        return clusters

    def _variances(self, fit: Profile) -> Table:
        cluster = "member" if self.member_clusters else self.parsed().groups[0]
        # `fit.variance` is the residual variance, and `fit.ratio` the clusters' variance divided by it.
        variances = [(cluster, fit.ratio * fit.variance), ("Residual", fit.variance)]
        total = (1 + fit.ratio) * fit.variance
        rows = [[name, variance, math.sqrt(variance), variance / total] for name, variance in variances]
        return Table("variances", "Random effects", ["group", "variance", "deviation", "share"], rows)

    def _figures(self, fit: Profile, columns: Whitened, clusters: int) -> Table:
        deviance = fit.deviance
        if self.method == "REML":  # The restricted likelihood depends on the columns' units, so undo the whitening.
            whitening = columns.basis[columns.is_used]  # triangular, so its diagonal gives its determinant
            log_determinant = np.log(np.diag(whitening)).sum()
            deviance -= 2 * log_determinant
        parameters = len(fit.parameters) + 2  # with the two variances
        figures = {
            "rows": columns.rows,
            "clusters": clusters,
            "log likelihood": -deviance / 2,
            "AIC": deviance + 2 * parameters,
        }
        return table_of_figures("fit", f"Fit by {self.method}", figures)

    def _notes(self, fit: Profile, cluster_count: int) -> Iterator[str]:
        if not fit.ratio:
            yield Caution(
                "The variance of the clusters is estimated as 0, so the coefficients are those of a plain regression."
            )
        if cluster_count < FEW_CLUSTERS:
            yield Caution(f"With only {cluster_count} clusters, tests and intervals are too confident.")
