"""A trial's options, folder and result, without peers."""

import io
import math
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.consortium.like_trial import names_trial, settings_like
from p2pfl.script.role import EVENTS_FILE, Role
from p2pfl.script.runner import command_for
from p2pfl.trial.copies import Copy, Record, ScriptFailed, Split
from p2pfl.trial.folder import trial_folder
from p2pfl.trial.report import table_lines
from p2pfl.trial.results import (
    Result,
    doubts,
    mean_curve,
    missing_steps,
    mistakes_of,
    verify_same_data,
    weighting_notes,
    why_no_comparison,
)
from p2pfl.trial.starter import Starter
from tests.living import BANKS, make_consortium


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("other.py", "no such file"),
        ("-m train.py", "leave -m out"),
        ("-m .train", "no module's name"),
        ("train.py --lr 1", "own options follow --"),
        ("train.py --alpha 0", "above 0"),
        ("train.py --set lr=1", "own arguments follow --"),
        ("train.py --set training.round=1", "unknown key"),
        ("train.py --set training.rounds=0", "at least one round"),
        ("train.py --topology rign", "no such file"),
        ("train.py --topology torus", "4 peers cannot form"),
        ("train.py --suite sm5", "sm4"),
        ("train.py --job abcd", "only with --config"),
        ("train.py --config a --rounds 3", "only to a trial"),
        ("train.py --sites a,b -- {site}", "has 2 names"),
        ("train.py --sites a,b,A -- {site}", "a twice"),
        ("train.py --sites a,b,../c -- {site}", "not a valid name"),
        ("train.py --sites a,b,c -- a.npz", "the same data"),
        ("train.py --sites a,b,c --alpha 1 -- {site}", "only to partitions"),
        ('train.py --sites a,b,c --set averaging.edges=[["a","b"],["b","d"]] -- {site}', "the graph has 'c'"),
        ("train.py -- {site}.npz", "name the sites"),
        ("train.py --alone", "only with --config"),
        ("train.py --config a --alone --share-metrics", "only to a trial"),
        ("train.py --set shared.every=2", "add --share-metrics"),
        ("train.py --share-metrics --set shared.metrics.x.kind=mean", "a trial records"),
        ("train.py --run .", "not empty"),
    ],
)
def test_wrong_options_are_refused_before_anything_is_written(p2pfl, arguments, message):
    Path("train.py").touch()
    assert message in p2pfl.fault("run", *arguments.split())
    assert list(Path().iterdir()) == [Path("train.py")]


def test_a_member_without_a_job_is_told_how_to_get_one(p2pfl, tmp_path):
    make_consortium(tmp_path, BANKS[:3])
    Path("train.py").touch()
    assert "--like TRIAL" in p2pfl.fault("run", "train.py", "--config", "bank-a")


def test_only_a_failed_trial_makes_room_for_the_next(tmp_path):
    with pytest.raises(KeyError), trial_folder(tmp_path / "trial") as folder:
        (folder / "log").touch()
        raise KeyError
    with trial_folder(folder):
        (folder / "model").touch()
    assert (tmp_path / "trial-failed/log").exists()
    with pytest.raises(InvalidConfig, match="not empty"), trial_folder(folder):
        pass


@pytest.mark.parametrize(
    ("code", "gates", "message"), [(0, (), "without joining"), (0, ("join",), "in round 1"), (2, (), "exit code 2")]
)
def test_a_copy_that_ends_too_soon_fails_with_its_last_lines(tmp_path, code, gates, message):
    role = Role(str(tmp_path), "local-only", 0, peers=3, alpha=None, seed=0, launcher=0)
    copy = Copy(role, [sys.executable, "-S", "-c", f"print('usage'); raise SystemExit({code})"], {}, Starter())
    copy.record.gates.update(gates)
    copy._process.wait()
    with pytest.raises(ScriptFailed, match=message) as raised:
        copy.poll()
    assert raised.value.output == "usage\n"


def test_an_event_that_is_completed_while_the_launcher_reads_it_comes_whole(tmp_path, monkeypatch):
    role = Role(str(tmp_path), "local-only", 0, peers=3, alpha=None, seed=0, launcher=0)
    copy = Copy(role, [], {}, SimpleNamespace(start=lambda *_: SimpleNamespace(poll=lambda: None)))
    events = role.folder / EVENTS_FILE
    events.write_bytes(b'{"event": "planned", "total_steps": 1')
    rest = [b"20}\n"]

    class Growing(io.RawIOBase):
        """A write that crosses a page shows in two parts."""

        def __init__(self, file):
            self.file, self.seek = file, file.seek

        readable = seekable = lambda _: True

        def readinto(self, buffer):
            if not (count := self.file.readinto(buffer)) and rest:
                self.file.write(rest[0])
                self.file.seek(-len(rest.pop()), os.SEEK_CUR)
            return count

    with events.open("r+b", buffering=0) as file, monkeypatch.context() as patch:
        patch.setattr(Path, "open", lambda *_: io.BufferedReader(Growing(file)))
        copy.poll()
    assert (rest, copy.record.total_steps) == ([], None)
    copy.poll()
    assert copy.record.total_steps == 120


def test_the_table_has_the_last_and_the_best_mean():
    def record(*values):
        return Record(
            curve={rounds: dict.fromkeys(("val_loss", "acc", "x"), each) for rounds, each in enumerate(values)}
        )

    curves = {
        "local-only": mean_curve([record(0, 1, 5, 2), record(0, 3, 7, 4)]),
        "federated": record(0, 1, math.nan).curve,
    }
    assert [line.split() for line in table_lines(Result(curves, 0, {}, ()))[1:-1]] == [
        ["local-only", "3.000", "(2.000)", "3.000", "(6.000)", "3.000"],
        ["federated", "nan", "(1.000)", "nan", "(1.000)", "nan"],
    ]


def test_unfair_comparisons_are_noticed():
    def record(loss=1.0, steps=10, digest="a"):
        return Record(curve={0: {"loss": loss, "runtime": steps}}, steps=steps, splits=[Split(9, 0.5, digest)])

    assert doubts(record(steps=30), [record()] * 3) == why_no_comparison(record()) == []
    assert "different data" in doubts(record(steps=30), [record(), record(loss=1.01)])[0]
    assert "fewer examples" in doubts(record(), [record()] * 3)[0]
    twice = record()
    twice.splits.append(Split(3, 0.5, "b"))
    assert "part again" in doubts(record(steps=30), [twice] * 3)[0]
    no_partition, no_metrics = why_no_comparison(Record(curve={0: {}}))
    assert "p2pfl.partition" in no_partition
    assert "evaluate=" in no_metrics
    with pytest.raises(InvalidConfig, match="overlap"):
        verify_same_data(record(), record(digest="b"))


def test_weighting_equal_partitions_is_said_to_do_nothing():
    no_effect, baseline = weighting_notes([Record(examples=count) for count in (1334, 1333, 1333)])
    assert "--weighted made no difference" in no_effect
    assert "--sites" in baseline
    assert weighting_notes([Record(examples=count) for count in (2400, 1100, 500)]) == []


def test_a_proposal_like_a_trial_takes_its_start_and_needs_a_new_bound(tmp_path):
    assert names_trial(str(tmp_path))
    assert not names_trial("3f2a")
    with pytest.raises(InvalidConfig, match="folder of p2pfl run"):
        settings_like(tmp_path, {})
    (tmp_path / "job.toml").write_text('start = "start.safetensors"\nweighted = 9')
    with pytest.raises(InvalidConfig, match="--weighted MAX"):
        settings_like(tmp_path, {})
    expected = {"start": str(tmp_path / "start.safetensors"), "weighted": 0, "extrapolates": False}
    assert settings_like(tmp_path, {"weighted": 0}) == expected


def ended_copy(folder, script):
    role = Role(str(folder / "trial"), "local-only", 0, peers=3, alpha=None, seed=0, launcher=os.getpid())
    copy = Copy(role, command_for(script, ["out.txt"]), os.environ, Starter())
    copy._process.wait()
    return copy


MODULE = """
import sys, warnings, numpy, p2pfl
from p2pfl.script.warning import Mistake, warn
from . import TOKENS

warnings.filterwarnings("ignore")
warn(Mistake("odd", "a problem", "some advice"))
for _ in range(2):
    p2pfl.partition(numpy.array(TOKENS))
open(sys.argv[1], "w").close()
open(__file__).close()
raise KeyError(__name__)
"""


def test_a_module_reports_its_mistakes_and_files_despite_a_filter(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("project").mkdir()
    Path("project/__init__.py").write_text("TOKENS = [1, 2, 3] * 3")
    Path("project/train.py").write_text(MODULE)
    copy = ended_copy(tmp_path, "project.train")
    with pytest.raises(ScriptFailed) as raised:
        copy.poll()
    assert raised.value.output.count("  File ") == raised.value.output.count("KeyError: '__main__'") == 1
    assert [each.kind for each in mistakes_of(copy.record)] == ["sequence-scrambled", "odd"]
    assert [path for path in copy.record.written if "__pycache__" not in path.parts] == [Path("out.txt")]


def test_a_missing_module_is_refused(tmp_path):
    with pytest.raises(InvalidConfig, match="no such module"):
        ended_copy(tmp_path, "no_project.train").poll()


@pytest.mark.parametrize(("centralized", "each", "text"), [(32, 30, "32 of 90 steps"), (90, 30, ""), (12, 6, "")])
def test_the_row_of_a_short_centralized_baseline_says_so(centralized, each, text):
    assert missing_steps(Record(steps=centralized, rounds=3), [Record(steps=each)] * 3) == text
    result = Result({"centralized": {1: {"x": 1}}}, 0, {}, (), remarks={"centralized": text})
    assert table_lines(result)[1].split() == ["centralized", "1.000", *text.split()]


def test_a_flower_app_is_compared_unless_the_script_fixes_its_partition():
    curve = {0: {"loss": 1}}
    assert why_no_comparison(Record(curve=curve, partition_id_by="trial")) == []
    assert "same partition-id" in why_no_comparison(Record(curve=curve, partition_id_by="script"))[0]
