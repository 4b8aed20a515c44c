"""A job's parameters, and series of jobs, among members without peers."""

import json
import shutil
import time
from pathlib import Path
from types import SimpleNamespace
from unittest import mock
from unittest.mock import Mock

import numpy as np
import pytest
import trio

from p2pfl.commands import run as run_command
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.ledger import SERIES_FILE, End, Sign
from p2pfl.gossip.consortium.duties import Duty, next_duty, start_of
from p2pfl.gossip.consortium.limits import open_jobs, verify_room
from p2pfl.gossip.consortium.status import job_status
from p2pfl.gossip.contribution import min_survivors
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.consortium.runner import Runner
from p2pfl.node.consortium.scheduler import JobScheduler
from p2pfl.node.disk import shared_values
from p2pfl.node.disk.mistakes_file import Mistake, add_mistake
from p2pfl.node.jobs.training.script.checks import ScriptChecks
from p2pfl.node.jobs.training.script.messages import Train, TrainAnswer
from p2pfl.node.jobs.training.verdict import judge_training
from p2pfl.script import job_parameters
from p2pfl.script.arguments import filled
from p2pfl.script.launch import job_run, result_file, series_run
from p2pfl.trial.copies import ScriptFailed
from p2pfl.trial.results import Result
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.sharing import METRICS, finish, trial_in
from tests.web.browser import Browser


@pytest.fixture
def trial(tmp_path):
    return trial_in(tmp_path)


def proposed(banks, trial, size=2, approvers=(), **keys):
    first = banks["bank-a"].propose(like=trial, parameters={"lr": list(range(1, size + 1))}, tell=print, **keys)
    banks.carry()
    for name in approvers:
        banks[name].job(first.id).approve(series=True, tell=print)
    banks.carry()
    return first.series()


def duties(bank, jobs):
    return [next_duty(bank.file.ledger, bank.file.find(job.id), bank.name, time.time()) for job in jobs]


def bring_into_force(banks, job):
    for name in (job.proposer, *job.invited):
        banks.step(name, job)


def test_bad_parameters_get_one_line_and_nothing_is_signed(banks, trial, p2pfl):
    for options, error in {
        "lr=/etc/passwd": "a finite number",
        "lr=0.1,nan": "a finite number",
        "lr=1e999": "a finite number",
        "lr=1,": "a finite number",
        "lr": "has no value",
        "../lr=1": "is no name",
        "lr=1,1.0": "a value twice",
        "lr=1 --param lr=2": "given twice",
        "a=1,2,3 --param b=1,2,3,4,5,6,7": "make 21 jobs",
        "lr=1,2 --min-members 2": "the same members",
        "lr=1,2 --topology ring --set averaging.settle_rounds=500": "all members in one sum",
    }.items():
        said = p2pfl("propose", banks.folders["bank-a"], "--like", trial, "--param", *options.split(), code=2)
        assert error in said
        assert said.count("\n") == 1
    assert not banks["bank-a"].file.ledger.entries


def test_one_answer_approves_a_series_whose_jobs_take_turns(banks, trial, p2pfl):
    jobs = proposed(banks, trial, 6, ["bank-c"])
    said = p2pfl("approve", banks.folders["bank-b"], jobs[0].id, "--series", "--yes")
    assert all(each in said for each in ("lr=6", "cannot judge", "6 jobs use your data", "it lapses"))
    assert len(open_jobs(banks["bank-b"].file.ledger, "bank-b")) == 1
    assert len({(job.terms().files / job.terms().charter.model.file).stat().st_ino for job in jobs}) == 1
    banks.carry()
    jobs[0].start()
    assert duties(banks["bank-a"], jobs[1:]) == [None] * 5
    with pytest.raises(InvalidConfig, match="another job of its series"):
        jobs[1].start()
    banks["bank-c"].job(jobs[0].id).refuse()
    banks.carry()
    assert duties(banks["bank-a"], jobs)[1] is Duty.START
    bring_into_force(banks, jobs[1])
    p2pfl("refuse", banks.folders["bank-b"], jobs[0].id, "--series")
    banks.carry()
    assert [job.state for job in jobs] == ["refused", "running", *["refused"] * 4]


def test_a_full_series_leaves_room_for_other_proposals(banks, trial):
    jobs = proposed(banks, trial, 20)
    again = banks["bank-a"].propose(like=jobs[3]).terms().charter
    assert (again.parameters, again.series) == ({"lr": 4}, None)


def test_a_member_signs_one_job_at_a_time_whatever_the_proposer_starts(banks, trial):
    jobs = proposed(banks, trial, 2, BANKS[1:3])
    file = banks["bank-a"].file
    for job in jobs:
        with file.locked():
            file.write(
                file.entry(start_of(file.ledger, file.find(job.id)), banks["bank-a"].signer, file.ledger.present)
            )
    banks.carry()
    for job in jobs:
        banks.step("bank-b", job)
    assert [job.id for job in banks["bank-b"].file.ledger.jobs_with(Sign, "bank-b")] == [jobs[0].id]


@pytest.mark.parametrize(
    "change", [{"averaging": {"masks": "off"}}, {"parameters": {"other": 2}}, {"parameters": {"lr": "--upload"}}]
)
def test_other_terms_cannot_hide_in_a_series(banks, trial, change):
    first, second = (banks["bank-b"].job(job.id) for job in proposed(banks, trial))
    path = second.terms().files / "terms.json"
    path.write_text(json.dumps({"terms": json.loads(path.read_text())["terms"] | change}))
    with pytest.raises(InvalidConfig, match=r"more than its parameters|finite number"):
        first.approve(series=True)
    assert first.approved == second.approved == ("bank-a",)


def test_only_the_listed_jobs_are_approved(banks, trial):
    jobs = banks["bank-b"].job(proposed(banks, trial, 3)[0].id).series()
    jobs[0].approve(series=jobs[:2])
    assert ["bank-b" in job.approved for job in jobs] == [True, True, False]


def test_a_budget_takes_a_whole_series_or_none_and_reserves_it(tmp_path):
    settings = {"bank-b": {"datasets": {}, "data": {"epsilon": 5.0}}}
    banks = Offline(make_consortium(tmp_path, BANKS[:3], settings=settings))
    trial = trial_in(tmp_path, epsilon=3.0, training={"rounds": 10})
    with pytest.raises(InvalidConfig, match="does not cover 4 more"):
        proposed(banks, trial, 4, ["bank-b"])
    assert not open_jobs(banks["bank-b"].file.ledger, "bank-b")
    jobs = proposed(banks, trial, 2, BANKS[1:3])
    assert not jobs[0].terms().charter.sums_need_all
    single = banks["bank-b"].job(proposed(banks, trial, 1)[0].id)
    with pytest.raises(InvalidConfig, match="2 reserved"):
        single.approve(tell=print)
    bring_into_force(banks, jobs[0])
    assert jobs[0].state == "running"
    banks["bank-b"].job(jobs[1].id).refuse()
    assert "bank-b" in single.approve(tell=print).approved


def test_without_noise_no_sum_lacks_a_member(tmp_path, trial):
    banks = Offline(make_consortium(tmp_path, BANKS[:4]))
    assert [min_survivors(proposed(banks, trial, size)[0].terms().charter) for size in (1, 2)] == [3, 4]


def test_noise_must_bound_a_row_over_the_whole_series(banks, tmp_path):
    charter = proposed(banks, trial_in(tmp_path, epsilon=3.0, training={"rounds": 10}))[0].terms().charter
    values = charter.model_dump()
    of_members = {"training": {"clip_norm": 1.0}}
    for change, is_weaker in (
        ({}, False),
        ({"series": {"number": 1, "size": 20}}, True),
        ({"training": values["training"] | {"window": 5.0}}, True),
        (of_members | {"privacy": {"noise": 20.0, "epsilon": 1.0}}, False),
        (of_members | {"privacy": {"noise": 20.0, "epsilon": 5.0}}, True),
    ):
        changed = charter.model_validate(values | change)
        assert changed.sums_need_all == is_weaker
        assert any(each.setting == "series" for each in judge_training(changed).weaker) == is_weaker


@pytest.mark.parametrize("invited", [BANKS[:3], ("bank-a", "bank-c")])
def test_surplus_proposals_do_not_keep_a_member_from_refusing_a_series(banks, trial, invited, monkeypatch):
    jobs = proposed(banks, trial, 2, ["bank-b"])
    proposal = banks["bank-a"].file.find(jobs[0].id).proposal
    file = banks["bank-a"].file
    with file.locked():
        for number in range(19):
            surplus = proposal.model_copy(update={"invited": tuple(invited), "min_members": 2, "title": str(number)})
            file.write(file.entry(surplus, banks["bank-a"].signer, file.ledger.present))
    monkeypatch.setattr(shutil, "copytree", mock.Mock())  # They have no files.
    banks.carry()
    bank = banks["bank-b"]
    surplus_first = list(bank.file.ledger.proposals())[::-1]
    monkeypatch.setattr(bank.file.ledger, "proposals", lambda: surplus_first)
    bank.job(jobs[0].id).refuse(series=True)
    assert not open_jobs(bank.file.ledger, "bank-b")


def test_placeholders():
    words, _ = filled(["lr={param.lr}", "{param.on}", "{job.output}/m", "{a: 1}"], {"lr": 0.1, "on": True}, Path("/o"))
    assert words == ["lr=0.1", "true", "/o/m", "{a: 1}"]
    with pytest.raises(InvalidConfig, match="use one of lr"):
        filled(["{param.rate}"], {"lr": 0.1}, Path())


def test_a_script_needs_every_parameter_before_it_sums_or_joins(banks, trial, monkeypatch):
    import p2pfl

    monkeypatch.setattr(job_parameters, "_read", {"lr": 1})  # as in a notebook that has run another job
    jobs = proposed(banks, trial, 2, BANKS[1:3])
    bring_into_force(banks, jobs[1])
    folder = banks.folders["bank-b"]
    with pytest.raises(InvalidConfig, match=r"secure_sum: .*lr=2.*--lr \{param.lr\}"):
        p2pfl.secure_sum({"count": 1}, folder=folder)
    model = {"w": np.ones(4, "float32")}
    with pytest.raises(InvalidConfig, match=r"join: .*lr=2"):
        p2pfl.join(folder, model)
    assert p2pfl.parameters(folder) == {"lr": 2}
    job_parameters.verify_received({"lr": 2}, "")


def test_a_run_goes_on_after_divergence_and_stops_at_another_failure(banks, trial, tmp_path, monkeypatch):
    jobs = proposed(banks, trial, 2, BANKS[1:3])
    bring_into_force(banks, jobs[0])
    bank = jobs[0].consortium
    started = []

    def script(command, env, gives_way):
        started.append(command[-2:])
        entries = bank.file.find(env["P2PFL_JOB"])
        if len(started) == 1:
            own = jobs[0].in_force()
            (own.folder / "run").mkdir()
            checks = mock.Mock(_charter=own.charter, **{"_peer.home.run_path": own.folder / "run"})
            trio.run(
                trio.to_thread.run_sync,
                ScriptChecks.after_round,
                checks,
                Train(0, {}, b""),
                TrainAnswer(np.nan, {}, [], 1),
            )
            members = job_status(bank.file.ledger, entries, bank.name).participants
            end = trio.run(Runner(own, entries, members, bank.signer, None, print).run)
            for name in BANKS[:3]:
                decisions.end(banks[name].file, banks[name].signer, banks[name].file.find(own.id), end)
            bring_into_force(banks, jobs[1])
        if len(started) < 3:
            return 1
        decisions.end(bank.file, bank.signer, entries, End(job=entries.id, outcome="done", result="0" * 64))
        return 0

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(job_run, "call", script)
    monkeypatch.setattr(result_file, "_export", lambda *_: "")
    peer = SimpleNamespace(is_serving=True, received={}, transfers={}, ended_scripts={}, upgrade_notes=lambda *_: [])
    monkeypatch.setattr(Consortium, "peer", peer)
    command = (banks.folders["bank-a"], jobs, "train", ["{param.lr}", "{job.output}"], print)
    with pytest.raises(RoundFailed, match="still waits"):
        series_run.run_series(*command)
    series_run.run_series(*command)
    assert [rate for rate, _ in started] == ["1", "2", "2"]
    assert started[0][1] != started[1][1] == started[2][1]
    assert [job.state for job in jobs] == ["failed", "done"]
    assert "training diverged" in jobs[0].problem


def test_results_are_side_by_side(banks, tmp_path, p2pfl):
    jobs = proposed(banks, trial_in(tmp_path, shared={"metrics": METRICS}), 3)
    for job, auc in zip(jobs, (0.75, 0.875), strict=False):
        run = finish(banks, job).finished().folder / "run"
        shared_values.write_values(run / shared_values.FINAL, {"auc": auc}, {"rounds": "2"})
    add_mistake(run, Mistake("worse-result", "it is worse", "", outcome="stopped"))
    folder = banks.folders["bank-a"]
    table = p2pfl("jobs", folder, jobs[2].id).partition("its series:\n")[2].splitlines()[1:4]
    assert [line.split()[1:] for line in table] == [
        ["lr=1", "done", "0.75"],
        ["lr=2", "done,", "worse-result", "0.875"],
        ["lr=3", "waiting"],
    ]
    assert json.loads(p2pfl("jobs", folder, jobs[0].id, "--json"))["series"][1]["shared"] == {"auc": 0.875}
    assert "<td>lr=2<td>done, worse-result<td>0.875" in Browser(folder).enter().ask(f"en/jobs/{jobs[2].id}").text


def test_the_web_ui_proposes_a_job_again_as_a_series(banks, trial):
    address = f"en/again/{proposed(banks, trial, 1)[0].id}"
    page = Browser(banks.folders["bank-a"]).enter()
    preview = page.ask(address, page.ask(address).form() | {"parameters": "lr=0.1,0.2 on=true"})
    job = page.bank.job(page.ask(address, preview.fields()).headers["location"].rpartition("/")[2])
    assert [row.parameters for row in job.series_results()] == [{"lr": 0.1, "on": True}, {"lr": 0.2, "on": True}]


def test_the_weights_of_a_series_are_fetched_once(banks, trial):
    jobs = proposed(banks, trial)
    bank = banks["bank-b"]
    first, second = (bank.job(job.id).terms().files / job.terms().charter.model.file for job in jobs)
    first.unlink()
    second.unlink()
    scheduler = JobScheduler(bank.file, bank.signer, None, None, print)
    scheduler._take_earlier_jobs()
    assert [scheduler._take_files_of_series(bank.file.find(job.id)) for job in jobs] == [True, False]
    first.touch()
    assert scheduler._take_files_of_series(bank.file.find(jobs[1].id))
    assert second.samefile(first)


def test_trials_go_on_after_a_crash_and_can_be_proposed_as_a_series(banks, trial, tmp_path, p2pfl, monkeypatch):
    def run_trial(settings, folder, debug):
        rate = settings.parameters["lr"]
        if rate == 9:
            raise ScriptFailed("overflow")
        result = Result(curves={"federated": {1: {"loss": rate / 8}}}, largest_update=1.0, notes={}, warnings=[])
        return result, shutil.copytree(trial, folder)

    monkeypatch.setattr(run_command, "_run_trial", run_trial)
    said = p2pfl("run", __file__, "--param", "lr=1,9,2", "--run", tmp_path / "all", "--", "{param.lr}", "--wd", "0.1")
    assert all(each in said for each in ("0.1250", "0.2500", "lr=9 failed: overflow"))
    assert "--param wd" not in said
    job = banks["bank-a"].propose(like=tmp_path / "all")
    assert [row.parameters["lr"] for row in job.series_results()] == [1, 9, 2]


def test_a_study_cannot_pass_for_a_series():
    with pytest.raises(InvalidConfig, match="no training"):
        verify_room([], Mock(kind="describe", files={SERIES_FILE: Mock(size=32)}), "bank-a")


def test_a_series_is_one_line(banks, trial, p2pfl):
    jobs = proposed(banks, trial, 3)
    jobs[0].withdraw()
    banks.carry()
    folder = banks.folders["bank-b"]
    page = Browser(folder).enter()
    for text in (p2pfl("jobs", folder), *(page.ask(f"en/{name}").text for name in ("", "inbox", "jobs"))):
        assert [job.id[:8] in text for job in jobs] == [False, True, False]
        assert "2 waiting" in text
    assert p2pfl("jobs", folder, "--all").count(" of 3)") == 3
