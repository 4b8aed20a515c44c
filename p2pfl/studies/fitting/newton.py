"""Newton's method with step halving, for a log likelihood that is a sum over the members.

Regressions call `maximum_of` at every member. It is a generator (`Sums`), because each evaluation of the likelihood
yields this member's numbers and receives their sum over all members. The *information* is the negative Hessian.

The search runs on whitened columns, which are uncorrelated and have the variance 1. Their coefficients are the
*parameters*. *Separation* means that some columns predict the outcome perfectly, so that the likelihood keeps rising as
their coefficients grow.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.algebra import times, whitening_basis
from p2pfl.studies.fitting.coefficients import INTERCEPT

MAX_STEPS = 60
"""Halved steps count, too."""
PooledLikelihood = Callable[[Array], Sums[list[Array]]]
"""Returns the pooled log likelihood, its gradient [parameters] and its information [parameters, parameters]."""


class Separation(NoAnswer):
    """The likelihood rises without end. `changes` has the last step of the intercept and of each diverging column."""

    changes: dict[str, float]


class Maximum(NamedTuple):
    """The maximum of a log likelihood.

    Attributes:
        parameters: where it is.
        value: the log likelihood there.
        null_value: the log likelihood where all parameters are 0.
        covariance: of the parameters: the inverse of the information.
    """

    parameters: Array
    value: float
    null_value: float
    covariance: Array


def maximum_of(
    member: StudyMember, likelihood: PooledLikelihood, names: Sequence[str], to_coefficients: Array
) -> Sums[Maximum]:
    """Return the maximum of a concave log likelihood, searched from 0. The tolerances assume whitened columns.

    Args:
        member: this member.
        likelihood: evaluates it at given parameters.
        names: the model's columns, so that an error can name those at fault.
        to_coefficients: [names, parameters]; the matrix that maps parameters to the original columns' coefficients.

    Raises:
        NoAnswer: there is no finite maximum.
    """
    parameters = np.zeros(to_coefficients.shape[1])
    step = np.zeros_like(parameters)
    best_value = -math.inf
    null_value = math.nan
    for number in range(MAX_STEPS):
        is_at_start = number == 0
        member.tell(f"step {number + 1} of Newton's method", 0, 0)  # Shows progress, without a count of steps.
        value, gradient, information = yield from likelihood(parameters + step)
        has_fallen = value < best_value - 1e-9 * (1 + abs(value))  # by more than rounding explains
        if has_fallen:
            step = step / 2
            continue
        parameters = parameters + step
        best_value = float(value)
        if is_at_start:
            null_value = best_value

        # The inverse of the information is root @ root.T. `is_informed` is False for parameters that make it singular.
        root, is_informed = whitening_basis(information)
        if not is_informed.all():
            # At the start, the error blames the parameters without information. Later it blames the last step.
            direction = (~is_informed).astype(float) if is_at_start else step
            raise _no_finite_estimate(names, to_coefficients, direction, is_at_start=is_at_start)
        covariance = times(root, root.T)
        step = times(covariance, gradient)
        gain = math.fsum(step * gradient)  # Newton's decrement, squared: twice the rise that the step promises.
        length = np.abs(step).max()
        if _is_separated(gain, length):
            raise _no_finite_estimate(names, to_coefficients, step, is_at_start=is_at_start)
        if _has_converged(gain, length):
            return Maximum(parameters, best_value, null_value, covariance)
    raise NoAnswer(f"the estimates do not converge in {MAX_STEPS} steps; use fewer columns")


def _is_separated(gain: float, length: float) -> bool:
    """Return whether a step is still long although it gains almost nothing, which is the sign of separation.

    The search must stop early then. In further steps, only the few rows nearest to the boundary between the classes
    would add to the sums, and so the sums would reveal these rows.
    """
    # gain = step' information step, so gain / length² measures the curvature along the step. Flat is below 1e-3.
    is_flat = length**2 > 1e3 * gain
    return gain < 1e-5 and length > 1e-3 and is_flat


def _has_converged(gain: float, length: float) -> bool:
    """Return whether a step is too small to matter.

    A gain of 1e-16 is a step of 1e-8 standard errors. With very many rows, rounding keeps the gain above that, and the
    step's length decides.
    """
    return gain < 1e-16 or length < 1e-11


def _no_finite_estimate(
    names: Sequence[str], to_coefficients: Array, direction: Array, *, is_at_start: bool
) -> NoAnswer:
    """Return the refusal that names the columns whose coefficients move most in this direction of the parameters."""
    scales = np.sqrt(np.diag(times(to_coefficients, to_coefficients.T))).clip(1e-300)  # 0 for a column left out
    changes = times(to_coefficients, direction)
    # Dividing by the scales makes columns of different units comparable. The intercept is never blamed.
    is_intercept = [name == INTERCEPT for name in names]
    moves = np.where(is_intercept, 0, np.abs(changes) / scales)
    largest = moves.max(initial=0)
    columns = ", ".join(itertools.compress(names, moves >= largest / 2))
    why = "does not vary among the rows that are compared" if is_at_start else "separates the outcome"
    message = f"there is no finite estimate: {columns} {why}; leave it out of the model"
    if is_at_start:
        return NoAnswer(message)
    separation = Separation(message)
    separation.changes = {
        name: float(change)
        for name, change, move in zip(names, changes, moves, strict=True)
        if name == INTERCEPT or move >= largest / 100
    }
    return separation
