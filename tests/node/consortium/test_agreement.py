"""On a graph, members' results have different hashes, so the ledger says whether their models agree."""

import numpy as np
import pytest

from p2pfl import save_model
from p2pfl.commands.text.ledger import entry_lines
from p2pfl.core.ledger import End
from p2pfl.gossip.consortium.results import AGREED, agreeing_members
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.job_folder import JobFolder


@pytest.mark.parametrize(
    ("agreed", "with_first", "said"),
    [
        ((1, 1, 1), 3, "the models of bank-a, bank-b, bank-c agree within averaging.tolerance, as they state"),
        ((0, 1, 1), 1, "WARNING: that is not known of bank-a"),
        ((0, 0, 1), 1, "WARNING: the results differ, and the members' models are not known to agree"),
    ],
)
def test_the_ledger_says_whether_different_results_agree(banks, tmp_path, agreed, with_first, said):
    names = list(banks.folders)
    save_model({"w": np.ones(4, np.float32)}, tmp_path / "start.safetensors")
    terms = {"task": "script", "start": str(tmp_path / "start.safetensors"), "averaging": {"topology": "ring"}}
    job = banks["bank-a"].propose(tell=print, **terms)
    banks.carry()
    for name in names[1:]:
        banks[name].job(job.id).approve()
    banks.carry()
    for name in ("bank-a", *names):  # It starts, and all sign.
        banks.step(name, job)
    for number, (name, figure) in enumerate(zip(names, agreed, strict=True)):
        file = banks[name].file
        JobFolder.of(file.home, job.id).begin()
        end = End(job=job.id, outcome="done", result=str(number) * 64, figures={AGREED: figure})
        decisions.end(file, banks[name].signer, file.ledger.job(job.id), end)
    banks.carry()
    assert entry_lines(file, file.ledger.entries)[-2].endswith(said)
    assert len(agreeing_members(file.ledger.job(job.id), names, "bank-a")) == with_first
