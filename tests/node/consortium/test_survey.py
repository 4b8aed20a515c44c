"""A survey from its proposal to its export, among members without peers."""

import json
import re
import shutil
import time

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.survey import VALUES_FILE, lists_content
from p2pfl.core.verdict import Verdict
from p2pfl.node.consortium.followed_commands import command_of, following
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.policies import policy_for
from p2pfl.node.disk.inputs_file import write_trial_lists
from p2pfl.node.disk.trial_files import TrialCommand, write_command
from p2pfl.node.jobs.kind import JobFailed
from p2pfl.node.jobs.survey.files import hand_over, own_values
from p2pfl.node.jobs.survey.job import KIND
from p2pfl.node.jobs.survey.run import own_table, union_of
from p2pfl.node.monitoring.status_file import WAITS_FOR_SCRIPT
from p2pfl.node.upkeep.cleaning import all_leftovers, remove
from p2pfl.script.links.job_choice import job_to_try, needs_script, waiting_job
from p2pfl.web.language import reword
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.sharing import trial_in
from tests.node.consortium.surveys import HOSTILE, OWN, SURVEY, finish, in_force, total_of
from tests.web.browser import Browser

UNION = {"classes": [HOSTILE, "cat", "dog"]}


def trial_of(folder, lists, **values):
    trial = trial_in(folder, **values)
    write_trial_lists(trial, lists)
    return trial


def test_a_proposal_has_the_names_of_the_trials_lists_and_nothing_of_its_rows(banks, p2pfl, tmp_path):
    trial = trial_of(tmp_path, {"ward": ["oncology"]}, parameters={"lr": [0.1, 0.2]})
    printed = p2pfl("propose", banks.folders["bank-a"], "--like", trial, "--survey")
    (job,) = banks["bank-a"].jobs()
    assert f"p2pfl run SCRIPT --config {banks.folders['bank-a']} --job {job.id[:8]}" in printed
    (file,) = job.terms().files.iterdir()
    assert json.loads(file.read_text())["terms"] == {
        "survey": {"lists": ["ward"], "size": 16384},
        "parameters": {"lr": 0.1},
    }
    large = banks["bank-a"].propose(like=trial_of(tmp_path, {"code": list(range(4097))}), survey=True)
    assert large.terms().charter.survey.size == 65536


@pytest.mark.parametrize(
    ("lists", "values", "refusal"), [({}, {}, "no classes or categories"), ({"a": [1]}, {"epsilon": 3}, "has DP")]
)
def test_a_trial_with_nothing_to_survey_is_refused(banks, tmp_path, lists, values, refusal):
    with pytest.raises(InvalidConfig, match=refusal):
        banks["bank-a"].propose(like=trial_of(tmp_path, lists, **values), survey=True)
    with pytest.raises(InvalidConfig, match="add --like and the trial's folder"):
        banks["bank-a"].propose(survey=True)


def test_the_proposers_export_prints_its_own_trial_again_with_the_values(banks, p2pfl, tmp_path, monkeypatch):
    trial = trial_of(tmp_path, {"classes": ["cat"]})
    write_command(trial, TrialCommand(folder=str(tmp_path), words=("p2pfl", "run", "my train.py", "--", "data")))
    first = banks["bank-a"].propose(like=trial, survey=True, size=256).withdraw()
    job = finish(banks, in_force(banks, banks["bank-a"].propose(like=first)))
    export = ("export", banks.folders["bank-a"], "values.json", "--job", job.id)
    monkeypatch.chdir(tmp_path)
    assert "next: p2pfl run 'my train.py' --inputs values.json -- data" in p2pfl(*export)
    monkeypatch.chdir(trial)
    assert f"next: cd {tmp_path} && p2pfl run 'my train.py' --inputs {trial}/values.json -- data" in p2pfl(*export)


@pytest.mark.parametrize(
    ("values", "options", "refusal"),
    [
        (["Yes", 1], (), "has texts such as 'Yes' and numbers such as 1"),
        ([1], ("--epsilon", "3"), "leave out --inputs"),
    ],
)
def test_a_trial_refuses_values_that_it_cannot_take(p2pfl, tmp_path, values, options, refusal):
    (tmp_path / "train.py").touch()
    (tmp_path / "values.json").write_bytes(lists_content({"labels": values}))
    assert refusal in p2pfl("run", tmp_path / "train.py", "--inputs", tmp_path / "values.json", *options, code=2)


def test_the_approval_says_what_a_survey_shows(banks):
    job = banks["bank-a"].propose(SURVEY | {"lists": ['a"; \x1b[2J']})
    banks.carry()
    arrived = banks["bank-b"].job(job.id)
    summary = arrived.summary()
    assert 'lists "a\', \N{REPLACEMENT CHARACTER}[2J"; your script selects' in summary.reads
    for risk in ("nobody else has", "among three members", "overflows", "malicious member"):
        assert risk in summary.others_learn
    assert arrived.judgment().verdict is Verdict.PEOPLE
    for text in (*summary, arrived.judgment().reason):
        assert not re.search(r"[a-z]+ [a-z]+", reword("zh", text)), "add this clause to zh.toml"


@pytest.mark.parametrize(
    ("change", "refusal"),
    [
        ({"min_members": 2}, "needs 3 members"),
        ({"members": ["bank-b"]}, "needs 3 members"),
        ({"size": 1000}, "choose one of 256, 1024"),
        ({"lists": []}, "lists"),
        ({"lists": ["a", "a"]}, "occurs twice"),
        ({"epsilon": 3}, "epsilon"),
    ],
)
def test_terms_that_a_survey_cannot_keep_are_refused(banks, change, refusal):
    with pytest.raises(InvalidConfig, match=refusal):
        banks["bank-a"].propose(SURVEY | change)


@pytest.mark.parametrize("kind", ["training", "survey"])
def test_no_policy_approves_it(banks, kind):
    policy = {"kinds": [kind], "dataset": "loans", "proposers": ["bank-a"], "members": list(BANKS[:3])}
    banks.configure("bank-b", lambda values: values.update(approve=[policy | {"without_noise": True}]))
    job = banks["bank-a"].propose(SURVEY)
    banks.carry()
    file = banks["bank-b"].file
    if kind == "training":
        assert policy_for(file, file.find(job.id)) is None
    else:
        with pytest.raises(InvalidConfig, match="somebody has to run a script for it"):
            policy_for(file, file.find(job.id))


def test_a_dataset_with_a_privacy_budget_refuses_it(banks):
    banks.add_dataset("bank-a", "loans", "loans.csv", epsilon=3.0)
    with pytest.raises(InvalidConfig, match="this job has no differential privacy"):
        banks["bank-a"].propose(SURVEY)


def test_a_person_starts_its_script_and_no_follower(banks, p2pfl):
    folder = banks.folders["bank-b"]
    with following(banks["bank-b"].file.home, "loans", "python train.py"):
        job = banks["bank-b"].job(in_force(banks).id)
        assert not needs_script(job)
        assert not command_of(job)
        JobFolder(job.in_force().folder).progress(WAITS_FOR_SCRIPT)
        assert f"next: p2pfl run SCRIPT --config {folder} --job {job.id[:8]}" in p2pfl("jobs", folder, job.id)
    assert waiting_job(folder) == job.id
    with pytest.raises(InvalidConfig, match="--alone needs a job's settings"):
        job_to_try(folder)


def test_two_surveys_that_differ_by_one_member_get_a_warning(tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS))
    in_force(banks)
    told = []
    banks["bank-a"].propose(SURVEY, tell=told.append)
    assert not told
    banks["bank-a"].propose(SURVEY, members=BANKS[:3], tell=told.append)
    assert "can show the own classes or categories of bank-d" in told[0]


def test_a_second_survey_of_the_same_list_gets_a_warning(banks):
    first = finish(banks, in_force(banks))
    told = []
    banks["bank-a"].propose({**SURVEY, "lists": ["ward"]}, tell=told.append)
    assert not told
    second = banks["bank-a"].propose(SURVEY, tell=print)
    banks.carry()
    banks["bank-b"].job(second.id).approve(tell=told.append)
    (warning,) = (line for line in told if f"job {first.id[:8]} has surveyed your values before" in line)
    assert not re.search("[a-z]+ [a-z]+", reword("zh", warning[warning.index("job ") :]))


def test_a_restart_compares_the_values_and_keeps_the_first(banks):
    job = in_force(banks).in_force()
    hand_over(job.folder, {"classes": ["cat", "dog"]}, job.charter.survey)
    hand_over(job.folder, {"classes": ["dog", "cat"]}, job.charter.survey)
    with pytest.raises(InvalidConfig, match="not those that this member has given"):
        hand_over(job.folder, {"classes": ["cat"]}, job.charter.survey)
    assert own_values(job.folder) == {"classes": ["cat", "dog"]}


def test_the_table_is_filled_once_and_is_the_same_after_a_lost_folder(banks):
    job, signer = in_force(banks).in_force(), banks["bank-a"].signer
    first = own_table(job, {"classes": ["cat"]}, signer)
    np.testing.assert_array_equal(own_table(job, {"classes": ["dog"]}, signer), first)
    shutil.rmtree(job.folder / "run" / "shared")
    np.testing.assert_array_equal(own_table(job, {"classes": ["cat"]}, signer), first)
    other_member = banks["bank-b"].job(job.id).in_force()
    assert not np.array_equal(own_table(other_member, {"classes": ["cat"]}, banks["bank-b"].signer), first)


@pytest.mark.parametrize(
    ("lists", "refusal"),
    [
        ({}, "asks for the list 'classes', which this script does not make"),
        ({"classes": [], "names": ["Ada"]}, "does not ask for the list 'names'"),
        ({"classes": list(range(257))}, "257 entries, and the survey has size = 256; .* --set size=1024"),
    ],
)
def test_values_that_do_not_fit_are_not_taken(banks, lists, refusal):
    job = in_force(banks).in_force()
    with pytest.raises(InvalidConfig, match=refusal):
        hand_over(job.folder, lists, job.charter.survey)
    assert own_values(job.folder) is None


@pytest.mark.filterwarnings("ignore:.*has surveyed your values before")
def test_an_overflow_names_the_setting_and_the_next_proposal_takes_it(banks):
    job = in_force(banks, banks["bank-a"].propose(SURVEY, parameters={"lr": 0.5}))
    total = total_of(banks, job, {name: [f"{name} {number}" for number in range(256)] for name in OWN})
    with pytest.raises(JobFailed, match=r"more entries than size = 256.* --set size=1024"):
        union_of(job.in_force(), total)
    again = banks["bank-a"].propose(like=job).terms().charter
    assert (again.survey.size, again.survey.lists, again.parameters) == (1024, ("classes",), {"lr": 0.5})


def test_a_member_whose_value_was_removed_is_warned_and_ends_like_the_others(banks, p2pfl):
    job = in_force(banks)
    total_of(banks, job)
    finish(banks, job, total_of(banks, job, {name: OWN[name] for name in ("bank-a", "bank-b")}))
    assert "lacks 1 of this member's values" in p2pfl("jobs", banks.folders["bank-c"], job.id)
    assert "WARNING" not in p2pfl("jobs", banks.folders["bank-a"], job.id)
    assert set(job.ended.values()) == {"done"}


def test_export_writes_the_values_and_no_model(banks, p2pfl, tmp_path):
    job = finish(banks, in_force(banks))
    folder, values = banks.folders["bank-b"], tmp_path / "values.json"
    assert job.result() == UNION
    printed = p2pfl("export", folder, values, "--job", job.id, "--passport")
    assert f"next: p2pfl run SCRIPT --inputs {values}" in printed
    assert json.loads(values.read_text("ascii")) == {"format": 1, "lists": UNION}
    assert "survey" in p2pfl("verify", f"{values}.passport")
    model = tmp_path / "model.safetensors"
    assert "is a survey, and has no model" in p2pfl("export", folder, model, "--job", job.id, code=2)
    assert "has no training job" in p2pfl("export", folder, model, code=2)
    assert "applies only to a model" in p2pfl("export", folder, values, "--job", job.id, "--best", code=2)
    assert "only a training job" in p2pfl("propose", folder, "--continue", job.id, code=2)
    assert "has no model" in p2pfl("evaluate", folder, "--job", job.id, code=2)


def test_other_members_values_stay_text_in_the_terminal_and_on_the_page(banks, p2pfl):
    job = finish(banks, in_force(banks))
    printed = p2pfl("jobs", banks.folders["bank-a"], job.id)
    assert repr(HOSTILE) in printed
    assert [line for line in printed.splitlines() if line.startswith("next:")] == [printed.splitlines()[-1]]
    page = Browser(banks.folders["bank-a"]).enter()
    for language in ("en", "zh"):
        shown = page.ask(f"{language}/jobs/{job.id}").text
        assert "<td>=1+1 &lt;b&gt;\N{REPLACEMENT CHARACTER}[2J\N{REPLACEMENT CHARACTER}" in shown
        for screen in ("", "jobs", "ledger", f"again/{job.id}"):
            assert page.ask(f"{language}/{screen}").status == 200


def test_the_page_approves_it_and_says_that_a_script_must_follow(banks):
    job = banks["bank-a"].propose(SURVEY)
    banks.carry()
    page = Browser(banks.folders["bank-b"]).enter()
    shown = page.ask(f"en/jobs/{job.id}")
    assert "The others will learn the classes and categories of all members" in shown.text
    assert "must then run your script" in shown.text
    page.ask(f"en/jobs/{job.id}", [*shown.fields(), ("do", "approve")])
    assert "bank-b" in banks["bank-b"].job(job.id).approved


def test_cleaning_removes_all_values(banks):
    job = finish(banks, in_force(banks))
    folder = job.finished().folder
    (leftovers,) = all_leftovers(banks["bank-a"].file, time.time())
    remove(leftovers)
    assert not [path for path in folder.rglob("*") if path.is_file() and b"cat" in path.read_bytes()]
    assert not (folder / "run").exists()


@pytest.mark.filterwarnings("ignore:.*has surveyed your values before")
def test_the_hash_in_the_ledger_does_not_follow_from_the_values(banks):
    first, second = (finish(banks, in_force(banks)).finished() for _ in range(2))
    assert KIND.result(first) == KIND.result(second)
    assert KIND.digest_of(first.folder / VALUES_FILE) != KIND.digest_of(second.folder / VALUES_FILE)
