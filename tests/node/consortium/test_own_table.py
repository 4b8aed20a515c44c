"""A member whose table differs from a training job's terms is told so."""

import re
from types import SimpleNamespace

import pandas as pd
import pytest

from p2pfl.core.errors import RoundFailed
from p2pfl.node.jobs.training import run
from p2pfl.node.jobs.training.job import KIND
from tests.web.browser import Browser


def test_a_training_that_loses_all_rows_warns_its_own_operator_before_the_first_round(banks, monkeypatch):
    job = banks["bank-a"].propose(target="default")
    banks.carry()
    for name in ("bank-b", "bank-c"):
        banks[name].job(job.id).approve()
    banks.carry()
    for name in ("bank-a", "bank-b", "bank-a", "bank-c"):
        banks.step(name, job)
    handle = banks["bank-b"].job(job.id)
    own = handle.in_force()
    path = own.dataset.table_path()
    frame = pd.read_csv(path)
    frame.assign(default=["good", "bad"] * (len(frame) // 2)).to_csv(path, index=False)
    monkeypatch.setattr(run, "run_charter", lambda *_: None)
    runtime = SimpleNamespace(progress=lambda *_: None, transport=None, signer=None, dropped_out=set)
    with pytest.raises(RoundFailed, match="was stopped"):
        KIND.run(own, runtime)
    told = "\n".join(handle.view().warnings)
    assert "the model learns from 0 rows" in told
    assert "reading.derive.default" in told
    assert not job.view().warnings
    page = Browser(banks.folders["bank-b"]).enter().ask(f"en/jobs/{job.id}").text
    assert re.search("Check your table.*the model learns from 0 rows", page, re.DOTALL)
