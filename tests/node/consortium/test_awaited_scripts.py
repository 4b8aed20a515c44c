"""A job whose scripts are late or crash: what its members see, and how it ends."""

import re
import subprocess
import sys
import time
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import trio
from trio.testing import MockClock

from p2pfl import save_model
from p2pfl.commands.text.jobs import describe_job
from p2pfl.commands.text.overview import describe_overview, step_for
from p2pfl.core.causes import Cause
from p2pfl.core.trace import PeerFinished, PeerStarted, ScriptBack, ScriptLost, State, StateChanged, Waiting
from p2pfl.gossip.consortium.endings import named_cause
from p2pfl.gossip.consortium.status import job_status
from p2pfl.learning.tensors.tensor_codec import encode
from p2pfl.node.consortium import runner
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.peer_state import SERVE_LOCK, PeerState
from p2pfl.node.consortium.process import FAILED
from p2pfl.node.disk.run_files import MODEL_FILE
from p2pfl.node.disk.store import exclusive
from p2pfl.node.jobs.training.best_average import check_fetched
from p2pfl.node.jobs.training.job import home_of
from p2pfl.node.jobs.training.job_steps import JobSteps
from p2pfl.node.jobs.training.script.task import HELLO_FILE
from p2pfl.node.monitoring.status_file import STATUS_FILE, StatusWriter
from p2pfl.node.upkeep.notice_monitor import NoticeMonitor
from p2pfl.node.upkeep.overview import overview_of
from p2pfl.web.language import reword
from tests.living import BANKS, Living, make_consortium

SCRIPT = """
import sys, numpy, p2pfl
folder, job, place, crash_in = sys.argv[1:]
model = {"marks": numpy.zeros((4, 3), "float32")}
with p2pfl.join(folder, model, job=job) as federation:
    for round in federation:
        if round == int(crash_in):
            raise MemoryError
        model["marks"][int(place), round] += 0.1
print((model["marks"] > 1e-3).sum(1).tolist(), model["marks"].tolist())
"""


def propose(bank, tmp_path, **keys):
    save_model({"marks": np.zeros((4, 3), np.float32)}, tmp_path / "start.safetensors")
    return bank.propose(task="script", start=str(tmp_path / "start.safetensors"), training={"rounds": 3}, **keys)


@pytest.fixture
def job(banks, tmp_path):
    """A job for scripts that all have signed, as bank-a sees it."""
    job = propose(banks["bank-a"], tmp_path)
    banks.carry()
    banks.approve(job)
    banks.carry()
    for name in ("bank-a", *banks.folders):
        banks.step(name, job)
    return job


def test_approve_asks_about_no_dataset_if_a_script_reads_the_data(banks, p2pfl, tmp_path, monkeypatch):
    job = propose(banks["bank-a"], tmp_path)
    banks.carry()
    questions = []
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr("typer.confirm", lambda question, **_: questions.append(question))
    p2pfl("approve", banks.folders["bank-b"], job.id)
    assert questions[0] == "approve it, for the data that your script reads?"


def test_weighting_names_its_option_and_the_manuals_settings_remove_its_weaknesses(banks, p2pfl, tmp_path):
    save_model({"marks": np.zeros(3, np.float32)}, tmp_path / "start.safetensors")
    options = [banks.folders["bank-a"], "--task", "script", "--start", tmp_path / "start.safetensors", "--weighted", 50]
    (warning,) = re.findall(r"warning: (other members' weights.*)", p2pfl("propose", *options))
    assert "--weighted sets this minimum instead of the default 0.5" in warning
    assert not re.search(r"[a-z]+ [a-z]+", reword("zh", warning))
    said = p2pfl("propose", *options, "--set", "averaging.alpha_min=0.5", "--set", "averaging.weight_classes=4")
    assert re.findall(r"WEAKER  .*\((.*)\)", said) == ["privacy", "training.clip_norm", "model.seed"]


def status_writer(job, now=time.time):
    run = job.in_force().folder / "run"
    run.mkdir(exist_ok=True)
    return StatusWriter(run / STATUS_FILE, now)


def test_jobs_and_status_name_the_awaited_member_or_the_own_script(job):
    file = job.consortium.file
    steps = JobSteps(JobFolder.of(file.home, job.id).progress, rounds=3)

    def shown_after(event):
        steps.note(event)
        with exclusive(file.folder, "held", SERVE_LOCK):
            overview = overview_of(file, time.time())
        return "\n".join(describe_job(job)), "\n".join([*describe_overview(overview), step_for(overview, "a")])

    steps.note(StateChanged(State.TRAINING, 0))
    for text in shown_after(ScriptLost("")):
        assert "waits for this member's script" in text
        assert re.search(rf"p2pfl run SCRIPT --config \S+ --job {job.id[:8]}", text)
    steps.note(ScriptBack(""))
    for text in shown_after(Waiting(0, ("bank-c",), 3, 7200, training=True)):
        assert re.search(r"waits for bank-c to train in round 1, until .* \d\d:\d\d UTC", text)
    assert reword("zh", job.view().status()).startswith("第 1 轮等待 bank-c 完成训练")
    for text in shown_after(Waiting(0, (), 3, 0, training=True)):
        assert "training, 0 of 3" in text


def test_the_wait_for_the_script_after_its_statistics_ends_with_the_start_of_training():
    shown = []
    steps = JobSteps(lambda text, *_: shown.append(text), rounds=3)
    for event in (ScriptLost(""), Mock(PeerStarted, charter="", resumed_at=0), StateChanged(State.TRAINING, 0)):
        steps.note(event)
    assert shown == ["waits for this member's script", "connecting", "training"]


def test_a_member_that_holds_a_round_is_announced_once_at_half_the_deadline(job):
    file = job.consortium.file
    status = status_writer(job)
    status.note(Waiting(0, ("bank-c",), 3, 7200, training=True))
    status.write()
    monitor = NoticeMonitor(file)

    def away_after(seconds):
        news = monitor.news(file.home, PeerState(linked=BANKS), time.time() + seconds)
        return [notice.about for notice in news if notice.event == "member_away"]

    assert [away_after(seconds) for seconds in (3000, 3700, 4000)] == [[], ["bank-c"], []]


@pytest.mark.parametrize(("waited", "starts", "cause"), [(86_400, 1, Cause.MEMBERS), (5, 4, Cause.OTHER)])
def test_a_wait_that_runs_out_ends_the_job_and_a_crash_in_it_does_not(job, monkeypatch, waited, starts, cause):
    processes = []

    async def fail(*_):
        processes.append(time.time())
        status = status_writer(job, lambda: processes[-1])
        status.note(Waiting(0, ("bank-c",), 3, 86_400))
        processes[-1] += waited
        status.note(PeerFinished("failed", 0, agreed=False, reason="any"))
        status.write()
        return FAILED

    monkeypatch.setattr(runner, "run_process", fail)
    bank = job.consortium
    entries = bank.file.find(job.id)
    participants = job_status(bank.file.ledger, entries, "bank-a").participants
    running = runner.Runner(job.in_force(), entries, participants, bank.signer, SimpleNamespace(linked={"bank-b"}), len)
    end = trio.run(running.run, clock=MockClock(autojump_threshold=0))
    assert (len(processes), named_cause(end)) == (starts, cause)


@pytest.mark.parametrize(("evaluates", "warning"), [(True, ".*its script missed the end; .*"), (False, "")])
def test_a_fetched_model_is_not_judged_without_the_script(job, evaluates, warning):
    home = home_of(job.in_force())
    home.run_path.mkdir(exist_ok=True)
    save_model({"marks": np.ones((4, 3), np.float32)}, home.run_path / MODEL_FILE)
    (home.run_path / HELLO_FILE).write_bytes(encode({"own": {}, "examples": None, "evaluates": evaluates}, "hello"))
    assert re.fullmatch(warning, check_fetched(home))


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("count", "marks"), [(3, [3, 3, 3, 0]), (4, [3, 3, 3, 1])])
def test_a_script_that_crashes_and_returns_ends_with_the_global_model(tmp_path, count, marks):
    """Three members wait for it. Four go on without it, and it returns after their end."""
    names = BANKS[:count]
    with Living(make_consortium(tmp_path, names)) as living, ExitStack() as cleanup:
        bank = living.start()["bank-a"]
        job = living.approve(propose(bank, tmp_path, deadlines={"round": 15.0, "heartbeat": 2.0, "silence": 10.0}))

        def start(place, crash_in=-1):
            command = [sys.executable, "-c", SCRIPT, living.folders[names[place]], job.id, str(place), str(crash_in)]
            script = cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            cleanup.callback(script.kill)
            return script

        scripts = [start(place) for place in range(count - 1)]
        living.until(lambda: f"waits for {names[-1]} to start" in job.view().status())
        assert start(count - 1, crash_in=1).wait() == 1
        living.until(lambda: "to connect in round 2" in job.view().status() if count == 3 else not job.state.is_open)
        scripts.append(start(count - 1))
        (model,) = {script.communicate()[0] for script in scripts}
        assert model.startswith(str(marks))
        assert "its process has failed" not in "".join(map(living.log, names))
