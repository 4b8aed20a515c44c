"""A member makes and uses its personalized model, at a site that the charter's ranges and levels do not fit."""

import io
import json
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file
from threadpoolctl import threadpool_limits

from p2pfl.core.table_terms import TableTerms
from p2pfl.core.trace import PeerFinished
from p2pfl.learning.task import make_model, read_data
from p2pfl.learning.vector import save_model
from p2pfl.models.opening import open_model
from p2pfl.models.personal.blend import Blend
from p2pfl.models.personal.comparing import PERSONS_IN_BOTH_FILES
from p2pfl.models.personal.encoding import encoded
from p2pfl.models.personal.files import PERSONALIZED_FILE, StoredModel
from p2pfl.models.personal.learners import fit_correction, fit_trees
from p2pfl.models.personal.making import personalize_job, personalize_model
from p2pfl.models.personal.own_rows import global_inputs, read_own_rows
from p2pfl.node.disk.model_comparison import COMPARISON_FILE, read_comparison
from p2pfl.node.disk.person_file import task_settings
from p2pfl.node.disk.run_files import MODEL_FILE
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceWriter
from p2pfl.node.jobs.training.kept_split import keep_record
from p2pfl.report.peer_run import task_of
from p2pfl.report.run_folder import open_run
from p2pfl.report.trained_model import load_trained
from p2pfl.web.scoring.row_model import row_model_of
from tests.commands.running import Commands
from tests.living import BANKS, living  # noqa: F401
from tests.node.jobs.peers import found

COLUMNS = {
    "size": {"kind": "number", "low": 0.0, "high": 10.0, "mean": 4.0, "deviation": 3.0, "outside": "clip"},
    "age": {"kind": "number", "low": 0.0, "high": 100.0, "mean": 50.0, "deviation": 30.0, "missing": "zero"},
    "town": {"kind": "category", "values": ("Bonn", "Ulm"), "other": True, "missing": "zero"},
}
TARGETS = {
    "price": {"low": 0.0, "high": 10.0, "outside": "clip"},
    "sold": {"classes": ("no", "yes")},
    "grade": {"classes": ("a", "b", "absent", "c")},
}
NOISY = {"training": {"rounds": 2, "clip_norm": 1.0}, "privacy": {"noise": 1.0, "epsilon": 8.0}}


def site(count, seed=0):
    """Return rows whose sizes and prices are all above the charter's range, with towns that it does not list."""
    random = np.random.RandomState(seed)
    size, town = random.uniform(20, 30, count).round(2), random.choice(["Jena", "Kiel", "Ulm", ""], count)
    price = (2 * size + 8 * (town == "Jena") + random.randn(count)).round(2)
    return pd.DataFrame(
        {
            "id": np.arange(count) // 2,
            "size": size,
            "age": np.where(random.rand(count) < 0.2, np.nan, random.randint(100, size=count)),
            "town": town,
            "price": price,
            "sold": np.where(price > 52, "yes", "no"),
            "grade": np.array(list("abc"))[np.digitize(price, [48, 56])],
        }
    )


def finished(folder, target="price", rows=None, terms=None, **data):
    """Return a member whose training has ended with an untrained model."""
    (site(120) if rows is None else rows).to_csv(folder / "own.csv", index=False)
    site(60, seed=1).to_csv(folder / "new.csv", index=False)
    table = TableTerms.model_validate(
        {"columns": COLUMNS, "scaling": "charter", "target": {"column": target, **TARGETS[target]}}
    )
    torch.manual_seed(0)
    home = found(folder, 3, "tabular", terms, table, [{"path": str(folder / "own.csv"), **data}] * 3)[0]
    federation = open_run(home.path).federation
    task, charter = task_of(federation, home), federation.charter
    keep_record(read_data(task, task_settings(home, charter)), home.run_path, charter, home.data)
    save_model(home.run_path / MODEL_FILE, make_model(task), {})
    trace = TraceWriter(home.run_path / TRACE_FILE, lambda: (0, 0))
    trace.write(PeerFinished("done", 3, agreed=True))
    trace.close()
    return home


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    folder = tmp_path_factory.mktemp("personalized")
    personalize_model(load_trained(finished(folder).path, None))
    return folder


@pytest.fixture
def member(template, tmp_path, monkeypatch):
    shutil.copytree(template, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return Path("m0")


@pytest.fixture
def p2pfl(capsys):
    return Commands(capsys)


def test_the_members_own_ranges_and_levels_decide(member, p2pfl):
    predicted = pd.read_csv(io.StringIO(p2pfl("predict", member, "new.csv", "--finetuned", "--reasons", "2").out))
    new = site(60, seed=1)
    assert ((predicted.prediction - new.price) ** 2).mean() < 2
    assert predicted["reason 1"].isin(["size", "town"]).mean() > 0.9
    scored = row_model_of(open_model(member, None, finetuned=True)).score([{"size": "25", "age": None, "town": "JENA"}])
    assert scored.rows[0]["prediction"] == pytest.approx(58, abs=1)


@pytest.mark.parametrize("command", [("predict", "new.csv"), ("evaluate",), ("export", "model.safetensors")])
def test_a_clearly_worse_global_model_is_used_only_with_a_warning(member, p2pfl, command):
    words = (command[0], member, *command[1:])
    warned = p2pfl(*words)
    assert warned.code == 0
    assert "this global model is clearly worse than your own (R²: local-only 0.9" in warned.error
    assert "clearly worse" not in p2pfl(*words, "--finetuned").error


def test_score_warns_too(member, p2pfl):
    words = ("score", member, "--cutoff", "0.5")  # It stops before it listens, since a number has no cut-off.
    assert "clearly worse" in p2pfl(*words).error
    assert "clearly worse" not in p2pfl(*words, "--finetuned").error


def test_plain_export_writes_the_global_model_and_own_files_are_private(member, p2pfl):
    p2pfl("export", member, "model.safetensors")
    exported, common = load_file("model.safetensors"), load_file(member / "run" / MODEL_FILE)
    assert all(torch.equal(exported[name], common[name]) for name in common)
    assert [path.stat().st_mode & 0o077 for path in (member / "run").glob("*.json")] == [0] * 3


def test_held_out_rows_are_measured_with_the_model_that_has_not_seen_them(member):
    comparison = read_comparison(member / "run")
    for name in ("global", "personalized"):
        measured = open_model(member, None, finetuned=name == "personalized").evaluate(None)
        assert measured.evaluation["r2"] == pytest.approx(comparison.scores[name])
        assert measured.alone.evaluation["r2"] == pytest.approx(comparison.scores["local-only"])


def test_nothing_about_an_earlier_global_model_is_used(member, p2pfl):
    save_model(member / "run" / MODEL_FILE, load_trained(member, None).model, {"another": "file"})
    assert read_comparison(member / "run") is None
    assert "run p2pfl finetune" in p2pfl.fault("predict", member, "new.csv", "--finetuned")


@pytest.mark.parametrize(
    "damage",
    [
        lambda model: model.update(format=2),
        lambda model: model["final"]["linear"]["weights"].pop(),
        lambda model: model["final"]["inputs"][0].update(column=3),
        lambda model: model["final"].update(trees={"learner": 1}),
        lambda model: model["own_values"].update(size=["x"]),
    ],
)
def test_a_damaged_file_is_refused_in_one_line(member, p2pfl, damage):
    file = member / "run" / PERSONALIZED_FILE
    model = json.loads(file.read_text())
    damage(model)
    file.write_text(json.dumps(model))
    assert "is damaged, or of a later release; run p2pfl finetune" in p2pfl.fault("evaluate", member, "--finetuned")
    (member / "run" / COMPARISON_FILE).write_text("{")
    assert read_comparison(member / "run") is None


def test_finetuned_is_what_finetune_has_last_made(member, p2pfl):
    assert "a neural network" in p2pfl("export", member, "tuned.safetensors", "--finetuned").out
    load_trained(member, None).model.load_state_dict(load_file("tuned.safetensors"))
    table = [line.split() for line in p2pfl("finetune", member, "--rounds", "1").out.splitlines()]
    assert [row[-1] for row in table if row[0] == "r2"] == ["alone"]
    assert open_model(member, None, finetuned=True).evaluate(None).evaluation["r2"] < 0
    assert "Use the personalized model" in p2pfl("finetune", member).out
    assert open_model(member, None, finetuned=True).evaluate(None).evaluation["r2"] > 0.9


def test_alone_needs_no_global_model(member, p2pfl):
    (member / "run" / MODEL_FILE).unlink()
    assert "on held-out data: r2 0.9" in p2pfl.well("alone", member)


def test_no_model_learns_from_a_test_file(tmp_path):
    home = finished(tmp_path, rows=site(30), test_path=str(tmp_path / "new.csv"))
    assert personalize_model(load_trained(home.path, None)).rows == 60
    assert StoredModel.model_validate_json((home.run_path / PERSONALIZED_FILE).read_text()).final.rows == 30


@pytest.mark.parametrize(("dropped", "warnings"), [([], (PERSONS_IN_BOTH_FILES,)), (["id"], ())])
def test_a_test_file_may_name_its_persons(tmp_path, dropped, warnings):
    site(20, seed=2).drop(columns=dropped).to_csv(tmp_path / "test.csv", index=False)
    home = finished(tmp_path, rows=site(30), test_path=str(tmp_path / "test.csv"))
    comparison = personalize_model(load_trained(home.path, None), "id")
    assert (comparison.rows, comparison.warnings) == (20, warnings)


def test_the_held_out_rows_are_those_of_the_training_after_the_table_has_changed(tmp_path):
    own_rows = site(38)
    own_rows.loc[::2, "size"] = np.nan  # The training reads these as the charter's mean.
    home = finished(tmp_path, "sold", own_rows)
    before = load_trained(home.path, None).data().test
    pd.concat([own_rows[::-1], site(5, seed=2)]).to_csv(tmp_path / "own.csv", index=False)
    trained = load_trained(home.path, None)
    own = read_own_rows(trained.run, trained.peer, trained.task, trained.table, None)
    inputs = global_inputs(trained.table, own.rows.cells[own.held_out])
    assert np.array_equal(inputs, trained.data().test.inputs)
    assert sorted(inputs.tolist()) == sorted(before.inputs.tolist())
    assert "has changed" in personalize_model(load_trained(home.path, None)).warnings[0]


def test_a_member_without_a_held_out_row_gets_a_model_and_no_advice(tmp_path, p2pfl):
    home = finished(tmp_path, "sold", rows=site(1), terms=NOISY)  # Without noise, the training refuses such a table.
    assert "Your held-out rows (0) cannot tell" in p2pfl.well("finetune", home.path)
    assert "there is none" in p2pfl.well("alone", home.path)
    assert len(p2pfl("predict", home.path, tmp_path / "new.csv", "--finetuned").out.splitlines()) == 61


@pytest.mark.long
def test_a_job_splits_by_the_persons_that_its_dataset_names(living, tmp_path):  # noqa: F811
    dataset = "sites-of-persons"
    for seed, name in enumerate(BANKS[:3]):
        site(400, seed).drop(columns=["price", "grade"]).to_csv(tmp_path / f"{name}.csv", index=False)
        living.add_dataset(name, dataset, tmp_path / f"{name}.csv", person="id")
    job = living["bank-a"].propose(dataset=dataset, members=BANKS[1:3], target="sold", training={"rounds": 3})
    living.finish(living.approve(job, dataset=dataset)).wait()
    comparison = personalize_job(living.folders["bank-a"], job.id)
    assert (comparison.rows % 2, comparison.rows + comparison.fitted_rows, comparison.warnings) == (0, 400, ())


@pytest.mark.parametrize("target", TARGETS)
def test_onnx_gives_the_same_predictions(tmp_path, target):
    onnxruntime = pytest.importorskip("onnxruntime", reason="onnxruntime is not installed")
    home = finished(tmp_path, target, rows=site(38))
    personalize_model(load_trained(home.path, None))
    model = open_model(home.path, None, finetuned=True).model
    # Whatever the folds have chosen, all three parts are to count here.
    model = with_all_parts(model, tmp_path / "new.csv")
    assert "personalized model" in model.export(tmp_path / "model.onnx")[0]
    new = site(60, seed=1)
    new.loc[:3, "town"] = ["JENA", "Paris", "Bonn", "NA"]
    new.to_csv(tmp_path / "new.csv", index=False)
    session = onnxruntime.InferenceSession(tmp_path / "model.onnx", providers=["CPUExecutionProvider"])
    outputs = session.run(None, {name: new[[name]].to_numpy() for name in COLUMNS})[-1]
    assert outputs == pytest.approx(model.predict(model.labelled_rows(tmp_path / "new.csv").inputs), abs=1e-4)


def with_all_parts(model, file):
    blend = model.stored.final
    cells = np.column_stack(list(model.labelled_rows(file).inputs.columns.values()))
    x = encoded(blend.inputs, cells)
    y = (x[:, 0] > 0).astype(int)
    with threadpool_limits(1):
        parts = {
            "trees": fit_trees(x, y, blend.target.classes).to_xgboost(),
            "correction": fit_correction(x, y, blend.target.margins_of(model.network.outputs_for(cells))),
        }
    final = Blend(
        **{name: getattr(blend, name) for name in ("target", "rows", "inputs", "linear")},
        **parts,
        tree_share=0.25,
        corrected_share=0.5,
    )
    return replace(model, stored=model.stored.model_copy(update={"final": final}))
