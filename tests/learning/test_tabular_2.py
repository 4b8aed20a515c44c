"""The default model of a table trains on correlated, sparse and skewed columns, without a setting."""

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch

from p2pfl.core.terms import AveragingTerms, TrainingTerms
from p2pfl.demo.own_tables import divide_table
from p2pfl.learning.baselines import Training, averaged
from p2pfl.learning.task import load_task, read_data, with_learning_rate
from p2pfl.learning.trainers.make_trainer import learning_rate, make_trainer, with_plain_steps
from p2pfl.learning.trainers.validation_curve import ValidationCurve
from p2pfl.learning.vector import initial
from p2pfl.report.drawing import can_draw
from p2pfl.report.simple_models import simple_metrics
from p2pfl.report.text import _simple_facts
from p2pfl.report.trained_model import true_data
from p2pfl.tables.draft import draft_table, training_for


def table(kind):
    random = np.random.RandomState(0)
    hidden = random.normal(size=300)
    inputs = hidden[:, None] + 0.1 * random.normal(size=(300, 60))
    target = 5e6 + 10 * hidden + random.normal(size=300)
    if kind == "skewed":
        inputs, target = np.exp(inputs[:, :5]) * (random.rand(300, 5) < 0.9), np.exp(hidden) * 1e5
    if kind == "classes":
        target = np.digitize(hidden, [-0.5, 0.5])
    return pd.DataFrame(inputs).add_prefix("x").assign(y=target)


@pytest.mark.parametrize("kind", ["correlated", "skewed", "classes"])
def test_unequal_members_come_close_to_a_pooled_linear_model(tmp_path, kind):
    table(kind).to_parquet(tmp_path / "a.parquet")
    parts = divide_table(tmp_path / "a.parquet", "y", tmp_path, 3, 0.5, 0)
    task, terms = load_task("tabular", Path(), table=parts.terms).task, training_for(parts.terms)
    shares = [read_data(task, {"path": str(share), "test_path": str(parts.test)}) for share in parts.shares]
    training = Training(terms["local_steps"], terms["batch_size"])
    found = averaged(task, shares, initial(task, 0), 20, [training] * 3)[-1]
    simple = simple_metrics(task, shares)
    metric = "accuracy" if kind == "classes" else "r2"
    assert simple["constant"][metric] < 0.5
    assert min(found[metric], simple["linear"][metric]) > 0.85


@pytest.fixture
def costs(tmp_path):
    frame = pd.DataFrame({"x": np.arange(60) % 7, "y": [1e6, *range(59)]})
    frame.to_csv(tmp_path / "a.csv", index=False)
    task = load_task("tabular", Path(), table=draft_table(tmp_path / "a.csv", "y").terms).task
    return task, {"path": str(tmp_path / "a.csv"), "test_path": str(tmp_path / "a.csv")}


def test_reports_measure_against_targets_that_training_clips(costs):
    assert read_data(*costs).test.targets.max() < 1000
    reported = true_data(*costs)
    assert (reported.train.targets.max() < 1000, reported.test.targets.max()) == (True, 1e6)


def test_an_algorithm_that_needs_plain_steps_gets_them(costs):
    task, data = costs[0], read_data(*costs)
    trainer = make_trainer(task, data, TrainingTerms(algorithm="k-gt"), AveragingTerms(), 0)
    assert np.isfinite(trainer.train(trainer.begin(initial(task, 0)), 0).vector).all()
    assert learning_rate(with_plain_steps(with_learning_rate(task, 0.01))) == 0.01


def test_a_member_keeps_no_model_that_is_off_by_a_constant(costs):
    targets, noise = torch.arange(40.0), torch.tensor([1.0, -1.0] * 20)
    curve = ValidationCurve(costs[0], targets, patience=1)
    for round, outputs in enumerate([targets + 30, targets + noise, *[targets + 3 * noise] * 3]):
        curve.add(round, np.full(1, round, np.float32), outputs)
    assert curve.best.tolist() == [1]


@pytest.mark.parametrize(("common", "title"), [(0.005, "warning"), (0.5, "note"), (0.9, "no model")])
def test_a_report_says_if_the_common_model_is_no_better_than_a_simple_one(common, title):
    peers = [SimpleNamespace(together=common)] * 3
    summary = SimpleNamespace(linear=0.85, constant=-0.01, metric="r2", classes=None, peers=peers)
    assert list(_simple_facts(summary))[-1][0] == title


def test_plots_know_which_names_their_font_lacks():
    assert (can_draw("Köln"), can_draw("违约")) == (True, False)
