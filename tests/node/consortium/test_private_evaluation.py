"""Evaluation jobs with DP, and the total epsilon in approvals and provenance records."""

import os
import re
import runpy
import shutil
import subprocess
import sys
import warnings
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from sklearn.metrics import roc_auc_score

from p2pfl import join, save_model
from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import merged, validate
from p2pfl.core.terms.shared import HELD_OUT_CELLS, HELD_OUT_COUNTS, HELD_OUT_METRICS
from p2pfl.core.text import rounded_up
from p2pfl.core.verdict import Verdict
from p2pfl.learning.dp_sgd.held_out_counts import SENSITIVITY, binary_cells, metrics_of
from p2pfl.node.consortium import chain_epsilon
from p2pfl.node.consortium.audit import audit
from p2pfl.node.consortium.budget_report import dataset_budgets
from p2pfl.node.consortium.budgets import epsilon_spent_on
from p2pfl.node.disk.mistakes_file import add_mistake
from p2pfl.node.disk.noise_journal import NoiseJournal
from p2pfl.node.disk.shared_values import FINAL, write_values
from p2pfl.node.disk.training_starts import record_start
from p2pfl.node.jobs.training import shared_metrics
from p2pfl.node.jobs.training.script.messages import Evaluate, Evaluated
from p2pfl.script.privacy.held_out import HeldOutRows
from p2pfl.script.warning import hold_records, record_with
from p2pfl.web.language import reword
from p2pfl.web.outcomes import of_training
from tests.living import BANKS, PATIENCE, Living, make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.sharing import METRICS, finish, trial_in
from tests.script.stand_in import StandIn
from tests.web.browser import Browser

STUDY = Path(__file__).parents[3] / "examples/study"
NO_ROUNDS = {"rounds": 0}


def with_budgets(path, names):
    budget = {"datasets": {"loans": {"epsilon": 8.0, "person": False}}}
    return make_consortium(path, names, settings=dict.fromkeys(names, budget))


@pytest.fixture
def banks(tmp_path):
    return Offline(with_budgets(tmp_path, BANKS[:3]))


@pytest.fixture
def training(banks, tmp_path):
    return finish(banks, banks["bank-a"].propose(like=trial_in(tmp_path, epsilon=3)))


@pytest.fixture
def evaluation(banks, tmp_path):
    return banks["bank-a"].propose(start=str(trial_in(tmp_path) / "start.safetensors"), training=NO_ROUNDS, epsilon=1)


def total_at(bank):
    return f"have spent epsilon {rounded_up(epsilon_spent_on(bank.file, 'loans'))} in all; "


def test_each_refusal_leads_to_an_evaluation_that_is_charged(banks, training, tmp_path):
    bank = banks["bank-a"]
    for like in ({}, {"like": trial_in(tmp_path, shared={"metrics": METRICS})}):
        with pytest.raises(InvalidConfig, match="--epsilon"):
            bank.propose(continues=training, training=NO_ROUNDS, **like)
        with pytest.raises(InvalidConfig, match="a lower --epsilon"):
            bank.propose(continues=training, training=NO_ROUNDS, epsilon=8, **like)
        told = []
        job = bank.propose(continues=training, training=NO_ROUNDS, epsilon=1, tell=told.append, **like)
    finish(banks, job)
    assert 3.1 < epsilon_spent_on(bank.file, "loans") < 3.3
    assert total_at(bank) in told[-1]
    assert job.judgment().verdict is Verdict.BOUNDED
    assert not job.judgment().weaker
    for text in (*job.summary(), job.judgment().reason, *told[-2:]):
        assert not re.search(r"[a-z]+ [a-z]+", reword("zh", text)), reword("zh", text)


def test_the_advised_command_finds_unclear_outputs_before_any_charge(banks, tmp_path, p2pfl, monkeypatch):
    model = torch.nn.Sequential(torch.nn.Linear(2, 1), torch.nn.Sigmoid())
    save_model(model.state_dict(), start := tmp_path / "start.safetensors")
    proposer, approver = [], []
    job = banks["bank-a"].propose(start=str(start), training=NO_ROUNDS, epsilon=1, tell=proposer.append)
    banks.carry()
    banks["bank-b"].job(job.id).approve(tell=approver.append)
    (advice,) = {line for told in (proposer, approver) for line in told if "--alone" in line}
    assert advice in proposer
    assert advice in approver
    assert "loss" not in reword("zh", advice)

    def become(_program, _command, environment):
        for key, value in environment.items() - os.environ.items():
            monkeypatch.setenv(key, value)

    monkeypatch.setattr(os, "execve", become)
    monkeypatch.chdir(tmp_path)
    Path("evaluate.py").touch()
    given = {"SCRIPT": "evaluate.py", "FOLDER": str(banks.folders["bank-b"])}
    p2pfl(*(given.get(word, word) for word in re.search(r"p2pfl (run .* --alone)", advice)[1].split()))
    with join(model=model) as federation:
        with pytest.warns(UserWarning, match="only the loss, because the model ends with a sigmoid"):
            federation.private([], torch.nn.BCEWithLogitsLoss(), held_out=[(torch.ones(2), torch.ones(1))])
        list(federation)
    assert epsilon_spent_on(banks["bank-b"].file, "loans") == 0


def test_an_approval_says_why_the_last_script_gave_only_the_loss(banks, training):
    run = banks["bank-b"].job(training.id).terms().folder / "run"
    run.mkdir(exist_ok=True)
    record_with(partial(add_mistake, run))
    model = torch.nn.Sequential(torch.nn.Linear(2, 1), torch.nn.Sigmoid())
    with pytest.warns(UserWarning, match="only the loss"):
        HeldOutRows(model, [(torch.ones(2), torch.ones(1))], torch.nn.BCEWithLogitsLoss()).warn_if_unclear()
    hold_records(reconnect=lambda: None)

    def notes_at(name, job):
        banks.carry()
        banks[name].job(job.id).approve(tell=(told := []).append)
        return [line for line in told if "ends with a sigmoid" in line]

    charged = epsilon_spent_on(banks["bank-b"].file, "loans")
    evaluation = banks["bank-a"].propose(continues=training, training=NO_ROUNDS, epsilon=1)
    (note,) = notes_at("bank-b", evaluation)
    assert f"in job {training.id[:8]}: an evaluation with DP gives only the loss" in note
    assert "warned" not in reword("zh", note)
    assert epsilon_spent_on(banks["bank-b"].file, "loans") == charged
    assert not notes_at("bank-c", evaluation)
    assert not notes_at("bank-b", banks["bank-a"].propose(continues=training, epsilon=1))


def test_a_repeated_evaluation_keeps_its_noise(banks, evaluation):
    bank = banks["bank-a"]
    assert bank.propose(like=evaluation).terms().charter.privacy == evaluation.terms().charter.privacy
    assert bank.propose(like=evaluation, epsilon=0.5).terms().charter.evaluation_noise.noise > 7
    with pytest.raises(InvalidConfig, match="lists no metrics"):
        bank.propose(like=evaluation, epsilon="none")


def test_terms_that_the_charge_does_not_cover_are_refused(evaluation):
    values = evaluation.terms().charter.model_dump()
    for change, message in [
        ({"privacy": {"examples": {"rate": 0.01}}}, "every held-out row"),
        ({"privacy": {"examples": {"noise": 1.0}}}, "too small"),
        ({"shared": {"metrics": METRICS}}, "no noise"),
        ({"shared": {"statistics": {"rows": {"type": "int64"}}, "totals": "0" * 64}}, "no noise"),
        ({"training": {"rounds": 1}}, "no noise"),
    ]:
        with pytest.raises(InvalidConfig, match=message):
            validate(Charter, merged(values, change), "job")


def test_a_member_adds_the_whole_noise_once(evaluation, tmp_path, monkeypatch):
    monkeypatch.setattr(shared_metrics, "link_of", lambda task: task.link)
    charter = evaluation.terms().charter
    run = tmp_path / "run"

    def sent(count):
        run.mkdir()
        peer = Mock(home=Mock(run_path=run, config=Mock(threads=1)), plan=Mock(charter=bytes(32)))
        peer.federation.charter = charter
        peer.trainer.model_after = lambda average, mixed: average
        values = {HELD_OUT_COUNTS: np.full(HELD_OUT_CELLS, count * SENSITIVITY)}
        peer.trainer.steps.shared_values.return_value = Evaluated({}, values=values)
        evaluator = shared_metrics.SharedMetrics(peer, NoiseJournal(tmp_path, "job"))
        return evaluator.measure(0, np.ones(4, np.float32), b"model", is_last=True)[HELD_OUT_COUNTS] / SENSITIVITY

    first = sent(1_000_000)
    assert first.std() == pytest.approx(charter.evaluation_noise.noise, rel=0.04)
    assert first.mean() == pytest.approx(1_000_000, abs=0.3)
    shutil.rmtree(run)
    assert np.array_equal(sent(0), first)


@pytest.mark.filterwarnings("ignore:.*evaluate= has failed")
@pytest.mark.parametrize("evaluate", [None, lambda _: {"loss": np.nan, "examples": 0}, lambda _: 1 / 0])
def test_a_script_shares_only_its_counts_whatever_evaluate_does(evaluation, evaluate, monkeypatch):
    model = torch.nn.Linear(2, 2)
    with StandIn(model, 0).as_peer(), monkeypatch.context() as patch:
        patch.setattr("p2pfl.script.links.terms.parse_charter", lambda *_: evaluation.terms().charter)
        with pytest.raises(InvalidConfig, match="held_out=validation_set"), join("bank", model) as federation:
            federation.private([])
        federation = join("bank", model, evaluate=evaluate)
        with pytest.raises(InvalidConfig, match="both persons="):
            federation.private([], persons=[], held_out=[])
        federation.private([], held_out=[(torch.ones(2), 1)])
        answer = federation._session.evaluation.evaluate(Evaluate(shares=True), "")
        federation._session.has_started = True
        federation.close()
    assert (answer.shared, list(answer.values), answer.withheld) == (HELD_OUT_METRICS, [HELD_OUT_COUNTS], "")
    assert answer.values[HELD_OUT_COUNTS].any()


def test_results_are_shown_with_their_intervals(banks, evaluation, p2pfl):
    own = finish(banks, evaluation).finished()
    total = np.zeros(HELD_OUT_CELLS, np.int64)

    def shown():
        write_values(own.folder / "run" / FINAL, metrics_of(total, own.charter.evaluation_noise, 3), {"rounds": "0"})
        return p2pfl("jobs", banks.folders["bank-a"], evaluation.id)

    assert "too few rows" in shown()
    for logit, is_positive in [(-1, False), (-1, False), (-1, True), (1, True)]:
        for place, amount in binary_cells(logit, is_positive=is_positive).items():
            total[place] += 500 * amount
    assert re.search(r"accuracy 0\.75 \(0\.7[12]\d* to 0\.7[78]\d*\)", shown())
    interval = evaluation.shared_metrics()["final"]["metrics"]["accuracy_ci95"]
    metrics, calibration = of_training(evaluation, own).tables
    assert ["accuracy", 0.75, *interval] in metrics.rows
    assert [row[2] for row in calibration.rows] == pytest.approx([1 / 3, 1])


def test_the_page_shows_the_total_before_an_approval(banks, training):
    job = banks["bank-a"].propose(continues=training)
    banks.carry()
    page = Browser(banks.folders["bank-b"]).enter().ask(f"en/jobs/{job.id}").text
    assert re.search(r"loans will have spent epsilon 4\.\d+ in all; \d+% of the budget is left", page)


def test_a_provenance_record_has_the_total_of_its_chain(banks, training, tmp_path, p2pfl):
    bank = banks["bank-a"]
    record = finish(banks, bank.propose(continues=training)).passport(tmp_path / "record")
    spent = epsilon_spent_on(bank.file, "loans")
    assert 4 < spent == audit(record).total_epsilon
    assert f"epsilon {rounded_up(spent)} with the jobs that it continues" in p2pfl("verify", record)


@pytest.mark.parametrize(("unit", "is_covered"), [("row", True), ("person", False)])
def test_persons_that_only_a_script_names_are_no_rows(banks, training, unit, is_covered):
    record_start(banks.folders["bank-a"], training.id, unit)
    (budget,) = dataset_budgets(banks["bank-a"].file)
    assert budget["uncovered"] == ({} if is_covered else {f"job {training.id[:8]}": "row"})


def test_epsilons_for_rows_and_for_persons_have_no_total(banks, training, tmp_path, monkeypatch):
    record = finish(banks, banks["bank-a"].propose(continues=training)).passport(tmp_path / "record")
    monkeypatch.setattr(chain_epsilon, "approved_person", Mock(side_effect=3 * ["patient"] + 3 * [None]))
    assert audit(record).total_epsilon is None


@pytest.mark.filterwarnings("ignore:.*had no DP")
def test_a_chain_with_a_job_without_dp_has_no_total(tmp_path, p2pfl):
    banks = Offline(make_consortium(tmp_path, BANKS[:3]))
    plain = finish(banks, banks["bank-a"].propose(like=trial_in(tmp_path)))
    record = finish(banks, banks["bank-a"].propose(continues=plain, epsilon=3)).passport(tmp_path / "record")
    assert "no bound: it continues" in p2pfl("verify", record)


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_four_members_train_evaluate_and_continue_with_restarts(tmp_path, monkeypatch, p2pfl):  # noqa: PLR0915 - one story
    monkeypatch.chdir(tmp_path)
    runpy.run_path(str(STUDY / "make_visits.py"))
    files = dict(zip(BANKS[:4], sorted(tmp_path.glob("*-visits.npz")), strict=True))
    save_model(torch.nn.Linear(9, 1), "start.safetensors")
    # While a member's folder has the file `hold`, its script stops in the third round, or before it gives its counts.
    pause = (
        "import os, signal\n"
        "def pause(*_):\n"
        "    if os.path.exists('hold'):\n"
        "        os.rename('hold', 'held')\n"
        "        os.kill(os.getpid(), signal.SIGSTOP)\n"
        "    return {}\n"
    )
    script = pause + (STUDY / "train_private.py").read_text()
    Path("train.py").write_text(
        script.replace("    federation.step", "    _round == 2 and pause()\n    federation.step")
    )
    Path("evaluate.py").write_text(script.replace("keep=", "evaluate=pause, keep="))

    with Living(with_budgets(tmp_path, BANKS[:4])) as banks, ExitStack() as stack:
        bank = banks.start()["bank-a"]
        scripts = {}

        def start(name, script):
            command = [sys.executable, "-m", "p2pfl", "run", tmp_path / script, "--config", ".", "--", files[name]]
            scripts[name] = stack.enter_context(subprocess.Popen(command, cwd=banks.folders[name]))
            stack.callback(scripts[name].kill)

        def restart(name, script):
            scripts[name].kill()
            banks.kill(name)
            banks.start(name)
            start(name, script)

        def run(script, meanwhile=lambda _: None, **settings):
            told = []
            job = bank.propose(tell=told.append, **settings)
            banks.approve(job, tell=told.append)
            for name in files:
                start(name, script)
            meanwhile(job)
            assert not any(process.wait(PATIENCE) for process in scripts.values())
            banks.finish(job)
            assert sum(total_at(banks["bank-b"]) in line for line in told) == 4
            return job

        def in_training(_):
            banks.until((banks.folders["bank-b"] / "held").exists)
            restart("bank-b", "train.py")

        def in_evaluation(job):
            journal = banks.folders["bank-b"] / "ledger/journals" / job.id / "sum-0"
            banks.until(lambda: journal.exists() and (banks.folders["bank-c"] / "held").exists())
            noisy = journal.read_bytes()
            restart("bank-b", "evaluate.py")  # after it has drawn its noise
            restart("bank-c", "evaluate.py")  # before
            banks.finish(job)
            assert journal.read_bytes() == noisy

        (banks.folders["bank-b"] / "hold").touch()
        training = run("train.py", in_training, start="start.safetensors", epsilon=3, training={"rounds": 5})
        (banks.folders["bank-c"] / "hold").touch()
        evaluation = run("evaluate.py", in_evaluation, continues=training, training=NO_ROUNDS, epsilon=1)
        metrics, *others = (banks.job(name, evaluation).shared_metrics()["final"]["metrics"] for name in files)
        assert others == [metrics] * 3
        record = run("train.py", continues=training, training={"rounds": 1}).passport("record")
        assert 4 < audit(record).total_epsilon < epsilon_spent_on(bank.file, "loans")
        p2pfl("export", banks.folders["bank-a"], "model.safetensors", "--job", training.id)

    x, y = (np.concatenate([np.load(file)[key] for file in files.values()]) for key in ("x_val", "y_val"))
    auc = roc_auc_score(y, x / [2, 1, 3, 4, 1, 10, 1, 1, 1] @ load_file("model.safetensors")["weight"][0])
    assert auc > 0.6
    assert metrics["auc"] == pytest.approx(auc, abs=0.08)
    assert metrics["observed_rate"] == pytest.approx(y.mean(), abs=0.025)


def test_a_chain_with_a_job_without_a_bound_has_no_total(tmp_path, p2pfl):
    banks = Offline(make_consortium(tmp_path, BANKS[:3]))
    weak = finish(banks, banks["bank-a"].propose(like=trial_in(tmp_path, epsilon=30)))
    record = finish(banks, banks["bank-a"].propose(continues=weak, epsilon=3)).passport(tmp_path / "record")
    assert (audit(record).total_epsilon, audit(record).uncovered) == (None, [f"job {weak.id[:8]}"])
    assert f"no bound: it continues job {weak.id[:8]}" in p2pfl("verify", record)


def test_a_script_hears_of_unclear_outputs_before_it_connects_and_can_say_them(evaluation, monkeypatch):
    model = torch.nn.Sequential(torch.nn.Linear(2, 1), torch.nn.Sigmoid())
    arguments = {"loss": torch.nn.BCEWithLogitsLoss(), "held_out": [(torch.ones(2), torch.ones(1))]}
    with StandIn(model, 0).as_peer(), monkeypatch.context() as patch:
        patch.setattr("p2pfl.script.links.terms.parse_charter", lambda *_: evaluation.terms().charter)
        for outputs, count in (None, 1), ("probabilities", 0):
            federation = join("bank", model)
            with warnings.catch_warnings(record=True, action="always") as given:
                federation.private([], outputs=outputs, **arguments)
            assert sum("only the loss" in str(each.message) for each in given) == count
            federation._session.has_started = True
            federation.close()
