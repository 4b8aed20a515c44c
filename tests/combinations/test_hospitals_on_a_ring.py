"""Five hospitals that reach only their neighbors run the manual's script on a ring, and two restart in the join."""

import re
import runpy
import shlex
from pathlib import Path
from types import SimpleNamespace

import joblib
import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file
from sklearn.base import clone
from sklearn.metrics import roc_auc_score

from p2pfl.core.wire import Part
from tests.combinations.checks import masked
from tests.combinations.forks import forking_python
from tests.combinations.job import PROPOSER, Job, consortium_for
from tests.combinations.rows import Row
from tests.living import Living

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "examples/study/train.py"
JOIN = 24
"""Of the manual's 30 rounds."""


@pytest.fixture(scope="module")
def python():
    with forking_python("tests.combinations.ring_faults") as program:
        yield program


def restart_at(job, round, part, *names):
    """Run all scripts, and restart these members' peers and scripts when they are about to send such a chunk."""
    for name in names:
        Path(name, "stalls-at").write_text(f"{round} {part:d}")
    job._run_scripts(*job.folders)
    job.until(lambda: all(Path(name, "has-stalled").exists() for name in names), "they have reached that stage")
    for name in names:
        job.kill(name)
        job._kill_script(name)
        Path(name, "stalls-at").unlink()
    job.launch(*names)
    job.until(lambda: all(job[name].peer.is_serving for name in names), "their peers run again")
    job._run_scripts(*names)


class Hospitals(Job):
    def close_ports(self):
        names = list(self.folders)
        ports = [self[name].file.home.config.announce[0].rpartition("/")[2] for name in names]
        for place, name in enumerate(names):
            (self.folders[name] / "closed-ports").write_text(f"{ports[place - 2]} {ports[place - 3]}")

    def restart(self):
        restart_at(self, JOIN, Part.UPLOAD, "site-1", "site-3")  # Without them, the ring is split.

    def _run_scripts(self, *names):
        for name in names:
            words = ("run", SCRIPT, "--config", ".", "--", f"../{name}.csv")
            self._scripts[name] = self._spawn(name, f"{name}-script.log", *words)


def write_sites(names):
    """Give each hospital the example's patients of one age group. Return all training rows, and all validation rows."""
    runpy.run_path(str(SCRIPT.with_name("make_sites.py")))
    patients = pd.concat(pd.read_csv(f"{site}.csv") for site in ("north", "south", "east", "west"))
    patients["split"] = np.where(patients["patient"] % 2, "train", "validation")
    for name, rows in zip(names, np.array_split(patients["age"].to_numpy().argsort(), len(names)), strict=True):
        patients.iloc[rows].to_csv(f"{name}.csv", index=False)
    return patients.query("split == 'train'"), patients.query("split == 'validation'")


def options_in_manual():
    section = (ROOT / "docs/hospitals.md").read_text().partition("### On a ring")[2]
    return shlex.split(re.search(r"--topology ring .*?\.csv", section, re.DOTALL)[0].replace("\\\n", ""))


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_all_end_with_one_model_whose_auc_is_that_of_scikit_learn(python, p2pfl, tmp_path):
    row = Row.of("ring", "restart")
    with (
        consortium_for(row, tmp_path) as (folders, _),
        Hospitals(row, folders, python, p2pfl) as job,
    ):
        training, validation = write_sites(folders)
        trial = p2pfl("run", SCRIPT, "--sites", ",".join(folders), "--run", "trial", *options_in_manual())
        assert trial.code == 0, trial.error
        job.close_ports()
        job.agree(["propose", PROPOSER, "--like", "trial"])
        job.run()

    assert job.proposed.state == "done"
    assert list(tmp_path.glob("*/was-refused"))
    assert not list(masked(SimpleNamespace(job=job, names=folders)))
    assert min(line["rounds"] for line in job.trace(PROPOSER, "shared")) > JOIN
    assert p2pfl("export", PROPOSER, "best.safetensors").code == 0
    weights = load_file("best.safetensors")
    pooled = clone(joblib.load(next(folders[PROPOSER].rglob("inputs.joblib")))).fit(training)
    inputs = torch.tensor(pooled.transform(validation)).float()
    scores = (inputs @ weights["0.weight"].T + weights["0.bias"]).relu() @ weights["2.weight"][0]
    auc = roc_auc_score(validation["progression"] == "fast", scores)
    assert auc > 0.7
    for name, folder in folders.items():
        (saved,) = folder.rglob("model.pt")
        torch.testing.assert_close(torch.load(saved), weights, rtol=0, atol=0)
        printed = re.search(r"the final model, over all members: auc ([\d.]+\d)", job.printed(name))
        assert float(printed[1]) == pytest.approx(auc, abs=5e-4)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_a_join_that_breaks_after_unmasking_fails_the_job_which_can_be_continued(python, p2pfl, tmp_path):
    row = Row.of("ring")
    with consortium_for(row, tmp_path) as (folders, proposal), Job(row, folders, python, p2pfl) as job:
        job.agree([*proposal, "--set=deadlines.round=20"])
        restart_at(job, job.proposed.terms().charter.join_round, Part.RESULT, *folders)
        Living.until(job, lambda: all(script.poll() is not None for script in job._scripts.values()))
        job._scripts.clear()
        assert job.finish(job.proposed).state == "failed"
        assert all("--continue JOB --unfinished" in job.printed(name) for name in folders)
        assert not list(masked(SimpleNamespace(job=job, names=folders)))

        told = []
        job.proposed = job[PROPOSER].propose(continues=job.proposed, unfinished=True, tell=told.append)
        assert any("all invited members see site-0's last average" in line for line in told)
        job.approve(job.proposed, dataset=None, confirm=lambda *_: None)
        job.run()
        assert job.proposed.state == "done"
