"""One budget for studies and trainings. Each `check_` is also run on a build that is wrong on purpose."""

import re
import shutil
import tomllib

import pytest

from p2pfl.commands.text.dataset_budgets import describe_datasets
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve, End, Sign
from p2pfl.core.privacy import rho_for
from p2pfl.core.verdict import Verdict
from p2pfl.node.consortium import budgets, decisions
from p2pfl.node.consortium.budget_report import dataset_budgets
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.consortium.dataset_names import names_of
from p2pfl.node.consortium.ledger_file import MARKER_FILE
from p2pfl.node.consortium.policies import apply_policies
from p2pfl.node.disk.dataset import Dataset, DatasetLimits
from p2pfl.node.upkeep import cleaning
from p2pfl.studies import Cox, Describe, Regression
from p2pfl.studies.job import noise as study_noise
from p2pfl.studies.job.noise import person_column
from p2pfl.web.advice import for_people
from tests.living import BANKS
from tests.node.charter.versions import put_in_force
from tests.studies.noisy.banks import CROSSTAB, NAMES, REGION, approved, noticed, offline_banks, signed, started

TWO = NAMES[:2]


@pytest.fixture
def banks(tmp_path):
    return offline_banks(tmp_path, TWO)


def refusal(act, *arguments, **more):
    try:
        act(*arguments, **more)
    except InvalidConfig as error:
        return str(error)
    return ""


def budget_of(consortium):
    return dataset_budgets(consortium.file)[0]


def checked_by(consortium, study):
    seen = []
    consortium.propose(study, confirm=lambda _, checked: seen.append(checked)).withdraw()
    return seen[0]


def check_two_approved_together_cannot_both_spend_the_rest(folder):
    banks = offline_banks(folder, TWO, epsilon=1.2)
    first, second = approved(banks), approved(banks)
    for job in (first, first, second):  # The proposer starts and signs the first, and starts the second.
        banks.step("bank-a", job)
    after_crash = Consortium(banks.folders["bank-a"])
    file = after_crash.file
    assert "would make it 1.47" in refusal(decisions.sign, file, after_crash.signer, file.find(second.id))


def check_a_data_set_needs_a_budget(folder):
    banks = offline_banks(folder, TWO)
    job = banks["bank-a"].propose(CROSSTAB)
    banks.carry()
    banks.add_dataset("bank-b", "loans", "loans.csv")
    assert "has no privacy budget" in refusal(banks["bank-b"].job(job.id).approve)


def test_the_budget_holds(tmp_path):
    check_two_approved_together_cannot_both_spend_the_rest(tmp_path / "1")
    check_a_data_set_needs_a_budget(tmp_path / "2")


def test_wrong_budgets_are_noticed(tmp_path, monkeypatch):
    with monkeypatch.context() as wrong:  # The signature records no cost.
        wrong.setattr(budgets, "spent_on", lambda *_: [])
        assert noticed(check_two_approved_together_cannot_both_spend_the_rest, tmp_path / "1")
    with monkeypatch.context() as wrong:
        wrong.setattr(study_noise, "person_column", lambda _: None)
        assert noticed(check_a_data_set_needs_a_budget, tmp_path / "2")


@pytest.mark.long
def test_the_ledger_refuses_the_41st_study_answered_or_not(banks):
    for number in range(40):
        job = signed(banks)
        for name in TWO:
            file = banks[name].file
            outcome = "failed" if number % 2 else "done"
            decisions.end(file, banks[name].signer, file.find(job.id), End(job=job.id, outcome=outcome))
        banks.carry()
    assert "propose it with a lower --epsilon" in refusal(Consortium(banks.folders["bank-a"]).propose, CROSSTAB)


@pytest.mark.long
def test_the_approver_reads_both_epsilons_and_what_is_left(tmp_path):
    banks = offline_banks(tmp_path, BANKS)
    for _ in range(3):
        job = signed(banks)
        for name in BANKS:
            started(banks, name, job)  # Only a study that has recorded its unit is in a total.
            banks.step(name, job)
    assert checked_by(banks["bank-a"], CROSSTAB).notes[-2:] == (
        "noise: epsilon 1 for each customer against any 1 member; 1.83 against all 3 others together",
        "with this study, the dataset loans will have spent epsilon 2.14 on all studies, or 3.97 if all other members "
        "collude; 90% of the budget is left",
    )
    assert job.judgment().verdict is Verdict.BOUNDED
    assert "1.83 against all 3 others together" in job.summary().noise
    lines = "\n".join(describe_datasets([budget_of(banks["bank-b"])]))
    assert "studies: 3, with epsilon 1.83 together at delta 1e-5; 3.37 against all" in lines
    assert "92% of the budget is left" in lines


def test_the_highest_floor_of_colluders_holds_for_all_and_is_charged(tmp_path):
    banks = offline_banks(tmp_path)
    banks.add_dataset("bank-c", "loans", "loans.csv", epsilon=8.0, person=False, colluders=2)
    assert "epsilon 1 for each row, whatever the other members do" in checked_by(banks["bank-c"], CROSSTAB).notes[-2]
    job = signed(banks)
    assert job.terms().charter.study.colluders == 2
    studies = budget_of(banks["bank-a"])["studies"]
    assert studies["epsilon"] == studies["against_all"] == pytest.approx(1, abs=1e-5)


@pytest.mark.parametrize(
    ("limits", "message"),
    [
        ({"epsilon": 8.0}, "does not say which rows are one person's"),
        ({"epsilon": 8.0, "person": "client"}, "there is no column 'client'"),
        ({"epsilon": 8.0, "person": True}, "names no column"),
        ({"person": "customer"}, "has no privacy budget"),
    ],
)
def test_a_data_set_says_who_a_person_is(banks, limits, message):
    banks.add_dataset("bank-a", "loans", "loans.csv", **limits)
    assert message in refusal(banks["bank-a"].propose, CROSSTAB)


def test_a_second_name_without_a_budget_points_to_the_first(banks):
    banks.add_dataset("bank-a", "exact", "loans.csv")
    said = refusal(banks["bank-a"].propose, CROSSTAB, dataset="exact")
    assert "choose loans for every job with DP" in said
    assert not re.search("choose|otherwise", for_people("zh", said))


def test_a_study_is_proposed_again_with_another_epsilon(tmp_path):
    banks = offline_banks(tmp_path)
    bank = banks["bank-a"]
    first = bank.propose(CROSSTAB).withdraw()
    # The command line gives each of these as a text.
    assert bank.propose(like=first, epsilon="0.5").terms().charter.rho == rho_for(0.5)
    assert "give a number" in refusal(bank.propose, like=first, epsilon="little")
    assert "no differential privacy" in refusal(bank.propose, like=first, epsilon="none")
    banks.add_dataset("bank-a", "exact", "loans.csv")
    with pytest.warns(UserWarning, match="names the same file"):
        exact = bank.propose(like=first, epsilon="none", dataset="exact")
    assert exact.terms().charter.study.epsilon is None


def test_settings_that_have_changed_since_the_approval_hold_at_the_signature(tmp_path):
    banks = offline_banks(tmp_path)
    job = approved(banks)
    banks.step("bank-a", job)
    banks.add_dataset("bank-b", "loans", "loans.csv", epsilon=8.0, person="customer", colluders=2)
    assert "the data set loans needs 2" in refusal(banks.step, "bank-b", job)
    banks.add_dataset("bank-b", "loans", "loans.csv")
    assert "has no privacy budget" in refusal(banks.step, "bank-b", job)


def test_without_a_budget_the_new_keys_stay_a_tasks_own(banks):
    banks.add_dataset("bank-a", "loans", "loans.csv", person="x", persons=3)
    assert {"person", "persons"} <= banks["bank-a"].file.home.dataset("loans").data.keys()


def test_other_studies_say_why_they_take_no_epsilon(banks):
    assert "no sum over rows" in refusal(banks["bank-a"].propose, Cox("months + default ~ age", epsilon=1))


def test_a_person_is_warned_once_of_earlier_jobs_without_noise(banks):
    for name in TWO:
        banks.add_dataset(name, "loans", "loans.csv")
    banks.run(approved(banks, Describe(columns=["age"], open_sums=True)))
    for name in TWO:
        banks.add_dataset(name, "loans", "loans.csv", epsilon=8.0, person="customer")
    assert "loans was or may have been in 1 job without DP" in checked_by(banks["bank-a"], CROSSTAB).warnings[0]
    with pytest.warns(UserWarning, match="without DP"):
        signed(banks)
    assert checked_by(banks["bank-a"], CROSSTAB).warnings == ()
    assert budget_of(banks["bank-a"])["without_noise"] == 1


def exact_job_that_only_the_proposer_has_signed(banks):
    banks.add_dataset("bank-a", "loans", "loans.csv")
    banks.add_dataset("bank-b", "loans", "loans.csv")
    job = approved(banks, Describe(columns=["age"], open_sums=True))
    banks.step("bank-a", job)
    banks.step("bank-a", job)
    banks.add_dataset("bank-a", "loans", "loans.csv", epsilon=8.0, person="customer")
    return job


def test_a_job_that_never_came_into_force_is_no_job_without_noise(banks):
    job = exact_job_that_only_the_proposer_has_signed(banks)
    budget = budget_of(banks["bank-a"])
    assert budget["without_noise"] == 0
    (warning,) = budget["warnings"]
    assert f"job {job.id[:8]} has no differential privacy and is signed" in warning
    assert checked_by(banks["bank-a"], CROSSTAB).warnings == (warning,)
    assert not re.search("noise|refuse", for_people("zh", warning))

    banks["bank-b"].job(job.id).refuse("no")
    banks.carry()
    budget = budget_of(banks["bank-a"])
    assert (budget["without_noise"], budget["warnings"]) == (0, [])


def test_a_job_without_noise_counts_wherever_it_may_have_run(banks):
    job = exact_job_that_only_the_proposer_has_signed(banks)
    file = banks["bank-a"].file
    banks.step("bank-b", job)
    assert "1 job without DP that ran, or may have" in "".join(describe_datasets(dataset_budgets(file)))


def test_a_signature_that_is_withheld_from_a_restored_folder_does_not_undo_a_job(banks):
    job = exact_job_that_only_the_proposer_has_signed(banks)
    file = banks["bank-a"].file
    (file.folder / MARKER_FILE).unlink()  # as in a backup, after which bank-b may have signed
    assert budget_of(banks["bank-a"])["without_noise"] == 1
    file.confirm()
    assert budget_of(banks["bank-a"])["without_noise"] == 1
    assert file.find(job.id).first(End, "bank-a").outcome == "failed"  # So it cannot lapse.


def test_a_half_signed_job_counts_in_a_restored_folder_that_has_a_new_key(banks, tmp_path):
    job = exact_job_that_only_the_proposer_has_signed(banks)
    (tmp_path / "new").mkdir()
    folder = offline_banks(tmp_path / "new", TWO).folders["bank-a"]
    backup = banks["bank-a"].file
    shutil.copytree(backup.folder, folder / "ledger", dirs_exist_ok=True)
    (folder / "ledger" / MARKER_FILE).unlink()
    put_in_force(banks.folders | {"bank-a": folder}, backup.charter, 2, TWO)
    restored = Consortium(folder)
    restored.file.confirm()
    assert restored.file.find(job.id).first(End, "bank-a") is None  # The others would take it for a forgery.
    assert budget_of(restored)["without_noise"] == 1


def test_a_restored_folder_warns_that_its_spending_may_be_too_low(banks):
    file = banks["bank-a"].file
    file.create()
    (file.folder / MARKER_FILE).unlink()
    assert "may have been in jobs that are not counted" in "".join(describe_datasets(dataset_budgets(file)))
    file.confirm()
    assert budget_of(banks["bank-a"])["warnings"] == []


def test_a_later_exact_study_misses_no_record_of_a_noisy_one(banks):
    banks.run(approved(banks))
    (banks.folders["bank-a"] / "other.csv").write_bytes((banks.folders["bank-a"] / "loans.csv").read_bytes())
    banks.configure("bank-a", lambda values: values.update(data={"path": "other.csv"}))
    assert checked_by(banks["bank-a"], Describe(columns=["age"], open_sums=True)).warnings == ()


@pytest.mark.parametrize(
    ("policy", "objection"),
    [
        ({"epsilon": 1.0}, ""),
        ({}, "the policy has no epsilon"),
        ({"epsilon": 0.9}, "it has epsilon 1, and the policy's is 0.9"),
        ({"epsilon": 1.0, "expressions": []}, "expressions do not list default=no,yes"),
    ],
)
def test_a_policy_approves_within_its_epsilon(banks, policy, objection):
    usual = {"kinds": ["crosstab"], "proposers": ["bank-a"], "members": ["bank-a"], "dataset": "loans"}
    listed = {"min_members": 2, "expressions": list(CROSSTAB.expressions())}
    banks.configure("bank-b", lambda values: values.update(approve=[usual | listed | policy]))
    job = banks["bank-a"].propose(CROSSTAB)
    banks.carry()
    file = banks["bank-b"].file
    assert objection in refusal(apply_policies, file, banks["bank-b"].signer, file.find(job.id))
    assert (file.find(job.id).first(Approve, "bank-b") is None) == bool(objection)


def test_a_signature_has_no_key_that_release_0_2_would_refuse(banks):
    job = signed(banks)
    assert banks["bank-a"].file.find(job.id).first(Sign, "bank-a").cost == {"example": pytest.approx(1, abs=1e-5)}


def test_confirming_a_restored_folder_ends_its_noisy_studies_and_keeps_their_charge(banks):
    job = signed(banks)
    (banks.folders["bank-b"] / "ledger" / "not-restored").unlink()
    banks["bank-b"].file.confirm()
    file = Consortium(banks.folders["bank-b"]).file
    assert not file.is_restored
    assert file.find(job.id).first(End, "bank-b").outcome == "failed"
    assert budget_of(banks["bank-b"])["studies"]["jobs"] == 1


def test_neither_cleaning_nor_deleting_a_jobs_folder_gives_new_noise(banks):
    job = signed(banks)
    first = next(started(banks, "bank-b", job).attempt()).values
    shutil.rmtree(banks.folders["bank-b"] / "jobs" / job.id)
    banks.carry()
    again = started(banks, "bank-b", job)
    assert (again.start, next(again.attempt()).values.tolist()) == (1, first.tolist())
    for name in TWO:
        banks.step(name, job)
    (banks.folders["bank-b"] / "jobs" / job.id / "chain.txt").touch()
    (leftovers,) = cleaning.all_leftovers(banks["bank-b"].file, 0)
    cleaning.remove(leftovers)
    assert (banks.folders["bank-b"] / "ledger" / "journals" / job.id / "sum-0").exists()
    assert budget_of(banks["bank-b"])["spent"] == pytest.approx(1, abs=1e-5)


def test_spending_follows_renames_and_new_exports_in_turns(banks):
    folder = banks.folders["bank-a"]
    shutil.copy(folder / "loans.csv", folder / "new.csv")
    signed(banks)
    for name, path in [("credits", "loans.csv"), ("credits", "new.csv"), ("retail", "new.csv")]:
        datasets = {name: {"path": path, "epsilon": 8.0, "person": "customer"}}
        banks.configure("bank-a", lambda values, datasets=datasets: values.update(datasets=datasets))
        checked_by(banks["bank-a"], CROSSTAB)
        assert budget_of(banks["bank-a"])["studies"]["jobs"] == 1


def test_a_former_name_joins_no_two_data_sets_of_today(banks):
    shutil.copy(banks.folders["bank-a"] / "loans.csv", banks.folders["bank-a"] / "cards.csv")
    limits = {"epsilon": 8.0, "person": "customer"}
    for path in ("loans.csv", "cards.csv"):
        banks.add_dataset("bank-a", "loans", path, **limits)
        checked_by(banks["bank-a"], CROSSTAB)
    datasets = {"credits": {"path": "loans.csv", **limits}, "cards": {"path": "cards.csv", **limits}}
    banks.configure("bank-a", lambda values: values.update(datasets=datasets))
    assert names_of(banks["bank-a"].file, "cards") == {"cards", "loans"}


def test_a_data_set_with_a_budget_refuses_jobs_without_noise(banks):
    assert "has no differential privacy" in refusal(banks["bank-a"].propose, Describe(columns=["age"], open_sums=True))
    vertical = {"kind": "vertical", "action": "train", "target": "default"}
    assert "has no differential privacy" in refusal(banks["bank-a"].propose, vertical, options={"id": "customer"})


def test_only_an_approver_is_advised_to_refuse_a_job(banks):
    assert "; propose a job with --epsilon" in refusal(banks["bank-a"].propose, Describe(columns=["age"]))
    assert "; propose it with a lower --epsilon" in refusal(banks["bank-a"].propose, CROSSTAB.changed(epsilon=9))
    banks.add_dataset("bank-b", "loans", "loans.csv", epsilon=0.5, person=False)
    job = banks["bank-a"].propose(CROSSTAB)
    banks.carry()
    assert "; refuse it, or ask for" in refusal(banks["bank-b"].job(job.id).approve)
    assert "person = false, each row counts as a person" in job.summary().noise


def test_the_advice_on_a_missing_budget_works_for_the_default_data_set(banks):
    def without_datasets(values):
        del values["datasets"]
        values["data"] = {"path": "loans.csv"}

    banks.configure("bank-a", without_datasets)
    message = refusal(banks["bank-a"].propose, CROSSTAB)
    setting, heading = re.search(r"write (.*) under (\[.*]), and add that heading at the end", message).groups()
    with (banks.folders["bank-a"] / "peer.toml").open("a") as file:
        file.write(f"\n{heading}\n{setting}\nperson = false\n")
    assert Consortium(banks.folders["bank-a"]).propose(CROSSTAB).id


def test_the_share_that_is_left_comes_with_its_reason(banks):
    signed(banks)
    *_, left, reason = describe_datasets([budget_of(banks["bank-a"])])
    assert "97% of the budget is left" in left
    budget, studies, epsilon = map(int, re.findall(r"\d+", reason))
    assert rho_for(budget) // rho_for(epsilon) == studies


@pytest.mark.parametrize("name", ["loans", "loans.2024", "贷款"])
def test_the_advised_heading_is_that_of_the_data_set(name):
    advice = refusal(person_column, Dataset(name, {}, DatasetLimits()))
    assert tomllib.loads(re.search(r"\[.*]", advice)[0]) == {"datasets": {name: {}}}


def test_a_study_for_rows_is_in_no_total_for_persons(banks):
    banks.add_dataset("bank-a", "loans", "loans.csv", epsilon=8.0, person=False)
    job = signed(banks)
    started(banks, "bank-a", job)
    assert budget_of(banks["bank-a"])["total_epsilon"] == pytest.approx(1, abs=1e-5)
    banks.add_dataset("bank-a", "loans", "loans.csv", epsilon=8.0, person="customer")
    budget = budget_of(banks["bank-a"])
    assert (budget["total_epsilon"], budget["uncovered"]) == (None, {f"job {job.id[:8]}": "person"})
    assert f"no epsilon covers what job {job.id[:8]}" in checked_by(banks["bank-a"], CROSSTAB).notes[-1]


def test_a_study_for_persons_is_in_no_total_for_those_of_another_column(banks):
    banks.add_dataset("bank-a", "loans", "loans.csv", epsilon=8.0, person="customer")
    job = signed(banks)
    started(banks, "bank-a", job)
    assert budget_of(banks["bank-a"])["total_epsilon"] == pytest.approx(1, abs=1e-5)
    banks.add_dataset("bank-a", "loans", "loans.csv", epsilon=8.0, person="household")
    budget = budget_of(banks["bank-a"])
    assert (budget["total_epsilon"], budget["uncovered"]) == (None, {f"job {job.id[:8]}": "person"})


def test_a_study_that_has_begun_again_for_another_unit_is_in_no_total(banks):
    job = signed(banks)
    for person, uncovered in [(False, []), (False, []), ("customer", [job.id[:8]]), (False, [job.id[:8]])]:
        banks.add_dataset("bank-a", "loans", "loans.csv", epsilon=8.0, person=person)
        started(banks, "bank-a", job)
        assert [name.removeprefix("job ") for name in budget_of(banks["bank-a"])["uncovered"]] == uncovered


@pytest.mark.parametrize(
    ("levels", "said"),
    [
        ({"default": ["no", "yes"]}, "column 'region' has text such as"),
        ({"default": ["paid", "yes"], **REGION}, "default: it has "),
    ],
)
def test_a_study_that_would_lose_a_category_is_refused_before_anything_is_signed(banks, levels, said):
    study = Regression("default ~ region", family="logistic", levels=levels, epsilon=1)
    assert said in refusal(banks["bank-a"].propose, study)
    banks.carry()
    assert not banks["bank-a"].jobs()
    assert not banks["bank-b"].jobs()
    assert not refusal(banks["bank-a"].propose, study.changed(levels={"default": ["no", "yes"], **REGION}))
