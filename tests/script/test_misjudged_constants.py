"""Start files and charters that do not say which tensors of a script are constant."""

from unittest.mock import MagicMock

import pytest
import torch
import trio
from torch import nn

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.vector_layout import VectorLayout
from p2pfl.learning.tensors.raw_torch import raw_of
from p2pfl.learning.vector import save_model
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.jobs.training.script import checks as script_checks
from p2pfl.node.jobs.training.script.messages import Train, TrainAnswer
from p2pfl.script.links.terms import read_terms


@pytest.fixture
def model():
    model = nn.BatchNorm1d(2)
    model.weight.requires_grad_(False)
    return model


@pytest.fixture
def start(tmp_path, model):
    p2pfl.save_model(model, tmp_path / "start.safetensors")
    return tmp_path / "start.safetensors"


def test_a_result_without_its_constants_starts_no_job(tmp_path, model, start):
    about = metadata_in(start) | {"member": "a"}
    save_model(start, model, about)
    draft_charter(tmp_path / "whole", "banks", "script", {}, start=start)
    save_model(start, model, about, only=model.state_dict().keys() - {"weight"})
    with pytest.raises(InvalidConfig, match=r"lacks weight.*p2pfl export"):
        draft_charter(tmp_path / "part", "banks", "script", {}, start=start)


@pytest.mark.parametrize(("source", "constants"), [("script", ["weight"]), ("task.py:Task", [])])
def test_a_task_may_train_what_its_start_file_calls_frozen(tmp_path, start, monkeypatch, source, constants):
    charter = draft_charter(tmp_path, "banks", "script", {}, start=start)
    charter = charter.model_copy(update={"task": charter.task.model_copy(update={"source": source})})
    monkeypatch.setattr("p2pfl.script.links.terms.parse_charter", lambda *_: charter)
    (tmp_path / "charter.toml").touch()
    assert read_terms(tmp_path / "charter.toml").constants == constants


@pytest.mark.parametrize(("budget", "is_trained", "count"), [(1, False, 1), (1, True, 0), (None, False, 0)])
def test_noise_on_buffers_that_training_leaves_alone_is_told_once(tmp_path, model, start, budget, is_trained, count):
    def tensors():
        return {name: raw_of(each.clone()) for name, each in model.state_dict().items()}

    draft = draft_charter(tmp_path, "banks", "script", {}, start=start)
    peer, link = MagicMock(), MagicMock()
    peer.federation.charter = MagicMock(budget=budget, training=draft.training, averaging=draft.averaging)
    peer.trainer = MagicMock(model=model, layout=VectorLayout(6))
    peer.home.run_path, peer.federation.model_path = tmp_path, start
    checks = script_checks.ScriptChecks(peer, link, (), print)
    for round in range(2):
        request = Train(round, tensors())
        model.train(is_trained)(torch.eye(2))
        assert trio.run(trio.to_thread.run_sync, checks.after_round, request, TrainAnswer(None, tensors())) is None
    assert ["not changed running_mean" in call.args[0] for call in link.warn.call_args_list] == [True] * count
