"""Real jobs whose idle members are harmless end with the right model."""

import numpy as np
import pytest

from tests.script_job import ROUNDS, SCRIPT, START, TARGETS, run_script_job

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def test_a_warm_up_from_a_rate_of_0(tmp_path):
    code = SCRIPT.replace("0.1 *", "0.1 * min(round, 1) *")
    job, weights = run_script_job(tmp_path, {}, TARGETS, code=code)
    assert job.terms().charter.counts_trained_only
    assert job.participation().without_average == 0
    np.testing.assert_allclose(weights, 3 + 0.9 ** (ROUNDS - 1) * (START - 3), atol=1e-3)


def test_patience_ends_with_the_best_model(tmp_path):
    best = 3 + 0.9**2 * (START - 3)
    evaluate = f'lambda _: {{"loss": float((model.weight.detach()[0, 0] - {best[0, 0]}) ** 2)}}'
    code = SCRIPT.replace("model=model", f"model=model, evaluate={evaluate}")
    options = ("--rounds", "12", "--set", "training.patience=2")
    _, weights = run_script_job(tmp_path, {}, TARGETS, *options, code=code)
    np.testing.assert_allclose(weights, best, atol=1e-3)


@pytest.mark.allow("model-unchanged")
def test_eight_members_of_which_three_are_idle(tmp_path):
    targets = dict(zip((f"bank-{letter}" for letter in "abcdefgh"), (1, 2, 3, 4, 5, 0, 0, 0), strict=True))
    code = SCRIPT.replace("0.1 *", '0.1 * (sys.argv[1] != "0") *')
    _, weights = run_script_job(tmp_path, {}, targets, code=code)
    np.testing.assert_allclose(weights, 3 + (1 - 0.1 * 5 / 8) ** ROUNDS * (START - 3), atol=1e-3)
