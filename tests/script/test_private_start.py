"""The weights and the steps with which a script's job with DP-SGD begins."""

from collections import OrderedDict
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.charter.noise_terms import SCRIPT_STEPS, with_epsilon
from p2pfl.node.consortium.like_trial import settings_like
from p2pfl.script import after_import
from p2pfl.script.trial import seeding


class Token(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(2))


@pytest.mark.parametrize("layer", [lambda: nn.Linear(2, 2), Token])
@pytest.mark.parametrize("has_base", [False, True])
@pytest.mark.parametrize("own_seed", [None, 42])
def test_a_trial_s_initial_weights_do_not_show_the_number_of_rows(monkeypatch, own_seed, has_base, layer):
    initialize = nn.Module.__init__

    def weights(rows, hides_draws=True):
        spec = SimpleNamespace(loader=SimpleNamespace(exec_module=lambda _: None))
        monkeypatch.setattr(after_import, "find_spec", lambda _: spec)
        monkeypatch.setattr(nn.modules.module, "_global_parameter_registration_hooks", OrderedDict())
        monkeypatch.setattr(nn.Module, "__init__", initialize)
        seeding.seeding_torch(0, hides_draws=hides_draws).find_spec("torch").loader.exec_module(torch)
        if own_seed:
            torch.manual_seed(own_seed)
        if has_base:
            nn.Linear(2, 2)
        torch.randperm(rows)
        return [layer().weight.tolist() for _ in range(3)]

    assert weights(256, hides_draws=False) != weights(257, hides_draws=False)
    assert weights(256) == weights(257)
    assert len(set(map(str, weights(256)))) == 3


def test_a_job_that_gets_its_epsilon_later_has_the_steps_of_a_new_one(tmp_path):
    start = tmp_path / "start.safetensors"
    p2pfl.save_model(nn.Linear(2, 2), start)
    charter = draft_charter(tmp_path / "draft", "banks", "script", {"training": {"rounds": 10}}, start=start)
    assert with_epsilon(charter, 3)["training"]["local_steps"] * 10 == SCRIPT_STEPS


@pytest.mark.parametrize("noise", [{"epsilon": 1}, {"privacy": {"examples": {"epsilon": 1}}}])
def test_a_private_job_does_not_begin_with_the_weights_of_a_plain_trial(tmp_path, noise):
    (tmp_path / "job.toml").write_text('task = "script"')
    with pytest.raises(InvalidConfig, match="run it again with --epsilon"):
        settings_like(tmp_path, noise)
    assert settings_like(tmp_path, noise | {"start": "public"})["start"] == "public"
    assert settings_like(tmp_path, {"epsilon": "none"})["epsilon"] == "none"
    (tmp_path / "job.toml").write_text("epsilon = 3")
    assert settings_like(tmp_path, noise)["start"] == str(tmp_path / "start.safetensors")
