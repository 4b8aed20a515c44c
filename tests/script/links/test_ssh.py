"""`P2PFL_VIA` with real peers and OpenSSH."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pytest

import p2pfl
from p2pfl.core.errors import InvalidConfig
from tests.environments import python_of_a_node
from tests.living import living  # noqa: F401 - a fixture
from tests.sshd import script_link, sshd  # noqa: F401 - a fixture

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SCRIPT = """
import json, os, signal, sys
from pathlib import Path
import numpy as np
import p2pfl

def signal_ssh(number):
    (child,) = [pid for task in Path("/proc/self/task").glob("*/children") for pid in task.read_text().split()]
    os.kill(int(child), number)

folder, job, step, *faults = sys.argv[1:]
model, kept, loader = {"w": np.zeros(300_000, np.float32)}, {"steps": np.zeros(1)}, [float(step)]
options = {"keep": [kept], "same": {"classes": [0]}, "evaluate": lambda model: {"loss": 9 - model["w"][0]}}
with p2pfl.join(folder, model, job=job, **options) as federation:
    for round in federation:
        print("round", round, flush=True)
        for batch in federation.batches(loader):
            model["w"] += batch
            kept["steps"] += 1
        if f"cut-{round}" in faults:
            signal_ssh(signal.SIGKILL)
        if f"hang-{round}" in faults:
            signal_ssh(signal.SIGSTOP)
        if f"crash-{round}" in faults:
            os._exit(9)
print(json.dumps([float(model["w"].min()), float(model["w"].max()), kept["steps"][0]]), flush=True)
if "crash-at-save" in faults:
    os._exit(9)
"""


def test_a_script_without_a_folder_trains_through_ssh_that_breaks_and_hangs(tmp_path, sshd, living):  # noqa: F811
    p2pfl.save_model({"w": np.zeros(300_000, np.float32)}, tmp_path / "start.safetensors")
    training = {"rounds": 4, "local_steps": 2, "patience": 3}
    terms = {"task": "script", "start": str(tmp_path / "start.safetensors"), "training": training}
    job = living.approve(living["bank-a"].propose(terms, dataset="loans", members=["bank-b", "bank-c"]))
    via = sshd.via(script_link(living.folders["bank-c"], job.id[:8]))
    node = tmp_path / "node"
    node.mkdir()
    python = python_of_a_node(tmp_path / "environment")

    def start(folder, *arguments, via=""):
        command = [python if via else sys.executable, "-c", SCRIPT, folder, job.id, *arguments]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        process = stack.enter_context(subprocess.Popen(command, cwd=node, env=os.environ | {"P2PFL_VIA": via}, **pipes))
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        first = start("bank-c", "0.3", "cut-0", "hang-1", "crash-2", via=via)
        local = [start(living.folders["bank-a"], "0.1")]
        waiting = next((line for line in first.stderr if "wait" in line), "")
        local.append(start(living.folders["bank-b"], "0.2"))
        before, reconnects = first.communicate()
        assert before.splitlines() == ["round 0", "round 1", "round 2"], reconnects
        after, summary = start("bank-c", "0.3", "crash-at-save", via=via).communicate()
        assert after.splitlines()[:-1] == ["round 2", "round 3"], summary
        ends = [after.splitlines()[-1], *(each.communicate()[0].splitlines()[-1] for each in local)]
        assert start("bank-c", "0.3", via=via).communicate()[0].splitlines() == ["round 3", ends[0]]
        assert "round" not in start("bank-c", "0.3", via=via).communicate()[0]
    living.finish(job)
    assert len(set(ends)) == 1
    assert json.loads(ends[0]) == pytest.approx([1.6, 1.6, 8], abs=1e-3)
    assert "bank-b" in waiting
    assert "no heartbeat for 60 s; reconnecting" in reconnects
    assert "4 of 4" in summary
    assert not list(node.iterdir())


@pytest.mark.parametrize(
    ("before", "told"), [("echo Welcome; ", "printed 'Welcome'; stop the login"), ("", "peer.toml")]
)
def test_shell_noise_or_a_wrong_folder_is_named(tmp_path, monkeypatch, sshd, before, told):  # noqa: F811
    monkeypatch.setenv("P2PFL_VIA", sshd.via(before + script_link(tmp_path, "3f2a")))
    with pytest.raises(InvalidConfig, match=told), p2pfl.join("bank-a", {"w": np.zeros(1)}):
        pass
