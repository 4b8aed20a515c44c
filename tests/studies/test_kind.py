"""What a member checks before it approves, signs and starts a study. No peer runs."""

import json
from dataclasses import replace

import pandas as pd
import pytest

from p2pfl import studies
from p2pfl.core.config import Policy
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.upload_log import Answered
from p2pfl.node.consortium.peer_state import SERVE_LOCK, PeerState, write_peer_state
from p2pfl.node.consortium.policies import _against_terms
from p2pfl.node.disk.store import exclusive
from p2pfl.node.jobs.kind import EarlierJob, JobFailed, Result
from p2pfl.studies.job.kind import KIND, StudyOptions
from p2pfl.studies.job.model import StudyModel
from p2pfl.studies.job.run import keep_ending, study_machine
from tests.living import BANKS
from tests.studies.proposals import RUNTIME, edit, proposed
from tests.studies.samples import model_of


def test_the_six_lines_say_what_the_study_reveals_and_when_its_rules_hold(banks):
    job, _ = proposed(banks, studies.Trees(target="default", depth=7, where="age > 30"))
    summary = KIND.summary(job)
    assert "age, income, debt, region, default" in summary.reads
    assert "where age > 30; target = default; depth = 7" in summary.reads
    assert "can guess the target from the model, above all a rare one" in summary.others_learn
    assert "hold only while all members run this program" in summary.others_learn
    assert "exact" not in summary.noise
    assert "guarantees no privacy" in summary.noise


def test_a_stored_study_keeps_the_key_that_new_ones_lack(banks):
    job, _ = proposed(banks, studies.Regression("debt ~ age + region"))
    terms = job.charter.terms()
    assert "needs_p2pfl_0_3" not in terms
    stored = KIND.charter(terms | {"needs_p2pfl_0_3": True}, "bank-a", {})  # as 0.11.0 proposes it
    assert stored.terms()["needs_p2pfl_0_3"]
    KIND.check_terms(replace(job, charter=stored))


def test_a_study_that_a_member_would_run_with_release_0_2_is_refused(banks):
    # That release orders these terms otherwise, in sums of the same shape.
    job, _ = proposed(banks, studies.Regression("debt ~ age:income + income + age"))
    file = banks["bank-a"].file
    with exclusive(file.folder, "", SERVE_LOCK):
        write_peer_state(file, PeerState(releases={"bank-b": "0.11.0", "stranger": "0.2.0"}))
        KIND.verify_members(job)
        write_peer_state(file, PeerState(releases={"bank-b": "0.2.0"}))
        for check in (KIND.check_terms, KIND.check, KIND.verify_members):
            with pytest.raises(InvalidConfig, match=r"bank-b runs p2pfl 0\.2.*must upgrade"):
                check(job)


def test_a_member_without_rows_in_the_subgroup_can_approve(banks):
    job, checked = proposed(banks, studies.InformationValue(target="default", columns=["debt"], where="age > 200"))
    assert (checked.notes[-1], checked.warnings) == ("0 rows take part", ())
    KIND.verify_rows(job)


def test_a_proposal_names_no_rare_value_and_an_approver_is_warned_of_what_it_adds(banks):
    path = banks.folders["bank-a"] / "loans.csv"
    pd.read_csv(path).assign(region=["east"] * 4 + ["north"] * 196).to_csv(path, index=False)
    job, checked = proposed(banks, studies.Describe(columns=["region"]))
    assert job.charter.columns["region"].values == ("north",)
    assert (checked.warnings, checked.conditions["levels"]) == ((), {})
    other = KIND.check(replace(job, dataset=banks["bank-b"].file.home.dataset("loans"), folder=job.folder / "b" / "b"))
    assert other.conditions["levels"] == {"region": ["south"]}
    assert "tells all members that region has the values south" in other.warnings[0]
    charter = KIND.charter(job.charter.terms(), "bank-a", {"bank-b": other.conditions, "bank-c": {"min_rows": 9}})
    assert (charter.columns["region"].values, charter.study.min_rows) == (("north", "south"), 9)
    for wrong in ({"levels": {"age": ["1"]}}, {"min_rows": 10**6}, {"more": 1}):
        with pytest.raises(InvalidConfig):
            KIND.charter(job.charter.terms(), "bank-a", {"bank-b": wrong})


def test_a_data_set_refuses_less_than_its_floor_and_two_members_need_open_sums(banks):
    with pytest.raises(InvalidConfig, match="needs 5; approve with --min-rows 5"):
        proposed(banks, studies.Describe(min_rows=1))
    with pytest.raises(InvalidConfig, match="--open-sums"):
        proposed(banks, studies.Describe(), min_members=2)
    banks.add_dataset("bank-a", "loans", "loans.csv", min_rows=12)
    assert proposed(banks, studies.Describe())[0].charter.study.min_rows == 12
    banks.add_dataset("bank-a", "loans", "loans.csv", epsilon=8.0)
    with pytest.raises(InvalidConfig, match="no differential privacy"):
        proposed(banks, studies.Describe())


@pytest.mark.parametrize(
    ("study", "objection"),
    [
        (studies.Regression("debt ~ cut(age, 40)", where="age < 60"), ""),
        (studies.Regression("debt ~ cut(age, 69)"), "do not list cut(age, 69)"),
        (studies.Regression("debt ~ income + offset(log(age))"), "do not list offset(log(age))"),
        (studies.Describe(where="age < 69"), "do not list age < 69"),
        (studies.Describe(by="region"), "do not list region"),
        (studies.InformationValue(target="default", cuts={"age": [69]}), "do not list age=69"),
        (studies.Trees(target="default"), "can guess the target"),
    ],
)
def test_a_policy_approves_only_what_it_lists_and_no_detailed_study(banks, study, objection):
    listed = {"proposers": BANKS, "members": BANKS, "expressions": ["age < 60", "cut(age, 40)"], "min_members": 4}
    policy = Policy(kinds=[study.kind], dataset="loans", per_day=1, **listed)
    found = _against_terms(policy, KIND.scope(proposed(banks, study)[0]))
    assert objection in found
    assert bool(found) == bool(objection)


def test_rows_that_differ_by_few_from_another_study_get_a_warning(banks):
    first, _ = proposed(banks, studies.Describe(columns=["income"]))
    assert not proposed(banks, studies.Regression("income ~ age"))[1].warnings
    edit(first, lambda table: table.iloc[2:])
    warnings = proposed(banks, studies.Describe(columns=["income"]))[1].warnings
    assert any(f"differ from those of job {first.id[:8]} by only 2" in each for each in warnings)
    assert "If people were removed or added, refuse this study" in warnings[0]


def test_a_study_starts_four_times_and_only_with_the_same_rows(banks):
    job, _ = proposed(banks, studies.Describe(columns=["income"]))
    study_machine(job, RUNTIME)
    edit(job, lambda table: table.iloc[::-1].assign(debt=0))
    for _ in range(3):
        study_machine(job, RUNTIME)
    with pytest.raises(JobFailed, match="has started 4 times"):
        study_machine(job, RUNTIME)
    edit(job, lambda table: table.iloc[1:])
    with pytest.raises(JobFailed, match="rows have changed since the study began"):
        study_machine(job, RUNTIME)


def test_a_file_that_changes_after_the_approval_is_compared_again(banks):
    job, _ = proposed(banks, studies.Describe(columns=["income"]))
    proposed(banks, studies.Describe(columns=["income", "age"]))
    edit(job, lambda table: table.iloc[1:])
    with pytest.raises(JobFailed, match="now differ by few"):
        study_machine(job, RUNTIME)


@pytest.mark.parametrize(
    ("earlier", "exposed"),
    [
        ([("abcd", "loans")], []),
        ([("abc", "other")], []),
        ([("bcd", "loans")], ["bank-a"]),
        ([("abcde", "loans")], ["bank-e"]),
        ([("abcdef", "loans")], ["bank-e", "bank-f"]),  # Each of the two can subtract its own sums.
        ([("abcdefg", "loans")], []),
        ([("abcdefg", "loans"), ("efgh", "loans"), ("fgh", "loans")], ["bank-e", "bank-f", "bank-g", "bank-h"]),
    ],
)
def test_other_members_than_before_need_the_consent_of_whom_that_exposes(banks, earlier, exposed):
    job, _ = proposed(banks, studies.Describe(columns=["income"]))
    jobs = [EarlierJob("0", "cox", {f"bank-{each}": name for each in who}, True, job.folder) for who, name in earlier]
    job = replace(job, earlier=lambda: jobs)
    if exposed:
        with pytest.raises(InvalidConfig, match=r"expose the sums of bank-[ae-h]"):
            KIND.verify_members(job)
    KIND.verify_members(replace(job, options=StudyOptions(consent=exposed)))


def test_nobody_consents_for_a_member_that_takes_part(banks):
    job, _ = proposed(banks, studies.Describe(columns=["income"]))
    jobs = [EarlierJob("0", "cox", dict.fromkeys(BANKS[:3], "loans"), True, job.folder)]
    job = replace(job, earlier=lambda: jobs, options=StudyOptions(consent=["bank-d"]))
    checked = KIND.check(job)
    assert "expose the sums of bank-d" in checked.warnings[0]

    def started(conditions):
        return replace(job, charter=KIND.charter(job.charter.terms() | {"exposed": ["bank-d"]}, "bank-a", conditions))

    KIND.verify_members(started({"bank-a": checked.conditions, "bank-d": {"exposed": True}}))
    with pytest.raises(InvalidConfig, match="expose the sums of bank-d"):
        KIND.verify_members(started({"bank-a": checked.conditions, "bank-d": {}}))


def test_no_path_in_a_proposal_is_opened(banks, tmp_path):
    folder = tmp_path / "earlier"
    folder.mkdir()
    answer = studies.rehearse(studies.Regression("debt ~ age"), [banks.folders["bank-a"] / "loans.csv"])
    (folder / "model.json").write_bytes(dict(answer.files(plots=False))["model.json"])
    job, checked = proposed(banks, studies.Evaluate(model=str(folder)))
    assert job.charter.study.model == "model.json"
    assert KIND.scope(job).needs_person
    elsewhere = job.charter.model_copy(update={"study": job.charter.study.changed(model=str(tmp_path / "nothing"))})
    assert KIND.check(replace(job, charter=elsewhere)) == checked


def test_a_model_is_measured_on_the_rows_that_its_study_chose(banks):
    study = studies.Regression("debt ~ age", where="age > 30", complete=["income"])
    job, _ = proposed(banks, study)
    edit(job, lambda table: table.assign(income=table.income.where(table.index % 3 > 0)))
    table = pd.read_csv(job.dataset.data["path"])
    answer = studies.rehearse(study, [table])
    model = StudyModel(model_of(answer), job=job)
    assert len(model.labelled_rows(None).targets) == len(table[table.age > 30].dropna(subset=["income"]))


def test_a_value_that_another_approver_adds_is_no_change_of_the_rows(banks):
    path = banks.folders["bank-a"] / "loans.csv"
    pd.read_csv(path).assign(region=["east"] * 2 + ["north"] * 198).to_csv(path, index=False)
    job, _ = proposed(banks, studies.Describe(columns=["region"]))
    proposed(banks, studies.Describe(columns=["region", "age"]))
    charter = KIND.charter(job.charter.terms(), "bank-a", {"bank-b": {"levels": {"region": ["east"]}}})
    for _ in range(2):
        study_machine(replace(job, charter=charter), RUNTIME)
    assert not proposed(banks, studies.Describe(columns=["region"]))[1].warnings


def test_a_member_that_missed_the_end_gets_its_own_answer_by_the_chain(banks):
    job, _ = proposed(banks, studies.Describe(columns=["income"]))
    answer = studies.rehearse(job.charter.study, [job.dataset.data["path"]])
    (job.folder / KIND.shared_result).write_text("ab" * 32)  # What the standing peer fetches.
    result = Result(KIND.digest_of(job.folder / KIND.shared_result))
    KIND.fetched(job, result)
    with pytest.raises(JobFailed, match="copy of the answer is lost"):
        KIND.result(job)
    keep_ending(job.folder, Answered(7, bytes.fromhex("ab" * 32), json.dumps(answer.to_json()).encode()))
    KIND.fetched(job, result)
    assert KIND.result(job).tables == answer.tables
    assert json.loads((job.folder / "answer" / "answer.json").read_text())["chain"] == "ab" * 32


def test_a_long_study_shows_its_progress(banks):
    told, path = [], banks.folders["bank-a"] / "loans.csv"
    studies.rehearse(studies.Trees(target="default", trees=2), [path], tell=lambda *each: told.append(each))
    assert told[-3:] == [("grows trees", done, 2) for done in range(3)]


def test_a_proposal_cannot_select_rows_by_the_terms_of_its_columns(banks):
    study = studies.Describe(columns=["age", "region"], levels={"region": ["north", "south"]})
    terms = proposed(banks, study)[0].charter.terms()
    for name, change in [
        ("age", {"missing_codes": ["69"]}),
        ("age", {"high": 68}),
        ("age", {"outside": "clip"}),
        ("region", {"missing_codes": ["south"]}),
        ("region", {"values": ["north", "east"]}),
    ]:
        columns = terms["columns"] | {name: terms["columns"][name] | change}
        with pytest.raises(InvalidConfig, match=f"'{name}' has terms that the study does not state"):
            KIND.charter(terms | {"columns": columns}, "bank-a", {})


def test_listed_values_are_shown_and_no_policy_lets_them_probe_single_rows(banks):
    job, checked = proposed(banks, studies.Describe(columns=["age", "income", "region"]))
    assert not checked.warnings
    terms = job.charter.terms()
    columns = terms["columns"] | {"income": terms["columns"]["region"] | {"values": ["51234"]}}
    columns["age"] = columns["age"] | {"notation": "percent"}
    job = replace(job, charter=KIND.charter(terms | {"columns": columns}, "bank-a", {}))
    assert "values = income (51234), region (north, south)" in KIND.summary(job).reads
    assert "notation = age (percent)" in KIND.summary(job).reads
    assert any("most rows have a rare value of income" in each for each in KIND.check(job).warnings)


def test_a_member_without_one_value_of_the_outcome_is_warned(banks):
    job, checked = proposed(banks, studies.Regression("default ~ age", family="logistic"))
    assert not checked.warnings
    edit(job, lambda table: table.assign(default=table["default"].min()))
    assert any("check that all tables code it alike" in each for each in KIND.check(job).warnings)
