"""Curves of peers reach each logger, and nothing leaves the machine."""

import sqlite3
from dataclasses import replace

import pytest

from p2pfl.cli import main
from p2pfl.core.config import PeerConfig
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import Entry, Evaluated, Note, RoundEnded, SharedEvaluated
from p2pfl.node.disk.home import create_home
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceWriter
from p2pfl.report.trackers import CurveLogger, Curves, points_of


def ended(number, loss):
    return RoundEnded(number, 1.5, ("bee",), {}, loss, 0.0, settling=False, group_loss=0.25)


@pytest.fixture
def member(tmp_path):
    """Return the folder of a member that has trained for two rounds."""
    home, _ = create_home(tmp_path / "ant", PeerConfig(name="ant"))
    home.run_path.mkdir()
    trace = TraceWriter(home.run_path / TRACE_FILE, lambda: (0, 0), 1_000_000)
    for event in (Evaluated(0, {"f1": 0.25}), ended(0, 0.75), Note("hello"), Evaluated(1, {"f1": float("nan")})):
        trace.write(event)
    yield home.path, trace
    trace.close()


class Listing(CurveLogger):
    def __init__(self, folder, member):
        self.points = POINTS.setdefault(member, [])

    def log(self, values, rounds, at):
        self.points.append((rounds, dict(values)))

    def close(self):
        self.points.append("closed")


POINTS = {}


def test_points_are_followed(member, monkeypatch):
    path, trace = member
    monkeypatch.setattr("p2pfl.report.trackers.LOGGERS", {"list": Listing})
    curves = Curves(path, "list", path)
    round_one = {"train_loss": 0.75, "group_loss": 0.25, "seconds": 1.5, "members": 2.0}
    assert curves.send_new() == 5
    assert POINTS["ant"] == [(0, {"f1": 0.25}), (1, round_one)]
    trace.write(Evaluated(2, {"f1": 0.5}))
    assert (curves.send_new(), curves.send_new()) == (1, 0)
    curves.close()
    assert POINTS.pop("ant")[2:] == [(2, {"f1": 0.5}), "closed"]


@pytest.mark.parametrize(("has_monitor", "last_step"), [(True, 1), (False, 31)])
def test_the_return_to_the_best_model_is_no_step_of_a_curve(member, monkeypatch, has_monitor, last_step):
    path, trace = member
    monkeypatch.setattr("p2pfl.report.trackers.LOGGERS", {"list": Listing})
    trace.write(SharedEvaluated(1, {"f1": 0.1}, ends_training=has_monitor))
    trace.write(replace(ended(30, None), settling=True))
    trace.write(Evaluated(31, {"f1": 0.25}))
    Curves(path, "list", path).send_new()
    assert max(step for step, _ in POINTS.pop("ant")) == last_step


def test_rounds_without_local_steps_have_no_loss():
    ((values, rounds),) = points_of(Entry(0.0, 0, 0, ended(4, None)))
    assert (rounds, "train_loss" in values) == (5, False)


def test_a_metric_does_not_take_the_name_of_a_peers_own_curve():
    ((values, _),) = points_of(Entry(0.0, 0, 0, Evaluated(1, {"seconds": 1.0, "rounds": 2.0, "f1": 0.5})))
    assert list(values) == ["test_seconds", "test_rounds", "f1"]


def test_tensorboard(member):
    path, _ = member
    with pytest.raises(SystemExit) as end:
        main(["curves", str(path)])
    assert not end.value.code
    (file,) = (path / "curves" / "tensorboard" / "ant").iterdir()
    assert b"train_loss" in file.read_bytes()


@pytest.mark.long  # mlflow takes long to load and to create its tables
@pytest.mark.timeout(600)
@pytest.mark.filterwarnings("ignore:The ``noload`` loader strategy")  # between mlflow and sqlalchemy
def test_mlflow(member):
    pytest.importorskip("mlflow")
    path, trace = member
    trace.write(Evaluated(2, {"recall@5": 1.0, "recall_at_5": 2.0, "../r (%)": 3.0}))
    curves = Curves(path, "mlflow", path / "curves")
    curves.send_new()
    curves.close()
    with sqlite3.connect(path / "curves" / "mlflow.db") as base:
        found = base.execute("SELECT key, value, step FROM metrics WHERE key LIKE 'f%' OR key LIKE 'train%'").fetchall()
        assert sorted(found) == [("f1", 0.25, 0), ("train_loss", 0.75, 1)]
        renamed = base.execute("SELECT key FROM metrics WHERE key LIKE 'r%' ORDER BY value").fetchall()
        assert renamed == [("recall_at_5",), ("recall_at_5_2",), ("r ___",)]
        assert base.execute("SELECT name, status FROM runs").fetchall() == [("ant", "FINISHED")]


@pytest.mark.long
def test_wandb_stays_offline_and_tells_nothing_of_the_machine(member):
    wandb = pytest.importorskip("wandb")
    path, _ = member
    curves = Curves(path, "wandb", path / "curves")
    curves.send_new()
    curves.close()
    wandb.teardown()
    (run,) = (path / "curves" / "wandb").glob("offline-run-*")
    (log,) = run.glob("*.wandb")
    assert b"train_loss" in log.read_bytes()
    files = [file.name for file in run.rglob("*") if file.is_file()]
    assert not {"wandb-metadata.json", "requirements.txt", "output.log", "diff.patch"} & set(files)


def test_what_is_missing_is_said_in_one_line(member, tmp_path):
    path, _ = member
    with pytest.raises(InvalidConfig, match="there is no logger 'csv'; take one of tensorboard, mlflow, wandb"):
        Curves(path, "csv", path)
    with pytest.raises(InvalidConfig, match="is neither a run nor a member's folder"):
        Curves(tmp_path / "none", "tensorboard", path)
