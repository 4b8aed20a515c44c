"""Real peers evaluate a model that three of them have trained on a ring, and then a file."""

import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pfl.web.outcomes import of_training
from tests.living import BANKS, PATIENCE, Living, make_consortium
from tests.node.consortium.sharing import trial_in

SCRIPT = """
import sys
import numpy as np
import p2pfl

rows = int(sys.argv[1])
count = p2pfl.secure_sum({"count": rows})["count"] if sys.argv[2] == "sums" else 0
model = {"w": np.ones(4, np.float32)}

def validate(model):
    return {"weight": model["w"][0], "rows": rows, "count": count, "examples": rows}

with p2pfl.join(model=model, evaluate=validate) as federation:
    for _ in federation:
        model["w"] += rows / 8
"""


def run_scripts(banks, job, script, mode):
    banks.approve(job, tell=print)
    with ExitStack() as stack:
        processes = []
        for rows, name in enumerate(job.invited, start=1):
            command = [sys.executable, "-m", "p2pfl", "run", script, "--config", banks.folders[name]]
            processes.append(stack.enter_context(subprocess.Popen([*command, "--", str(rows), mode])))
            stack.callback(processes[-1].kill)
        assert not any(process.wait(PATIENCE) for process in processes)
    return [banks[name].job(job.id).wait(PATIENCE) for name in job.invited]


@pytest.mark.long
@pytest.mark.timeout(2 * PATIENCE)
def test_a_fourth_member_evaluates_the_model_with_its_totals(tmp_path, p2pfl):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    metrics = {"metrics": {"weight": {}, "rows": {}, "count": {}}}
    trial = trial_in(tmp_path, shared={"statistics": {"count": {"type": "int64"}}, **metrics}, share_metrics=False)
    with Living(make_consortium(tmp_path)) as banks:
        bank = banks.start()["bank-a"]
        training = bank.propose(
            like=trial, members=BANKS[:3], averaging={"topology": "ring", "settle_rounds": 500}, training={"rounds": 2}
        )
        run_scripts(banks, training, script, "sums")

        evaluation = bank.propose(continues=training, like=trial, training={"rounds": 0}, tell=print)
        for job in run_scripts(banks, evaluation, script, "sums"):
            assert job.shared_metrics()["final"]["metrics"] == pytest.approx({"weight": 1.5, "rows": 3, "count": 6})
        assert ["rows (mean)", pytest.approx(3), 4] in of_training(job, job.finished()).tables[0].rows
        exported = tmp_path / "model.safetensors"
        assert "over all 4 members: count 6 (mean)" in p2pfl("export", banks.folders["bank-d"], exported)
        np.testing.assert_equal(load_file(tmp_path / "model.totals.safetensors"), {"count": 6})

        of_file = bank.propose(
            start=str(exported), shared=metrics, training={"rounds": 0}, members=BANKS[:3], tell=print
        )
        for job in run_scripts(banks, of_file, script, "plain"):
            assert job.shared_metrics()["final"]["metrics"] == pytest.approx(
                {"weight": 1.5, "rows": 14 / 6, "count": 0}
            )
