"""The design matrix of a model over all members' rows. It refuses one in which few rows would stand alone."""

import itertools
import math
from collections.abc import Sequence
from functools import reduce
from typing import Annotated, Any, NamedTuple

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array, NoAnswer, StudyMember, SumRequest, Sums
from p2pfl.crypto.small_cells import few, has_rows
from p2pfl.studies.algebra import margin, times, two_sided, whiten
from p2pfl.studies.answer import Table
from p2pfl.studies.fitted import ENDLESS, Part
from p2pfl.studies.formula import Factor, Formula, parse_formula
from p2pfl.studies.plots import Plot, Series
from p2pfl.studies.pooled import add_up, few_differ, joined, split_like, without_extremes
from p2pfl.studies.rows import Rows, count, verify_rows, verify_size
from p2pfl.studies.study import Needs, Positive, Study

MAX_WIDTH, ROWS_PER_COLUMN, MAX_LEVERAGE, MAX_OFFSET = 500, 3, 0.9, 50


class Model(Study):
    """A study with a formula."""

    formula: Annotated[str, Field(description="The outcome, ~, and the terms: y ~ age + job * region + log(income).")]
    positive: Positive = ""
    merge_rare: Annotated[bool, Field(description="Join values with too few rows with the reference.")] = False

    def parsed(self) -> Formula:
        """Return the formula."""
        return parse_formula(self.formula)

    def needs_with(self, *outcomes: str) -> Needs:
        """Return the formula's columns, given those that are binary outcomes."""
        formula = self.parsed()
        if both := {each.column for each in formula.outcome} & {each.column for each in formula.inputs()}:
            raise InvalidConfig(f"the formula has {min(both)!r} on both sides; remove it from one")
        factors = (*formula.outcome, *formula.inputs())
        categories = tuple(each.column for each in factors if each.function == "C")
        return Needs(complete=tuple(each.column for each in factors), categories=categories, outcomes=outcomes)

    def expressions(self) -> tuple[str, ...]:
        """Return those of any study, the cuts, and the offset."""
        formula = self.parsed()
        cuts = ([each.column, *(f"{cut:.15g}" for cut in each.cuts)] for each in formula.inputs() if each.cuts)
        offsets = [f"offset({formula.offset})"] * bool(formula.offset)
        return *super().expressions(), *(f"cut({', '.join(each)})" for each in cuts), *offsets

    def check(self, rows: Rows) -> None:
        """Check the functions' arguments, and the size of the model."""
        formula = self.parsed()
        for each in formula.inputs():  # A model's file has one reading of each column.
            if rows[each.column].levels and (each.function not in ("", "C") or each == formula.offset):
                rows[each.column].numbers()
                raise InvalidConfig(f"{each.column!r} is a category here, and so no number; use it in only one way")
        levels = {each: _levels(each, rows) for each in formula.inputs()}
        largest = {each: np.abs(values_of(each, rows)).max() for each in levels if not levels[each]}
        for term in formula.terms:
            verify_size(":".join(map(str, term)), np.array([math.prod(largest.get(each, 1.0) for each in term)]))
        if formula.offset:
            values_of(formula.offset, rows)
        sizes = {each: len(found) - (each.function != "cut") if found else 1 for each, found in levels.items()}
        widths = {term: math.prod(sizes[each] for each in term) for term in formula.terms}
        if sum(widths.values()) > MAX_WIDTH:
            term = max(widths, key=widths.__getitem__)
            widest = ":".join(map(str, term))
            raise InvalidConfig(f"the model has more than {MAX_WIDTH} columns, most from {widest}; leave terms out")

    def check_exponent(self, rows: Rows) -> None:
        """Check that the offset, if any, can be an exponent."""
        if offset := self.parsed().offset:
            what, advice = f"the offset {offset} is beyond {MAX_OFFSET}", "for an exposure, write offset(log(...))"
            verify_rows(np.abs(values_of(offset, rows)) > MAX_OFFSET, what, advice)


def part_of(factor: Factor) -> Part:
    """Return a factor that is a number as a part of a model."""
    if factor.function in ("C", "cut"):
        raise InvalidConfig(f"the formula needs a number where it has {factor.function}({factor.column})")
    return Part.model_validate({"column": factor.column, "function": factor.function})


def values_of(factor: Factor, rows: Rows) -> Array:
    """Return the values of a factor that is a number."""
    values = part_of(factor).of(rows[factor.column].numbers())
    advice = "for a column with zeros use log1p, or leave these rows out with --where"
    verify_rows(~np.isfinite(values), f"{factor} is not defined, because {factor.column!r} is too low", advice)
    return values


def _levels(factor: Factor, rows: Rows) -> dict[str, Part]:
    """Return the indicator of each level by its name; nothing for a number."""
    name = factor.column
    if factor.function == "cut":
        ends = [-ENDLESS, *(math.nextafter(cut, math.inf) for cut in factor.cuts), ENDLESS]
        texts = [f"{cut:.15g}" for cut in factor.cuts]
        labels = [f"<={texts[0]}", *(f">{low} to {high}" for low, high in itertools.pairwise(texts)), f">{texts[-1]}"]
        ranges = zip(labels, itertools.pairwise(ends), strict=True)
    else:
        levels = rows[name].levels if factor.function in ("", "C") else ()
        ranges = zip(levels, itertools.pairwise(map(float, range(len(levels) + 1))), strict=True)
    return {f"{name}[{label}]": Part(column=name, ranges=(each,)) for label, each in ranges}


class Columns(NamedTuple):
    """The columns of a design: each is a product of parts. `unknown` has the levels that no member has."""

    parts: dict[str, tuple[Part, ...]]
    x: Array
    unknown: tuple[Part, ...]
    notes: list[str]


def columns_of(seat: StudyMember, model: Model, rows: Rows) -> Sums[Columns]:
    """Return the columns of a formula, with x as [columns, rows]. The first level with rows is the reference."""
    formula = model.parsed()
    levels = {each: found for each in formula.inputs() if (found := _levels(each, rows))}

    def value(part: Part) -> Array:
        return part.of(rows[part.column].values)

    own = [np.array([value(part).sum() for part in found.values()], np.int64) for found in levels.values()]
    small = split_like((yield from few(seat, joined(own))), own)
    filled = split_like((yield from has_rows(seat, joined(own))), own)
    notes, unknown, cells = [], list[Part](), {}
    for (factor, found), is_small, is_filled in zip(levels.items(), small, filled, strict=True):
        rare, kept = [*itertools.compress(found, is_small)], [*itertools.compress(found, is_filled & ~is_small)]
        if rare and not (model.merge_rare and kept):
            advice = "join them with the reference by --merge-rare, or leave them out by --where"
            raise NoAnswer(f"too few rows have {', '.join(rare)}; {advice if kept else 'leave the column out'}")
        unknown += itertools.compress(found.values(), ~is_filled)
        ranges = tuple(each for name in (kept[0], *rare) for each in found[name].ranges or ())
        cells[factor] = {name: found[name] for name in kept} | {kept[0]: Part(column=factor.column, ranges=ranges)}
        notes.append(f"{kept[0]} is the reference{f', with the rare {chr(44).join(rare)}' * bool(rare)}.")

    def products(terms: Sequence[tuple[Factor, ...]], skipped: int) -> dict[str, tuple[Part, ...]]:
        choices = [[[*cells[f].items()][skipped:] if f in cells else [(str(f), part_of(f))] for f in t] for t in terms]
        found = itertools.chain(*(itertools.product(*each) for each in choices))
        return {":".join(name for name, _ in cell): tuple(part for _, part in cell) for cell in found}

    # With the references: their rows follow from the other cells.
    crossed = products([term for term in formula.terms if len(term) > 1], 0)
    counts = np.array([np.count_nonzero(math.prod(map(value, parts))) for parts in crossed.values()], np.int64)
    if rare := [*itertools.compress(crossed, (yield from few(seat, counts)))]:
        raise NoAnswer(f"too few rows have {', '.join(rare)}; leave the interaction out, or merge values")
    parts = products(formula.terms, 1)
    x = np.empty((len(parts), count(rows)))
    for out, each in zip(x, parts.values(), strict=True):
        out[:] = reduce(np.multiply, map(value, each))
    return Columns(parts, x, tuple(unknown), notes)


def center(seat: StudyMember, names: Sequence[str], x: Sequence[Array]) -> Sums[tuple[int, Array]]:
    """Return the pooled number of rows and the columns' means, unless few rows would decide a column's sums."""
    own = len(x[0])
    if (yield from few(seat, np.array([own]), ROWS_PER_COLUMN * len(x) if seat.min_rows > 1 else 1))[0]:
        raise NoAnswer(f"too few rows for {len(x)} columns: each needs {ROWS_PER_COLUMN} rows of the other members")

    _refuse(names, (yield from few_differ(seat, x)))
    (rows,) = (yield SumRequest("rows", np.array([own]))).tolist()
    means = (yield from add_up("means", [each.sum() for each in x]))[0] / rows
    sides = [[np.count_nonzero(a > m), np.count_nonzero(a < m)] for a, m in zip(x, means, strict=True)]
    _refuse(names, (yield from few(seat, np.array(sides, np.int64))).any(1))
    return rows, means


def _refuse(names: Sequence[str], is_small: Any) -> None:
    if is_small.any():
        raise NoAnswer(f"too few rows differ from the others in {', '.join(itertools.compress(names, is_small))}")


def verify_many_differ(seat: StudyMember, name: str, values: Array) -> Sums[None]:
    """Refuse a column in which few rows differ from the others."""
    _refuse([name], (yield from few_differ(seat, [values])))


def verify_offset(seat: StudyMember, name: str, offset: Array, exponents: Array) -> Sums[None]:
    """Refuse an offset that singles out rows. Newton's method begins with the weights exp(`exponents`).

    If one row had most of the weight, the summed information would be that row.
    """
    yield from verify_many_differ(seat, name, offset)
    if seat.min_rows > 1:
        (usual,) = yield from add_up("weights", np.exp(without_extremes(seat, exponents)).sum())
        if (yield from has_rows(seat, np.array([(np.exp(exponents) > usual).sum()])))[0]:
            raise NoAnswer(f"a single row outweighs all others by the offset {name}; for an exposure, take its log")


class Design(NamedTuple):
    """A member's rows of a design. Over all members, the columns have mean 0 and covariance I.

    Attributes:
        z: basis' (x - means), as [parameters, rows].
        used: which columns of x do not follow from earlier ones.
    """

    z: Array
    rows: int
    means: Array
    basis: Array
    used: Array


def whitened(seat: StudyMember, names: Sequence[str], x: Array, outcome: tuple[str, Array]) -> Sums[Design]:
    """Center and whiten x [columns, rows], which is overwritten. Then the columns' units cost no digits."""
    rows, means = yield from center(seat, [*names, outcome[0]], [*x, outcome[1]])
    means, squares = means[:-1], (outcome[1] - means[-1]) ** 2
    x -= means[:, None]
    gram, variance = yield from add_up("gram", x @ x.T / rows, squares.sum() / rows)
    # The first gradient would be that row's columns, times its outcome.
    is_far = (squares > MAX_LEVERAGE * rows * variance) & (seat.min_rows > 1)
    if (yield from has_rows(seat, np.array([is_far.sum()])))[0]:
        advice = "take the outcome's log in a linear regression, or leave extreme rows out by --where"
        raise NoAnswer(f"a single row decides the estimates, by its {outcome[0]}; {advice}")
    is_lost = np.diag(gram) <= (1e-14 * means) ** 2
    while True:
        basis, used = whiten(np.where(is_lost[:, None] | is_lost, 0.0, gram))
        z = basis.T @ x
        # Rounding can leave a trace of a column that follows from others. Its variance is then far from 1.
        is_trace = (yield from add_up("variances", np.einsum("ij,ij->i", z, z) / rows))[0] < 0.5
        if not is_trace.any():
            break
        is_lost[np.flatnonzero(used)[is_trace.argmax()]] = True
    if seat.min_rows > 1 and len(z):
        # A combination of columns can single out a row, too. Then its outcome must not enter a sum.
        alone = np.abs(z[:, np.einsum("ij,ij->j", z, z) > MAX_LEVERAGE * rows]).argmax(0)
        if (is_alone := (yield from has_rows(seat, np.bincount(alone, minlength=len(z))))).any():
            columns = ", ".join(names[at] for at in np.flatnonzero(used)[is_alone])
            raise NoAnswer(f"a single row decides the estimate of {columns}; correct it, or transform the column")
    return Design(z, rows, means, basis, used)


def coefficients(
    names: Sequence[str], used: Array, back: Array, estimates: Array, covariance: Array, freedom: float, ratio: str
) -> tuple[Table, Plot, list[str]]:
    """Return the table of coefficients, their forest plot, and a note on columns without an estimate.

    Args:
        names: of the columns.
        used: which of them have an estimate.
        back: [names, parameters]; leads from the parameters to the coefficients.
        estimates: the coefficients.
        covariance: of the parameters.
        freedom: the degrees of freedom of Student's t; infinite for normal statistics.
        ratio: the name of exp(coefficient); empty if that has no meaning.
    """
    with np.errstate(all="ignore"):
        estimates = np.where(used, estimates, np.nan)
        errors = np.where(used, np.sqrt((times(back, covariance) * back).sum(1)), np.nan)
        low, high = estimates - margin(freedom) * errors, estimates + margin(freedom) * errors
        statistic = estimates / errors
        found = {"term": names, "estimate": estimates, "error": errors, "z" if freedom == math.inf else "t": statistic}
        found |= {"p": two_sided(statistic, freedom), "2.5 %": low, "97.5 %": high}
        if ratio:
            found |= {ratio: np.exp(estimates), "ratio 2.5 %": np.exp(low), "ratio 97.5 %": np.exp(high)}
    table = Table("coefficients", "Coefficients", [*found], [*zip(*found.values(), strict=True)])
    drawn = slice(names[0] == "Intercept", None)
    series = Series("", [*estimates[drawn]], low=[*low[drawn]], high=[*high[drawn]], names=names[drawn])
    label = f"log of the {ratio}" if ratio else "estimate"
    lost = ", ".join(itertools.compress(names, ~used))
    notes = [f"No estimate for {lost}: constant, or collinear with earlier columns."] * bool(lost)
    return table, Plot("forest", "Estimates with 95 % intervals", "forest", label, "", [series]), notes
