"""A script that only its proposer has goes from a trial to equal models, among real peers."""

import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pfl.core.script_pack import SCRIPT_FILE
from tests.living import Living, make_consortium
from tests.released.answers import output

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

TARGETS = {"bank-a": 1.0, "bank-b": 2.0, "bank-c": 6.0}
MEAN = 3.0
SCRIPT = """
import sys, tomllib, torch, p2pfl
from pathlib import Path
from safetensors.torch import save_file
from nets.small import make_model

rate = tomllib.loads(Path(sys.argv[1]).read_text())["rate"]
target = float(Path(sys.argv[2]).read_text())
model = make_model()
with p2pfl.join(model=model) as federation, torch.no_grad():
    for round in federation:
        model.weight += rate * (target - model.weight)
save_file(model.state_dict(), "trained.safetensors")
"""
MODULE = """
import torch

def make_model():
    model = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model
"""
ARGUMENTS = ("--", "rate.toml", "data.txt")
P2PFL = (sys.executable, "-m", "p2pfl")


def test_a_carried_script_is_approved_run_corrected_and_guarded(tmp_path):
    homes = make_consortium(tmp_path, tuple(TARGETS))
    source = tmp_path / "source"
    (source / "nets").mkdir(parents=True)
    for name, text in {"train.py": SCRIPT, "nets/small.py": MODULE, "rate.toml": "rate = 0.1", "data.txt": "1"}.items():
        (source / name).write_text(text)
    for name, target in TARGETS.items():
        (homes[name] / "data.txt").write_text(str(target))

    def propose(trial, *options):
        words = ["run", "train.py", "--peers", "3", "--rounds", "2", "--run", trial, *ARGUMENTS]
        assert "--send-script" in subprocess.check_output([*P2PFL, *words], cwd=source, text=True)
        options += ("--set", "training.clip_norm=0", "--set", "hints=false", "--yes")
        output("propose", *map(str, (homes["bank-a"], *options)))
        return next(job for job in living["bank-a"].jobs() if job.state.is_open)

    def approve(name, job):
        return output("approve", str(homes[name]), living.job(name, job).id, "--yes")

    def run(name, job, **options):
        return subprocess.Popen(
            [*P2PFL, "run", "--config", ".", "--job", job.id, *ARGUMENTS], cwd=homes[name], **options
        )

    def train(job):
        with ExitStack() as cleanup:
            scripts = [cleanup.enter_context(run(name, job)) for name in TARGETS]
            for each in scripts:
                cleanup.callback(each.terminate)
            living.until(lambda: any(each.poll() for each in scripts) or None not in [each.poll() for each in scripts])
            assert [each.poll() for each in scripts] == [0, 0, 0]
        living.finish(job)
        first, *others = (load_file(home / "trained.safetensors")["weight"] for home in homes.values())
        np.testing.assert_array_equal(others, [first, first])
        return first

    with Living(homes) as living:
        living.start()
        choices = ("--with", source / "rate.toml", "--own", source / "data.txt")
        first = propose("one", "--like", source / "one", "--send-script", *choices)
        assert list(first.code().script.files) == ["train.py", "nets/small.py", "rate.toml"]
        assert [each.module for each in first.code().script.packages] == ["safetensors", "torch"]
        for name in ("bank-b", "bank-c"):
            assert "read the script before you approve" in approve(name, first)
        np.testing.assert_allclose(train(first), MEAN * (1 - 0.9**2), atol=1e-3)

        (source / "train.py").write_text(SCRIPT.replace("+= rate", "+= 2 * rate"))
        second = propose("two", "--continue", first.id, "--script-from", source / "two")
        for name in ("bank-b", "bank-c"):
            assert [line for line in approve(name, second).splitlines() if " | " in line] == [
                "-   12 |         model.weight += rate * (target - model.weight)",
                "+   12 |         model.weight += 2 * rate * (target - model.weight)",
            ]

        stored = living.job("bank-b", second).terms().files / SCRIPT_FILE
        approved = stored.read_bytes()
        stored.write_bytes(approved.replace(b"2 * rate", b"3 * rate"))
        with run("bank-b", second, stderr=subprocess.PIPE, text=True) as refused:
            assert "is not the script that was proposed" in refused.stderr.read()
        assert refused.returncode == 2
        stored.write_bytes(approved)
        np.testing.assert_allclose(train(second), MEAN * (1 - 0.9**2 * 0.8**2), atol=1e-3)
