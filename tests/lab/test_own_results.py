"""What a run reports of each peer's own test data, a table's owners, and the model that it keeps."""

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab import open_runs
from p2pfl.lab.dense.evaluation import Evaluator, LoopEvaluator
from p2pfl.lab.results.comparison import compare
from p2pfl.lab.results.grid_table import grid_latex
from p2pfl.lab.results.methods import methods_of
from p2pfl.lab.scenario_draft import draft_from
from p2pfl.lab.scenario_task import task_and_data
from p2pfl.lab.simulate import compute, simulate
from p2pfl.learning.evaluation import score
from p2pfl.learning.space import Block
from p2pfl.learning.task import Examples, make_model
from p2pfl.learning.tasks.digits import Digits
from p2pfl.learning.vector import initial, layout
from tests.lab.scenarios import scenario

NORMED = """
import torch
from p2pfl.learning.tasks.digits import Digits


class Normed(Digits):
    def model(self):
        first = torch.nn.Linear(64, 16).requires_grad_(False)
        return torch.nn.Sequential(first, torch.nn.BatchNorm1d(16), torch.nn.Linear(16, 10))
"""


@pytest.mark.parametrize("engine", ["dense", pytest.param("simnet", marks=pytest.mark.long)])
def test_personal_models_are_good_on_their_own_data(engine):
    training = {"rounds": 6, "local_steps": 5, "algorithm": "partial-sharing", "options": {"personal": ["2"]}}
    data = {"partition": "classes", "classes": 2}
    run = simulate(scenario(peers=5, engine=engine, data=data, training=training, evaluation={"times": 2}))
    last = run.peers[run.peers["round"] == 6]
    row = compare([run]).table.iloc[0]
    assert row["own"] == pytest.approx(last["own_accuracy"].mean())
    assert row["own"] > 0.75
    assert row["median"] < 0.3
    assert "Own data: without" not in compare([run]).to_latex()


def test_tables_say_how_many_peers_have_no_auc_on_their_own_data():
    data = {"task": "credit", "partition": "dirichlet", "alpha": 0.1}
    run = simulate(scenario(peers=8, data=data, training={"rounds": 1}, evaluation={"times": 2, "peers": 6}))
    defined = run.peers[run.peers["round"] == 1]["own_auc"].count()
    assert 0 < defined < 6
    note = f"Own data: without up to {6 - defined} of 6 peers"
    assert note in compare([run]).to_latex()
    grid = methods_of([run], ["a"], None)
    assert note in grid_latex([run], grid, "own_auc", (), "")
    assert note not in grid_latex([run], grid, "peer_auc", (), "")


@pytest.mark.parametrize("stacked", [True, False])
def test_own_metrics_are_those_of_the_own_examples_or_unknown(stacked):
    class Picky(Digits):
        def metrics(self, outputs, targets):
            if len(targets.unique()) == 1:
                raise ValueError("only one class")
            return super().metrics(outputs, targets)

    task = Picky()
    test = task.data({}).test
    order = layout(make_model(task))
    blocks = [Block(name, shape, stored=shape) for name, shape in zip(order.names, order.shapes, strict=True)]

    def evaluator(examples):
        return Evaluator(task, blocks, examples) if stacked else LoopEvaluator(task, examples, torch.device("cpu"))

    models = torch.from_numpy(np.stack([initial(task, seed) for seed in range(3)]))
    own = [np.arange(0), np.arange(40, 70), np.arange(1)]
    measured = evaluator(test).rows(models, own)
    expected = evaluator(test.subset(torch.arange(40, 70))).rows(models)["loss"][1]
    assert measured["own_loss"][1] == pytest.approx(expected)
    assert measured["own_accuracy"].isnan().tolist() == [True, False, True]


@pytest.mark.parametrize("ignored", [0, 5])
def test_the_default_metrics_of_many_models_are_those_of_each(ignored):
    task = Digits()
    test = task.data({}).test
    test = Examples(test.inputs, torch.where(torch.arange(len(test.targets)) < ignored, -100, test.targets))
    order = layout(make_model(task))
    blocks = [Block(name, shape, stored=shape) for name, shape in zip(order.names, order.shapes, strict=True)]
    models = torch.from_numpy(np.stack([initial(task, seed) for seed in range(14)]))  # more than are stacked at once
    own = [np.arange(3 * peer, 9 * peer) for peer in range(14)]
    together = Evaluator(task, blocks, test).rows(models, own)
    each = LoopEvaluator(task, test, torch.device("cpu")).rows(models, own)
    torch.testing.assert_close(together, each, rtol=1e-5, atol=0, equal_nan=True)


@pytest.mark.parametrize(
    ("name", "own", "column"), [("metrics", lambda *_: {"accuracy": 7}, "accuracy"), ("loss", lambda *_: 7, "loss")]
)
def test_a_function_that_a_task_assigns_to_itself_is_evaluated(name, own, column):
    task = Digits()
    setattr(task, name, own)
    order = layout(make_model(task))
    blocks = [Block(name, shape, stored=shape) for name, shape in zip(order.names, order.shapes, strict=True)]
    measured = Evaluator(task, blocks, task.data({}).test).rows(torch.tensor(initial(task, 0))[None])
    assert measured[column].tolist() == [7]


@pytest.fixture
def table(tmp_path):
    """Three banks. The input tells the bank, and in the south it predicts the opposite."""
    random = np.random.default_rng(0)
    bank = np.array(["north"] * 300 + ["south"] * 100 + ["west"] * 200)
    income = random.normal(size=600).round(3)
    frame = pd.DataFrame(
        {"bank": bank, "income": income, "size": pd.factorize(bank)[0] + random.random(600).round(3) / 2}
    )
    frame["default"] = np.where((income > 0) != (bank == "south"), "yes", "no")
    frame["customer"] = np.arange(600) // 2
    frame.sample(frac=1, random_state=0).to_csv(tmp_path / "pooled.csv", index=False)
    return tmp_path / "pooled.csv"


def pooled(table, **other):
    settings = {"path": str(table), "target": "default", "owners": "bank"} | other
    data = {"task": "tabular", "partition": "owners", "settings": settings}
    return scenario(peers=3, data=data, averaging={"topology": "complete"}, evaluation={"times": 2})


@pytest.mark.parametrize("other", [{}, {"person": "customer"}, {"test_path": None}])
def test_a_column_says_whose_a_row_is_and_is_no_input(table, other):
    task, data = task_and_data(pooled(table, **{key: value or str(table) for key, value in other.items()}))
    columns = list(task._terms().columns)
    assert "bank" not in columns
    for examples, owners in ((data.train, data.owners), (data.test, data.test_owners)):
        sizes = pd.Series(examples.inputs[:, columns.index("size")]).groupby(owners)
        assert sizes.max()["north"] < sizes.min()["south"] < sizes.max()["south"] < sizes.min()["west"]


def test_a_row_without_an_owner_is_refused(table):
    with pytest.raises(InvalidConfig, match="branch"):
        task_and_data(pooled(table, owners="branch"))
    with pytest.raises(InvalidConfig, match="owners"):
        task_and_data(pooled(table, owners="default"))
    table.write_text(table.read_text().replace("north,", ",", 1))
    with pytest.raises(InvalidConfig, match="some rows have no bank"):
        task_and_data(pooled(table))


def test_each_owner_sees_how_the_model_does_on_its_rows_and_the_model_needs_no_table(table, tmp_path):
    run = simulate(pooled(table), tmp_path)
    auc = run.peers[run.peers["round"] == 6].set_index("owner")["own_auc"]
    assert auc["south"] < 0.5
    assert auc["north"] > 0.8
    task, data = task_and_data(run.scenario)
    table.unlink()
    assert score(task, run.model(), data.test)["loss"] == pytest.approx(
        run.summary["final"]["loss"]["median"], rel=1e-4
    )


@pytest.mark.parametrize(
    ("engine", "normed"),
    [("dense", False), *(pytest.param(engine, True, marks=pytest.mark.long) for engine in ("dense", "simnet"))],
)
def test_the_kept_model_has_the_reported_metrics(engine, normed, tmp_path):
    (tmp_path / "normed.py").write_text(NORMED)
    data = {"task": f"{tmp_path}/normed.py:Normed"} if normed else {}
    asked = scenario(engine=engine, data=data, seeds=[3, 1], training={"rounds": 2}, evaluation={"times": 2})
    (run,) = open_runs(simulate(asked, tmp_path).path)
    task, data = task_and_data(asked)
    for seed in run.summary["seeds"]:
        assert score(task, run.model(seed["seed"]), data.test)["loss"] == pytest.approx(seed["final"]["loss"], rel=1e-5)
    plain = make_model(task)
    plain.load_state_dict(load_file(run.path / "model-3.safetensors"))
    torch.testing.assert_close(simulate(asked).model().state_dict(), plain.state_dict())
    with pytest.raises(InvalidConfig, match="no model of seed 2"):
        run.model(2)


def test_a_run_that_goes_on_keeps_the_models_of_earlier_seeds(tmp_path):
    asked = scenario(seeds=[0, 1], training={"rounds": 2}, evaluation={"times": 2})
    answers = iter([False, False, True])
    with pytest.raises(KeyboardInterrupt):
        compute(asked, tmp_path, device="cpu", stopped=lambda: next(answers))
    models = compute(asked, tmp_path, device="cpu").unsaved_models
    assert list(models) == [0, 1]
    assert models == simulate(asked).unsaved_models


@pytest.mark.long
def test_a_charter_has_no_column_of_owners(table, tmp_path):
    asked = scenario(peers=3, data=pooled(table).settings()["data"], averaging={"topology": "groups", "group_size": 3})
    charter, _ = draft_from(asked, tmp_path / "draft", 0, lambda _: None)
    assert "income" in charter.task.table.columns
    assert "bank" not in charter.task.table.columns
