"""The `model.*` of a job's own folder gets the verdict beside the job's result."""

from types import SimpleNamespace

import pytest
import torch

import p2pfl
from p2pfl.learning.tensors.raw_torch import raw_of
from p2pfl.node.jobs.training.script.messages import Evaluate, Evaluated
from p2pfl.script import warning
from p2pfl.script.loop import lifetime
from p2pfl.script.mistakes.saves_log import logging_saves
from p2pfl.script.role import SERIES_OUTPUT
from tests.script.stand_in import Crash, ResumableStandIn

pytestmark = pytest.mark.filterwarnings("ignore::p2pfl.ScriptWarning")

ROUNDS = 4
RISING = (0.1, 0.5, 0.7, 0.88, 0.9)
"""The accuracy of the global model after each number of rounds."""


def network():
    torch.manual_seed(0)
    return torch.nn.Linear(8, 4)


class Evaluating(ResumableStandIn):
    """Asks for an evaluation of each global model, as a peer does."""

    def exchange(self, answer, load):
        if isinstance(answer, Evaluated):
            return self._next
        self._next = super().exchange(answer, load)
        tensors = {name: raw_of(tensor) for name, tensor in self.tensors.items()}
        load(tensors)
        return Evaluate(tensors)


@pytest.fixture
def stops(tmp_path, monkeypatch):
    """Returns the kinds for which the script fails at its exit."""
    records = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(SERIES_OUTPUT, str(tmp_path))
    monkeypatch.setattr(warning, "_destination", SimpleNamespace(store=records.append, early=[]))

    def kinds():
        lifetime._abandon_all()
        return [each.kind for each in records if each.outcome == "stopped"]

    with logging_saves(tmp_path):
        yield kinds


def script(accuracies, saves_after, name="model.pt"):
    model = network()
    start = model.bias[0].item()

    def evaluate(model):
        return {"accuracy": accuracies[round(model.bias[0].item() - start)], "examples": 500}

    federation = p2pfl.join("bank", model, evaluate=evaluate, total_steps=ROUNDS)
    if saves_after == 0:
        torch.save(model.state_dict(), name)
    for epoch in federation:
        for parameter in model.parameters():
            parameter.data += 1
        if federation.step() and epoch + 1 == saves_after:
            torch.save(model.state_dict(), name)


@pytest.mark.parametrize(
    ("accuracies", "saves_after", "name", "kinds"),
    [
        pytest.param(RISING, 1, "model.pt", ["saves-worse"], id="the first round"),
        pytest.param(RISING, 0, "model.pt", ["saves-worse"], id="the initial model"),
        pytest.param(RISING, 1, "epoch-1.pt", [], id="another name"),
        pytest.param(RISING, 3, "model.pt", [], id="nearly as good"),
        pytest.param((0.1, 0.9, 0.88, 0.86, 0.85), 1, "model.pt", [], id="the best checkpoint"),
    ],
)
def test_only_a_far_worse_global_model_fails_the_script(stops, accuracies, saves_after, name, kinds):
    with Evaluating(network(), ROUNDS).as_peer() as peer:
        script(accuracies, saves_after, name)
    assert stops() == kinds
    assert peer.begin_repeat() == bool(kinds)


@pytest.mark.parametrize(("result", "kinds"), [(0.9, ["saves-worse"]), (0.5, [])])
def test_a_file_from_before_a_restart_is_judged_after_the_jobs_end(stops, result, kinds):
    accuracies = (0.1, 0.5, 0.5, 0.5, result)
    with Evaluating(network(), ROUNDS, crash_before=2).as_peer() as peer:
        with pytest.raises(Crash):
            script(accuracies, saves_after=1)
        peer.numbers = []
        peer.tensors = {name: tensor + ROUNDS for name, tensor in peer.initial.items()}
        script(accuracies, saves_after=1)
    assert stops() == kinds
    assert peer.begin_repeat() == bool(kinds)
