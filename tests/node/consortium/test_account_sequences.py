"""Sequences of mixed jobs that an account takes stay within its limit, by the count of Google's dp-accounting."""

import math
import random

import pytest

from p2pfl.core.charter import Charter
from p2pfl.core.config import DatasetLimits
from p2pfl.core.fitted_noise import fitted_noise
from p2pfl.core.privacy import noise_for, rho_for
from p2pfl.core.privacy_account import Account, Charge, epsilon_spent
from p2pfl.core.settings import merged
from p2pfl.core.verdict import SAFE_DELTA
from p2pfl.node.charter.noise_terms import with_noise
from p2pfl.node.consortium.charges import charge_of, record_of, recorded_charge
from p2pfl.node.jobs.training.job import KIND
from tests.node.verdict_terms import PLAIN

accounting = pytest.importorskip("dp_accounting", reason="no second accountant: make test-accountants")
events = accounting.dp_event
LIMITS = DatasetLimits()


def dp_sgd(draw, epsilon):
    """Return the charge of a training, and what a member of a drawn size releases if it uses all its steps."""
    training = {"rounds": draw.choice([10, 60]), "local_steps": 2, "steps_max": draw.choice([None, 20])}
    charter = Charter.model_validate(with_noise(PLAIN | {"training": training | {"batch_size": 1024}}, epsilon))
    budget = charter.example_budget
    rate, noise, steps = budget.rate, budget.noise, budget.max_steps
    if charter.training.steps_max is not None:
        rate, steps_of_round = draw.choice([(0.25, 2), (0.1, 10), (0.01, 20)])
        noise, steps = fitted_noise(budget, rate, steps_of_round), steps // budget.steps * steps_of_round
    step = events.PoissonSampledDpEvent(rate, events.GaussianDpEvent(noise))
    released = [events.GaussianDpEvent(budget.count_deviation), events.SelfComposedDpEvent(step, steps)]
    return charge_of(KIND, charter, LIMITS), events.ComposedDpEvent(released)


def noise_in_sums(draw, epsilon):
    rounds = draw.choice([5, 60])
    privacy = {"epsilon": epsilon / 2.5, "noise": noise_for(rounds, epsilon / 2.5, SAFE_DELTA)}
    terms = merged(PLAIN, {"training": {"rounds": rounds, "clip_norm": 1.0}, "privacy": privacy})
    # A row can reverse an update, so the noise is half as large against it.
    released = events.SelfComposedDpEvent(events.GaussianDpEvent(privacy["noise"] / 2), rounds)
    return charge_of(KIND, Charter.model_validate(terms), LIMITS), released


def study(_, epsilon):
    rho = rho_for(epsilon)
    return Charge.of_rho(rho), events.GaussianDpEvent(1 / math.sqrt(2 * rho))


@pytest.mark.parametrize("seed", range(24))
def test_what_the_account_takes_stays_within_the_limit(seed):
    draw = random.Random(seed)  # noqa: S311
    limit = [1.0, 3.0, 5.0, 8.0][seed % 4]
    account = Account(limit)
    second = accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    for share in (1.0, 0.7, 0.5, 0.5, 0.4, 0.3, 0.3, 0.3, 0.2, 0.2, 0.2, 0.2, 0.1, 0.1)[seed % 3 :]:
        charge, released = draw.choice([dp_sgd, noise_in_sums, study])(draw, share * limit)
        if account.takes(charge):
            account = account.with_job(recorded_charge(record_of(charge, LIMITS)) or charge)
            second.compose(released)
    counted = second.get_epsilon(SAFE_DELTA)
    assert limit / 2 < counted <= epsilon_spent(account.charges) <= limit * (1 + 1e-9)
