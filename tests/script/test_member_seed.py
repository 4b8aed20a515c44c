"""A member's script draws alike at each start until it connects, and never afterwards."""

import json
import os
import subprocess
import sys
from unittest.mock import Mock

import pytest
import torch

import p2pfl
from p2pfl.node.disk.script_seed import SEED_FILE, seed_for
from p2pfl.script import member_seed
from p2pfl.script.runner import command_for
from tests.script.small_loop import own_folder, peer_of, train, with_optimizer  # noqa: F401

SCRIPT = """
import json, os, pickle, random, sys
from p2pfl.script.member_seed import SEED, refresh_generators

assert SEED not in os.environ and "numpy" not in sys.modules
import numpy as np

def draw():
    return [random.random(), np.random.rand()]

pickle.dumps([random.seed, np.random.seed])
exec(sys.argv[1])
before = draw()
refresh_generators()
print(json.dumps([before, draw()]))
"""
FOR_A_WHILE = """
states = random.getstate(), np.random.get_state()
random.seed(0), np.random.seed(0), draw()
random.setstate(states[0]), np.random.set_state(states[1])
"""


def repeated(tmp_path, code, seeds=("a", "a")):
    """Return for each generator whether two starts draw alike: before the script connects, and afterwards."""
    (script := tmp_path / "train.py").write_text(SCRIPT)
    first, second = (
        json.loads(subprocess.check_output(command_for(script, [code]), env=os.environ | {member_seed.SEED: seed}))
        for seed in seeds
    )
    return [[one == other for one, other in zip(*draws, strict=True)] for draws in zip(first, second, strict=True)]


@pytest.mark.parametrize(
    ("code", "afterwards"),
    [
        ("", [False, False]),
        ("np.random.seed(1)", [False, True]),
        (FOR_A_WHILE, [False, False]),
        ("random.seed(1), np.random.seed(1)" + FOR_A_WHILE, [True, True]),
    ],
    ids=["unseeded", "one is seeded", "a library seeds for a while", "both"],
)
def test_only_the_scripts_own_seeds_outlast_the_split(tmp_path, code, afterwards):
    assert repeated(tmp_path, code) == [[True, True], afterwards]


def test_another_seed_gives_other_numbers(tmp_path):
    assert repeated(tmp_path, "", seeds="ab")[0] == [False, False]


@pytest.mark.parametrize(
    ("is_seeded", "has_opacus", "repeats"), [(False, False, False), (True, False, True), (True, True, False)]
)
def test_no_round_draws_from_the_seed_of_torch(monkeypatch, is_seeded, has_opacus, repeats):
    def draws():
        model, optimizer = with_optimizer()
        peer = peer_of(1)
        monkeypatch.setenv(member_seed.SEED, "a")
        member_seed.seed_script()
        split = torch.rand(2).tolist()
        if is_seeded:
            torch.manual_seed(1)
        with peer.as_peer(), p2pfl.join("bank", model) as federation:
            for _ in federation:
                noise = torch.rand(2).tolist()
                train(model, optimizer)
        return split, noise

    monkeypatch.setattr(member_seed, "_Generator", Mock())  # It would wrap this process's functions for good.
    monkeypatch.delitem(sys.modules, "opacus", raising=False)
    if has_opacus:
        monkeypatch.setitem(sys.modules, "opacus", Mock())
    (split, noise), (split_again, noise_again) = draws(), draws()
    assert split == split_again
    assert (noise == noise_again) == repeats


def test_the_seed_outlasts_an_old_backup_and_a_new_key(tmp_path):
    home = Mock(path=tmp_path, identity_path=tmp_path / "identity.pem")
    home.identity_path.write_text("first key")
    of_backup = seed_for(home, "default", stores=False)
    assert not (tmp_path / SEED_FILE).exists()
    assert seed_for(home, "default") == of_backup != seed_for(home, "scans")
    assert (tmp_path / SEED_FILE).stat().st_mode & 0o077 == 0
    home.identity_path.write_text("second key")
    assert seed_for(home, "default") == of_backup
