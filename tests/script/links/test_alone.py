"""`p2pfl run --alone`, with the script in the test's process. No peer runs."""

import json
import os
import warnings
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from p2pfl import Consortium, join, save_model, secure_sum
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.trace import Entry, Evaluated, PeerFinished, encode_entry
from p2pfl.node.disk.own_figures import note_figures
from p2pfl.node.disk.shared_values import EVALUATIONS, FINAL, write_values
from p2pfl.node.disk.tracefile import TRACE_FILE
from p2pfl.node.jobs.training.own_result import lacks_baseline
from p2pfl.node.jobs.training.participation import participation_in
from p2pfl.node.jobs.training.round_log import RoundLog
from p2pfl.script.links.alone.plan import plan_for
from p2pfl.script.links.alone.report import Measured, report
from p2pfl.web.shared_metrics import metric_plots
from tests.living import BANKS, make_consortium

JOB = {
    "training": {"rounds": 4, "monitor": "loss"},
    "shared": {"statistics": {"count": {"type": "int64"}}, "metrics": {"loss": {}}},
    "weighted": 10,
}


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    folder = tmp_path_factory.mktemp("alone")
    homes = make_consortium(folder, BANKS[:3])
    save_model({"w": np.zeros(1, np.float32)}, folder / "start.safetensors")
    with warnings.catch_warnings(action="ignore"):  # of the weights
        Consortium(homes["bank-a"]).propose(JOB | {"start": str(folder / "start.safetensors")})
    return homes["bank-a"]


@pytest.fixture
def alone(p2pfl, member, monkeypatch):
    """Return a function that runs the command, and gives this process the script's environment."""

    def become(_program, _command, environment):
        for key, value in environment.items() - os.environ.items():
            monkeypatch.setenv(key, value)

    monkeypatch.setattr(os, "execve", become)
    monkeypatch.setattr("p2pfl.script.sharing.statistics._sums", {})
    Path("train.py").touch()

    def run(*options):
        ended = p2pfl("run", "train.py", "--config", str(member), "--alone", *options)
        assert ended.code == 0, ended.error

    return run


def script(*, count=7, size=1, metric="loss", step=1.0, examples=7, folder=None):
    if count is not None:
        assert secure_sum({"count": count}) == {"count": count}
    model = {"w": np.zeros(size, np.float32)}

    def evaluate(model):
        return {metric: abs(model["w"][0] - 2.5), "examples": 3}

    with join(folder, model, evaluate=evaluate, examples=examples) as federation:
        for _ in federation:
            model["w"] += step
    return federation


def test_the_baseline_ends_with_its_best_model_and_leaves_the_job_alone(alone, member, monkeypatch, capsys):
    before = {path: path.read_bytes() for path in member.rglob("*") if path.is_file()}
    alone()
    monkeypatch.setenv("P2PFL_VIA", "false")
    federation = script(folder=member)
    assert federation.model["w"] == 2, "ties go to the earlier"
    assert federation.metrics["loss"] == 0.5
    assert federation.output == Path("runs/bank-a-alone/output").absolute()
    loss = json.loads(Path("runs/bank-a-alone/comparison.json").read_text())["metrics"]["local-only"]["loss"]
    assert (loss["values"], loss["last"]) == ([2.5, 1.5, 0.5, 0.5, 1.5], 0.5)
    assert " all " not in capsys.readouterr().err, "its own metrics are not shown as those of all members"
    assert {path: path.read_bytes() for path in member.rglob("*") if path.is_file()} == before


def test_a_step_s_seconds_lack_evaluations_and_the_first_round(alone, monkeypatch, capsys):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr("p2pfl.script.links.alone.link.time", clock)
    alone("--rounds", "2")
    secure_sum({"count": 7})
    model = torch.nn.ParameterDict({"w": torch.zeros(1)})
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def evaluate(_):
        clock.now += 50
        return {"loss": 1.0, "examples": 3}

    with join(None, model, evaluate=evaluate, examples=7) as federation:
        for seconds, _ in zip((9, 0.25), federation, strict=True):
            for _ in range(3):
                model["w"].grad = torch.ones(1)
                optimizer.step()
                clock.now += seconds
    assert "step_seconds is 0.25 here" in capsys.readouterr().out


def test_a_check_makes_one_of_the_job_s_rounds(alone, p2pfl, member):
    assert "has 4 rounds" in p2pfl.fault("run", "train.py", "--config", str(member), "--alone", "--rounds", "5")
    alone("--rounds", "1")
    federation = script()
    assert (federation.model["w"], federation.rounds) == (1, 4)


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ({"count": [1, 2]}, r"'count' is int64 of shape \[2\]"),
        ({"count": None}, "secure_sum"),
        ({"size": 2}, "w of shape"),
        ({"metric": "error"}, "shares 'loss'"),
        ({"step": np.nan}, "diverged"),
        ({"examples": 11}, "samples_max"),
    ],
)
def test_a_check_refuses_what_the_job_would(alone, mistake, message):
    alone("--rounds", "1")
    with pytest.raises((InvalidConfig, RoundFailed), match=message):
        script(**mistake)


def test_the_report_has_the_federated_model_once_the_job_is_done(member, tmp_path):
    consortium = Consortium(member)
    plan = replace(plan_for(consortium, consortium.jobs()[0].id, None), run=str(tmp_path))
    measured = Measured({0: {"loss": 9}, 1: {"loss": 6}, 4: {"loss": 7}}, {1: 8000}, best_round=1)

    def printed(*events):
        lines = ['{"torn', *(encode_entry(Entry(0, 0, 0, event)).strip() for event in events)]
        (tmp_path / TRACE_FILE).write_text("\n".join(lines) + "\n")
        return " ".join(" ".join(report(tmp_path, plan, measured)).split())

    own = [Evaluated(1, {"loss": 5}), Evaluated(2, {"loss": 4}), Evaluated(3, {"loss": 5})]
    assert "no result here yet" in printed(*own)
    write_values(tmp_path / FINAL, {}, {"rounds": "1"})
    shared = [{"rounds": rounds, "metrics": {"loss": rounds}, "is_best": rounds == 1} for rounds in (1, 2)]
    (tmp_path / EVALUATIONS).write_text("\n".join(map(json.dumps, shared)))
    text = printed(*own, PeerFinished("done", 3, agreed=True))
    assert "local-only 6.000 (6.000) bank-a federated 5.000 (4.000) all sites federated 1.000 (1.000)" in text
    assert "deadlines.training=16000" in text
    assert "federated 3.000 (3.000)" in printed(own[1], Evaluated(3, {"loss": 3}), PeerFinished("done", 3, agreed=True))


@pytest.mark.parametrize(("federated", "said", "kind"), [(9, "loses", "warnings"), (1, "gains", "notes")])
def test_a_finished_job_keeps_the_verdict_and_the_curve(member, tmp_path, federated, said, kind):
    consortium = Consortium(member)
    plan = replace(plan_for(consortium, consortium.jobs()[0].id, None), run=str(tmp_path))
    charter = plan.terms.charter
    RoundLog(tmp_path, charter, "bank-a", plan=None, resume=None)
    note_figures(tmp_path, modes={"loss": "min"})
    last = Evaluated(4, {"loss": federated, "examples": 500})
    events = [Evaluated(0, {"loss": 9}), last, PeerFinished("done", 4, agreed=True)]
    (tmp_path / TRACE_FILE).write_text("".join(f"{encode_entry(Entry(0, 0, 0, event)).strip()}\n" for event in events))
    other = report(tmp_path, plan, Measured({4: {"loss": 3, "examples": 80}}, {1: 1}))
    assert any("on 80 examples, and the job on 500, so they are not compared" in line for line in other)
    assert lacks_baseline(tmp_path)
    curve = {0: {"loss": 9, "examples": 500}, 4: {"loss": 3, "examples": 500}}
    (line,) = (each for each in report(tmp_path, plan, Measured(curve, {1: 1})) if f"this member {said}:" in each)
    assert line in participation_in(tmp_path).to_json()[kind]
    assert line not in participation_in(tmp_path, until=2).to_json()[kind], "it is not about an earlier model"
    assert not lacks_baseline(tmp_path)
    (plot,) = metric_plots(charter, tmp_path, {0: {"loss": 9}, 4: {"loss": federated}})
    assert [series.y for series in plot.series] == [[9, federated], [9, 3]]


@pytest.mark.parametrize(("given", "used"), [("", "0"), ("7", "7"), ("random", "random")])
def test_a_members_script_has_a_fixed_hash_seed_unless_one_is_set(alone, monkeypatch, given, used):
    monkeypatch.setenv("PYTHONHASHSEED", given)
    alone()
    assert os.environ["PYTHONHASHSEED"] == used


@pytest.mark.parametrize(("rounds", "batches"), [(4, 12), (3, 9), (1, 3)])
def test_rounds_end_inside_epochs(alone, rounds, batches):
    alone("--rounds", str(rounds))
    secure_sum({"count": 7})
    model = {"w": np.zeros(1, np.float32)}
    saved = None
    federation = join(
        None, model, evaluate=lambda _: {"loss": 20 - model["w"][0], "examples": 3}, examples=7, total_steps=2
    )
    for _ in federation:
        for _ in federation.epoch(range(6)):
            model["w"] += 1
        if federation.step():
            saved = model["w"].item()
    assert saved == batches
