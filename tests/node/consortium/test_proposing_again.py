"""Which dataset a job gets, and `propose --like`. No peer runs."""

import json

import pytest

from p2pfl import studies
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.policies import policy_for
from p2pfl.node.disk.home import change_settings

BANKS = ("bank-a", "bank-b", "bank-c")
STROKE = {"data": {"path": "loans.csv"}, "datasets": {"stroke": {"path": "stroke.csv"}}}


def test_approve_takes_the_data_set_of_the_proposers_name_and_says_when_it_has_none(banks, p2pfl):
    for name in BANKS[:2]:
        change_settings(banks[name].file.home, STROKE)
    job = banks.propose(dataset="stroke")
    assert 'on its dataset "stroke"' in p2pfl("approve", "--yes", banks.folders["bank-b"], job.id)
    said = p2pfl("approve", "--yes", banks.folders["bank-c"], job.id)
    assert "bank-a has proposed it on its dataset stroke, and this member gives loans" in said
    banks.carry()
    assert job.datasets == {"bank-a": "stroke", "bank-b": "stroke", "bank-c": "loans"}
    banks.run(job)
    names = "datasets: stroke at bank-a, bank-b; loans at bank-c"
    assert names in p2pfl("jobs", banks.folders["bank-c"], job.id)
    assert names in p2pfl("verify", job.passport(banks.folders["bank-a"] / "job.passport"))


def test_another_data_set_than_the_meant_one_is_told_and_no_policy_gives_it(banks, p2pfl):
    policy = {"kinds": ["toy"], "proposers": ["bank-a"], "members": ["bank-a", "bank-c"]}
    change_settings(banks["bank-a"].file.home, STROKE)
    change_settings(banks["bank-b"].file.home, STROKE | {"approve": [policy]})
    job = banks.propose(dataset="stroke")
    file = banks["bank-b"].file
    with pytest.raises(InvalidConfig, match="it is for the dataset default, and bank-a has proposed the job on stroke"):
        policy_for(file, file.find(job.id))
    assert "and this member gives default" in p2pfl("approve", "--yes", file.home.path, job.id, "--dataset", "default")


def test_a_study_is_proposed_again_with_all_that_is_not_changed(banks, p2pfl):
    study = studies.Describe(columns=["income"], where="age > 30", min_rows=7)
    first = banks["bank-a"].propose(study, title="incomes", options={"consent": ["bank-a"], "min_rows": 7}).withdraw()
    again = banks["bank-a"].job(
        json.loads(p2pfl("propose", banks.folders["bank-a"], "--like", first.id, "--json"))["id"]
    )
    assert (again.title, again.invited, again.datasets) == ("incomes", BANKS, {"bank-a": "loans"})
    assert JobFolder(again.terms().folder).options == {"min_rows": 7}
    assert again.terms().charter.study == first.terms().charter.study
    changed = banks["bank-a"].propose(like=first, min_rows=9).terms().charter.study
    assert changed == first.terms().charter.study.changed(min_rows=9)


@pytest.mark.long_except("tabular@2")
@pytest.mark.parametrize("task", ["tabular", "tabular@2"])
def test_a_training_is_proposed_again_also_without_its_initial_model(banks, task):
    first = banks["bank-a"].propose(target="default", task=task).withdraw()
    folder = JobFolder(first.terms().folder)
    folder.discard_files()
    assert JobFolder(banks["bank-a"].propose(like=first).terms().folder).terms() == folder.terms()
    longer = banks["bank-a"].propose(like=first, training={"rounds": 200}).terms().charter
    assert (longer.training.rounds, longer.rounds) == (200, 200)  # the noise follows from the new terms
    with pytest.raises(InvalidConfig, match="target does not apply with --like"):
        banks["bank-a"].propose(like=first, target="region")


@pytest.mark.long
def test_a_training_is_proposed_again_with_a_wider_range(banks):
    first = banks["bank-a"].propose(target="default").withdraw()
    again = banks["bank-a"].propose(like=first, task={"table": {"columns": {"income": {"high": 500_000}}}})
    before, after = (job.terms().charter.task.table.columns for job in (first, again))
    assert (after["income"].high, after["age"]) == (500_000, before["age"])
    assert again.judgment() == first.judgment()


def test_only_a_member_that_has_approved_a_job_proposes_it_again(banks):
    job = banks.propose(approvers=["bank-b"], warning="")
    assert banks["bank-b"].propose(like=job.id).proposer == "bank-b"
    with pytest.raises(InvalidConfig, match="bank-c has not approved that job"):
        banks["bank-c"].propose(like=job.id)


@pytest.mark.parametrize(("given", "note"), [((), "Contract 4"), (("--note", "new"), "new"), (("--note", ""), "")])
def test_a_job_is_proposed_again_with_its_note_unless_one_is_given(banks, p2pfl, given, note):
    first = banks.propose(note="Contract 4")
    said = p2pfl("propose", banks.folders["bank-a"], "--like", first.id, *given)
    assert [job.note for job in banks["bank-a"].jobs() if job.id != first.id] == [note]
    assert (f'with the note "{note}"' in said) == bool(note)
