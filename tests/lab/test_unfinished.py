"""Runs that are stopped with Ctrl-C go on where they were, and end with the same bits."""

import os
import signal
import subprocess
import sys
import time

import pandas as pd
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.results import unfinished
from p2pfl.lab.results.runs import UNFINISHED_FILE
from p2pfl.lab.simulate import simulate
from p2pfl.lab.sweep import sweep
from p2pfl.learning.tensors.tensor_codec import decode, encode
from tests.lab.scenarios import scenario, swept

REMEMBERING = {
    "stars": {"averaging": {"topology": "ring", "masks": "on"}},
    "a liar under the norm bound": {
        "training": {"clip_norm": 0.05}, "attackers": {"attack": "sign-flip", "count": 1, "strength": 100.0},
    },
    "compressed, with liars and absences": {
        "compression": {"name": "top-k", "gamma": 0.5}, "faults": {"leave": 0.2},
        "attackers": {"attack": "inner-product", "count": 1}, "stopping": {"metric": "accuracy", "patience": 4},
    },
    "choco-sgd": {"training": {"algorithm": "choco-sgd"}, "compression": {"name": "quantize", "bits": 4}},
    "gradient-tracking in pairs": {
        "training": {"algorithm": "gradient-tracking", "local_steps": 1}, "averaging": {"topology": "random-matching"},
    },
}  # fmt: skip
"""What remembers something from round to round outside the models."""


def pressing(last):
    """Return a `watch` that presses Ctrl-C in a round."""
    return lambda done, _: signal.raise_signal(signal.SIGINT) if done == last else None


def same(one, other):
    pd.testing.assert_frame_equal(one.frame, other.frame, check_exact=True)
    pd.testing.assert_frame_equal(one.peers, other.peers, check_exact=True)
    assert one.summary["seeds"] == other.summary["seeds"]


@pytest.mark.long
@pytest.mark.parametrize("values", REMEMBERING.values(), ids=REMEMBERING)
def test_a_stopped_run_ends_with_the_same_bits(values, tmp_path):
    asked = scenario(seeds=[1, 2], **values)
    folder = tmp_path / asked.folder
    for last in (2, 6, 8):
        with pytest.raises(KeyboardInterrupt):
            simulate(asked, tmp_path, watch=pressing(last))
        assert [file.name for file in folder.iterdir()] == [UNFINISHED_FILE]
    seen = []
    same(simulate(asked, tmp_path, watch=lambda done, _: seen.append(done)), simulate(asked))
    assert seen[0] == 9
    assert not (folder / UNFINISHED_FILE).exists()


@pytest.mark.parametrize("values", [{}, {"attackers": {"attack": "sign-flip", "count": 1, "strength": 1.0}}], ids=str)
def test_a_state_from_before_the_norm_bound_goes_on(values, tmp_path):
    """It lacks the last averages. What else the exchange kept must not take their place."""
    asked, seen = scenario(training={"clip_norm": 0.5}, **values), []
    with pytest.raises(KeyboardInterrupt):
        simulate(asked, tmp_path, watch=pressing(3))
    file = tmp_path / asked.folder / UNFINISHED_FILE
    state = decode(file.read_bytes())
    del state["exchange"][0]
    assert len(state["exchange"]) == len(values)
    file.write_bytes(encode(state, "the state"))
    same(simulate(asked, tmp_path, watch=lambda done, _: seen.append(done)), simulate(asked))
    assert seen == [4, 5, 6]


def test_a_run_goes_on_in_its_second_seed(tmp_path):
    asked, seen = scenario(seeds=[1, 2], training={"rounds": 3}), []
    with pytest.raises(KeyboardInterrupt, match="after 4 of 6 rounds"):
        simulate(asked, tmp_path, watch=pressing(4))
    same(simulate(asked, tmp_path, watch=lambda done, _: seen.append(done)), simulate(asked))
    assert seen == [5, 6]


def test_a_run_that_is_killed_goes_on_from_its_last_state(tmp_path, monkeypatch):
    class Killed(Exception):
        pass

    def die(done, _):
        if done == 4:
            raise Killed

    monkeypatch.setattr(unfinished, "EVERY_SECONDS", 0)
    asked, seen = scenario(), []
    with pytest.raises(Killed):
        simulate(asked, tmp_path, watch=die)
    same(simulate(asked, tmp_path, watch=lambda done, _: seen.append(done)), simulate(asked))
    assert seen == [4, 5, 6]


def test_a_network_of_real_peers_keeps_the_seeds_that_ended(tmp_path):
    asked = scenario(engine="simnet", seeds=[0, 1], training={"rounds": 2}, peers=3)
    with pytest.raises(KeyboardInterrupt):
        simulate(asked, tmp_path, watch=pressing(3))
    seen = []
    same(simulate(asked, tmp_path, watch=lambda done, _: seen.append(done)), simulate(asked))
    assert seen == [3, 4]


def test_a_state_that_cannot_go_on_is_refused_and_kept(tmp_path, monkeypatch):
    asked = scenario()
    with pytest.raises(KeyboardInterrupt):
        simulate(asked, tmp_path, watch=pressing(2))
    file = tmp_path / asked.folder / UNFINISHED_FILE
    with monkeypatch.context() as other, pytest.raises(InvalidConfig, match=r"begun with torch: .* delete the file"):
        other.setattr(unfinished.torch, "__version__", "1.0")
        simulate(asked, tmp_path)
    file.write_bytes(file.read_bytes()[:-9])
    with pytest.raises(InvalidConfig, match="is damaged; delete the file"):
        simulate(asked, tmp_path)
    assert len(simulate(asked, tmp_path, again=True).frame) == 7


@pytest.mark.long
def test_a_stopped_sweep_goes_on_within_a_run(tmp_path, monkeypatch):
    asked = swept(averaging__topology=["ring", "complete"])
    monkeypatch.setattr(unfinished.Unfinished, "due", lambda _: signal.raise_signal(signal.SIGINT))
    with pytest.raises(KeyboardInterrupt):
        sweep(asked, tmp_path, jobs=1)
    monkeypatch.undo()
    assert len([*tmp_path.rglob(UNFINISHED_FILE)]) == 1
    for one, other in zip(
        sweep(asked, tmp_path, jobs=1).runs, sweep(asked, tmp_path / "whole", jobs=1).runs, strict=True
    ):
        same(one, other)


TELLING = """
import os
from pathlib import Path
from p2pfl.learning.tasks.digits import Digits

class Telling(Digits):
    def data(self, settings):
        Path(__file__).with_name(f"{os.getpid()}.began").touch()
        return super().data(settings)
"""


@pytest.mark.long
def test_ctrl_c_ends_all_processes_of_a_sweep_and_loses_nothing(tmp_path):
    (tmp_path / "telling.py").write_text(TELLING)
    command = [
        *(sys.executable, "-m", "p2pfl", "sweep", "topologies", "--jobs", "2", "--runs", str(tmp_path)),
        *("--set", "training.rounds=100000", "--set", f"data.task={tmp_path}/telling.py:Telling"),
    ]
    process = subprocess.Popen(command, start_new_session=True, stdout=subprocess.DEVNULL)
    try:
        while len([*tmp_path.glob("*.began")]) < 2 and process.poll() is None:
            time.sleep(0.1)
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait(100) == 130
    finally:
        process.kill()
    assert len([*tmp_path.rglob(UNFINISHED_FILE)]) == 2
