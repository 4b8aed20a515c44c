"""The noise that follows from the terms pays for the count and all steps, at members of any size."""

import math
import os

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.example_privacy import ORDERS, ExampleBudget, conversion_cost, least_noise
from p2pfl.core.terms import ExampleTerms, TrainingTerms
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.node.disk.spending import epsilon_of_steps

DELTA = 1e-5


def terms_for(epsilon, rounds):
    noise = least_noise(epsilon, DELTA, 0.25, 2 * rounds)
    return ExampleTerms(noise=noise, clip=1.0, epsilon=epsilon, rate=0.25)


def budget_of(terms):
    return ExampleBudget.of(terms, TrainingTerms(local_steps=2, batch_size=1024), 10_000)


def integrated_epsilon(noise, rate, steps, count_deviation):
    """Integrate the divergences numerically, in both directions, without the accountant's binomial formula."""
    x = np.linspace(-12 * noise - 70, 12 * noise + 70, 4001)
    log_density = -x * x / (2 * noise * noise)
    log_density -= np.logaddexp.reduce(log_density)
    log_ratio = np.logaddexp(math.log1p(-rate), math.log(rate) + (2 * x - 1) / (2 * noise * noise))
    epsilons = []
    for order in range(2, 33):
        moment = max(np.logaddexp.reduce(log_density + power * log_ratio) for power in (order, 1 - order))
        divergence = steps * moment / (order - 1) + order / (2 * count_deviation**2)
        epsilons.append(divergence + math.log1p(-1 / order) - math.log(DELTA * order) / (order - 1))
    return min(epsilons)


@pytest.mark.parametrize(("epsilon", "rounds"), [(3.0, 60), (3.0, 200), (8.0, 60)])
def test_members_of_25_to_a_million_rows_stay_within_epsilon_in_all_rounds(epsilon, rounds):
    terms = terms_for(epsilon, rounds)
    budget, noise = budget_of(terms), ExampleNoise(terms, suite("aes"), os.urandom)
    assert budget.max_rounds >= rounds
    spent = {}
    for rows in (25, 400, 3000, 10_000, 10**6):
        rate, _ = noise.sampling(rows, 1024)
        spent[rows] = integrated_epsilon(terms.noise, rate, 2 * rounds, 60 / epsilon)
    assert max(spent.values()) <= epsilon
    assert spent[25] == pytest.approx(budget.spent(2 * rounds), rel=1e-6)
    assert spent[10**6] < spent[10_000] < spent[25]


def test_the_least_noise_is_the_least_and_pays_for_the_count():
    terms = terms_for(3.0, 60)
    assert terms.noise == 4.29
    assert not budget_of(terms.model_copy(update={"noise": 4.28})).allows(120)
    assert ExampleBudget(4.28, 3.0, DELTA, 0.25, 2, 10_000).allows(120), "without the count"
    with pytest.raises(InvalidConfig, match="too small for 120 local steps with any noise"):
        least_noise(0.001, DELTA, 0.25, 120)


def test_a_job_costs_all_steps_that_its_epsilon_allows_and_five_fit_into_a_total_of_8():
    budget = budget_of(terms_for(3.0, 60))
    assert int((8 - conversion_cost(4, DELTA)) / budget.divergences(budget.max_steps)[ORDERS.index(4)]) == 5
    generous = budget_of(terms_for(3.0, 60).model_copy(update={"noise": 9.0}))
    assert generous.allows(generous.max_steps)
    assert not generous.allows(generous.max_steps + 1)
    assert generous.divergences(generous.max_steps)[ORDERS.index(4)] > 4 * generous.divergences(120)[ORDERS.index(4)]


def test_each_version_of_a_charter_pays_for_its_own_count():
    budget = budget_of(terms_for(3.0, 60))
    expected = integrated_epsilon(budget.noise, 0.25, 120, 20 / math.sqrt(3))
    assert epsilon_of_steps(budget.delta, [(budget, 40)] * 3) == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize("given", [{}, {"rate": 0.25, "samples_min": 100}])
def test_terms_have_either_a_rate_or_a_least_number(given):
    with pytest.raises(ValueError, match="give either rate or samples_min"):
        ExampleTerms(noise=1.0, clip=1.0, epsilon=3.0, **given)
