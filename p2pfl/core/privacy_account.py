"""The privacy account of a dataset: what its jobs have cost one row together, and whether one more fits a limit.

**Theorem.** Fix an order a and a bound B. Let each job, and its Renyi divergence of the order a, be chosen after the
results of all earlier ones, and let a job run only if the sum of these divergences stays within B. Then all results
together have a divergence of at most B (the Renyi filter of Feldman and Zrnic 2021, arXiv 2008.11193). That also holds
for jobs that run at the same time (Haney et al. 2023, arXiv 2309.05901). With B = limit - `conversion_cost(a, delta)`
they are (limit, delta)-differentially private.

The order must not depend on results, so it follows from the limit alone. The first job depends on no result either, so
an empty account takes any one job whose own epsilon fits.

A training's divergences hold unless one of its steps overflows (`p2pfl.core.step_capacity`). A fixed part of delta is
set aside for that.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

from p2pfl.core.privacy import study_epsilon
from p2pfl.core.verdict import SAFE_DELTA

CHARGED_ORDERS = (2, 3, 4, 5, 6, 8, 10, 12, 16, 24, 32, 48, 64, 128, 256)
"""The orders that an account can have. A record has all, because the operator may change the limit."""
MAX_OVERFLOW = 2.0**-60
"""The largest probability that any step of one training overflows. It is below a thousandth of the least delta."""
MAX_TRAININGS = 2**16
"""An account takes no more, so that what it sets aside for their overflows is known in advance."""
_DELTA = SAFE_DELTA - MAX_TRAININGS * MAX_OVERFLOW
_ROUNDING = 1 + 1e-9


def conversion_cost(order: int, delta: float) -> float:
    """Return what is added to a Renyi divergence of this order to give an epsilon at `delta`.

    This is log(1 - 1 / a) - (log(delta) + log(a)) / (a - 1) for the order a (Canonne, Kamath and Steinke 2020, arXiv
    2004.00010, proposition 12).
    """
    return math.log1p(-1 / order) - (math.log(delta) + math.log(order)) / (order - 1)


def order_for(limit_epsilon: float) -> int:
    """Return the order of an account with this limit: 8 for epsilon 3, and 4 for epsilon 8.

    It leaves room for the most Gaussian noise, whose divergence is proportional to the order.
    """
    return max(CHARGED_ORDERS, key=lambda order: (limit_epsilon - conversion_cost(order, SAFE_DELTA)) / order)


def best_epsilon(divergences: Mapping[int, float], delta: float = _DELTA) -> float:
    """Return the least epsilon that follows from these divergences, by order; infinite if there are none."""
    epsilons = (divergence + conversion_cost(order, delta) for order, divergence in divergences.items())
    return max(0.0, min(epsilons, default=math.inf))


@dataclass(frozen=True)
class Charge:
    """What one job can cost a row. It follows from the job's terms, never from anybody's data.

    Attributes:
        epsilon: of this job alone, at `SAFE_DELTA`.
        divergences: its Renyi divergences, by order; an absent order has no bound. Empty for an earlier job of which
            only the epsilon is known.
        rho: its cost in zero-concentrated DP, if it has one.
    """

    epsilon: float
    divergences: Mapping[int, float] = field(default_factory=dict)
    rho: float | None = None

    @classmethod
    def of_divergences(cls, divergences: Mapping[int, float]) -> Charge:
        """Return the charge of a job with these divergences, which may be infinite."""
        finite = {order: divergence for order, divergence in divergences.items() if math.isfinite(divergence)}
        return cls(best_epsilon(finite), {order: finite[order] for order in CHARGED_ORDERS if order in finite})

    @classmethod
    def of_rho(cls, rho: float) -> Charge:
        """Return the charge of a job that is rho-zCDP: by definition, order * rho at each order."""
        return cls(study_epsilon(rho), {order: order * rho for order in CHARGED_ORDERS}, rho)


def epsilon_spent(charges: tuple[Charge, ...]) -> float:
    """Return the epsilon of jobs together, at their best order. It is for reports: limits use `Account`.

    It holds as if the jobs had been chosen in advance. An `Account` that has taken them has a limit of at least this.
    """
    composed = [charge for charge in charges if charge.divergences]
    sums = {order: sum(each.divergences.get(order, math.inf) for each in composed) for order in CHARGED_ORDERS}
    rhos = [charge.rho for charge in composed if charge.rho is not None]
    if len(rhos) == len(composed):
        epsilon = study_epsilon(sum(rhos))
    else:
        epsilon = composed[0].epsilon if len(composed) == 1 else best_epsilon(sums)
    return epsilon + _plain_epsilon(charges)


def delta_spent(charges: tuple[Charge, ...]) -> float:
    """Return the delta of jobs together: one for all with divergences, and one for each other job."""
    plain = sum(not charge.divergences for charge in charges)
    return SAFE_DELTA * (plain + any(charge.divergences for charge in charges))


def _plain_epsilon(charges: tuple[Charge, ...]) -> float:
    return sum(charge.epsilon for charge in charges if not charge.divergences)


@dataclass(frozen=True)
class Account:
    """A limit on epsilon, and the jobs that count against it.

    A job without divergences lowers the limit by its epsilon, and adds its delta (Dwork and Roth 2014, theorem 3.16).
    """

    limit: float
    charges: tuple[Charge, ...] = ()

    @property
    def order(self) -> int:
        """The order at which divergences are added."""
        return order_for(self._rest)

    @property
    def used(self) -> float:
        """The share of the limit that is used. It is above 1 only if the limit is exceeded, and can be infinite."""
        plain = _plain_epsilon(self.charges) / self.limit
        composed = [charge for charge in self.charges if charge.divergences]
        if not composed:
            return plain
        if sum(charge.rho is None for charge in composed) > MAX_TRAININGS:
            return math.inf
        order = self.order
        allowed = self._rest - conversion_cost(order, _DELTA)
        divergence = sum(charge.divergences.get(order, math.inf) for charge in composed)
        share = divergence / allowed if allowed > 0 else math.inf
        if len(composed) == 1 and self._rest > 0:
            share = min(share, max(1.0, composed[0].epsilon / self._rest))
        return plain + (1 - plain) * share if plain < 1 else math.inf

    @property
    def left(self) -> float:
        """The share of the limit that is left: 0.75 if three quarters as many small jobs fit as at first."""
        return max(0.0, 1 - self.used)

    def with_job(self, charge: Charge) -> Account:
        """Return the account with one more job, whether or not that fits."""
        return Account(self.limit, (*self.charges, charge))

    def takes(self, charge: Charge) -> bool:
        """Return whether one more job fits. One without divergences never does."""
        return bool(charge.divergences) and self.with_job(charge).used <= _ROUNDING

    @property
    def _rest(self) -> float:
        return max(0.0, self.limit - _plain_epsilon(self.charges))
