"""The study "meta": each member fits its own model, and the estimates are pooled with random effects.

Usually only sums of the estimates leave the members, and a coefficient is pooled only if so many have an estimate that
nobody's follows from these sums. With `show_members`, all members get all estimates, and each pools them by itself.

Every member runs `MetaAnalysis.compute` in step with the others. A function that returns `Sums[T]` is a generator: it
yields this member's numbers, receives their sum over all members, and finally returns a T.
"""

import itertools
from collections.abc import Iterator, Sequence
from typing import Annotated, Any, Literal, NamedTuple, Self

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.alone import run_alone
from p2pfl.studies.answer import HIDDEN, Answer, Caution, Table, table_of_columns
from p2pfl.studies.column_names import Names, Needs, Positive, Usable
from p2pfl.studies.distributions import chi_squared_p, critical_value, two_sided_p
from p2pfl.studies.fitting.outcome_family import verify_family
from p2pfl.studies.fitting.own_fit import own_fit
from p2pfl.studies.fitting.random_effects import (
    SAFE_OTHERS,
    Heterogeneity,
    heterogeneity,
    reml_tau_squared,
    weighted_mean,
)
from p2pfl.studies.fitting.terms import FormulaStudy
from p2pfl.studies.kinds.cox import Cox
from p2pfl.studies.kinds.regression import Regression
from p2pfl.studies.models.additive import Part
from p2pfl.studies.plots import Plot, Series
from p2pfl.studies.rows import Rows
from p2pfl.studies.study import Study
from p2pfl.studies.sums import add_up, total_of

NAME_BYTES = 64
"""The room for a member's name in the sum that sends the names."""
RATIOS = {
    "logistic": "odds ratio",
    "poisson": "rate ratio",
    "negative-binomial": "rate ratio",
    "gamma": "ratio of means",
    "cox": "hazard ratio",
}
"""By family, what the exponential of a coefficient is called."""


class _Fits(NamedTuple):
    """The fits that a member may see: its own, or with `show_members` all.

    The arrays are [members, coefficients]. Where a member has no estimate, it has 0 with an infinite variance.
    """

    members: list[str]
    estimates: Array
    variances: Array

    def of(self, is_chosen: Array) -> _Fits:
        """Return the fits of some coefficients."""
        return _Fits(self.members, self.estimates[:, is_chosen], self.variances[:, is_chosen])


class _Pooled(NamedTuple):
    """The pooled coefficients. Each array is [coefficients]; `fit_counts` counts the members with an estimate."""

    names: list[str]
    fit_counts: Array
    estimates: Array
    variances: Array
    spread: Heterogeneity

    def prediction(self) -> tuple[Array, Array]:
        """Return the ends of the interval that holds the true coefficient of 95 % of members like these."""
        return _interval(self.estimates, self.variances + self.spread.tau_squared)


class MetaAnalysis(Study):
    """Let each member fit its own regression or Cox model, and pool the estimates with random effects."""

    kind = "meta"
    reveals = (
        "for each coefficient, how many members have an estimate, and six sums of these estimates and their weights"
    )

    formula: Annotated[str, Field(description="The outcome, ~, and the terms: y ~ smoker + age.")]
    family: Annotated[
        Literal["linear", "logistic", "poisson", "gamma", "negative-binomial", "cox"],
        Field(description="The model of each member."),
    ] = "linear"
    positive: Positive = ""
    pool: Annotated[Names, Field(description="Pool only the coefficients of these columns. Default: all.")] = ()
    method: Annotated[
        Literal["DL", "REML"], Field(description="For tau squared: DerSimonian-Laird, or REML with --show-members.")
    ] = "DL"
    show_members: Annotated[bool, Field(description="Show each member's own estimates to all, by name.")] = False

    def own_model(self) -> FormulaStudy:
        """Return the study that each member runs on its own rows."""
        if self.family == "cox":
            return Cox(formula=self.formula, positive=self.positive)
        return Regression(formula=self.formula, positive=self.positive, family=self.family)

    def needs(self) -> Needs:
        """Return the columns of the model."""
        if self.method == "REML" and not self.show_members:
            raise InvalidConfig(
                "REML needs every member's own estimate; add --show-members, or use --method DL", settings=("method",)
            )
        model = self.own_model()
        inputs = {factor.column for factor in model.parsed().inputs()}
        splines = [factor.spline for factor in model.parsed().inputs() if factor.spline]
        if any(not spline.boundary or len(spline.knots) < spline.inner_knots for spline in splines):
            raise InvalidConfig(
                "each member would choose other knots; give a spline its knots= and Boundary.knots=",
                settings=("formula",),
            )
        absent = [name for name in self.pool if name not in inputs]
        if absent and not model.parsed().has_dot():
            raise InvalidConfig(f"--pool: the formula has no term with {absent[0]!r}; add it, or correct the name")
        return model.needs()

    def completed(self, usable: Usable) -> Self:
        """Return the terms with all other columns in the place of a `.` in the formula."""
        model = self.own_model().changed(by=self.by).completed(usable)
        return self.changed(formula=model.formula)

    def subject(self) -> str:
        """Return the family and the formula."""
        return f"Meta-analysis ({self.family}) {self.formula}"

    def expressions(self) -> tuple[str, ...]:
        """Return the expressions of any study, and those of the formula."""
        return (*super().expressions(), *self.own_model().expressions())

    def verify_values(self, name: str, values: Sequence[str]) -> None:
        """Name the family that fits, if this one cannot take the outcome's values."""
        if self.family != "cox" and name == self.own_model().parsed().outcome[0].column:
            verify_family(self.family, name, values, positive=self.positive, has_multinomial=False)

    def check(self, rows: Rows) -> None:
        """Check the rows as the model does. Whether it can be fitted shows only in the run."""
        self.own_model().check(rows)

    def safe_members(self) -> int:
        """Return the fewest members among whom nobody's own estimates follow from the sums."""
        return self.colluders + SAFE_OTHERS

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the pooled coefficients, their heterogeneity, and the estimates of the members that may be shown."""
        fit = yield from own_fit(member, self.own_model(), rows)
        # Only the coefficients that `pool` selects count from here on.
        is_chosen = np.array([self._is_pooled(parts) for parts in fit.columns.values()], bool)
        names = list(itertools.compress(fit.columns, is_chosen))
        if not names:
            raise NoAnswer("the model has no coefficient to pool; add a term that varies")
        own = _Fits([member.name], fit.estimates[None], fit.variances[None]).of(is_chosen)
        reasons = list(itertools.compress(fit.reasons, is_chosen))  # why this member has no estimate, where it has none
        fit_counts = yield from total_of("fits", np.isfinite(fit.variances[is_chosen]), np.int64)

        visible = own
        if self.show_members:
            visible = yield from _fits_of_all(member, own)
        has_enough_fits = fit_counts >= self._fewest_fits(member)
        poolable = visible.of(has_enough_fits)
        pooling = self._pooled(list(itertools.compress(names, has_enough_fits)), fit_counts[has_enough_fits], poolable)
        if self.show_members:  # This member has all estimates, so nothing more is summed over members.
            pooled = run_alone(pooling)
        else:
            pooled = yield from pooling

        tables = self._pooled_tables(names, fit_counts, pooled)
        if self.show_members:
            tables.append(_members_table(names, visible, pooled))
        tables.append(_own_table(names, own, reasons))
        notes = [*self._notes(member, names, fit_counts), *fit.notes]
        return Answer(tables, notes, [self._forest(pooled, poolable)])

    def _pooled_tables(self, names: list[str], fit_counts: Array, pooled: _Pooled) -> list[Table]:
        """Return the tables of coefficients, heterogeneity and numbers of estimates, with a row for each of `names`."""
        # A coefficient that is not pooled is marked as hidden if its estimates are kept secret. Else its row is empty.
        cell_if_unpooled = {}
        for name, count in zip(names, fit_counts, strict=True):
            is_secret = count > 0 and not self.show_members
            cell_if_unpooled[name] = HIDDEN if is_secret else None
        return [
            _with_all_terms(self._coefficients(pooled), cell_if_unpooled),
            _with_all_terms(_heterogeneity(pooled), cell_if_unpooled),
            table_of_columns("fits", "Members with an estimate", {"term": names, "members": fit_counts}),
        ]

    def _is_pooled(self, parts: Sequence[Part]) -> bool:
        """Return whether `pool` selects a coefficient. That of an interaction has a part for each of its columns."""
        return not self.pool or any(part.column in self.pool for part in parts)

    def _fewest_fits(self, member: StudyMember) -> int:
        """Return how many members must have an estimate of a coefficient for it to be pooled."""
        # In these two cases, members have approved the study knowing that the others can learn their estimates.
        if self.show_members or member.members < self.safe_members():
            return 2
        # Otherwise their estimates must stay secret, even if the fits of other members fail.
        return self.safe_members()

    def _pooled(self, names: list[str], counts: Array, fits: _Fits) -> Sums[_Pooled]:
        """Pool the coefficients with random effects. `counts` is the number of members with an estimate of each."""
        spread = yield from heterogeneity(fits.estimates, fits.variances, counts)
        if self.method == "REML":
            tau_squared = [*map(reml_tau_squared, fits.estimates.T, fits.variances.T, strict=False)]
            spread = spread._replace(tau_squared=np.array(tau_squared))
        estimates, variances = yield from weighted_mean(fits.estimates, fits.variances, spread.tau_squared)
        return _Pooled(names, counts, estimates, variances, spread)

    def _coefficients(self, pooled: _Pooled) -> Table:
        errors = np.sqrt(pooled.variances)
        z = pooled.estimates / errors
        low, high = _interval(pooled.estimates, pooled.variances)
        columns = {"term": pooled.names, "estimate": pooled.estimates, "error": errors, "z": z, "p": two_sided_p(z)}
        columns |= {"2.5 %": low, "97.5 %": high}
        if ratio := RATIOS.get(self.family):
            with np.errstate(over="ignore"):
                columns |= {ratio: np.exp(pooled.estimates), "ratio 2.5 %": np.exp(low), "ratio 97.5 %": np.exp(high)}
        return table_of_columns("coefficients", "Pooled coefficients", columns)

    def _forest(self, pooled: _Pooled, visible: _Fits) -> Plot:
        """Return the forest plot. All members get the same, so it has single members only with `show_members`."""
        member_low, member_high = _interval(visible.estimates, visible.variances)
        pooled_low, pooled_high = _interval(pooled.estimates, pooled.variances)
        predicted_low, predicted_high = pooled.prediction()
        series = []
        for at, name in enumerate(pooled.names):
            has_estimate = np.isfinite(visible.variances[:, at])
            shown = np.flatnonzero(has_estimate & self.show_members)
            x = [*visible.estimates[shown, at], pooled.estimates[at], pooled.estimates[at]]
            low = [*member_low[shown, at], pooled_low[at], predicted_low[at]]
            high = [*member_high[shown, at], pooled_high[at], predicted_high[at]]
            labels = [*(visible.members[place] for place in shown), "(pooled)", "(prediction)"]
            series.append(Series(name, x, low=low, high=high, names=labels))
        label = f"log of the {RATIOS[self.family]}" if self.family in RATIOS else "estimate"
        return Plot("forest", "Estimates with 95 % intervals", "forest", label, "", series)

    def _joint_study(self) -> str:
        """Return the study that fits one such model to all rows, with a baseline for each member."""
        if self.family == "cox":
            return "cox"
        if self.family == "negative-binomial":  # That family has no intercepts of members.
            return "regression --member-intercepts --family poisson --robust"
        return f"regression --member-intercepts --family {self.family}"

    def _notes(self, member: StudyMember, names: list[str], counts: Array) -> Iterator[str]:
        if self.method == "REML":
            yield "Tau squared is estimated by REML."
        if (counts < member.members).any():
            yield "Not every member has every estimate. Each finds its own reason in the table own, and nobody else."
        fewest = self._fewest_fits(member)
        # A fit fails where a group has no events, so the members that drop out are no random ones.
        if partial := ", ".join(itertools.compress(names, (counts >= fewest) & (counts < member.members))):
            yield Caution(
                f"The pooled estimate of {partial} leaves out members, and may be biased: those with the strongest "
                f"effect or the fewest events drop out first. To use all members, run {self._joint_study()}."
            )
        if unpooled := ", ".join(itertools.compress(names, counts < fewest)):
            advice = "use fewer terms" if self.show_members else "use fewer terms, or add --show-members"
            yield Caution(f"Fewer than {fewest} members have an estimate of {unpooled}, so it is not pooled; {advice}.")


def _interval(estimates: Array, variances: Array) -> tuple[Array, Array]:
    half_widths = critical_value() * np.sqrt(variances)
    return estimates - half_widths, estimates + half_widths


def _fits_of_all(member: StudyMember, own: _Fits) -> Sums[_Fits]:
    """Return the fits of all members. Each fills its own row of a sum, and leaves 0 in the others."""
    is_own_row = np.arange(member.members)[:, None] == member.place  # [members, 1]
    is_own_estimate = is_own_row & np.isfinite(own.variances)  # [members, coefficients]
    # A name travels as its bytes. Of a long one the end is kept: a rehearsal names its members after their files,
    # whose paths often begin alike.
    padded_name = member.name.encode(errors="replace")[-NAME_BYTES:].ljust(NAME_BYTES)
    own_letters = np.where(is_own_row, np.frombuffer(padded_name, np.uint8), 0)  # [members, NAME_BYTES]
    letters, has_estimate = yield from add_up("members", own_letters, is_own_estimate, kind=np.int64)
    own_estimates = np.where(is_own_estimate, own.estimates, 0)
    own_variances = np.where(is_own_estimate, own.variances, 0)
    estimates, variances = yield from add_up("estimates", own_estimates, own_variances)
    names = [row.astype(np.uint8).tobytes().decode(errors="ignore").rstrip() for row in letters]
    return _Fits(names, np.where(has_estimate, estimates, 0), np.where(has_estimate, variances, np.inf))


def _heterogeneity(pooled: _Pooled) -> Table:
    low, high = pooled.prediction()
    columns = {
        "term": pooled.names,
        "tau squared": pooled.spread.tau_squared,
        "I squared %": pooled.spread.i_squared(),
        "Q": pooled.spread.q,
        "df": pooled.fit_counts - 1,
        "p": [*map(chi_squared_p, pooled.spread.q, pooled.fit_counts - 1, strict=False)],
        "prediction 2.5 %": low,
        "prediction 97.5 %": high,
    }
    return table_of_columns("heterogeneity", "Heterogeneity", columns)


def _with_all_terms(table: Table, cell_if_absent: dict[str, Any]) -> Table:
    """Return the table with a row for each term in `cell_if_absent`. One that it lacks is filled with that cell."""
    row_of_term = dict(zip(table["term"], table.rows, strict=True))
    figures = len(table.columns) - 1
    rows = [row_of_term.get(term, [term] + [cell] * figures) for term, cell in cell_if_absent.items()]
    return Table(table.name, table.title, table.columns, rows)


def _members_table(names: list[str], fits: _Fits, pooled: _Pooled) -> Table:
    tau_squared = dict(zip(pooled.names, pooled.spread.tau_squared, strict=True))
    rows = []
    for name, estimates, variances in zip(names, fits.estimates.T, fits.variances.T, strict=True):
        weights = 1 / (variances + tau_squared.get(name, 0))
        low, high = _interval(estimates, variances)
        for at in np.flatnonzero(weights):
            share = 100 * weights[at] / weights.sum()
            rows.append([name, fits.members[at], estimates[at], np.sqrt(variances[at]), low[at], high[at], share])
    columns = ["term", "member", "estimate", "error", "2.5 %", "97.5 %", "weight %"]
    return Table("members", "The members' estimates", columns, rows)


def _own_table(names: list[str], own: _Fits, reasons: list[str]) -> Table:
    rows = [
        [own.members[0], name, None if reason else estimate, np.sqrt(variance), reason]
        for name, estimate, variance, reason in zip(names, own.estimates[0], own.variances[0], reasons, strict=True)
    ]
    columns = ["member", "term", "estimate", "error", "why none"]
    return Table("own", "Own estimates; this table is not sent", columns, rows, is_own=True)
