"""A round with fitted noise costs no more than its price, at every order that the budget claims, and only there."""

import math
from dataclasses import replace

import pytest

from p2pfl.core.example_privacy import ORDERS, ExampleBudget, count_deviation, sampled_divergence
from p2pfl.core.fitted_noise import fitted_budget, fitted_noise
from p2pfl.core.privacy_account import order_for

DEFAULT = ExampleBudget(4.29, 3.0, 1e-5, 0.25, 2, 1000, count_deviation(3.0))


def shares_of_the_price(budget, rate, noise, steps):
    """Return what a round costs at each order, as a share of what is charged for it."""
    costs, prices = sampled_divergence(rate, noise), sampled_divergence(budget.rate, budget.noise)
    pairs = zip(ORDERS, costs, prices, strict=True)
    return {order: steps * cost / (budget.steps * price) for order, cost, price in pairs}


@pytest.mark.parametrize(("rate", "steps"), [(0.25, 3), (0.25, 20), (0.1, 10), (0.02, 20), (0.01, 2), (1e-5, 20)])
@pytest.mark.parametrize("terms", [DEFAULT, replace(DEFAULT, noise=1.2, epsilon=8.0, rate=1.0, steps=1)])
def test_the_noise_is_the_least_that_the_price_pays_for(terms, rate, steps):
    budget = fitted_budget(terms, 20)
    noise = fitted_noise(budget, rate, steps)
    enough, less = (shares_of_the_price(budget, rate, each, steps) for each in (noise, noise / 1.002))
    assert max(enough[order] for order in budget.orders) <= 1 + 1e-12 < max(less[order] for order in budget.orders)


def test_a_small_member_keeps_the_noise_of_the_terms():
    assert fitted_noise(fitted_budget(DEFAULT, 20), 0.25, 2) == DEFAULT.noise


def test_nothing_is_claimed_above_the_fitted_orders():
    budget = fitted_budget(DEFAULT, 20)
    assert budget.max_order == 8, "running jobs have fitted their noise up to this order"
    assert shares_of_the_price(budget, 0.01, fitted_noise(budget, 0.01, 20), 20)[12] > 100
    assert math.isinf(budget.divergences(budget.max_steps)[ORDERS.index(9)])
    assert budget.spent(2) > 2 * DEFAULT.spent(2), "few steps have their best epsilon at a high order"


@pytest.mark.parametrize(
    ("noise", "epsilon", "delta"), [(4.29, 3.0, 1e-5), (4.29, 3.0, 1e-9), (30.0, 0.5, 1e-5), (2.0, 8.0, 1e-2)]
)
def test_the_job_keeps_its_rounds_and_its_epsilon_and_has_the_order_of_its_account(noise, epsilon, delta):
    terms = replace(DEFAULT, noise=noise, epsilon=epsilon, delta=delta, count_deviation=count_deviation(epsilon))
    budget = fitted_budget(terms, 20)
    assert budget.max_steps == terms.max_steps > 0
    assert budget.spent(budget.max_steps) == terms.spent(terms.max_steps)
    order = ORDERS.index(order_for(epsilon))
    assert budget.divergences(budget.max_steps)[order] == terms.divergences(terms.max_steps)[order]
