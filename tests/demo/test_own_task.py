"""Each row of a user's task goes to one peer, and no option of the demo is ignored in silence."""

import pytest
import torch
from typer.testing import CliRunner

from p2pfl.cli import app
from p2pfl.core.errors import InvalidConfig
from p2pfl.demo.run import prepare_demo
from p2pfl.demo.settings import DemoSettings
from p2pfl.learning.task import load_task, read_data
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.home import open_home

TASK = """
import numpy as np, torch, p2pfl
from torch.utils.data import TensorDataset, random_split
x, y = torch.arange(60.0)[:, None], torch.arange(60) % 3

def rows(chosen):
    return x[chosen], y[chosen]

class Mine(p2pfl.Task):
    def model(self):
        return torch.nn.Linear(1, 3)
    def data(self, settings):
        return p2pfl.Data({train}, (x, y))

class Loop(p2pfl.LoopTask):
    model = Mine.model
    def train(self, model, round): ...
    def evaluate(self, model): ...
"""
SLICED = 'rows(slice(settings["index"], None, settings["peers"]))'


def prepare(folder, train="(x, y)", name="Mine", **settings):
    (folder / "task.py").write_text(TASK.format(train=train))
    return prepare_demo(folder / "run", DemoSettings(peers=3, task=f"{folder}/task.py:{name}", **settings))


def rows_of_peers(federation):
    task = load_task("task.py:Mine", federation.path).task
    parts = [read_data(task, open_home(home.path).data).train for home in federation.homes]
    return [part.take(torch.arange(len(part)))[0].flatten().long().tolist() for part in parts]


@pytest.mark.parametrize(
    "train",
    [
        "(x, y)",
        "(x, x / 7)",
        "rows(np.random.permutation(60))",
        "random_split(TensorDataset(x, y), [60, 0])[0]",
        'rows(slice(0 * settings["index"], None))',
        SLICED,
    ],
)
def test_each_row_goes_to_one_peer(tmp_path, train):
    federation = prepare(tmp_path, train)
    assert sorted(row for part in rows_of_peers(federation) for row in part) == list(range(60))
    assert ["the demo partitions" in note for note in federation.notes] == ([] if train == SLICED else [True])


@pytest.mark.parametrize(("alpha", "classes"), [(1e-4, 1), (100, 3)])
def test_alpha_skews_the_parts(tmp_path, alpha, classes):
    first, *_ = rows_of_peers(prepare(tmp_path, alpha=alpha))
    assert len({row % 3 for row in first}) == classes


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ({"train": SLICED, "is_alpha_given": True}, "--alpha has no effect"),
        ({"train": "(x, x / 7)", "is_alpha_given": True}, "targets are no classes"),
        ({"train": "rows(np.random.default_rng().permutation(60))"}, "every peer may have all"),
        ({"name": "Loop"}, "every peer may have all"),
        ({"data": "."}, "--data has no effect"),
    ],
)
def test_what_has_no_effect_gets_a_warning(tmp_path, settings, warning):
    (said,) = [note for note in prepare(tmp_path, **settings).notes if note.startswith("warning: ")]
    assert warning in said


def test_set_reaches_the_charter_the_noise_and_the_task(tmp_path):
    changes = ("training.rounds=7", "training.learning_rate=0.5", "data.rows=30", "data.partition=iid")
    federation = prepare(tmp_path, 'rows(slice(settings["rows"]))', changes=changes, epsilon=3.0)
    assert [len(part) for part in rows_of_peers(federation)] == [10, 10, 10]
    charter = load_charter(federation.path / "charter.toml")
    assert (charter.rounds, charter.training.learning_rate) == (7, 0.5)
    by_option = prepare(federation.path, rounds=7, epsilon=3.0)
    assert charter.privacy == load_charter(by_option.path / "charter.toml").privacy


@pytest.mark.parametrize(
    "change", ["rounds=3", "training=3", "training.rounds=many", "training.runds=3", "data.index=0", "data.alpha=-1"]
)
def test_a_wrong_setting_is_named_and_leaves_nothing(tmp_path, change):
    with pytest.raises(InvalidConfig, match=change.partition("=")[0].split(".")[-1]):
        prepare(tmp_path, changes=(change,))
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize("arguments", ["train.py --peers 4", "--task train.py"])
def test_a_script_is_sent_to_run(arguments):
    assert "p2pfl run train.py" in str(CliRunner().invoke(app, ["demo", *arguments.split()]).exception)


@pytest.mark.parametrize(
    ("settings", "note"),
    [
        ({"bits": 16}, "without a large weight matrix"),
        ({"bits": 8, "topology": "complete"}, "is taken as 16"),
        ({"changes": ("averaging.bits=16", "averaging.change_clip=2")}, "change_clip is ignored"),
    ],
)
def test_bits_mean_what_they_mean_in_a_new_job(tmp_path, settings, note):
    federation = prepare(tmp_path, **settings)
    averaging = load_charter(federation.path / "charter.toml").averaging
    assert (averaging.bits, averaging.halved) == (32, True)
    assert sum(note in line for line in federation.notes) == 1
