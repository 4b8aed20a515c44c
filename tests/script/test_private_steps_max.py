"""A script with many rows makes more private steps for the price of the agreed ones."""

import shutil
from contextlib import closing

import pytest
import torch
from torch.nn.functional import cross_entropy

import p2pfl
from p2pfl.core.example_privacy import log_moment
from p2pfl.learning.dp_sgd.steps import ExampleNoise, PrivateGradients
from p2pfl.learning.tensors.raw_torch import raw_of
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.jobs.training.script.messages import Hello, packed
from tests.script.paying_peer import ROUNDS, STEPS, Paying, make_members, new_model, rows


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return make_members(tmp_path_factory.mktemp("private"), steps_max=6, batch_size=8)[0]


@pytest.fixture
def peer(folder, tmp_path, monkeypatch):
    monkeypatch.setattr(ExampleNoise, "draw_count", lambda *_: 32)  # The true 40 rows would give five steps.
    return Paying(shutil.copytree(folder, tmp_path / "member"), monkeypatch)


def test_steps_follow_the_noisy_count_and_cost_no_more_than_was_paid(peer, monkeypatch):
    made, told = [], set()
    step = PrivateGradients.step
    monkeypatch.setattr(PrivateGradients, "step", lambda self: (made.append(self), step(self)))
    peer.script(lambda federation, private: told.update((len(private), federation.local_steps)))
    assert (told, len(made), peer.paid) == ({4}, 4 * ROUNDS, STEPS * ROUNDS)
    budget = load_charter(peer.home().charter_path).example_budget
    for order in budget.orders:
        cost = sum(log_moment(each.rate, each.noise.terms.noise, order) for each in made)
        assert cost <= peer.paid * log_moment(budget.rate, budget.noise, order)


@pytest.mark.parametrize("plan", ["len", "local_steps", "schedule"])
def test_a_script_that_has_planned_with_the_agreed_steps_keeps_them(peer, plan):
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1.0, ROUNDS * STEPS) if plan == "schedule" else None
    with p2pfl.join(peer.folder, model, keep=[optimizer, schedule]) as federation:
        assert plan != "local_steps" or federation.local_steps == STEPS
        private = federation.private(rows(), cross_entropy)
        assert plan != "len" or len(private) == STEPS
        with pytest.warns(UserWarning, match="allow 4 steps in a round, but it makes 2"):
            made = [optimizer.step() for _round in federation for _ in private]
    assert len(made) == ROUNDS * STEPS


def test_no_tensor_of_the_script_enters_the_model_without_noise(peer):
    with closing(peer.connect()) as channel:
        channel.send(packed(Hello(40, False, {}, {"bias": raw_of(torch.zeros(3))}, unit="row")))
        assert "bias cannot have its own shape" in channel.receive()["refusal"]
    peer.script()
