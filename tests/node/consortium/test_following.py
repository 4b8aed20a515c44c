"""`p2pfl run --follow` and its approvals, among members without peers."""

import argparse
import os
import select
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import End
from p2pfl.gossip.consortium.duties import Duty, job_ahead
from p2pfl.node.consortium import decisions, job_proposal
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.consortium.followed_commands import following
from p2pfl.node.consortium.good_settings import keep_good_settings
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.peer_state import SERVE_LOCK, PeerState
from p2pfl.node.consortium.script_runs import note_start_by_hand, working_on
from p2pfl.node.disk.mistakes_file import Mistake, add_mistake
from p2pfl.node.disk.own_figures import note_figures
from p2pfl.node.disk.port_lock import peers_turn
from p2pfl.node.disk.script_stage import Stage, read_stage, write_stage
from p2pfl.node.disk.store import exclusive
from p2pfl.node.monitoring.status_file import WAITS_FOR_SCRIPT
from p2pfl.node.upkeep.notice_monitor import NoticeMonitor
from p2pfl.script.arguments import filled
from p2pfl.script.launch import child_process, follow, job_run, result_file, series_run
from p2pfl.script.links.job_choice import parameters_of
from p2pfl.script.links.job_peer import JobPeer
from p2pfl.script.links.opening import folder_and_job
from p2pfl.script.links.remote import server
from p2pfl.script.runner import ERROR_FILE, LAUNCHER
from tests.node.consortium.dishonest import scheduler_of
from tests.node.consortium.sharing import trial_in
from tests.web.browser import Browser


class Site:
    """bank-b with a follower. `script` and `export` stand in for those processes."""

    def __init__(self, banks, trial):
        self.banks = banks
        self.trial = trial
        self.folder = banks.folders["bank-b"]
        self.bank = banks["bank-b"]
        self.script = Mock(return_value=1)
        self.export = Mock(return_value="")
        self.said = []
        self.start("{param.lr}")

    def start(self, *arguments, dataset="loans", script="train"):
        self.command = follow.command_text(script, arguments)
        with following(self.bank.file.home, dataset, self.command):
            self.advance = follow.Follower(self.folder, dataset, script, arguments, self.said.append).advance

    def propose(self, **parameters):
        job = self.banks["bank-a"].propose(like=self.trial, parameters=parameters, tell=print)
        self.banks.carry()
        return self.bank.job(job.id)

    def notices(self):
        file = self.bank.file
        return {notice.event: notice for notice in NoticeMonitor(file).news(file.home, PeerState(), 0)}

    def start_job(self, job):
        self.banks["bank-c"].job(job.id).approve(tell=print)
        self.banks.carry()
        self.banks.step(job.proposer, job)

    def begin(self, job):
        self.start_job(job)
        for name in job.invited:
            self.banks.step(name, job)


@pytest.fixture
def site(banks, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Consortium, "peer", PeerState(is_serving=True))
    monkeypatch.setattr(follow, "RETRY_SECONDS", 0)
    site = Site(banks, trial_in(tmp_path))
    monkeypatch.setattr(job_run, "call", site.script)
    monkeypatch.setattr(result_file, "_export", site.export)
    return site


def test_only_the_command_that_was_shown_runs(site, p2pfl):
    job = site.propose(lr=[1, 2])
    assert site.command in p2pfl("approve", site.folder, job.id, "--series", "--yes")
    site.advance()
    site.begin(job)
    site.start("--other", "{param.lr}")
    site.advance()
    assert not site.script.called
    assert "has not shown" in job.passed_over
    assert site.command in p2pfl("approve", site.folder, job.id, "--yes")
    site.advance()
    assert site.script.call_args.args[0][-2:] == ["--other", "1"]
    assert not any(each.passed_over for each in job.series())


def test_the_operators_command_gets_the_job_but_no_passphrase(site, p2pfl, monkeypatch):
    site.start(*follow.command_words("env 'a b' $HOME --lr={param.lr} {job.output}"), script=None)
    job = site.propose(lr=2)
    assert "&& env 'a b' '$HOME'" in p2pfl("approve", site.folder, job.id, "--yes")
    site.begin(job)
    monkeypatch.setenv(LAUNCHER, "1")
    monkeypatch.setenv("P2PFL_PASSPHRASE", "secret")
    site.advance()
    words, environment, _ = site.script.call_args.args
    output = str(job_run.output_of(job))
    assert words == ["env", "a b", "$HOME", "--lr=2", output]
    assert [environment[f"P2PFL_{name}"] for name in ("FOLDER", "JOB", "OUTPUT")] == [str(site.folder), job.id, output]
    assert not {LAUNCHER, "P2PFL_PASSPHRASE"} & environment.keys()


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (" ", "empty"),
        ("env 'a", "quotes"),
        ("cd a && env", "shell"),
        ("env >log", "shell"),
        ("A=1 env", "export that variable"),
        ("./missing", "cannot find"),
    ],
)
def test_a_command_that_cannot_run_is_refused_at_once(text, why):
    with pytest.raises(InvalidConfig, match=why):
        follow.command_words(text)


@pytest.mark.parametrize(("program", "why"), [("./removed", "cannot start"), ("true", "must wait for its script")])
def test_a_command_that_does_not_train_is_passed_over(site, p2pfl, monkeypatch, program, why):
    monkeypatch.setattr(job_run, "call", child_process.call)
    site.start(program, script=None)
    job = site.propose(lr=2)
    p2pfl("approve", site.folder, job.id, "--yes")
    site.begin(job)
    for _ in range(follow.ATTEMPTS):
        site.advance()
    assert why in job.passed_over


def test_a_command_ends_with_a_follower_that_is_killed():
    follower = """
import os
from p2pfl.script.launch.child_process import call
call(["sh", "-c", "sleep 20; echo orphan"], dict(os.environ), lambda: os._exit(0), ends_with_caller=True)
"""
    assert not subprocess.check_output([sys.executable, "-c", follower])


def test_a_command_that_ignores_ctrl_c_ends_with_its_follower(monkeypatch, capfd):
    monkeypatch.setattr(child_process, "POLL_SECONDS", 0)
    monkeypatch.setattr(child_process, "OWN_END_SECONDS", 0)
    monkeypatch.setattr(child_process, "GRACE_SECONDS", 0)
    command = ["sh", "-c", "trap '' INT; kill -s INT $PPID; sleep 20; echo ran on"]
    with pytest.raises(SystemExit, match="130"):
        child_process.call(command, dict(os.environ), lambda: False, ends_with_caller=True)
    assert not capfd.readouterr().out


def test_a_datasets_link_serves_only_the_followers_current_job(site, monkeypatch):
    monkeypatch.setattr(server, "open_link", lambda _, job: job)
    for name, value in {"VIA": "ssh dmz", "FOLDER": str(site.folder), "JOB": "3f2a"}.items():
        monkeypatch.setenv(f"P2PFL_{name}", value)
    _, asked = folder_and_job("named-in-the-script", None)
    with working_on(site.bank.file.home, "loans", "3f2a"):
        assert server.open_followed_job(site.folder, "loans", asked) == "3f2a"
        for other in ("77", "3"):
            with pytest.raises(InvalidConfig, match="is not running job"):
                server.open_followed_job(site.folder, "loans", other)
    for job, why in ((asked, "is not running job"), (None, "names no job"), ("", "names no job")):
        with pytest.raises(InvalidConfig, match=why):
            server.open_followed_job(site.folder, "loans", job)


def test_jobs_whose_ids_begin_alike_have_their_own_output_folders(site):
    job = site.propose(lr=1)
    twin = Mock(id=job.id[:8].ljust(len(job.id), "0"), consortium=job.consortium)
    known = job.consortium.file.ledger.index.jobs
    known[next(iter(known))._replace(id=twin.id)] = []
    assert [job_run.output_of(each).name for each in (twin, job)] == [f"bank-b-{twin.id}", f"bank-b-{job.id[:8]}"]


def test_only_a_member_without_a_follower_is_told_to_start_the_script(site, p2pfl):
    job = site.propose(lr=1)
    assert "p2pfl run SCRIPT" not in p2pfl("approve", site.folder, job.id, "--yes")
    other = site.banks.folders["bank-c"]
    assert f"p2pfl run SCRIPT --config {other}" in p2pfl("approve", other, job.id, "--yes")


def test_a_follower_does_not_move_to_an_added_dataset(site):
    follow.Follower(site.folder, None, "train", [], print)
    site.start(dataset="default")
    with pytest.raises(InvalidConfig, match="now has only loans"):
        follow.Follower(site.folder, None, "train", [], print)
    site.start(dataset="loans")
    config = site.folder / "peer.toml"
    config.write_text(config.read_text() + "\n[datasets.default]\n")
    follow.Follower(site.folder, None, "train", [], print)


def test_a_follower_says_once_what_it_waits_for(site, monkeypatch):
    for is_serving, is_restored in ((False, True), (True, True), (True, True), (True, False), (True, False)):
        monkeypatch.setattr(Consortium, "peer", PeerState(is_serving=is_serving))
        monkeypatch.setattr(LedgerFile, "is_restored", is_restored)
        site.advance()
    down, restored, ready = site.said
    assert "p2pfl serve" in down
    assert "--confirm" in restored
    assert ready == "waiting for approved jobs"


def test_a_follower_has_one_dataset_and_a_dataset_one_follower(site, p2pfl):
    config = site.folder / "peer.toml"
    config.write_text(config.read_text() + '\n[datasets.other]\npath = "other.csv"\n')
    site.start("{param.lr}", dataset="other")
    job = site.propose(lr=1)
    p2pfl("approve", site.folder, job.id, "--yes")
    site.begin(job)
    site.advance()
    assert not site.script.called
    with following(site.bank.file.home, "loans", ""), pytest.raises(InvalidConfig, match="another p2pfl run"):
        site.start()


def test_the_web_ui_asks_again_if_the_command_has_changed(site):
    job = site.propose(lr=1)
    page = Browser(site.folder).enter()
    address = f"en/jobs/{job.id}"
    form = page.ask(address).fields()
    site.start("--other")
    page.ask(address, [*form, ("do", "approve")])
    site.begin(job)
    site.advance()
    assert not site.script.called
    assert "passed over" in page.ask("en/inbox").text
    page.ask(address, [*page.ask(address).fields(), ("do", "confirm")])
    site.advance()
    assert site.script.called


def test_each_way_to_approve_or_propose_allows_the_command(site, p2pfl):
    job = site.propose(lr=[1, 2])
    page = Browser(site.folder).enter()
    page.ask(f"en/jobs/{job.id}", [*page.ask(f"en/jobs/{job.id}").fields(), ("do", "approve-series")])
    preview = page.ask(f"en/again/{job.id}", page.ask(f"en/again/{job.id}").form())
    page.ask(f"en/again/{job.id}", preview.fields())
    assert site.command in p2pfl("propose", site.folder, "--like", job.id)
    assert [path.read_text() for path in site.folder.glob("jobs/*/command.txt")] == [site.command] * 4


@pytest.mark.parametrize("way", ["command", "page"])
def test_a_follower_that_sees_its_members_proposal_at_once_does_not_pass_it_over(site, p2pfl, monkeypatch, way):
    earlier = site.propose(lr=1)
    p2pfl("approve", site.folder, earlier.id, "--yes")
    read_peer_state = job_proposal.read_peer_state

    def after_the_signature(file):
        site.advance()
        return read_peer_state(file)

    monkeypatch.setattr(job_proposal, "read_peer_state", after_the_signature)
    if way == "command":
        p2pfl("propose", site.folder, "--like", earlier.id, "--param", "lr=2,3")
    else:
        page, address = Browser(site.folder).enter(), f"en/again/{earlier.id}"
        page.ask(address, page.ask(address, page.ask(address).form()).fields())
    assert len(site.bank.views()) == {"command": 3, "page": 2}[way]
    assert [line for line in site.said if "passed over" in line] == []


@pytest.mark.parametrize(
    ("name", "error", "starts", "why"),
    [("wd", "", 0, "no such parameter"), ("lr", "lacks w", 1, "lacks w"), ("lr", "", 3, "code 1")],
)
def test_a_job_is_passed_over_with_one_line_and_one_notification(site, p2pfl, name, error, starts, why):
    def script(command, environment, gives_way):
        Path(environment[ERROR_FILE]).write_text(error)
        return 1

    site.script.side_effect = script
    job = site.propose(**{name: 1})
    p2pfl("approve", site.folder, job.id, "--yes")
    site.begin(job)
    for _ in range(5):
        site.advance()
    assert site.script.call_count == starts
    (line,) = (line for line in site.said if "passed over" in line)
    file = site.bank.file
    (notice,) = (each for each in NoticeMonitor(file).news(file.home, PeerState(), 0) if each.about == job.id)
    assert notice.event == "job_passed_over"
    assert why in line
    assert why not in notice.text
    assert "job_passed_over" not in site.notices()
    advice = p2pfl("jobs", site.folder, job.id).rpartition("next: ")[2]
    assert p2pfl("status", site.folder).endswith(advice)
    p2pfl(*advice.partition(",")[0].split()[1:], "--yes")
    for _ in range(5):
        site.advance()
    assert "job_passed_over" in site.notices()


def test_a_job_gives_way_to_an_earlier_one_until_it_has_made_a_round(site, p2pfl, monkeypatch):
    jobs = sorted((site.propose(lr=rate).approve(tell=print) for rate in (1, 2)), key=lambda job: job.id)
    for job in jobs:
        site.begin(job)
    p2pfl("approve", site.folder, jobs[1].id, "--yes")
    site.advance()
    gives_way = site.script.call_args.args[2]
    assert not gives_way()
    p2pfl("approve", site.folder, jobs[0].id, "--yes")
    assert gives_way()
    monkeypatch.setattr(follow.Follower, "_rounds", lambda _, job: int(job.id == jobs[1].id))
    assert not gives_way()


def test_a_series_with_a_lapsed_job_exits_with_an_error(site, p2pfl, monkeypatch):
    first, second = site.propose(lr=[1, 2]).approve(series=True).series()
    site.begin(first)

    def run_series(*_):
        site.banks.step("bank-b", first)
        file = site.banks["bank-a"].file
        decisions.end(file, site.banks["bank-a"].signer, file.find(second.id), End(job=second.id, outcome="lapsed"))
        site.banks.carry()

    monkeypatch.setattr(series_run, "run_series", run_series)
    assert "1 job of the series lapsed" in p2pfl("run", __file__, "--config", site.folder, code=1)


def test_a_signal_reaches_the_script_which_may_finish(capfd):
    script = """if True:
        import os, signal
        for number in (signal.SIGUSR1, signal.SIGTERM):
            signal.pthread_sigmask(signal.SIG_BLOCK, [number])
            os.kill(os.getppid(), number)
            signal.sigwait([number])
        print("saved")
    """
    with pytest.raises(SystemExit, match="143"):
        child_process.call([sys.executable, "-c", script], dict(os.environ), lambda: False)
    assert capfd.readouterr().out == "saved\n"


@pytest.mark.parametrize("end", ["stopped", "crashed", "interrupted"])
def test_a_scripts_workers_end_with_it_even_if_they_ignore_sigterm(end, tmp_path, monkeypatch):
    script = """if True:
        import os, signal, sys
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGINT])
        pipe = open("pipe", "w", buffering=1)
        if not os.fork():
            print(signal.sigwait([signal.SIGTERM, signal.SIGINT]).name, file=pipe)
            signal.pause()
        open(sys.argv[1], "w")
        if sys.argv[1] == "interrupted":
            os.kill(os.getppid(), signal.SIGINT)
        if sys.argv[1] != "crashed":
            signal.sigwait([signal.SIGTERM, signal.SIGINT])
        sys.exit(1)
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(child_process, "POLL_SECONDS", 0)
    monkeypatch.setattr(child_process, "OWN_END_SECONDS", 0)
    os.mkfifo("pipe")
    with os.fdopen(os.open("pipe", os.O_RDONLY | os.O_NONBLOCK)) as pipe:
        # The grace period is over once the worker has had its signal.
        monkeypatch.setattr(child_process, "_wait", lambda seconds, _: select.select([pipe], [], [], seconds))
        with suppress(SystemExit):
            child_process.call([sys.executable, "-c", script, end], dict(os.environ), Path("stopped").exists)
        os.set_blocking(pipe.fileno(), True)
        assert pipe.read() == ("SIGINT\n" if end == "interrupted" else "SIGTERM\n")  # This returns when all are dead.


@pytest.fixture
def running(site, p2pfl):
    job = site.propose(lr=1)
    p2pfl("approve", site.folder, job.id, "--yes")
    site.begin(job)
    return job


@pytest.mark.parametrize("outcome", ["left", "failed"])
def test_a_script_is_stopped_once_its_job_has_ended_without_a_result(site, running, outcome):
    def script(command, environment, must_stop):
        if outcome == "left":
            running.refuse()
        assert not must_stop()
        file = site.bank.file
        decisions.end(file, site.bank.signer, file.find(running.id), End(job=running.id, outcome=outcome))
        assert must_stop()
        return 0

    site.notices()
    site.script.side_effect = script
    site.advance()
    assert not running.state.is_open
    assert "script_ended" not in site.notices()


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_text("[retention]\nday = 90\n")])
def test_the_follower_and_its_script_keep_the_last_valid_settings(site, running, damage):
    config = site.folder / "peer.toml"
    keep_good_settings(site.bank.file, config.read_bytes())
    damage(config)
    site.advance()
    assert not site.script.call_args.args[2]()
    assert parameters_of(site.folder, running.id) == {"lr": 1}
    assert JobPeer(site.folder, running.id).home().config.name == "bank-b"
    with pytest.raises(InvalidConfig, match=r"peer\.toml"):
        follow.Follower(site.folder, "loans", "train", [], print)


def stop_with(job, kind):
    run = JobFolder.of(job.consortium.file.home, job.id).path / "run"
    run.mkdir(exist_ok=True)
    add_mistake(run, Mistake(kind, "a row says 42", "mend it", outcome="stopped"))


def test_a_stopped_script_is_not_started_again(site, running):
    site.script.side_effect = lambda *_: stop_with(running, "stale-copy") or 1
    site.advance()
    assert "--allow stale-copy" in running.view().passed_over


def test_a_script_that_has_left_early_is_started_again(site, running):
    site.script.side_effect = lambda *_: stop_with(running, "left-early") or 1
    site.advance()
    assert not running.view().passed_over
    site.advance()
    assert site.script.call_count == 2


@pytest.mark.parametrize(
    ("saved", "export_error", "code", "has_result"),
    [(bytes(1000), "", 0, True), (b"", "", 1, True), (bytes(1000), "No space left on device", 1, False)],
    ids=["whole", "the script's save has failed", "the export has failed"],
)
def test_the_code_is_0_only_if_the_files_of_the_model_are_whole(site, running, saved, export_error, code, has_result):
    def script(*_):
        site.banks.step("bank-b", running)
        write_stage(run_folder(site, running), Stage.ENDED)
        (job_run.output_of(running) / "model.pt").write_bytes(saved)
        return 0

    site.notices()
    site.script.side_effect = script
    site.export.return_value = export_error
    site.advance()
    notice = site.notices()["script_ended"]
    result = job_run.output_of(running) / result_file.RESULT_FILE
    assert (notice.exit_code, notice.result) == (code, str(result) if has_result else None)
    assert ("not written whole" in notice.subject) == bool(code)
    assert read_stage(run_folder(site, running)) is (Stage.SAVING if code else Stage.ENDED)


@pytest.mark.parametrize(("allowed", "code"), [("few-averages", 1), ("worse-result", 0)])
def test_a_rejected_result_fails_a_script_that_was_not_told_of_it(site, running, allowed, code):
    run = run_folder(site, running)

    def script(*_):
        site.banks.step("bank-b", running)
        write_stage(run, Stage.ENDED)
        note_figures(run, modes={"dice": "max"}, best={"dice": 0.9}, last={"dice": 0.6}, is_judged=True)
        add_mistake(run, Mistake(allowed, "a problem", "", outcome="allowed"))
        (job_run.output_of(running) / result_file.RESULT_FILE).touch()  # from a run before the check
        return 0

    site.notices()
    site.script.side_effect = script
    site.advance()
    notice = site.notices()["script_ended"]
    assert (notice.exit_code, "much worse" in notice.subject) == (code, bool(code))
    assert Path(notice.output, result_file.RESULT_FILE).exists() == (code == 0)
    assert (notice.checked_by, notice.left_out) == (("dice",), ())


def test_no_hook_deploys_an_untrained_result_even_if_a_launcher_hides_the_code(site, running, p2pfl):
    def script(*_):
        for name in running.members:
            site.banks.step(name, running)
        stop_with(running, "untrained-result")
        return 0

    site.notices()
    site.script.side_effect = script
    site.advance()
    notice = site.notices()["script_ended"]
    assert (notice.exit_code, "is the initial model" in notice.subject) == (1, True)
    assert "a row says" not in notice.model_dump_json()
    assert "ERROR untrained-result" in p2pfl("jobs", site.folder)
    assert f"job {running.id[:8]}: the script has ended with code 1 (untrained-result)" in site.said


@pytest.mark.parametrize("code", [0, 1, None])
def test_the_end_of_a_script_is_announced_once_and_its_failure_shown(site, running, p2pfl, code):
    def script(command, environment, must_stop):
        for name in running.members:
            site.banks.step(name, running)
        assert not must_stop()
        assert not running.script_failure
        assert "script_ended" not in site.notices()
        assert "its script still runs" in p2pfl("clean", site.folder, running.id, "--yes")
        return sys.exit() if code is None else code

    site.notices()
    site.script.side_effect = script
    with suppress(SystemExit):
        site.advance()
    notice = site.notices()["script_ended"]
    assert (notice.exit_code, notice.output) == (code, str(job_run.output_of(running)))
    assert (notice.dataset, notice.first_job) == ("loans", running.id)
    assert not site.notices()
    page = Browser(site.folder).enter().ask(f"en/jobs/{running.id}").text
    for text in (notice.subject, page, p2pfl("jobs", site.folder), p2pfl("status", site.folder)):
        assert ("may not have saved" in text) == (code != 0)
    assert notice.output in p2pfl("clean", site.folder, running.id, "--yes")
    assert Path(notice.output).exists()


@pytest.mark.parametrize("is_cleaned", [True, False])
def test_a_job_whose_initial_model_is_gone_is_not_offered_again(site, running, p2pfl, is_cleaned):
    file = site.bank.file
    decisions.end(file, site.bank.signer, file.find(running.id), End(job=running.id, outcome="failed"))
    assert "--like" in p2pfl("jobs", site.folder, running.id)
    if is_cleaned:
        p2pfl("clean", site.folder, running.id, "--yes")
    else:
        JobFolder.of(file.home, running.id).discard_files()
    assert "--like" not in p2pfl("jobs", site.folder, running.id)
    assert "without --like" in p2pfl("propose", site.folder, "--like", running.id, code=2)


def test_a_script_that_ends_before_its_job_has_not_succeeded(site, running):
    site.script.return_value = 0
    site.advance()
    site.banks.step("bank-b", running)
    assert "did not run to its end" in running.script_failure


def run_folder(site, job):
    (run := JobFolder.of(site.bank.file.home, job.id).path / "run").mkdir(exist_ok=True)
    return run


@pytest.mark.parametrize("is_follower_up", [True, False])
@pytest.mark.parametrize(("stage", "code"), [(Stage.ENDED, 0), (Stage.REPEATING, None), (Stage.TRAINING, None)])
def test_a_script_that_was_down_at_the_end_starts_once_more(site, running, is_follower_up, stage, code):
    site.notices()
    site.script.return_value = -9
    site.advance()
    assert "when memory runs out" in site.said[-1]
    site.banks.step("bank-b", running)
    with following(site.bank.file.home, "loans" if is_follower_up else "other", site.command):
        assert ("script_ended" in site.notices()) != is_follower_up
        assert not site.notices()
    site.script.side_effect = lambda *_: write_stage(run_folder(site, running), stage) or 0
    site.advance()
    site.start("{param.lr}")
    site.advance()
    assert site.script.call_count == 2
    assert site.notices()["script_ended"].exit_code == code
    assert bool(running.script_failure) == (code is None)
    assert not site.notices()


@pytest.mark.parametrize("why", ["another command", "a newer job", "a backup without the result"])
def test_a_missed_job_is_left_alone(site, running, p2pfl, monkeypatch, why):
    site.advance()
    for name in running.members:
        site.banks.step(name, running)
    if why == "another command":
        site.start("--other")
    elif why == "a backup without the result":
        run_folder(site, running).with_name("result.json").unlink()
        assert not running.script_failure
    else:
        monkeypatch.setattr(time, "time", lambda now=time.time: now() + 2)
        newer = site.propose(lr=2)
        p2pfl("approve", site.folder, newer.id, "--yes")
        site.begin(newer)
        site.banks.step("bank-b", newer)
    site.advance()
    assert site.script.call_count == 1


def test_a_failure_is_shown_until_a_script_started_by_hand_has_run_to_its_end(site, running):
    def launcher_fails_last(*_):
        site.banks.step("bank-b", running)
        write_stage(run, Stage.ENDED)
        return 1

    run = run_folder(site, running)
    site.script.side_effect = launcher_fails_last
    site.advance()
    assert read_stage(run) is Stage.SAVING
    assert note_start_by_hand(site.bank.file, site.bank.file.find(running.id)) == job_run.output_of(running)
    assert running.script_failure
    write_stage(run, Stage.ENDED)
    assert not running.script_failure


def test_queued_jobs_are_signed_one_at_a_time_when_the_script_has_ended(site, running, p2pfl):
    def signed():
        for job in reversed(queue):
            scheduler_of(site.bank)._do(Duty.SIGN, site.bank.file.find(job.id), None)
        return [job for job in queue if "bank-b" not in job.waits_for]

    def script(*_):
        site.banks.step("bank-b", running)
        assert not signed()
        return 0

    queue = sorted((site.propose(lr=rate) for rate in (2, 3)), key=lambda job: job.id)
    for job in queue:
        p2pfl("approve", site.folder, job.id, "--yes")
        site.start_job(job)
    assert not signed()
    assert f"is queued behind job {running.id[:8]}" in p2pfl("jobs", site.folder)
    assert "may have an earlier job" in p2pfl("jobs", site.banks.folders["bank-c"])
    site.script.side_effect = script
    site.advance()
    first = JobFolder.of(site.bank.file.home, queue[0].id)
    for note in (first.note_problem, first.note_passed_over):
        note("it cannot run")
        assert not queue[1].queued_behind
        note("")
    assert signed() == queue[:1]


def test_a_job_that_lacks_a_signature_under_an_earlier_charter_holds_up_no_other(site, p2pfl):
    stuck, later = sorted((site.propose(lr=rate) for rate in (2, 3)), key=lambda job: job.id)
    for job in (stuck, later):
        p2pfl("approve", site.folder, job.id, "--yes")
        site.start_job(job)
    site.banks.step(site.bank.name, stuck)
    file = site.bank.file
    arguments = (file.ledger, file.find(later.id), file.me, [file.find(stuck.id)])
    assert job_ahead(*arguments) == stuck.id
    file.ledger.versions["next"] = file.ledger.versions[file.ledger.present]
    file.ledger.present = "next"
    assert not job_ahead(*arguments)


@pytest.mark.parametrize("value", [-1e-5, -1.25e-300, -3e22, -0.5, -2])
def test_a_negative_parameter_is_a_value_for_argparse(value):
    parser = argparse.ArgumentParser()
    parser.add_argument("--shift", type=type(value))
    assert parser.parse_args(filled(["--shift", "{param.x}"], {"x": value}, Path())[0]).shift == value


def test_the_unit_passes_the_arguments_on_as_they_are(site, p2pfl):
    install = ("service", "install", site.folder, "-o", "unit", "--follow", __file__, "--")
    p2pfl(*install, "$HOME 5%", "", ";", "{param.lr}")
    assert '--follow --dataset loans -- "$$HOME 5%%" "" \\; {param.lr}\n' in Path("unit").read_text()
    assert "control character" in p2pfl(*install, "a\nUser=root", code=2)


def test_status_names_who_is_away_and_leaves_the_script_to_the_follower(site, p2pfl):
    job = site.propose(lr=1).approve(tell=print)
    site.begin(job)
    file = site.bank.file
    JobFolder.of(file.home, job.id).progress(WAITS_FOR_SCRIPT)
    with peers_turn(file.home, print), exclusive(file.folder, "runs", SERVE_LOCK):
        assert "next: p2pfl run SCRIPT" in p2pfl("status", site.folder)
        with following(file.home, "loans", site.command):
            assert "next: the peer runs, but does not reach bank-a, bank-c" in p2pfl("status", site.folder)


@pytest.mark.parametrize("block", [Path.touch, lambda runs: runs.symlink_to("unmounted")], ids=["file", "link"])
def test_a_follower_that_cannot_write_says_so_at_its_start(site, block):
    assert not Path("runs").exists()
    block(Path("runs"))  # Permissions would not stop root.
    with pytest.raises(InvalidConfig, match=r"cannot write to the output folder .*runs"):
        site.start("{param.lr}")


def test_a_job_whose_output_cannot_be_written_is_passed_over_until_it_is_approved_again(site, running, p2pfl):
    site.notices()
    Path("runs").touch()
    site.advance()
    assert "cannot write to the output folder" in running.passed_over
    assert "job_passed_over" in site.notices()
    assert not site.script.called
    Path("runs").unlink()
    p2pfl("approve", site.folder, running.id, "--yes")
    site.advance()
    assert site.script.called


def test_a_job_is_passed_over_without_a_temporary_folder(site, running, monkeypatch):
    monkeypatch.setattr(job_run.tempfile, "tempdir", "missing")
    site.advance()
    assert "set TMPDIR" in running.passed_over


def test_a_missed_job_whose_output_cannot_be_written_is_announced_as_unsaved(site, running):
    site.notices()
    site.advance()
    site.banks.step("bank-b", running)
    (output := job_run.output_of(running)).rmdir()
    output.touch()
    site.advance()
    assert "cannot write to the output folder" in site.said[-1]
    assert "may not have saved" in site.notices()["script_ended"].subject
