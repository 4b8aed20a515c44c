"""What a peer stores of shared values, and whole jobs among real peers."""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

import p2pfl
from p2pfl.core import trace
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import TrainingTerms
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.sharing.history import Evaluation
from p2pfl.gossip.sharing.named_sum import Withheld
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.run_files import AVERAGE_FILE, MODEL_FILE
from p2pfl.node.disk.shared_values import FINAL, TOTALS, evaluations_in, final_evaluation, write_values
from p2pfl.node.disk.state_file import checkpoint_path
from p2pfl.node.disk.store import is_held
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceReader
from p2pfl.node.disk.warnings_file import read_warnings
from p2pfl.node.jobs.training import shared_metrics
from p2pfl.node.jobs.training.best_average import check_fetched
from p2pfl.node.jobs.training.ending import take_fetched
from p2pfl.node.jobs.training.script.messages import Evaluated
from p2pfl.node.jobs.training.shared_metrics import SharedMetrics
from p2pfl.node.jobs.training.shared_statistics import SharedStatistics
from p2pfl.node.monitoring.shared_metrics import monitor_lines
from tests.living import Living, make_consortium

STATISTICS = {"rows": {"type": "int64"}, "pairs": {"type": "int64", "shape": [1000, 1000]}}
SHARED = {"statistics": STATISTICS, "metrics": {"loss": {}}}
AVERAGES = np.arange(6, dtype=np.float32).reshape(3, 2)


def test_changed_rows_are_named_in_the_words_of_a_script_that_calls_only_fit(tmp_path):
    statistics = SharedStatistics(Mock(run_path=tmp_path), None, None, None, None)
    statistics._first_values({"inputs/squares": np.array(10)})
    with pytest.raises(InvalidConfig, match=r"^this site's rows have changed since p2pfl\.fit .* that it had then"):
        statistics.totals({"inputs/squares": np.array(9)}, bool)


def test_changed_statistics_are_never_sent(tmp_path):
    statistics = SharedStatistics(Mock(run_path=tmp_path), None, None, None, None)
    statistics._first_values({"rows": np.array(10)})
    fewer = {"rows": np.array(9)}
    assert statistics._first_values(fewer) == {"rows": 10}
    with pytest.raises(InvalidConfig, match="'rows' is not what"):
        statistics.totals(fewer, bool)

    write_values(tmp_path / TOTALS, {"rows": np.array(30)}, {"agreed": ""})
    (tmp_path / "state").mkdir()
    checkpoint_path(tmp_path / "state", 1).touch()
    answer = statistics.totals(fewer, bool)
    assert answer.values == {"rows": 30}
    assert "'rows' is not what" in answer.warnings[0]


@pytest.fixture
def restarted(tmp_path, monkeypatch):
    """Return what starts a peer's evaluator, with one personal value, and these values for the sum."""
    monkeypatch.setattr(shared_metrics, "link_of", lambda task: task.link)
    monkeypatch.setattr(shared_metrics, "sum_timeout", lambda _: 0.0)

    def start(personal=0.0, **values):
        arrays = {name: np.array(value) for name, value in (values or {"examples": 10}).items()}
        peer = Mock()
        peer.home = Mock(run_path=tmp_path, config=Mock(threads=1))
        peer.plan.charter = bytes(32)
        peer.federation.charter.privacy = None
        peer.federation.charter.training = Mock(monitor="auc", mode="max", patience=None)
        peer.trainer.model_after = lambda average, mixed: np.append(average, np.float32(personal))
        peer.trainer.steps.shared_values.return_value = Evaluated({"auc": 0.25}, values=arrays)
        peer.trainer.steps.pooled.return_value = {"auc": np.array(0.5)}
        return SharedMetrics(peer)

    return start


def measure(evaluator, rounds):
    return evaluator.measure(rounds, AVERAGES[rounds], digest(AVERAGES[rounds]), is_last=False)


def complete(evaluator, rounds, is_best):
    metrics = evaluator.compute(measure(evaluator, rounds))
    average = AVERAGES[rounds]
    stored = evaluator.store(Evaluation(rounds, rounds, digest(average), metrics, is_best, bytes([rounds]), average))
    evaluator._history.add(stored)
    evaluator.note(stored.event())


@pytest.mark.parametrize(
    ("auc", "is_best", "warns"), [(0.9, False, True), (0.9, True, False), (0.500001, False, False)]
)
def test_a_member_that_is_outvoted_on_a_clear_gain_warns(restarted, tmp_path, auc, is_best, warns):
    evaluator = restarted()
    complete(evaluator, 0, is_best=True)
    evaluator._steps.pooled.return_value = {"auc": np.array(auc)}
    complete(evaluator, 1, is_best)
    assert bool(read_warnings(tmp_path)) == warns


def test_own_metrics_are_recorded_if_no_round_follows(restarted):
    evaluator = restarted()
    evaluator._history.patience = 1
    complete(evaluator, 0, is_best=True)
    assert evaluator.last_own_metrics(trace.SharedEvaluated(0, {})) is None
    complete(evaluator, 1, is_best=False)
    assert evaluator.last_own_metrics(trace.SharedEvaluated(1, {})) == trace.Evaluated(1, {"auc": 0.25})

    evaluator = restarted()
    evaluator.measure(2, AVERAGES[2], digest(AVERAGES[2]), is_last=True)
    assert evaluator.last_own_metrics(trace.EvaluationCanceled(2, (), "absent")) == trace.Evaluated(2, {"auc": 0.25})


def test_the_early_stop_and_the_kept_round_are_named(restarted, tmp_path):
    def lines(rounds, patience):
        training = TrainingTerms(rounds=rounds, monitor="auc", patience=patience)
        return [line.split(",")[0] for line in monitor_lines(training, tmp_path)]

    evaluator = restarted()
    for rounds in range(3):
        complete(evaluator, rounds, is_best=rounds < 2)
    evaluator.end(AVERAGES[1], evaluator.evaluated_model(AVERAGES[1]))
    assert lines(9, 1) == ["training stopped early after round 2 of 9", "kept the model after round 1"]
    assert lines(2, 1) == lines(9, 2) == ["kept the model after round 1"]
    evaluator.end(AVERAGES[2], np.append(AVERAGES[2], np.float32(0)))
    assert lines(9, 2) == []


def test_an_average_is_evaluated_once(restarted):
    measure(restarted(), 1)
    assert measure(restarted(examples=9), 1) == {"examples": 10}
    with pytest.raises(Withheld):
        measure(restarted(personal=1), 1)
    assert measure(restarted(), 2) == {"examples": 10}
    with pytest.raises(Withheld):  # as after a damaged checkpoint
        measure(restarted(), 1)


@pytest.mark.parametrize(
    "values_for",
    [
        lambda right, wrong: {"examples": right + wrong, "loss": 0.5 * wrong},
        lambda right, wrong: {"auc.confmat": [[[5, 0], [wrong, right]]] * 3},
        lambda right, wrong: {"f1.tp": right, "f1.fn": wrong, "f1.tn": 5, "f1.fp": 0},
        lambda right, wrong: {"mse.total": right + wrong, "mse.sum_squared_error": 0.5 * wrong},
    ],
)
def test_a_restart_with_one_example_fewer_sends_nothing_in_later_rounds(restarted, values_for):
    measure(restarted(**values_for(4, 6)), 0)
    fewer = restarted(**values_for(7, 2))
    for rounds in (1, 2):
        with pytest.raises(Withheld, match="another number of examples"):
            measure(fewer, rounds)
    np.testing.assert_equal(measure(restarted(**values_for(7, 3)), 2), values_for(7, 3))


def test_a_script_that_samples_its_examples_may_restart(restarted):
    evaluator = restarted()
    measure(evaluator, 0)
    evaluator._steps.shared_values.return_value.values["examples"] = np.array(12)
    measure(evaluator, 1)
    assert measure(restarted(examples=11), 2) == {"examples": 11}


def test_sampling_may_show_only_after_a_restart(restarted):
    measure(restarted(), 0)
    evaluator = restarted(examples=11)
    with pytest.raises(Withheld):
        measure(evaluator, 1)
    evaluator._steps.shared_values.return_value.values["examples"] = np.array(12)
    assert measure(evaluator, 2) == {"examples": 12}


def test_a_metric_that_samples_leaves_the_others_checked(restarted):
    evaluator = restarted(examples=10, **{"tokens.total": 70})
    measure(evaluator, 0)
    evaluator._steps.shared_values.return_value.values["tokens.total"] = np.array(75)
    measure(evaluator, 1)
    with pytest.raises(Withheld):
        measure(restarted(examples=9, **{"tokens.total": 75}), 2)


def test_a_member_that_has_missed_all_evaluations_is_told_of_no_best_model(restarted, tmp_path):
    save_file({"w": AVERAGES[0]}, tmp_path / AVERAGE_FILE)
    model, (warning,) = restarted().end_fetched()
    assert model is None
    assert "the final model is the last average" in warning


def test_metrics_belong_only_to_the_evaluated_model(restarted, tmp_path):
    complete(restarted(), 0, is_best=True)
    (warning,) = restarted().end(AVERAGES[0], restarted().evaluated_model(AVERAGES[0]))
    assert "initial model" in warning

    complete(restarted(personal=7), 1, is_best=True)
    evaluator = restarted(personal=8)
    best = evaluator.evaluated_model(AVERAGES[1])
    assert best.tolist() == [2, 3, 7]
    assert evaluator.end(AVERAGES[1], best) == ()
    assert final_evaluation(tmp_path) == (1, {"auc": 0.5})

    for average in AVERAGES[1:]:
        (warning,) = evaluator.end(average, np.append(average, np.float32(8)))
        assert "export --best" in warning
        assert final_evaluation(tmp_path) is None


class Sites(ExitStack):
    """Members whose scripts start their own peers."""

    def __init__(self, path, count=3, **terms):
        super().__init__()
        p2pfl.save_model({"body": np.zeros(2, np.float32), "head": np.zeros(1, np.float32)}, path / "start.safetensors")
        charter = draft_charter(path / "draft", "sites", "script", terms, start=path / "start.safetensors")
        self.folders = list(make_consortium(path, ("north", "south", "east", "west")[:count], charter).values())
        for folder in self.folders:
            (folder / charter.model.file).write_bytes((path / "draft" / charter.model.file).read_bytes())
        self.runs = [open_home(folder).run_path for folder in self.folders]

    def start(self, place, rows=10, killed_in=-1):
        script = Path(__file__).with_name("sharing_site.py")
        command = map(str, (sys.executable, "-P", script, self.folders[place], place, rows, killed_in))
        process = self.enter_context(subprocess.Popen(list(command), stdout=subprocess.PIPE))
        self.callback(process.kill)
        return process


def results_of(scripts):
    return [json.loads(script.communicate(timeout=300)[0]) for script in scripts]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_real_peers_end_with_the_best_model_and_its_personal_layers_through_a_kill(tmp_path, capfd):
    training = {"rounds": 20, "monitor": "loss", "patience": 3}
    training |= {"algorithm": "partial-sharing", "options": {"personal": ["head"]}}
    with Sites(tmp_path, training=training, shared=SHARED) as sites:
        north, south, east = sites.start(0), sites.start(1, killed_in=3), sites.start(2)
        assert south.wait(300) == -9
        Living({}).until(lambda: not is_held(sites.runs[1]))
        results = results_of([north, sites.start(1, rows=9), east])
    for place, result in enumerate(results):
        assert result["metrics"]["loss"] == pytest.approx(1e6 * 8 / 7 / 6, rel=1e-12)
        assert (result["rows"], result["pairs"], result["head"]) == (30, 3000, 2 * place)
        assert result["body"] == results[0]["body"] == pytest.approx(0.2, abs=1e-4)
        assert len(evaluations_in(sites.runs[place])) == 6
    printed = capfd.readouterr().err
    assert "'rows' is not what this member first gave" in printed
    assert printed.count("stopped early after round") == printed.count("kept the model after round 2,") == 3
    events = [entry.event for entry in TraceReader(sites.runs[0] / TRACE_FILE).read_new()]
    traced = [event.rounds for event in events if isinstance(event, trace.Evaluated)]
    assert traced.count(evaluations_in(sites.runs[0])[-1].rounds) == 1
    verify_fetching(open_home(sites.folders[2]))


def verify_fetching(home):
    """A member that has missed the end gets the metrics and personal layers of the average that it fetches."""
    run = home.run_path
    for name in (FINAL, MODEL_FILE):
        (run / name).unlink()
    take_fetched(home, home.path / load_charter(home.charter_path).model.file)
    assert check_fetched(home) == ""
    assert final_evaluation(run).rounds == 2
    assert load_file(run / MODEL_FILE)["head"] == 4


@pytest.mark.long
@pytest.mark.timeout(900)
def test_statistics_reach_across_a_ring(tmp_path):
    averaging = {"topology": "ring", "masks": "off"}
    with Sites(tmp_path, 4, training={"rounds": 2}, averaging=averaging, shared={"statistics": STATISTICS}) as sites:
        results = results_of([sites.start(place) for place in range(4)])
    assert [(each["rows"], each["pairs"]) for each in results] == [(40, 6000)] * 4


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_job_without_rounds_evaluates_its_model(tmp_path):
    with Sites(tmp_path, training={"rounds": 0}, shared={"metrics": SHARED["metrics"]}) as sites:
        results = results_of([sites.start(place, rows=0) for place in range(3)])
    assert [each["metrics"]["loss"] for each in results] == pytest.approx([1e6 * (0.2 + 8 / 7 / 6)] * 3, rel=1e-12)
