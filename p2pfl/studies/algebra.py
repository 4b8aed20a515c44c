"""Linear algebra with the same bits on every processor, Newton's method over sums, and the tails of distributions.

BLAS and LAPACK round differently from processor to processor, so members would disagree about when to stop.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums

MAX_STEPS = 60


def times(left: Array, right: Array) -> Array:
    """Return left @ right."""
    out = np.zeros(left.shape[:-1] + right.shape[1:])
    for at in range(len(right)):
        out += np.multiply.outer(left[..., at], right[at])
    return out


def whiten(gram: Array, tolerance: float = 1e-14) -> tuple[Array, Array]:
    """Return W with W' gram W = I by Cholesky's method, and which columns it uses. The inverse of `gram` is W W'.

    A column is left out if earlier ones explain all but the share `tolerance` of it.
    """
    rest, basis, used = gram.copy(), np.eye(len(gram)), np.zeros(len(gram), bool)
    for at in range(len(gram)):
        if rest[at, at] > tolerance * gram[at, at] > 0:
            used[at], root = True, math.sqrt(rest[at, at])
            row = rest[at, at + 1 :] / root
            basis[:, at] /= root
            basis[:, at + 1 :] -= np.multiply.outer(basis[:, at], row)
            rest[at + 1 :, at + 1 :] -= np.multiply.outer(row, row)
    return basis[:, used], used


class Maximum(NamedTuple):
    """Where a function is largest, its value there and at 0, and the inverse of its information matrix."""

    place: Array
    value: float
    first_value: float
    inverse: Array


def newton(
    seat: StudyMember, evaluate: Callable[[Array], Sums[list[Array]]], names: Sequence[str], back: Array
) -> Sums[Maximum]:
    """Maximize a concave function from 0.

    Args:
        seat: this member's.
        evaluate: returns the pooled value, gradient and information at a place.
        names: of the model's columns.
        back: [names, parameters]; leads from a place to their coefficients.

    Raises:
        NoAnswer: there is no finite maximum.
    """
    place, step, best, first = np.zeros(back.shape[1]), np.zeros(back.shape[1]), -math.inf, None
    for number in range(MAX_STEPS):
        seat.tell(f"step {number + 1} of Newton's method", 0, 0)
        value, gradient, information = yield from evaluate(place + step)
        if value < best - 1e-9 * (1 + abs(value)):
            step = step / 2
            continue
        root, used = whiten(information)
        place, best, inverse = place + step, float(value), times(root, root.T)
        first, last, step = best if first is None else first, step, times(inverse, gradient)
        gain, length = math.fsum(step * gradient), np.abs(step).max()
        # Under separation, steps stay long while they gain nothing. Going on would expose the rows at the border.
        if not used.all() or (gain < 1e-5 and length > 1e-3 and length**2 > 1e3 * gain):
            sizes = np.sqrt(np.diag(times(back, back.T))).clip(1e-300)
            moved = np.abs(times(back, step if used.all() else last if number else 1.0 * ~used)) / sizes
            columns = ", ".join(itertools.compress(names, moved >= moved.max(initial=0) / 2))
            why = "separates the outcome" if number else "does not vary among the rows that are compared"
            raise NoAnswer(f"there is no finite estimate: {columns} {why}; leave it out, or merge its values")
        if gain < 1e-16 or length < 1e-11:
            return Maximum(place, best, first, inverse)
    raise NoAnswer(f"the estimates do not converge in {MAX_STEPS} steps; use fewer columns")


def special() -> Any:
    """Return `scipy.special`. It is imported late, because a standing peer reads the terms of studies."""
    import scipy.special  # noqa: PLC0415

    return scipy.special


def two_sided(statistic: Any, freedom: float = math.inf) -> Any:
    """Return the two-sided p-value of Student's t, or by default of a normal statistic."""
    return 2 * (special().ndtr(-abs(statistic)) if freedom == math.inf else special().stdtr(freedom, -abs(statistic)))


def margin(freedom: float = math.inf) -> float:
    """Return how many standard errors a 95 % interval reaches to each side."""
    return float(special().ndtri(0.975) if freedom == math.inf else special().stdtrit(freedom, 0.975))
