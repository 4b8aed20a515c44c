"""A trial's hints stop a real member, alone and in the job, and its corrected script takes over."""

import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pfl.core.charter import ConsortiumCharter
from tests.living import Living, make_consortium
from tests.released.answers import output

ROUNDS = 3
RATE = 0.01
STEPS = 4
CLASSES = "cat,dog"
SCRIPT = f"""
import sys, torch, p2pfl
classes = sys.argv[2].split(",")
model = torch.nn.Linear(1, 2, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=float(sys.argv[1]))
for round in p2pfl.join(model=model, keep=[optimizer]):
    for _ in range({STEPS}):
        optimizer.zero_grad()
        (-model.weight.sum()).backward()
        optimizer.step()
"""


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_mistaken_member_stops_before_it_sends_and_then_takes_part(tmp_path):
    script, trial = tmp_path / "train.py", tmp_path / "trial"
    script.write_text(SCRIPT)

    def command(*options, rate=RATE, classes=CLASSES):
        return [sys.executable, "-m", "p2pfl", "run", script, *options, "--", str(rate), classes]

    options = ("--peers", "3", "--rounds", str(ROUNDS), "--set", "training.algorithm=fedavg", "--run", trial)
    subprocess.run(command(*options), cwd=tmp_path, check=True)
    homes = make_consortium(tmp_path, ("bank-a", "bank-b", "bank-c"), ConsortiumCharter(name="banks"))

    def error_of_bank_c(*options, **mistake):
        words = command("--config", ".", *options, **mistake)
        ended = subprocess.run(words, cwd=homes["bank-c"], capture_output=True, text=True, check=False)
        assert ended.returncode
        return ended.stderr

    with Living(homes, {}) as living, ExitStack() as cleanup:

        def start(name):
            process = cleanup.enter_context(subprocess.Popen(command("--config", "."), cwd=homes[name]))
            cleanup.callback(process.terminate)
            return process

        job = living.start()["bank-a"].propose(like=trial, tell=print)
        living.job("bank-c", job)
        assert "--allow long-update" in error_of_bank_c("--alone", "--rounds", "1", rate=100 * RATE)
        for name in ("bank-b", "bank-c"):
            output("approve", str(homes[name]), living.job(name, job).id, "--yes")
        scripts = [start("bank-a"), start("bank-b")]
        assert "classes (dog, cat) differs from the job's" in error_of_bank_c(classes="dog,cat")
        assert "--allow long-update" in error_of_bank_c(rate=100 * RATE)
        scripts.append(start("bank-c"))
        living.until(lambda: all(each.poll() is not None for each in scripts), "the scripts have ended")
        assert [each.returncode for each in scripts] == [0, 0, 0]
        assert living.finish(job).state == "done"
        output("export", str(homes["bank-a"]), str(tmp_path / "model.safetensors"))
    np.testing.assert_allclose(load_file(tmp_path / "model.safetensors")["weight"], ROUNDS * STEPS * RATE, atol=1e-3)
