"""Jobs of scripts with shared values, among members without peers."""

import shutil

import numpy as np
import tomlkit
from safetensors.numpy import save_file

import p2pfl
from p2pfl.core.ledger import End
from p2pfl.core.terms.shared import TOTALS_FILE
from p2pfl.node.consortium import decisions
from p2pfl.node.disk.run_files import AVERAGE_FILE, MODEL_FILE
from p2pfl.node.disk.tensor_file import tensors_digest
from p2pfl.node.jobs.training.job import home_of

STATISTICS = {"count": {"type": "int64"}, "sum": {"shape": [2], "type": "float64"}}
TOTALS = {"count": np.array(9), "sum": np.array([0.1, 2.5])}
AUC = {"kind": "BinaryAUROC", "states": {"confmat": {"shape": [200, 2, 2], "type": "int64"}}, "thresholds": "a" * 64}
METRICS = {"auc": AUC, "loss": {}}
BOTH = {"statistics": STATISTICS, "metrics": METRICS}


def trial_in(folder, **values):
    """Write what `propose --like` reads of a trial, and return its folder."""
    folder = folder / "trial"
    folder.mkdir(exist_ok=True)
    p2pfl.save_model({"w": np.ones(4, np.float32)}, folder / "start.safetensors")
    (folder / "job.toml").write_text(tomlkit.dumps({"task": "script", "start": "start.safetensors", **values}))
    return folder


def finish(banks, job):
    """Let all who are invited approve a job, and end it with its initial model and `TOTALS`."""
    banks.carry()
    for name in set(job.invited) - {job.proposer}:
        banks[name].job(job.id).approve(tell=print)
    banks.carry()
    for name in (job.proposer, *job.invited):
        banks.step(name, job)
    for name in job.invited:
        bank = banks[name]
        own = bank.job(job.id).in_force()
        run = home_of(own).run_path
        run.mkdir(exist_ok=True)
        for file in (AVERAGE_FILE, MODEL_FILE):
            shutil.copyfile(own.files / own.charter.model.file, run / file)
        if own.charter.shared is not None and own.charter.shared.sums_statistics:
            save_file(TOTALS, run / TOTALS_FILE, {"own": "a secret"})
        end = End(job=job.id, outcome="done", result=tensors_digest(run / AVERAGE_FILE))
        decisions.end(bank.file, bank.signer, bank.file.find(job.id), end)
    banks.carry()
    return job
