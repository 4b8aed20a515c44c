"""On a graph, members' results have different hashes, so the ledger says whether their models agree."""

import numpy as np
import pytest
from safetensors.numpy import save_file

from p2pfl import save_model
from p2pfl.commands.text.ledger import entry_lines
from p2pfl.core.ledger import End
from p2pfl.gossip.consortium.results import AGREED, agreeing_members
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.audit import audit
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.disk.tensor_file import tensors_digest
from p2pfl.node.jobs.training.settled_model import agrees_with_result


def ended(banks, tmp_path, agreed=(1, 1, 1), values=(0.5, 0.5001, 0.51), topology="ring"):
    """Return a job whose members have results with these values, and state whether they have `agreed`."""
    names = list(banks.folders)
    save_model({"w": np.ones(4, np.float32)}, tmp_path / "start.safetensors")
    terms = {"task": "script", "start": str(tmp_path / "start.safetensors"), "averaging": {"topology": topology}}
    job = banks["bank-a"].propose(tell=print, **terms)
    banks.carry()
    for name in names[1:]:
        banks[name].job(job.id).approve()
    banks.carry()
    for name in ("bank-a", *names):  # It starts, and all sign.
        banks.step(name, job)
    for name, figure, value in zip(names, agreed, values, strict=True):
        file = banks[name].file
        folder = JobFolder.of(file.home, job.id)
        folder.begin()
        average = folder.path / "run" / "average.safetensors"
        average.parent.mkdir(exist_ok=True)
        save_file({"w": np.full(4, value, np.float32)}, average)
        end = End(job=job.id, outcome="done", result=tensors_digest(average), figures={AGREED: figure})
        decisions.end(file, banks[name].signer, file.ledger.job(job.id), end)
    banks.carry()
    return job


@pytest.mark.parametrize(
    ("agreed", "with_first", "said"),
    [
        ((1, 1, 1), 3, "the models of bank-a, bank-b, bank-c agree within averaging.tolerance, as they state"),
        ((0, 1, 1), 1, "WARNING: that is not known of bank-a"),
        ((0, 0, 1), 1, "WARNING: the results differ, and the members' models are not known to agree"),
    ],
)
def test_the_ledger_says_whether_different_results_agree(banks, tmp_path, agreed, with_first, said):
    job = ended(banks, tmp_path, agreed)
    file = banks["bank-c"].file
    assert entry_lines(file, file.ledger.entries)[-2].endswith(said)
    assert len(agreeing_members(file.ledger.job(job.id), list(banks.folders), "bank-a")) == with_first


def test_the_others_do_not_vouch_for_a_model_that_they_have_not_named(banks, tmp_path):
    job = ended(banks, tmp_path, values=(99.0, 0.5, 0.5))
    notes = audit(job.passport(tmp_path / "passport")).notes
    assert "bank-b, bank-c: no such result is named in this file" in notes
    assert any(note.endswith("rests on the word of bank-a") for note in notes)


@pytest.mark.parametrize(("topology", "warned"), [("ring", ["bank-c"]), ("groups", ["bank-b", "bank-c"])])
def test_a_continued_job_warns_only_members_whose_result_is_another_model(banks, tmp_path, topology, warned):
    earlier = ended(banks, tmp_path, topology=topology)
    job = banks["bank-a"].propose(continues=earlier.id, tell=print)
    banks.carry()
    for name in ("bank-b", "bank-c"):
        told = []
        banks[name].job(job.id).approve(tell=told.append)
        assert any("the initial model is not" in line for line in told) == (name in warned)


def test_rounding_is_no_difference_but_nan_and_other_tensors_are(banks, tmp_path):
    folder = JobFolder.of(banks["bank-a"].file.home, ended(banks, tmp_path).id).path
    own = {"w": np.ones(4, np.float16), "count": np.ones(1, np.int64)}
    save_file(own, folder / "run" / "average.safetensors")

    def agrees(**changed):
        save_file(own | changed, tmp_path / "model")
        return agrees_with_result(tmp_path / "model", folder)

    assert agrees(w=own["w"] + 2**-10)
    assert not agrees(w=own["w"] + 2**-9)
    assert not agrees(w=own["w"] * np.nan)
    assert not agrees(w=own["w"].reshape(2, 2))
    assert not agrees(count=own["count"] + 1)

    random = np.random.default_rng(0)
    exact = random.normal(0, 0.1, 10_000)
    own["w"] = exact.astype(np.float16)
    save_file(own, folder / "run" / "average.safetensors")
    assert agrees(w=(exact + random.normal(0, 1e-5, exact.size)).astype(np.float16))
    assert not agrees(w=np.nextafter(own["w"], np.float16(1)))
