"""LEAF's files: what is read of them, what is refused, and simulations whose peers are the users."""

import json

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.simulate import simulate
from p2pfl.learning.task import load_task
from p2pfl.learning.tasks.leaf import Femnist, Leaf, Lstm, Shakespeare
from p2pfl.learning.vector import layout

OWN = """
from torch import nn
from p2pfl.learning.tasks.leaf import Femnist, Leaf, Shakespeare

class Small(Femnist):
    filters, hidden = (2, 3), 8

class Short(Shakespeare):
    hidden = 6

class Other(Leaf):
    def model(self):
        return nn.Linear(3, 2)
"""


def write(folder, part, users, name="a.json"):
    """Write a file in LEAF's layout: x and y by user."""
    (folder / part).mkdir(parents=True, exist_ok=True)
    content = {
        "users": [*users], "num_samples": [len(y) for _, y in users.values()],
        "user_data": {user: {"x": x, "y": y} for user, (x, y) in users.items()},
    }  # fmt: skip
    (folder / part / name).write_text(json.dumps(content))


def images(count, label):
    return [[label / 62] * 784] * count, [label] * count


@pytest.fixture
def writers(tmp_path):
    write(tmp_path, "train", {"f1": images(3, 1), "f2": images(5, 61)})
    write(tmp_path, "train", {"f3": images(2, 7)}, "b.json")
    write(tmp_path, "test", {"f1": images(1, 1), "f2": images(1, 61), "f3": images(1, 7)})
    return tmp_path


def test_each_image_has_its_writer(writers):
    data = Femnist().data({"path": str(writers)})
    assert data.train.inputs.shape == (10, 1, 28, 28)
    assert data.train.targets.tolist() == [1] * 3 + [61] * 5 + [7] * 2
    assert data.owners.tolist() == ["f1"] * 3 + ["f2"] * 5 + ["f3"] * 2
    few = Femnist().data({"path": str(writers), "users": 1})
    assert (set(few.owners), few.test.targets.tolist()) == ({"f1"}, [1])


def test_held_out_users_are_used_where_users_were_divided(writers):
    write(writers, "test", {"other": images(4, 9)})
    assert Femnist().data({"path": str(writers)}).test.targets.tolist() == [9] * 4


def test_peers_are_writers_with_unequal_shares(writers):
    (writers / "own.py").write_text(OWN)
    asked = {
        "peers": 3,
        "data": {"task": f"{writers}/own.py:Small", "partition": "owners", "settings": {"path": str(writers)}},
        "training": {"rounds": 1, "batch_size": 4}, "averaging": {"topology": "ring"},
    }  # fmt: skip
    assert simulate(validate(Scenario, asked, "test")).summary["tier"] == "stacked"


def test_characters_are_predicted_by_many_peers_at_once(tmp_path):
    for part in ("train", "test"):
        write(tmp_path, part, {"HAMLET": (["To be", "o be,", " be, "], [",", " ", "é"]), "OPHELIA": (["Good "], ["m"])})
    (tmp_path / "own.py").write_text(OWN)
    data = Shakespeare().data({"path": str(tmp_path)})
    letters = "".join(Shakespeare.classes[place] for place in data.train.inputs[0])
    assert (letters, Shakespeare.classes[data.train.targets[2]]) == ("To be", " ")
    asked = {
        "peers": 2,
        "data": {"task": f"{tmp_path}/own.py:Short", "partition": "owners", "settings": {"path": str(tmp_path)}},
        "training": {"rounds": 2, "batch_size": 4}, "averaging": {"topology": "complete"},
    }  # fmt: skip
    frame = simulate(validate(Scenario, asked, "test")).frame
    assert frame["loss"].iloc[-1] < frame["loss"].iloc[0]


def test_the_layer_is_that_of_torch():
    own, torchs = Lstm(3, 4), nn.LSTM(3, 4, batch_first=True)
    weights = [own.entering.weight, own.kept.weight, own.entering.bias, torch.zeros(16)]
    for to, value in zip(torchs.parameters(), weights, strict=True):
        to.data = value.data
    values = torch.randn(2, 5, 3)
    torch.testing.assert_close(own(values), torchs(values)[0])


@pytest.mark.parametrize(
    ("name", "size"), [("femnist", 6_603_710), ("shakespeare", 817_872), ("cifar10-resnet", 269_722)]
)
def test_the_networks_are_those_of_the_papers(name, size, tmp_path):
    shapes = layout(load_task(name, tmp_path).task.model()).shapes
    assert sum(int(np.prod(shape)) for shape in shapes) == size


@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (lambda file: file.unlink(), "has no .json files"),
        (lambda file: file.write_text("{"), "is no JSON"),
        (lambda file: file.write_text("[" * 100_000), "is no JSON"),
        (lambda file: file.write_text("{}"), "has no users and user_data"),
        (
            lambda file: file.write_text(file.read_text().replace('"num_samples": [1', '"num_samples": [2')),
            "says otherwise",
        ),
        (lambda file: file.write_text(file.read_text().replace('"y": [1]', '"y": [1, 2]')), "of equal length"),
        (
            lambda file: file.write_text(file.read_text().replace('"y": [1]', '"y": ["b"]')),
            "choose the task for this data",
        ),
        (lambda file: file.write_text(file.read_text().replace("0.5, 0.5", "0.5")), "differ in their number of values"),
    ],
)
def test_files_of_another_form_are_named(spoil, words, tmp_path):
    for part in ("train", "test"):
        write(tmp_path, part, {"a": ([[0.5, 0.5]], [1]), "b": ([[0.1, 0.2]], [0])})
    spoil(tmp_path / "train" / "a.json")

    class Other(Leaf):
        def model(self):
            return nn.Linear(2, 2)

    with pytest.raises(InvalidConfig, match=words) as raised:
        Other().data({"path": str(tmp_path)})
    assert "\n" not in str(raised.value)
