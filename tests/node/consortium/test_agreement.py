"""On a graph, members' results have different hashes, so the ledger says whether their models agree."""

import warnings

import numpy as np
import pytest
from safetensors.numpy import save_file

from p2pfl import save_model
from p2pfl.commands.text.ledger import entry_lines
from p2pfl.core.ledger import End
from p2pfl.gossip.consortium.results import AGREED, ReportedModels, agreeing_members
from p2pfl.gossip.overlay.settle import why_unproven, why_unsettled
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.audit import audit
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.disk.tensor_file import tensors_digest
from p2pfl.node.jobs.training.ending import end_trace_of_fetched
from p2pfl.node.jobs.training.job import home_of
from p2pfl.node.jobs.training.settled_model import agrees_with_result
from p2pfl.script.links.job_peer import JobPeer
from p2pfl.script.links.peer_link import PeerLink
from tests.web.browser import Browser


def ended(banks, tmp_path, agreed=(1, 1, 1), values=(0.5, 0.5001, 0.51), topology="ring"):
    """Return a job whose members have results with these values, and state whether they have `agreed`."""
    names = list(banks.folders)
    save_model({"w": np.ones(4, np.float32)}, tmp_path / "start.safetensors")
    averaging = {"topology": topology, "settle_rounds": 500}
    terms = {"task": "script", "start": str(tmp_path / "start.safetensors"), "averaging": averaging}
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
        ((0, 1, 1), 1, "(bank-a); agree on whose model to use"),
        ((0, 0, 1), 1, "(bank-c); agree on whose model to use"),
    ],
)
def test_the_ledger_says_whether_different_results_agree(banks, tmp_path, agreed, with_first, said):
    job = ended(banks, tmp_path, agreed)
    file = banks["bank-c"].file
    assert entry_lines(file, file.ledger.entries)[-2].endswith(said)
    assert len(agreeing_members(file.ledger.job(job.id), list(banks.folders), "bank-a")) == with_first


@pytest.mark.parametrize(
    "doubt", ["", why_unproven(["bank-c"]), why_unsettled(9)], ids=["sure", "unproven", "unsettled"]
)
@pytest.mark.parametrize("last", [0.5, 0.7])
def test_different_models_are_told_in_one_wording_and_equal_ones_never(banks, tmp_path, p2pfl, last, doubt):
    job = ended(banks, tmp_path, agreed=(0, 0, 0), values=(0.5, 0.5, last))
    folder = banks.folders["bank-a"]
    home = home_of(job.finished())
    save_file({"w": np.full(4, 0.5, np.float32)}, home.run_path / "model.safetensors", {"warning": doubt})
    end_trace_of_fetched(home, rounds=1)
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        PeerLink(JobPeer(folder, job.id)).load_last_average(lambda _: None)
    exported = tmp_path / "out.safetensors"
    texts = [
        str([str(each.message) for each in warned]),
        p2pfl("jobs", folder),
        p2pfl("jobs", folder, job.id),
        p2pfl("jobs", folder, job.id, "--json"),
        p2pfl("export", folder, exported, "--passport"),
        str(metadata_in(exported)),
        p2pfl("verify", exported),
        p2pfl("ledger", folder),
        Browser(folder).enter().ask(f"en/jobs/{job.id}").text,
    ]
    ours, theirs = (banks[name].job(job.id).view().result[:8] for name in ("bank-a", "bank-c"))
    for text in texts:
        if ours == theirs:
            assert "different models" not in text
            assert "whose model" not in text
        else:
            assert f"members report different models: {ours} (bank-a, bank-b), {theirs} (bank-c)" in text
            assert "may have different" not in text
            assert "agree with those" not in text


def test_a_doubt_stays_until_all_have_reported_and_other_warnings_always():
    own = f"{why_unproven([])}; another warning"
    assert ReportedModels({"00": ("a", "b")}, is_complete=False).amended(own) == own
    assert ReportedModels({"00": ("a", "b")}, is_complete=True).amended(own) == "another warning"


def test_the_others_do_not_vouch_for_a_model_that_they_have_not_named(banks, tmp_path):
    job = ended(banks, tmp_path, values=(99.0, 0.5, 0.5))
    notes = audit(job.passport(tmp_path / "passport")).notes
    assert "bank-b, bank-c: no such result is named in this file" in notes
    assert any(note.endswith("rests on the word of bank-a") for note in notes)


@pytest.mark.parametrize(("topology", "warned"), [("ring", ["bank-c"]), ("groups", ["bank-b", "bank-c"])])
def test_a_continued_job_warns_only_members_whose_result_is_another_model(banks, tmp_path, topology, warned):
    earlier = ended(banks, tmp_path, topology=topology)
    job = banks["bank-a"].propose(continues=earlier.id, averaging={"settle_rounds": 500}, tell=print)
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
