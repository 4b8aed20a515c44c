"""What a trial makes of its peers' reports: the last model, absences, distances, and a bound for the job."""

import json

import networkx as nx
import numpy as np
import pytest

import p2pfl
from p2pfl.core.terms import Deadlines
from p2pfl.core.trace import Evaluated, PeerFinished
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.consortium.like_trial import settings_like
from p2pfl.node.disk.charter_file import CHARTER_FILE, load_charter
from p2pfl.node.disk.trial_files import JOB_FILE, RESULT_FILE, START_FILE
from p2pfl.node.jobs.training.round_log import ROUNDS_FILE, Header
from p2pfl.script.trial.sketch import sketch_of
from p2pfl.trial.attendance import attendance_in
from p2pfl.trial.copies import Record
from p2pfl.trial.gossip import Gossip, distances_of
from p2pfl.trial.peers import create_peers
from p2pfl.trial.report import PLOT_FILE, write_report
from p2pfl.trial.results import Result, each_once, federated_curve, finishers, is_clipping_safe
from p2pfl.trial.run import Trial
from p2pfl.trial.settings import TrialSettings
from tests.living import BANKS, make_consortium


def peer(losses, end=9, agreed=True):
    record = Record()
    for rounds, loss in losses.items():
        record.note_of_peer(Evaluated(rounds, {"loss": loss}))
    record.note_of_peer(PeerFinished("done", end, agreed=agreed))
    return record


def test_the_result_is_the_last_model_whoever_is_late():
    records = [peer({}), peer({0: 8}), peer({0: 8, 9: 7}, agreed=False), peer({0: 8, 1: 4, 9: 1})]
    assert federated_curve(records, rounds=2) == {0: {"loss": 8}, 1: {"loss": 4}, 2: {"loss": 1}}
    assert finishers(records) == [3]
    assert federated_curve(records[:2], rounds=2)[2] == {}, "an earlier model does not stand in for the last"


def test_a_warning_of_some_peers_names_them():
    assert each_once({"a": ["x", "y", "y"], "b": ["x"]}) == ["x", "a: y"]


def test_absences_give_one_warning_with_the_deadline(tmp_path):
    runs = {name: tmp_path / name for name in "abcde"}
    # Nobody but `d` knows that it was absent, and `e` was drawn for no sum.
    for name, run in runs.items():
        facts = {"present": 0b111, "marks": ["averaged"]} if name in "abc" else {}
        lines = [vars(Header("", name, list(runs), 1, stops_early=False)), [0, facts | {"resting": 0b10000}]]
        run.mkdir()
        (run / ROUNDS_FILE).write_text("\n".join(map(json.dumps, lines)))
    attendance = attendance_in(runs, {"a": 1, "d": 50}, Deadlines(training=10))
    assert attendance.took_part[0] == "a, b, c in 1 of 1 round; d, e in 0 of 1 round"
    (warning,) = attendance.warnings
    assert "updates of d in 1 of 1 round; a local round of d" in warning
    assert warning.endswith("deadlines.training=100")
    assert "deadlines.round=120" in attendance_in(runs, {"d": 1}, Deadlines(training=10)).warnings[0]


@pytest.mark.parametrize(("shapes", "error"), [([(20, 10), (10, 1), (3, 3)], 1e-5), ([(512, 1024), (512, 1)], 0.1)])
def test_sketches_keep_the_distance_of_models(shapes, error):
    random = np.random.default_rng(0)
    updates = [np.outer(random.normal(size=rows), random.normal(size=columns)) for rows, columns in shapes]
    records = [
        Record(sketches={None: sketch_of(RawTensor.of(np.float32(1 + sign * each)) for each in updates)})
        for sign in (1, -1)
    ]
    norm = sum((each**2).sum() for each in updates) ** 0.5
    assert distances_of(records, last_round=7) == {7: pytest.approx(norm, rel=error)}


def test_a_graph_is_reported_also_without_metrics(tmp_path):
    gossip = Gossip("path", nx.path_graph(3), ["a", "$b^$", "银行"], {"federated": {0: 0, 1: 0.5, 9: 0}}, settling=7)
    write_report(tmp_path, Result({"federated": {2: {}}}, 1, {}, (), gossip=gossip))
    assert json.loads((tmp_path / RESULT_FILE).read_text())["graph"]["edges"] == [["a", "$b^$"], ["$b^$", "银行"]]
    assert (tmp_path / PLOT_FILE).read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(("topology", "is_warned"), [("ring", False), ("path", True)])
def test_a_trial_warns_if_its_graph_gives_unequal_weights_under_member_dp(tmp_path, topology, is_warned):
    terms = {
        "training": {"rounds": 20, "clip_norm": 1.0},
        "averaging": {"topology": topology},
        "privacy": {"noise": 2.0, "epsilon": 100.0},
    }
    p2pfl.save_model({"w": np.ones(4, np.float32)}, tmp_path / START_FILE)
    create_peers(tmp_path, 4, terms, seed=0)
    told = []
    Trial(tmp_path, TrialSettings("train", terms), told.append, debug=False)._tell_costs()
    assert ["counts less" in line for line in told] == ([True] if is_warned else [])


@pytest.fixture(scope="module")
def trial(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trial")
    p2pfl.save_model({"w": np.ones(4, np.float32)}, folder / START_FILE)
    create_peers(folder, 3, {"training": {"rounds": 5, "local_steps": 20}, "security": {"suite": "sm4"}}, seed=0)
    (folder / JOB_FILE).write_text('task = "script"\n[training]\nrounds = 5\nlocal_steps = 20')
    write_report(folder, Result({"federated": {5: {}}}, 0.75, {}, ()))
    return folder


def test_a_bound_is_safe_after_equal_steps_that_halved_the_loss(trial):
    def is_safe(steps=20, last=1.0, metric="loss", **training):
        charter = load_charter(trial / CHARTER_FILE)
        charter = charter.model_copy(update={"training": charter.training.model_copy(update=training)})
        records = [Record(drawn_steps={20}), Record(drawn_steps={20, steps})]
        return is_clipping_safe(charter, records, {0: {metric: 2.0}, 5: {metric: last}})

    assert is_safe()
    assert not is_safe(steps=None)
    assert not is_safe(steps=7)
    assert not is_safe(last=1.1)
    assert not is_safe(last=np.nan)
    assert not is_safe(metric="error")
    assert not is_safe(algorithm="k-gt")
    assert not is_safe(clip_norm=3.0)


@pytest.mark.parametrize(
    ("changes", "clip_norm"),
    [
        ({"training": {"rounds": 4, "local_steps": 20, "algorithm": "fedavg"}, "weighted": 100}, 1.5),
        ({"training": {"clip_norm": 0}}, 0),
        ({"training": {"rounds": 6}}, None),
        ({"training": {"local_steps": 21}}, None),
        ({"training": {"algorithm": "diloco"}}, None),
        ({"privacy": {"noise": 1.0}}, None),
        ({"start": "other.safetensors"}, None),
    ],
)
def test_the_bound_goes_only_into_a_job_with_the_trial_s_rounds(trial, changes, clip_norm):
    told = []
    assert settings_like(trial, changes, tell=told.append)["training"].get("clip_norm") == clip_norm
    assert any("left out" in line for line in told) == (clip_norm is None)


def test_a_program_proposes_a_trial(trial, tmp_path):
    make_consortium(tmp_path, BANKS[:3])
    told = []
    job = p2pfl.Consortium(tmp_path / "bank-a").propose(
        like=trial, topology="ring", averaging={"settle_rounds": 500}, tell=told.append
    )
    charter = job.terms().charter
    assert (charter.training.clip_norm, charter.averaging.topology) == (1.5, "ring")
    assert "stops mistakes, but not a malicious member" in str(job.summary())
    assert "ran under sm4" in told[0]
    assert "clip_norm is 1.5" in told[1]


def test_a_doubtful_bound_is_offered_and_not_set(trial):
    (trial / RESULT_FILE).write_text('{"clip_norm": 6.4, "clip_norm_is_safe": false}')
    told = []
    assert "clip_norm" not in settings_like(trial, {}, tell=told.append)["training"]
    assert "will not clip updates" in told[0]
    assert "--set training.clip_norm=6.4" in told[1]


@pytest.mark.parametrize(("changes", "is_told"), [({}, True), ({"share_metrics": True}, False)])
def test_a_proposal_says_how_to_share_the_metrics(trial, changes, is_told):
    (trial / RESULT_FILE).write_text('{"notes": ["algorithm: spectral", "metrics: Add --share-metrics."]}')
    told = []
    settings_like(trial, changes, tell=told.append)
    assert told == (["Add --share-metrics."] if is_told else [])
