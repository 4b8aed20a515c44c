"""Trials among real peers, of a script on a second device."""

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from p2pfl.node.disk.charter_file import CHARTER_FILE
from tests.device.chosen import DEVICE

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SCRIPT = Path(__file__).with_name("train.py")


def trial(folder, kind, *options):
    terms = ["--peers", "3", "--alpha", "100", "--rounds", "3", "--set", "training.local_steps=10", *options]
    command = [sys.executable, "-m", "p2pfl", "run", SCRIPT, "--run", "trial", *terms, "--", kind]
    first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": first_gpu, "PYTHONPATH": str(SCRIPT.parents[2])}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(("kind", "option"), [("adam", "--share-metrics"), ("private", "--epsilon=8")])
def test_a_script_learns_and_saves_the_result_of_the_job(tmp_path, kind, option):
    ended = trial(tmp_path, kind, option)
    assert not ended.returncode, ended.stdout + ended.stderr
    result = json.loads((tmp_path / "trial/comparison.json").read_text())
    assert result["metrics"]["federated"]["accuracy"]["last"] > 0.85
    assert not result["warnings"]
    saved = torch.load(tmp_path / "model.pt", map_location="cpu")
    torch.testing.assert_close(saved, load_file(tmp_path / "trial/model.safetensors"), rtol=0, atol=0)
    if kind == "adam":
        charter = tomllib.loads((tmp_path / "trial" / CHARTER_FILE).read_text())
        assert charter["training"]["share_moments"]
        assert "accuracy" in charter["shared"]["metrics"]


@pytest.mark.skipif(DEVICE.type == "mps", reason="one huge tensor may get another error there")
def test_a_trial_says_what_to_do_if_the_memory_runs_out(tmp_path):
    ended = trial(tmp_path, "hungry")
    assert ended.returncode
    assert "ran out of memory with 3 copies of the script on it" in ended.stderr
