"""Fits a member's noise to its own steps and sampling rate, under `training.steps_max`.

The charter's `local_steps`, `rate` and `noise` are then the *price* of a round: a Renyi divergence for each order. A
member with many examples samples each less often, and can make more steps with less noise for that price. Its choice
depends only on its noisy count, which is paid for, and divergences add up even if a step depends on earlier results
(Mironov 2017, arXiv 1702.07476, proposition 1). So a round counts as `local_steps` steps, whatever the member has made.

That holds only up to the order `ExampleBudget.max_order`. Above it a fitted round can cost hundreds of times the price,
so nothing may be claimed there.
"""

import math
from dataclasses import replace
from functools import lru_cache

from p2pfl.core.example_privacy import ORDERS, ExampleBudget, log_moment
from p2pfl.core.privacy_account import conversion_cost, order_for

_LEAST_NOISE = 0.01
"""The least that a charter can have."""
_PRECISION = 1.001
"""The fitted noise is at most this factor above the least one."""


@lru_cache(maxsize=256)
def fitted_budget(budget: ExampleBudget, steps_max: int) -> ExampleBudget:
    """Return the budget of members that fit their noise, and make up to `steps_max` steps in a round.

    It allows as many rounds as `budget`, because its orders include the one that gives the job's epsilon. They also
    include the order at which a dataset's account with that epsilon, or a larger one, adds up.
    """
    divergences = dict(zip(ORDERS, budget.divergences(budget.max_steps), strict=True))
    best_order = min(ORDERS, key=lambda order: divergences[order] + conversion_cost(order, budget.delta))
    draws_per_charged_step = math.ceil(steps_max / budget.steps)  # Each drawn value has a sampling error.
    return replace(
        budget, max_order=max(best_order, order_for(budget.epsilon)), values=budget.values * draws_per_charged_step
    )


@lru_cache(maxsize=256)
def fitted_noise(budget: ExampleBudget, rate: float, steps: int) -> float:
    """Return the least noise with which a member's round costs no more than the budget's, at each order that it claims.

    Args:
        budget: has the price of a round.
        rate: the probability that an example of this member is in a step; above 0, and at most `budget.rate`.
        steps: the member's steps in a round.

    Returns:
        The standard deviation, as a multiple of the sensitivity.
    """
    prices = {order: budget.steps * log_moment(budget.rate, budget.noise, order) for order in budget.orders}

    def is_enough(noise: float) -> bool:
        # The highest order fails first.
        return all(steps * log_moment(rate, noise, order) <= prices[order] for order in reversed(prices))

    # The log moment is convex in 1 / noise^2, is 0 at 0, and grows with the rate. So this much noise is always enough.
    enough = budget.noise * math.sqrt(max(1.0, steps / budget.steps))
    too_little = _LEAST_NOISE
    while enough > too_little * _PRECISION:
        middle = math.sqrt(too_little * enough)
        if is_enough(middle):
            enough = middle
        else:
            too_little = middle
    return enough
