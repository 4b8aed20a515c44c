"""The weights and the steps with which a script's job with DP-SGD begins."""

from collections import OrderedDict
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.charter.noise_terms import SCRIPT_STEPS, with_epsilon
from p2pfl.node.script.trial import seeding


@pytest.mark.parametrize("own_seed", [None, 42])
def test_a_trial_s_initial_weights_do_not_show_the_number_of_rows(monkeypatch, own_seed):
    def weights(rows, hides_draws=True):
        spec = SimpleNamespace(loader=SimpleNamespace(exec_module=lambda _: None))
        monkeypatch.setattr(seeding, "find_spec", lambda _: spec)
        monkeypatch.setattr(nn.modules.module, "_global_parameter_registration_hooks", OrderedDict())
        seeding.SeedsTorch(0, hides_draws=hides_draws).find_spec("torch").loader.exec_module(torch)
        if own_seed:
            torch.manual_seed(own_seed)
        torch.randperm(rows)
        return [nn.Linear(2, 2).weight.tolist() for _ in range(3)]

    assert weights(256, hides_draws=False) != weights(257, hides_draws=False)
    assert weights(256) == weights(257)
    assert len(set(map(str, weights(256)))) == 3
    assert weights(0) == weights(0, hides_draws=False)


def test_a_job_that_gets_its_epsilon_later_has_the_steps_of_a_new_one(tmp_path):
    start = tmp_path / "start.safetensors"
    p2pfl.save_model(nn.Linear(2, 2), start)
    charter = draft_charter(tmp_path / "draft", "banks", "script", {"training": {"rounds": 10}}, start=start)
    assert with_epsilon(charter, 3)["training"]["local_steps"] * 10 == SCRIPT_STEPS
