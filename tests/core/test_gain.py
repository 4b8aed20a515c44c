"""A verdict on two models needs a difference that their validation set does not give by chance."""

import math

import numpy as np
import pytest

from p2pfl.core.gain import gain_of
from p2pfl.core.metric_kinds import modes_of


def judged(before, after, examples=None, **how):
    count = {} if examples is None else {"examples": examples}
    return gain_of(before | count, after, modes_of(before), **how)


@pytest.mark.parametrize(
    ("metric", "before", "after", "examples", "outcome"),
    [
        ("dice", 0.78, 0.03, 16, "loses"),
        ("dice", 0.78, 0.03, None, "loses"),
        ("accuracy", 0.8, 0.9, 30, "unclear"),
        ("accuracy", 0.8, 0.9, 300, "gains"),
        ("accuracy", 80, 90, 300, "gains"),
        ("accuracy", 0.9, 1, 10, "unclear"),
        ("accuracy", 0.9, 0.905, 10**7, "unclear"),
        ("f1", 0.8, 0.9, 300, "unclear"),
        ("error", 0.04, 0, 100, "unclear"),
        ("mse", 40, 20, 200, "gains"),
        ("loss", -3, -2, 500, "loses"),
        ("loss", 0, 0, 500, "unclear"),
        ("loss", 0.5, math.nan, 5, "loses"),
        ("loss", math.inf, 0.5, 5, "gains"),
        ("r2", 0.9, -2, 50, "loses"),
        ("psnr", 30, 33, 100, "gains"),
    ],
)
def test_a_verdict_depends_on_the_metric_and_its_examples(metric, before, after, examples, outcome):
    assert judged({metric: before}, {metric: after}, examples).outcome == outcome


def test_the_line_has_both_figures_and_the_examples():
    text = judged({"loss": 1, "dice": 0.78}, {"loss": 1, "dice": 0.03}, 16).text()
    assert text == "loses: dice 0.03000 against 0.7800 alone (-75.0 points), on 16 examples"


def test_another_score_has_no_veto():
    assert judged({"acc": 0.95, "f1": 0.9}, {"acc": 0.95, "f1": 0.1}, 400).metric == "acc"


@pytest.mark.parametrize("other", ["dice_std", "acc_stderr", "best_f1_threshold", "dice_ce"])
def test_a_spread_or_a_threshold_that_falls_is_no_loss(other):
    assert judged({"dice": 0.6, other: 0.4}, {"dice": 0.9, other: 0.05}, 2000).outcome == "gains"


def test_an_unknown_direction_gives_no_verdict_unless_the_job_names_it():
    assert judged({"score": 1}, {"score": 9}, 400) is None
    modes = modes_of(["acc", "score"], "score", "min")
    assert gain_of({"acc": 1, "score": 1, "examples": 400}, {"acc": 1, "score": 9}, modes).outcome == "loses"


@pytest.mark.parametrize("examples", [8, 40, 400])
@pytest.mark.parametrize("metric", ["accuracy", "loss"])
def test_equally_good_models_seldom_get_a_verdict_at_any_of_three_sites(metric, examples):
    random = np.random.default_rng(0)
    shape = (200, 3, 2, examples)
    values = (random.random(shape) < 0.8 if metric == "accuracy" else random.exponential(size=shape)).mean(-1)
    outcomes = [
        {judged({metric: one}, {metric: other}, examples, comparisons=3).outcome for one, other in run}
        for run in values.tolist()
    ]
    assert sum(each != {"unclear"} for each in outcomes) <= 20
