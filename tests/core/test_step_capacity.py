"""A step almost never reaches its capacity, and a job's budget and a dataset's account pay for that event."""

import math
from dataclasses import replace

import numpy as np
import pytest
from scipy.stats import binom

from p2pfl.core.example_privacy import ORDERS, ExampleBudget, count_deviation, least_noise
from p2pfl.core.privacy_account import MAX_OVERFLOW, MAX_TRAININGS, Account, Charge, conversion_cost
from p2pfl.core.step_capacity import OVERFLOW, step_capacity, with_overflow
from p2pfl.core.verdict import SAFE_DELTA
from p2pfl.node.disk.spending import epsilon_of_steps

USUAL = ExampleBudget(noise=4.29, epsilon=3.0, delta=1e-5, rate=0.25, steps=4, values=1000, count_deviation=20.0)


@pytest.mark.parametrize("rows", [1, 60, 1024, 4096, 10**7])
@pytest.mark.parametrize(("epsilon", "batch_size", "most_rate"), [(3, 1024, 0.25), (3, 16, 1.0), (60, 256, 0.25)])
def test_the_exact_probability_of_an_overflow_is_below_the_one_that_is_paid(rows, epsilon, batch_size, most_rate):
    deviation = count_deviation(epsilon)
    noises = np.arange(-12 * deviation, 12 * deviation + 1)  # The others have a probability below 2^-100.
    weights = np.exp(-((noises / deviation) ** 2) / 2)
    counts = np.maximum(1, rows + noises).astype(int)
    rates = np.minimum(most_rate, batch_size / counts)
    capacities = np.array([step_capacity(count, rate, deviation) for count, rate in zip(counts, rates, strict=True)])
    assert np.average(binom.sf(capacities - 1, rows, rates), weights=weights) < OVERFLOW


@pytest.mark.parametrize("rate", [0.001, 0.25, 1.0])
def test_an_exact_count_needs_a_capacity_only_for_the_coins(rate):
    capacity = step_capacity(5000, rate, 0.0)
    assert binom.sf(capacity - 1, 5000, rate) < OVERFLOW < binom.sf(0.9 * capacity, 5000, rate)


def test_the_capacity_is_less_than_twice_the_rows_of_a_usual_step():
    assert (step_capacity(1024, 0.25, 20.0), step_capacity(4096, 0.25, 20.0)) == (427, 1335)


def test_each_step_that_a_member_can_make_is_paid():
    assert with_overflow(USUAL, 4).overflow == OVERFLOW
    assert with_overflow(USUAL, 30).overflow == 8 * OVERFLOW
    costly = replace(USUAL, overflow=5e-8)
    assert costly.spent(100) == pytest.approx(replace(USUAL, delta=5e-6).spent(100), rel=1e-12)
    assert epsilon_of_steps(1e-5, [(costly, 100)]) == pytest.approx(costly.spent(100), rel=1e-12)


@pytest.mark.parametrize("epsilon", [0.5, 3, 8, 128])
def test_the_usual_jobs_have_a_capacity_and_lose_no_step(epsilon):
    noise = least_noise(epsilon, 1e-5, 0.25, 120)
    budget = replace(USUAL, noise=noise, epsilon=epsilon, count_deviation=count_deviation(epsilon))
    paying = with_overflow(budget, 64)
    assert paying.overflow
    assert paying.max_steps == budget.max_steps


def test_a_job_has_no_capacity_if_that_would_cost_it_a_step():
    small_delta = replace(USUAL, delta=1e-12)
    exact = replace(small_delta, epsilon=small_delta.spent(120))
    assert exact.max_steps == 120
    assert with_overflow(exact, 4) == exact


def test_a_job_has_no_capacity_if_its_overflows_would_exceed_their_part_of_delta():
    endless = replace(USUAL, rate=1e-3)
    assert endless.max_steps * OVERFLOW > MAX_OVERFLOW
    assert with_overflow(endless, 4) == endless


def test_an_account_sets_delta_aside_for_the_overflows_of_all_trainings_that_it_takes():
    half = (3 - conversion_cost(8, SAFE_DELTA - MAX_TRAININGS * MAX_OVERFLOW)) / 2
    assert Account(3.0, (Charge(2.0, {8: half}),) * 2).used == pytest.approx(1, abs=1e-13)
    tiny = Charge.of_divergences(dict.fromkeys(ORDERS, 1e-9))
    assert Account(3.0, (tiny,) * (MAX_TRAININGS - 1)).takes(tiny)
    assert Account(3.0, (tiny,) * (MAX_TRAININGS + 1)).used == math.inf
