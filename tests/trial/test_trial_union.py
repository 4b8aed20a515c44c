"""Baselines with their own shapes and buffers, and real trials of sites whose classes differ."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from p2pfl import save_model
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.inputs_file import trial_lists
from p2pfl.script import own_results
from p2pfl.script.frameworks import weights_of
from p2pfl.script.links.local_link import LocalLink
from p2pfl.script.links.tensor_keys import match
from p2pfl.script.links.terms import Terms
from p2pfl.trial.run import Trial
from p2pfl.trial.settings import TrialSettings
from tests.script.stand_in import StandIn

SCRIPT = """
import json, sys
import torch
from sklearn.preprocessing import LabelEncoder
import p2pfl

site = sys.argv[1]
own = {"a": ["cat", "dog"], "b": ["cat", "fox"], "c": ["ant", "dog"]}[site]
classes = p2pfl.union(own)
kinds = p2pfl.fit(LabelEncoder(), ["old"] * 9 + ["young"] * (9 if site == "b" else 0))
kinds.transform(["young"] if site == "a" else ["old"])  # The first site's test rows have what its training rows lack.
y = torch.tensor([classes.index(name) for name in own] * 16)
x = torch.tensor([[float(name[0] == letter) for letter in "acdfg"] for name in own] * 16)
counts = p2pfl.secure_sum({"counts": torch.bincount(y, minlength=len(classes))})["counts"]
model = torch.nn.Linear(5, len(classes))
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)


def evaluate(model):
    return {"accuracy": (model(x).argmax(1) == y).float().mean(), "examples": len(y)}


federation = p2pfl.join(model=model, evaluate=evaluate, total_steps=3)
for epoch in federation:
    for _ in range(5):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    federation.step()
(federation.output / "known.json").write_text(json.dumps([classes, counts.tolist(), len(kinds.classes_)]))
"""


def model_with(classes, mean):
    model = nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Linear(4, classes))
    model.register_buffer("mean", torch.full([2], mean))
    return model


def baseline_link(folder, monkeypatch):
    first = model_with(classes=5, mean=0.0)
    save_model(first, folder / "initial.safetensors")
    peer = StandIn(first, 1)
    with peer.as_peer():
        terms = peer.terms()
        charter = terms.charter
    monkeypatch.setattr(Terms, "charter", charter)
    return LocalLink(replace(terms, initial=str(folder / "initial.safetensors")), 1)


def test_a_baseline_keeps_its_buffers_and_the_tensors_that_its_own_classes_shape(tmp_path, monkeypatch):
    monkeypatch.setattr(own_results, "own_results", {frozenset("abc")})
    link = baseline_link(tmp_path, monkeypatch)
    weights = weights_of(model_with(classes=3, mean=7.0), [])
    link.keep_own(weights)
    keys, _ = match(weights, link.terms())
    assert keys.keys() - link.initial_model().keys() == {"mean", "2.weight", "2.bias", "1.num_batches_tracked"}


def test_without_its_own_lists_a_baseline_of_another_shape_is_refused(tmp_path, monkeypatch):
    link = baseline_link(tmp_path, monkeypatch)
    weights = weights_of(model_with(classes=3, mean=0.0), [])
    link.keep_own(weights)
    with pytest.raises(InvalidConfig, match=r"2\.weight of shape \[3, 4\]"):
        match(weights, link.terms())


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_trial_trains_on_the_union_and_each_baseline_on_its_own_classes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)
    (folder := tmp_path / "trial").mkdir()
    settings = TrialSettings(
        Path("train.py"),
        {"training": {"rounds": 3}},
        ["{site}"],
        3,
        sites=("a", "b", "c"),
        share_metrics=True,
        further_values={"union": ["gnu"]},
    )
    told = []
    result = Trial(folder, settings, told.append, debug=False).run()

    def known(copy):
        return json.loads((folder / copy / "output" / "known.json").read_text())

    everything = ["ant", "cat", "dog", "fox", "gnu"]
    assert known("federated-c") == [everything, [16, 32, 32, 16, 0], 2]
    assert known("local-only-c") == [["ant", "dog"], [16, 16], 1]
    assert any(line.startswith("local-only-a has failed with its own labels") for line in told)
    assert trial_lists(folder)["union"] == everything
    assert load_file(folder / "start.safetensors")["bias"].shape == (5,)
    assert [rows.last("federated", "accuracy") for rows in result.sites.values()] == [1, 1, 1]
    assert not result.warnings
