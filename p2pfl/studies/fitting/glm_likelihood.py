"""The log likelihood of a generalized linear model over all members' rows, as Newton's method needs it.

`glm.py` first rescales the outcome (`rescaled_response`), and then maximizes `Likelihood.pooled`. *Pooled* means summed
over all members' rows: each `yield from` adds arrays up with the other members. The *parameters* are the coefficients
of the whitened columns `z`, which are uncorrelated and have variance 1.

If each member has an *own intercept*, that is no parameter: for any parameters, the member fits it to its own rows.
"""

import math
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.small_cells import has_rows
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.algebra import ROUNDING
from p2pfl.studies.fitting.families import LINEAR, Family, RowLikelihoods
from p2pfl.studies.fitting.own_intercept import own_intercept
from p2pfl.studies.fitting.whitening import Outcome
from p2pfl.studies.sums import add_up, total_of

BLOCK = 4096
"""Rows at a time, so that they stay in the cache."""
LOG_2 = 0.6931471805599453
"""Written out, because `log` may differ between processors."""


class Response(NamedTuple):
    """Outcome and offset as Newton's method gets them. The real predictor is `shift` + `scale` * the fitted one."""

    y: Array
    offset: Array
    shift: float = 0.0
    scale: float = 1.0


def rescaled_response(
    member: StudyMember, outcome: Outcome, offset: Array, weights: Array, family: Family, rows: int
) -> Sums[Response]:
    """Return the outcome and the offset rescaled, so that Newton's method can start with all parameters at 0.

    Raises:
        NoAnswer: the outcome is constant.
    """
    y = outcome.values
    advice = "change --where, or leave out a column that the other rows lack"
    constant_outcome = NoAnswer(f"the outcome {outcome.name!r} is the same in all rows; {advice}")
    if family is LINEAR:
        # The outcome is standardized, so that the criterion of convergence does not depend on its unit.
        total = yield from total_of("shift", (weights * (y - offset)).sum())
        mean = float(total / rows)
        distances = y - offset - mean
        squares = yield from total_of("scale", (weights * distances**2).sum())
        deviation = math.sqrt(squares / rows)
        if deviation <= ROUNDING * abs(mean):
            raise constant_outcome
        return Response(distances / deviation, np.zeros(len(y)), shift=mean, scale=deviation)

    # `has_rows` tells for each count whether it is above 0 at any member, without revealing the counts.
    own_counts = np.array([(y != 0).sum(), (y != 1).sum()])
    not_all_zero, not_all_one = yield from has_rows(member, own_counts)
    if not (not_all_zero and not_all_one):
        raise constant_outcome
    if family.link != "log":
        return Response(y, offset)
    # From 0, Newton's method would need a step for each factor of e. So it starts at a power of two near the mean rate.
    total, exposure = yield from add_up("shift", (weights * y).sum(), (weights * np.exp(offset)).sum())
    _, power_of_two = math.frexp(total / exposure)
    shift = power_of_two * LOG_2
    return Response(y, offset + shift, shift=shift)


class Likelihood:
    """A member's rows, and their share in the likelihood.

    Attributes:
        z: the columns, [parameters, rows].
        weights: of the rows; their pooled mean is 1.
        own_intercept: its value at the parameters that were tried last; None if this member fits none.
    """

    def __init__(self, family: Family, z: Array, response: Response, weights: Array, *, fits_intercept: bool) -> None:
        self.family = family
        self.z = z
        self.response = response
        self.weights = weights
        self.own_intercept = 0.0 if fits_intercept else None

    def real_own_intercept(self) -> float:
        """Return `own_intercept` in the outcome's unit; NaN if there is none."""
        if self.own_intercept is None:
            return math.nan
        return self.response.shift + self.response.scale * self.own_intercept

    def by_row(self, parameters: Array) -> RowLikelihoods:
        """Return each row's log likelihood (`value`), its derivative (`score`) and its curvature (`weight`).

        The rows' prior weights, `self.weights`, are not applied yet.
        """
        return self.family.likelihoods(self._eta(parameters), self.response.y)

    def pooled(self, parameters: Array) -> Sums[list[Array]]:
        """Return the pooled log likelihood, its gradient and the observed information."""
        z, eta = self.z, self._eta(parameters)
        value = 0.0
        gradient = np.zeros(len(z))
        information = np.zeros((len(z), len(z)))
        row_information = np.empty(len(eta))
        for begin in range(0, len(eta), BLOCK):
            block = slice(begin, begin + BLOCK)
            by_row = self.family.likelihoods(eta[block], self.response.y[block])
            weights = self.weights[block]
            row_information[block] = weights * by_row.weight
            value += float(weights @ by_row.value)
            gradient += z[:, block] @ (weights * by_row.score)
            weighted = z[:, block] * np.sqrt(row_information[block])
            information += weighted @ weighted.T
        if self.own_intercept is not None and row_information.any():
            # The own intercept is refitted for any parameters, so their information is a Schur complement.
            with_intercept = z @ row_information
            information -= np.outer(with_intercept, with_intercept / row_information.sum())
        return (yield from add_up("newton", value, gradient, information))

    def _eta(self, parameters: Array) -> Array:
        """Return the linear predictor, [rows]. An own intercept is fitted to these parameters first, and kept."""
        eta: Array = parameters @ self.z + self.response.offset
        if self.own_intercept is None:
            return eta
        self.own_intercept = own_intercept(self.family, eta, self.response.y, self.weights, self.own_intercept)
        return eta + self.own_intercept
