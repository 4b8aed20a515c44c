"""Makes the columns that a spline adds to a regression: `ns(age, 3)` or `bs(age, 5)`, as in R's package splines.

The rows of a study are spread over its members. Knots that the formula does not give are quantiles of all members'
rows, so the members find them together. The functions for that return `Sums`: they are generators, which yield this
member's numbers and get back the totals over all members.

From the knots on, each member computes alone. A column is stored as one polynomial for each interval between knots.
These are computed with only + - * / and sqrt, which round alike on all machines, so all members get the same columns.
"""

import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.algebra import times
from p2pfl.studies.disclosure import LOWER_MIN_ROWS, counts_shown
from p2pfl.studies.expressions.formula import Factor, SplineTerms
from p2pfl.studies.models.additive import ENDLESS, Part, Spline
from p2pfl.studies.quantiles import values_at
from p2pfl.studies.rows import SMALLEST

LEAST_GAP = 1e-9
"""Knots that are closer than this share of their whole range count as one."""
_SQUARE = 2
"""The position of t² among a piece's coefficients of 1, t, t² and t³."""


class Basis(NamedTuple):
    """The columns of a spline.

    Attributes:
        columns: by a name such as "ns(age)[1]". Each `Part` is a function of one column of the data.
        intervals: for each open interval that the inner knots mark off, the function that is 1 inside it and else 0.
            The caller refuses a spline with too few rows in an interval. Some combination of the columns is 0 outside
            a few intervals, so the sums of the regression would expose those rows.
        call: how to write exactly this spline, here or in R.
    """

    columns: dict[str, Part]
    intervals: dict[str, Part]
    call: str


def basis_of(member: StudyMember, factor: Factor, terms: SplineTerms, values: Array) -> Sums[Basis]:
    """Return the basis of a factor `ns` or `bs`, given this member's values of its column.

    Raises:
        NoAnswer: there are no such knots.
    """
    knots = yield from _knots(member, str(factor), terms, values)
    return basis_at(factor, knots, terms.degree)


def basis_at(factor: Factor, knots: tuple[float, ...], degree: int) -> Basis:
    """Return the basis with these ascending knots. The first and the last are the boundary knots."""
    pieces = _b_splines(knots, degree)[1:]  # B-splines add up to 1, so the intercept makes the first redundant.
    if factor.function == "ns":
        pieces = _natural(pieces)
    columns = {}
    for number, each in enumerate(pieces.tolist(), 1):
        columns[f"{factor}[{number}]"] = Part(column=factor.column, spline=Spline(knots=knots, pieces=each))
    return Basis(columns, _intervals(factor.column, knots[1:-1]), _call(factor, knots, degree))


def _knots(member: StudyMember, name: str, terms: SplineTerms, values: Array) -> Sums[tuple[float, ...]]:
    """Return all knots in ascending order, with the boundary knots at the ends. Find those that `terms` lacks."""
    inner, boundary = terms.knots, terms.boundary
    missing_knots = terms.inner_knots - len(inner)
    if missing_knots or not boundary:
        if boundary:
            low, high = boundary
            values = values[(values >= low) & (values <= high)]
        outermost, quantiles = yield from _outermost_and_quantiles(member, name, values, missing_knots)
        boundary = boundary or outermost
        inner = inner or quantiles

    low, high = boundary
    if high - low < SMALLEST:
        raise NoAnswer(f"nearly all rows have one value in {name}; write the column without a spline")
    if not all(low < knot < high for knot in terms.knots):
        raise NoAnswer(f"too few rows lie beyond a knot of {name}; give knots between {low:g} and {high:g}")
    gap = LEAST_GAP * (high - low)
    knots = [low]
    for knot in inner:  # Quantiles of a column with many ties coincide.
        if knots[-1] + gap < knot < high - gap:
            knots.append(knot)
    return (*knots, high)


def _outermost_and_quantiles(
    member: StudyMember, name: str, values: Array, quantile_count: int
) -> Sums[tuple[tuple[float, ...], tuple[float, ...]]]:
    """Return the two default boundary knots, and so many quantiles at equal steps (type 7 in R), of all rows.

    R takes the minimum and the maximum as the boundary, but these would disclose single rows. So no knot here lies
    further out than the `min_rows`-th value from either end.
    """
    (rows,) = yield from counts_shown(member, np.array([len(values)]))  # of all members together
    # A rank is a position among all sorted values, from 0.
    lowest_rank = member.min_rows - 1
    highest_rank = rows - member.min_rows
    if highest_rank <= lowest_rank:
        raise NoAnswer(f"too few rows for the knots of {name}; take more rows, or {LOWER_MIN_ROWS}")
    quantile_ranks = (rows - 1) * np.arange(1, quantile_count + 1) / (quantile_count + 1)
    ranks = np.r_[lowest_rank, highest_rank, quantile_ranks.clip(lowest_rank, highest_rank)]

    # A rank with a fraction lies between two values, and is interpolated. The search for these values need not be
    # exact, because the study's answer names the knots that it used.
    whole_ranks = np.array([np.floor(ranks), np.ceil(ranks)], np.int64)
    (searched,) = yield from values_at(member, [values], [whole_ranks])
    lower, upper = searched.values
    fractions = ranks - np.floor(ranks)
    lowest, highest, *quantiles = (lower + (upper - lower) * fractions).tolist()
    return (lowest, highest), tuple(quantiles)


def _b_splines(knots: Sequence[float], degree: int) -> Array:
    """Return all B-splines as polynomial pieces, [splines, pieces, 4].

    There is a piece below the first knot, and one from each knot on. A piece has the coefficients of 1, t, t² and t³,
    where t is the distance from the piece's *origin*: the knot at which it begins, or for the first piece ends.
    """
    padded = [knots[0]] * degree + list(knots) + [knots[-1]] * degree
    # Interval i lies between `padded[i]` and the next knot. Those of the padding are empty. For example, the knots
    # 0, 5, 9 of degree 2 are padded to 0, 0, 0, 5, 9, 9, 9. The inner intervals are 2 (0 to 5) and 3 (5 to 9), and the
    # four pieces have the intervals 2, 2, 3, 3 and the origins 0, 0, 5, 9.
    inner_intervals = range(degree, degree + len(knots) - 1)
    # The two pieces beyond the boundary continue the polynomials of the nearest interval.
    intervals = [inner_intervals[0], *inner_intervals, inner_intervals[-1]]
    origins = [knots[0], *knots]
    pieces = [_polynomials(padded, degree, each, origin) for each, origin in zip(intervals, origins, strict=True)]
    return np.stack(pieces, axis=1)


def _polynomials(padded: Sequence[float], degree: int, interval: int, origin: float) -> Array:
    """Return all B-splines from `padded[interval]` to the next knot, as [splines, powers of t = x - origin].

    This is the recursion of Cox and de Boor (de Boor 1978, chapter IX), with polynomials in the place of numbers.
    With B(i, k) for the spline of degree k that begins at `padded[i]`:

        B(i, k) = w(i, k) B(i, k - 1) + (1 - w(i + 1, k)) B(i + 1, k - 1)
        w(i, k) = (x - padded[i]) / (padded[i + k] - padded[i])
    """
    splines = np.zeros((len(padded) - 1, 4))
    splines[interval, 0] = 1  # Of degree 0, one spline is 1 in this interval, and all others are 0.
    for k in range(1, degree + 1):
        # Row i of `splines` is B(i, k - 1). Only the k rows up to `interval` are not 0 in this interval.
        times_w = np.zeros_like(splines)  # row i: w(i, k) B(i, k - 1)
        for i in range(interval - k + 1, interval + 1):
            # The numerator of w is x - padded[i] = t + (origin - padded[i]).
            times_t = np.r_[0, splines[i, :-1]]  # Each coefficient moves to the next power.
            times_w[i] = (times_t + (origin - padded[i]) * splines[i]) / (padded[i + k] - padded[i])
        times_one_minus_w = splines - times_w  # row i: (1 - w(i, k)) B(i, k - 1)
        splines = times_w[:-1] + times_one_minus_w[1:]  # B(i, k) is row i of the first, plus row i + 1 of the second.
    return splines


def _natural(pieces: Array) -> Array:
    """Return the combinations of cubic splines that are straight beyond the boundary.

    Like R, this takes the last columns of Q in Householder's QR of the curvatures at the two boundary knots.
    """
    splines, *shape = pieces.shape
    curvature_below, curvature_above = pieces[:, 0, _SQUARE], pieces[:, -1, _SQUARE]
    # A row for each spline: its two curvatures, and then all its coefficients, which are reflected along with them.
    matrix = np.c_[curvature_below, curvature_above, pieces.reshape(splines, -1)]
    # Each reflection gathers one curvature in the first spline. That spline is dropped, and the curvature with it.
    for _ in range(2):
        matrix = _reflected(matrix)[1:, 1:]
    natural = matrix.reshape(splines - 2, *shape)
    natural[:, [0, -1], _SQUARE:] = 0  # The outer pieces are straight, also in their last bits.
    return np.asarray(natural)


def _reflected(matrix: Array) -> Array:
    """Return a matrix after the Householder reflection that makes its first column 0 below the first row."""
    normal = matrix[:, 0].copy()  # becomes the normal of the mirror
    length = math.sqrt(math.fsum(normal * normal))
    normal[0] += length if normal[0] >= 0 else -length  # With equal signs, no digits cancel.
    return np.asarray(matrix - np.outer(normal, times(normal, matrix)) * (2 / math.fsum(normal * normal)))


def _intervals(column: str, knots: Sequence[float]) -> dict[str, Part]:
    """Return `Basis.intervals` for these inner knots. `nextafter` leaves the lower end out of each range."""
    labels = ["any"]
    if knots:
        between = (f">{low:.15g} and <{high:.15g}" for low, high in itertools.pairwise(knots))
        labels = [f"<{knots[0]:.15g}", *between, f">{knots[-1]:.15g}"]
    spans = itertools.pairwise([-ENDLESS, *knots, ENDLESS])
    return {
        f"{column}[{label}]": Part(column=column, ranges=((math.nextafter(low, math.inf), high),))
        for label, (low, high) in zip(labels, spans, strict=True)
    }


def _call(factor: Factor, knots: Sequence[float], degree: int) -> str:
    def vector(numbers: Sequence[float]) -> str:
        return f"c({', '.join(f'{number:.15g}' for number in numbers)})"

    arguments = [factor.column]
    if len(knots) > 2:
        arguments.append(f"knots = {vector(knots[1:-1])}")
    if degree != 3:
        arguments.append(f"degree = {degree}")
    arguments.append(f"Boundary.knots = {vector([knots[0], knots[-1]])}")
    return f"{factor.function}({', '.join(arguments)})"
