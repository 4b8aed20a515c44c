"""What a dataset's budget charges and refuses, also of what release 0.3.0 has spent."""

import json
import shutil
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from p2pfl import Consortium
from p2pfl.commands.text.dataset_budgets import describe_datasets
from p2pfl.core.charter import Charter
from p2pfl.core.config import DatasetLimits
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import TERMS_FILE, Approve
from p2pfl.core.privacy import noise_for, rho_for
from p2pfl.core.privacy_account import Account, Charge
from p2pfl.core.settings import merged
from p2pfl.gossip.consortium.ledger import Version
from p2pfl.node import server
from p2pfl.node.charter.noise_terms import with_noise
from p2pfl.node.consortium import approval_check, budgets, charges
from p2pfl.node.consortium.budget_report import dataset_budgets
from p2pfl.node.consortium.charges import Spent, charge_of, spent_on
from p2pfl.node.disk import training_starts
from p2pfl.node.disk.dataset import Dataset
from p2pfl.node.disk.person_file import PERSON_FILE
from p2pfl.node.disk.run_files import FINISHED_FILE
from p2pfl.node.disk.training_starts import Starts
from p2pfl.node.jobs.training.job import KIND
from p2pfl.node.jobs.training.run import run_charter
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.web.advice import for_people
from tests.node.consortium.proposals import OTHERS, training
from tests.node.jobs.table_members import begin, noisy
from tests.node.verdict_terms import PLAIN, outside
from tests.released.answers import unpack
from tests.released.folders import HERE

DEFAULT = with_noise(PLAIN | {"training": {"rounds": 60}}, 3.0)
SUMS = merged(PLAIN, {"training": {"clip_norm": 1.0}, "privacy": {"epsilon": 3.0, "noise": noise_for(60, 3.0, 1e-5)}})
OWN_TASK = {"task": {"source": "task.py:Task", "sha256": "0" * 64}}


def charter_of(terms):
    return Charter.model_validate(terms)


def verify(monkeypatch, charter, earlier=(), **limits):
    monkeypatch.setattr(budgets, "spent_on", lambda *_: [Spent("job", {}, charge) for charge in earlier])
    monkeypatch.setattr(budgets, "reserved_on", lambda *_: ())
    monkeypatch.setattr(budgets, "other_budgets", lambda *_: [])
    budgets.verify_budget_covers(None, Dataset("loans", {}, DatasetLimits(**limits)), KIND, charter)


def budget_of(consortium, name):
    return next(each for each in dataset_budgets(consortium.file) if each["name"] == name)


@pytest.mark.parametrize(
    ("terms", "limits"),
    [
        (DEFAULT, {"epsilon": 3.0, "person": "customer", "colluders": 3}),
        (DEFAULT | OWN_TASK, {"epsilon": 3.0, "person": False}),
        (SUMS | OWN_TASK, {"epsilon": 7.0, "person": "customer"}),
    ],
)
def test_a_budget_takes_a_first_job_whose_epsilon_fits(monkeypatch, terms, limits):
    verify(monkeypatch, charter_of(terms), **limits)
    with pytest.raises(InvalidConfig, match="is spent"):
        verify(monkeypatch, charter_of(terms), [Charge.of_rho(rho_for(2))], **limits)


@pytest.mark.parametrize(
    ("charter", "limits", "message"),
    [
        (charter_of(PLAIN), {}, "has no differential privacy"),
        (outside("privacy.examples.samples_min"), {}, "protects no row, because of privacy.examples.samples_min"),
        (
            charter_of(merged(outside("task.sha256").terms(), {"training": {"rounds": 9}})),
            {},
            "because of task.sha256;",
        ),
        (outside("training.window"), {}, "protects no row, because of training.window"),
        (outside("privacy.examples.delta"), {}, "protects no row, because of privacy.examples.delta"),
        (charter_of(SUMS), {"epsilon": 3.0}, r"would make it 6\.6"),
        (charter_of(SUMS), {"colluders": 3}, "ask for averaging.colluders = 3"),
        (charter_of(DEFAULT | OWN_TASK), {"person": "customer"}, "one example of each person and set person = false"),
    ],
)
def test_a_budget_refuses_what_it_does_not_bound(monkeypatch, charter, limits, message):
    with pytest.raises(InvalidConfig, match=message) as refusal:
        verify(monkeypatch, charter, **{"epsilon": 20.0} | limits)
    assert not {"this", "noise", "refuse", "and"} & {*for_people("zh", str(refusal.value)).split()}


def test_a_refusal_names_no_total_that_would_seem_to_fit(monkeypatch):
    with pytest.raises(InvalidConfig, match=r"0\.1 is spent; this job needs more than is left"):
        verify(monkeypatch, charter_of(DEFAULT), [Charge(0.1, {2: 1e-4, 4: 1e-4, 5: 1e-4, 6: 1e-4})], epsilon=3.3)


def test_noise_in_sums_counts_fourfold_and_only_against_enough_colluders():
    both = charter_of(merged(DEFAULT, {"training": {"clip_norm": 1.0}, "privacy": {"epsilon": 0.5, "noise": 100.0}}))
    rho = both.budget.max_rounds / (2 * 100.0**2)
    assert charge_of(KIND, both, DatasetLimits()).divergences[4] == pytest.approx(4 * 4 * rho)
    assert charge_of(KIND, both, DatasetLimits(colluders=2)).epsilon == pytest.approx(3, abs=0.02)


def test_a_budget_of_8_holds_five_default_trainings():
    charge = charge_of(KIND, charter_of(DEFAULT), DatasetLimits())
    assert Account(8, (charge,) * 4).takes(charge)
    assert not Account(8, (charge,) * 5).takes(charge)


def signed_training(banks):
    job = training(banks)
    for name in OTHERS:
        banks[name].job(job.id).approve(confirm=lambda *_: None)
    banks.carry()
    return banks.run(job)


def test_a_new_charge_needs_no_folder_and_covers_the_persons_of_its_approval(banks):
    banks.add_dataset("bank-b", "loans", "loans.csv", epsilon=3.0, person="income")
    job = signed_training(banks)
    for name in OTHERS:
        shutil.rmtree(banks.folders[name] / "jobs" / job.id)
    banks.add_dataset("bank-c", "loans", "loans.csv", epsilon=3.0, person="income")
    early, late = (budget_of(banks[name], "loans") for name in OTHERS)
    assert early["spent"] == late["spent"] == pytest.approx(2.994, abs=1e-3)
    assert (early["delta"], early["uncovered"], late["uncovered"]) == (1e-5, {}, {f"job {job.id[:8]}": "person"})


def test_an_approval_without_a_record_can_be_repeated(banks, monkeypatch):
    job = banks.propose(epsilon=1.0)
    with monkeypatch.context() as released:
        released.setattr(approval_check, "record_of", lambda *_: {})
        banks["bank-b"].job(job.id).approve()
    banks["bank-b"].job(job.id).approve()
    assert banks["bank-b"].file.find(job.id).first(Approve, "bank-b").conditions == {}


def test_a_members_signed_epsilon_becomes_a_rows_if_more_colluders_void_the_record(banks):
    job = banks.run(banks.propose(approvers=OTHERS, epsilon=3.0))
    shutil.rmtree(banks.folders["bank-b"] / "jobs" / job.id)
    assert budget_of(banks["bank-b"], "loans")["spent"] == pytest.approx(3, abs=0.02)
    banks.add_dataset("bank-b", "loans", "loans.csv", epsilon=8.0, colluders=2)
    assert budget_of(banks["bank-b"], "loans")["spent"] == pytest.approx(6.6, abs=0.1)


@pytest.fixture
def released(tmp_path):
    """bank-a of release 0.3.0, which has spent a training and a study at epsilon 3 on its dataset `recent`."""
    unpack(HERE / "c95508f", tmp_path)
    folder = tmp_path / "consortium" / "bank-a"
    ((epsilon, rho),) = json.loads((HERE / "c95508f" / "answers.json").read_text())["spent"]
    return SimpleNamespace(folder=folder, training=next(folder.glob("jobs/c132732b*")), epsilon=epsilon, rho=rho)


def test_what_the_release_has_spent_is_recomputed_from_its_terms(released):
    budget = budget_of(bank := Consortium(released.folder), "recent")
    assert (budget["trainings"], budget["studies"]["rho"]) == pytest.approx((released.epsilon, released.rho))
    assert (budget["delta"], budget["uncovered"]) == (1e-5, {"job 87ff6b17": "row"})  # The study has no unit.
    assert budget["left"] == pytest.approx(1 - (0.859 + 4 * released.rho) / 4.912, abs=0.005)
    assert len(spent_on(bank.file, "recent")) == 2


@pytest.mark.parametrize("is_forged", [False, True])
def test_without_the_signed_terms_the_signed_epsilon_counts(released, is_forged):
    path = released.training / "files" / TERMS_FILE
    terms = json.loads(path.read_text())
    terms["terms"]["privacy"]["examples"]["epsilon"] = 1.0
    path.write_text(json.dumps(terms)) if is_forged else shutil.rmtree(released.training)
    budget = budget_of(Consortium(released.folder), "recent")
    assert (budget["spent"], budget["delta"]) == pytest.approx((released.epsilon + 3, 2e-5), rel=1e-5)
    assert "that holds at delta 2e-05" in "".join(describe_datasets([budget]))


def test_a_training_of_the_release_stays_charged_and_covers_no_person(released):
    before = budget_of(Consortium(released.folder), "recent")
    settings = released.folder / "peer.toml"
    settings.write_text(settings.read_text().replace("person = false", 'person = "customer"'))
    budget = budget_of(Consortium(released.folder), "recent")
    uncovered = {"job c132732b": "person", "job 87ff6b17": "person"}
    assert budget == before | {"unit": "person", "total_epsilon": None, "uncovered": uncovered}
    assert "job c132732b is charged, but no epsilon covers what it shows of one person" in "".join(
        describe_datasets([budget])
    )


def test_a_study_whose_unit_a_restore_has_lost_is_in_no_total(released):
    shutil.rmtree(released.folder / "ledger/journals")
    assert list(budget_of(Consortium(released.folder), "recent")["uncovered"]) == ["job 87ff6b17"]


def put_version(file, charter):
    file.ledger.present = charter.hash().hex()
    file.ledger.versions[file.ledger.present] = Version(charter, 0.0)


def test_a_version_without_a_bound_stays_charged_and_goes_on_only_if_it_has_begun(banks, monkeypatch):
    banks.add_dataset("bank-a", "default", "loans.csv", epsilon=8.0)
    put_version(file := banks["bank-a"].file, charter := outside("privacy.examples.samples_min"))
    budget = budget_of(banks["bank-a"], "default")
    assert (budget["spent"], budget["uncovered"]) == (KIND.cost(charter)["example"], {"version 1": "row"})
    with pytest.raises(InvalidConfig, match="protects no row"):
        budgets.charge_own_training(file)
    monkeypatch.setattr(budgets, "has_begun", lambda *_: True)
    budgets.charge_own_training(file)


def test_a_version_that_the_release_has_trained_covers_no_person(banks, monkeypatch):
    banks.add_dataset("bank-a", "default", "loans.csv", epsilon=8.0, person="income")
    put_version(banks["bank-a"].file, charter_of(DEFAULT))
    assert budget_of(banks["bank-a"], "default")["uncovered"] == {}
    monkeypatch.setattr(charges, "has_begun", lambda *_: True)
    assert budget_of(banks["bank-a"], "default")["uncovered"] == {"version 1": "person"}


@pytest.mark.parametrize(("column", "is_covered"), [("income", True), ("age", False), (None, False)])
def test_a_version_covers_only_the_persons_that_it_has_sampled(banks, column, is_covered):
    banks.add_dataset("bank-a", "default", "loans.csv", epsilon=8.0, person="income")
    put_version(file := banks["bank-a"].file, charter_of(DEFAULT))
    training_starts.record_start(file.home.path, file.ledger.present, "person")
    if column is not None:  # Otherwise the run folder is gone.
        (run := file.home.run_path).mkdir(exist_ok=True)
        (run / FINISHED_FILE).write_text(file.ledger.present)
        (run / PERSON_FILE).write_text(column)
    assert budget_of(banks["bank-a"], "default")["uncovered"] == ({} if is_covered else {"version 1": "person"})


def test_a_version_that_the_release_has_finished_is_not_free_once_its_folder_is_gone(banks, monkeypatch):
    banks.add_dataset("bank-a", "default", "loans.csv", epsilon=8.0)
    home, charter = banks["bank-a"].file.home, charter_of(DEFAULT)
    (home.path / "ledger").mkdir(exist_ok=True)  # as a peer that serves has it
    with monkeypatch.context() as finished:
        finished.setattr(training_starts, "has_begun", lambda *_: True)
        finished.setattr(server, "has_finished", lambda *_: True)
        trio.run(server._StandingPeer._train, None, home, charter, trio.Event())
    beginning = Starts.of_own_training(home, charter).beginning(home.run_path, charter, has_persons=False)
    with pytest.raises(InvalidConfig, match="has begun before"), beginning:
        pass


@pytest.mark.parametrize(("column", "unit"), [("customer", "person"), ("", "row"), (None, "row")])
def test_a_peer_that_died_before_its_start_was_recorded_keeps_its_unit(tmp_path, monkeypatch, column, unit):
    (tmp_path / "ledger").mkdir()
    if column is not None:
        (tmp_path / PERSON_FILE).write_text(column)
    monkeypatch.setattr(training_starts, "has_begun", lambda *_: True)
    Starts(tmp_path, "training", DatasetLimits()).catch_up(tmp_path, charter_of(DEFAULT))
    assert training_starts.recorded_start(tmp_path, "training") == unit


def test_a_second_start_is_refused_with_and_without_a_budget(banks, monkeypatch):
    banks.add_dataset("bank-a", "default", "loans.csv")
    put_version(file := banks["bank-a"].file, charter := charter_of(DEFAULT))
    budgets.charge_own_training(file)

    def start(**limits):
        starts = Starts(file.home.path, charter.hash().hex(), DatasetLimits(**limits))
        with starts.beginning(file.home.run_path, charter, has_persons=False):
            pass

    start(epsilon=8.0)
    for limits in ({"epsilon": 8.0}, {}):
        with pytest.raises(InvalidConfig, match="has begun before and its state is gone"):
            start(**limits)
    monkeypatch.setattr(training_starts, "has_begun", lambda *_: True)  # a restart, which costs nothing
    start(epsilon=8.0)
    assert len(spent_on(file, "default")) == 1


@pytest.mark.parametrize("has_state", [True, False])
def test_confirming_a_restore_ends_the_charters_own_training_only_with_dp(banks, monkeypatch, has_state):
    file = banks["bank-a"].file
    monkeypatch.setattr(training_starts, "has_begun", lambda *_: has_state)

    def start_after_restore(charter):
        put_version(file, charter)
        file.confirm()
        with Starts.of_own_training(file.home, charter).beginning(file.home.run_path, charter, has_persons=False):
            pass

    with pytest.raises(InvalidConfig, match="spend its epsilon twice"):
        start_after_restore(charter_of(DEFAULT))
    start_after_restore(charter_of(PLAIN))


@pytest.mark.long
def test_a_peer_restarts_a_training_but_does_not_begin_it_again(tmp_path, monkeypatch):
    home = noisy(tmp_path, [50, 50, 50])[0]
    (home.path / "ledger").mkdir()
    home = replace(home, config=home.config.model_copy(update={"datasets": {"default": {"epsilon": 3.0}}}))
    for _ in range(2):
        begin(Peer.prepare(home), monkeypatch)
    shutil.rmtree(home.run_path)
    with pytest.raises(InvalidConfig, match="has begun before and its state is gone"):
        run_charter(Peer.prepare(home))
