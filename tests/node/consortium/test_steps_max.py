"""New jobs let members fit their steps and noise to their rows, unless the proposer rules that out."""

import numpy as np
import pytest
import torch

from p2pfl.core.config import DatasetLimits
from p2pfl.core.example_privacy import log_moment
from p2pfl.core.privacy_account import CHARGED_ORDERS
from p2pfl.learning.baselines import Training, alone_models
from p2pfl.learning.dp_sgd import steps as private_steps
from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS, DEVIATION, add_noise
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.learning.task import Data, Examples, load_agreed_task, read_data
from p2pfl.learning.trainers.make_trainer import make_trainer
from p2pfl.node.jobs.training.job import KIND
from p2pfl.tables.input_layout import InputLayout


def propose(banks, **values):
    """Return the proposed job, and what the proposer was told."""
    bank = banks["bank-a"]
    told = []
    return bank.propose(tell=told.append, **values), "\n".join(told)


def trainer_with(banks, job, rows, count=None):
    """Return the trainer of a member with so many training rows, and this stored count."""
    charter, files = job.terms().charter, job.terms().files
    task = load_agreed_task(charter, files).task
    home = banks["bank-a"].file.home
    (dataset,) = home.config.datasets.values()
    data = read_data(task, {"path": str(home.path / dataset["path"])})
    train = Examples(*data.train.take(torch.arange(rows) % len(data.train)))
    noise = ExampleNoise.of(charter, np.random.default_rng(0).bytes, count)
    return make_trainer(task, Data(train, data.test), charter.training, charter.averaging, 0, noise)


@pytest.mark.parametrize(
    ("training", "steps_max"), [({}, 20), ({"local_steps": 2}, 2), ({"steps_max": 7}, 7), ({"steps_max": None}, None)]
)
def test_the_default_gives_way_to_the_proposer(banks, training, steps_max):
    job, _ = propose(banks, target="default", training=training)
    assert job.terms().charter.training.steps_max == steps_max


@pytest.mark.parametrize(
    ("training", "steps"), [({}, (4, 9, 20)), ({"local_steps": 4}, (4, 4, 4)), ({"algorithm": "fedprox"}, (4, 4, 4))]
)
def test_without_noise_a_round_is_one_pass_within_limits(banks, training, steps):
    job, _ = propose(banks, target="default", epsilon="none", training={"batch_size": 256, **training})
    assert tuple(trainer_with(banks, job, rows)._local_steps for rows in (300, 2500, 6000)) == steps
    assert "training.steps_max" not in {each.setting for each in job.judgment().weaker}


def test_a_large_member_reads_a_value_that_enough_rows_of_its_longer_round_have(banks):
    """Half a percent of the rows are 5 of those in four steps, which is rare, and 25 of those in twenty."""
    job, _ = propose(banks, target="default", epsilon="none", training={"batch_size": 256})
    charter = job.terms().charter
    task = load_agreed_task(charter, job.terms().files).task
    inputs = torch.zeros(6000, InputLayout.of(charter.task.table).width)
    inputs[:30, 0] = 0.5
    examples = Examples(inputs, torch.zeros(6000, dtype=torch.int64))
    for steps_max, rows in ((None, 0), (20, 30)):
        training = charter.training.model_copy(update={"steps_max": steps_max})
        trainer = make_trainer(task, Data(examples, examples), training, charter.averaging, 0)
        assert int((trainer._data.train.inputs[:, 0] == 0.5).sum()) == rows


def test_a_member_alone_makes_the_steps_that_it_makes_in_the_job(banks):
    job, _ = propose(banks, target="default", epsilon="none")
    trainer = trainer_with(banks, job, 2500)
    fitted, fixed = (
        list(alone_models(trainer._task, trainer._data, trainer.start(), 2, training))[-1]
        for training in (Training(4, 256, steps_max=20), Training(9, 256))
    )
    assert (fitted == fixed).all()


def test_a_job_without_the_key_makes_equal_steps(banks):
    old, _ = propose(banks, target="default", training={"steps_max": None})
    assert "steps_max" not in old.terms().charter.terms()["training"]
    trainer = trainer_with(banks, old, 100, count=50_000)
    assert trainer.train(trainer.start(), 0).steps == 2
    assert trainer.steps.private.noise.terms == old.terms().charter.privacy.examples
    new, _ = propose(banks, like=old.id)
    assert new.terms().charter.training.steps_max == 20

    # Both cost the same, but only the old job has a bound at high orders.
    costs = KIND.divergences(old.terms().charter, CHARGED_ORDERS, DatasetLimits())
    assert tuple(costs) == CHARGED_ORDERS
    assert KIND.divergences(new.terms().charter, CHARGED_ORDERS, DatasetLimits()) == {
        a: costs[a] for a in costs if a <= 8
    }
    assert (KIND.scope(old.terms()).steps, KIND.scope(new.terms()).steps) == (120, 1200)


@pytest.mark.parametrize(("count", "steps"), [(500, 2), (3500, 3), (9000, 8), (10**6, 20)])
def test_the_steps_that_are_made_cost_no_more_than_the_journal_says(banks, monkeypatch, count, steps):
    """The stored count decides, whatever the table has by now. Rate and noise are read off the samplers."""
    job, _ = propose(banks, target="default")
    budget = job.terms().charter.example_budget
    rates, noises, coins = [], [], private_steps.Coins

    def noted_coins(suite, seed, rate):
        rates.append(int(rate * 2**64) / 2**64)
        return coins(suite, seed, rate)

    def noted_noise(total, noise, terms):
        # Find by how many units of the noise one clipped row can move the rounded sum.
        before = np.full(len(total), -1)  # just below a multiple of the unit, so that rounding adds most
        after = before + int(CLIP_UNITS / len(total) ** 0.5)
        for each in (before, after):
            add_noise(each, np.zeros_like(each), terms)
        assert 0.7 < noise.double().std() / DEVIATION < 1.3
        noises.append(DEVIATION / np.linalg.norm(after - before))
        return add_noise(total, noise, terms)

    monkeypatch.setattr(private_steps, "Coins", noted_coins)
    monkeypatch.setattr(private_steps, "add_noise", noted_noise)
    trainer = trainer_with(banks, job, 300, count)
    assert trainer.train(trainer.start(), 0).steps == len(noises) == steps
    shares = [
        sum(log_moment(rates[0], noise, order) for noise in noises)
        / (budget.steps * log_moment(budget.rate, budget.noise, order))
        for order in range(2, 9)
    ]
    assert 0.8 < max(shares) <= 1


def test_a_trial_draws_one_count_for_rate_steps_and_noise(banks, monkeypatch):
    job, _ = propose(banks, target="default")
    counts = iter([50_000, 100])
    monkeypatch.setattr(ExampleNoise, "draw_count", lambda *_: next(counts))
    trainer = trainer_with(banks, job, 100)
    assert (trainer.steps.private.rate, trainer.train(trainer.start(), 0).steps) == (1024 / 50_000, 20)
