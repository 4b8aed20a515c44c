"""A member under `serve` that is killed in the deciding evaluation, and returns when the others have left."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.node.jobs.training.ending import model_warning
from tests.living import BANKS, PATIENCE, Living, make_consortium

SITE = Path(__file__).parents[1] / "jobs" / "sharing_site.py"
POWER_CUT = """
import os, threading
from p2pfl.gossip.sharing.machine import EvaluatingMachine, Topic, ignore, m

def cut():
    os.kill(os.getppid(), 9)
    os.kill(os.getpid(), 9)

def store(self, chain, evaluation, original=EvaluatingMachine._store):
    return cut() if evaluation.rounds == 3 and not TELLS else original(self, chain, evaluation)

def complete(self, chain, original=EvaluatingMachine._complete):
    pending = self._history.pending
    if pending is None or pending.chain != chain or pending.rounds < 3:
        return original(self, chain)
    self.handle = lambda input, now: ignore(input)
    threading.Timer(3, cut).start()
    return [m.Send(peer, self._message(3, Topic.AGREED, chain)) for peer in self._party.others]

EvaluatingMachine._store = store
EvaluatingMachine._complete = complete
"""
"""Kills `serve` and its job in the evaluation after round 3. If it `TELLS`, only the others count that."""


@pytest.mark.long
@pytest.mark.timeout(1500)
@pytest.mark.parametrize(
    ("training", "is_counted"), [({"rounds": 9, "patience": 1}, True), ({"rounds": 3}, False)], ids=["stop", "last"]
)
def test_it_ends_with_the_model_and_the_warning_of_the_others(tmp_path, training, is_counted):
    start = tmp_path / "start.safetensors"
    p2pfl.save_model({"body": np.zeros(2, np.float32), "head": np.zeros(1, np.float32)}, start)
    (tmp_path / "sitecustomize.py").write_text(f"TELLS = {is_counted}{POWER_CUT}")
    environments = {"bank-d": os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}}
    with Living(make_consortium(tmp_path), environments) as living, ExitStack() as stack:

        def run_script(name):
            command = [sys.executable, "-P", SITE, living.folders[name], str(BANKS.index(name)), "10", "-1"]
            script = subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"P2PFL_JOB": job.id})
            stack.enter_context(script)
            stack.callback(script.kill)
            return script

        statistics = {"rows": {"type": "int64"}, "pairs": {"type": "int64", "shape": [1000, 1000]}}
        job = living.start()["bank-a"].propose(
            task="script",
            start=str(start),
            training=training | {"monitor": "loss"},
            shared={"statistics": statistics, "metrics": {"loss": {}}},
            deadlines={"training": 60},
        )
        living.approve(job)
        *others, cut_off = map(run_script, BANKS)
        living.processes["bank-d"].wait(PATIENCE)
        living.kill("bank-d")
        cut_off.kill()
        results = [json.loads(script.communicate(timeout=PATIENCE)[0]) for script in others]
        environments.clear()
        living.start("bank-d")
        late = json.loads(run_script("bank-d").communicate(timeout=PATIENCE)[0])
        warnings = [model_warning(living.job(name, job).finished().folder / "run") for name in BANKS]
    assert results == [late] * 3
    assert late["body"] == pytest.approx(0.2 if is_counted else 0.3, abs=1e-4)
    assert bool(late["metrics"]) == is_counted
    assert ["not the best by loss, the average after 2" in each for each in warnings] == [not is_counted] * 4
