"""A script that crashes: what its own member sees, what the others learn, and the operator's line."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from p2pfl.core.errors import InvalidConfig, Malformed
from p2pfl.core.trace import PeerStarted, ScriptBack, ScriptLost, State, StateChanged
from p2pfl.node.consortium import contacts
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.consortium.followed_commands import allow, command_of
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.member_lines import MAX_LINE
from p2pfl.node.consortium.peer_state import PeerState
from p2pfl.node.consortium.script_news import MAX_JOBS, JobNews, News, ScriptNews, tell_members
from p2pfl.node.consortium.views import job_view
from p2pfl.node.disk.script_life import launching, note_end, script_end
from p2pfl.node.disk.script_stage import Stage, write_stage
from p2pfl.node.monitoring.status_file import STATUS_FILE, WAITS_FOR_SCRIPT, StatusWriter
from p2pfl.node.network.requests import decode, encode
from p2pfl.node.upkeep.notice_monitor import NoticeMonitor
from p2pfl.script.launch import job_run
from p2pfl.web.language import reword
from tests.living import BANKS, Living, make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.sharing import trial_in
from tests.web.browser import Browser

ROUNDS = 3
HOSTILE = '\x1b[2J<script>x</script>\nnext: "rm" \N{RIGHT-TO-LEFT OVERRIDE}@all'
NOTHING = News(())


def begin(banks, tmp_path, trial=(), **keys):
    """Return a running job for scripts, as bank-b sees it."""
    like = trial_in(tmp_path, **{"training": {"rounds": ROUNDS}, **dict(trial)})
    job = banks["bank-a"].propose(like=like, tell=print, **keys)
    banks.carry()
    banks.approve(job)
    banks.carry()
    for name in ("bank-a", *job.invited):
        banks.step(name, job)
    return banks["bank-b"].job(job.id)


@pytest.fixture
def job(banks, tmp_path):
    return begin(banks, tmp_path)


def folder_of(job):
    return JobFolder.of(job.consortium.file.home, job.id)


def crash(job, *events, stage=Stage.TRAINING, rounds=1):
    """Let the script end with code 3, while its peer has seen these events; by default it misses it in a round."""
    folder = folder_of(job)
    run = folder.path / "run"
    run.mkdir(exist_ok=True)
    with launching(folder.path):
        folder.progress(WAITS_FOR_SCRIPT)
    note_end(folder.path, 3)
    if stage is not None:
        write_stage(run, stage)
        status = StatusWriter(run / STATUS_FILE)
        status.note(Mock(PeerStarted, charter="", resumed_at=rounds))
        for event in events or (StateChanged(State.TRAINING, rounds), ScriptLost("")):
            status.note(event)
        status.write()


def told(job, receiver="bank-a"):
    news = ScriptNews(job.consortium.file)
    news.look()
    return news.for_member(receiver)


def deliver(banks, job, monkeypatch):
    """Bring bank-b's news to bank-a, as the peers would."""
    receiver = ScriptNews(banks["bank-a"].file)
    receiver.take("bank-b", decode(encode(told(job)), "peer", News))
    ended = receiver.ended({"bank-b"})
    peer = PeerState(is_serving=True, linked=BANKS, contacts={"bank-b": "Li, 555 0100"}, ended_scripts=ended)
    monkeypatch.setattr(Consortium, "peer", peer)
    monkeypatch.setattr("p2pfl.node.consortium.views.read_peer_state", lambda _: peer)
    return peer


def page_of(banks, name, job, role="approver"):
    return Browser(banks.folders[name]).enter_as("li", role).ask(f"en/jobs/{job.id}")


def test_a_script_has_ended_once_nobody_holds_its_file(tmp_path):
    assert script_end(tmp_path) is None
    with launching(tmp_path):
        with launching(tmp_path):  # a second script, which is refused
            pass
        note_end(tmp_path, 2)
        assert script_end(tmp_path) is None
    assert script_end(tmp_path).code is None
    note_end(tmp_path, -9)
    note_end(tmp_path)
    assert script_end(tmp_path) == (pytest.approx(time.time(), abs=60), -9)


@pytest.mark.parametrize(
    ("end", "code"),
    [
        ("raise MemoryError", 1),
        ("sys.last_value = SystemExit(3)", 3),
        ("os.fork() and os.kill(os.getpid(), 9); print(flush=True); sys.stdin.read()", None),
    ],
    ids=["exception", "exit under the runner", "kill with a worker left"],
)
def test_a_process_leaves_its_end(tmp_path, end, code):
    script = f"""
import os, pathlib, sys
from p2pfl.node.disk.script_life import live_until_exit
live_until_exit(pathlib.Path(sys.argv[1]))
{end}
"""
    with subprocess.Popen([sys.executable, "-c", script, tmp_path], stdin=-1, stdout=-1) as process:
        process.stdout.readline()
        process.wait()
        assert script_end(tmp_path).code == code


@pytest.mark.parametrize("stage", [None, Stage.TRAINING], ids=["before its first round", "in a round"])
def test_the_others_learn_that_a_script_has_ended_until_it_is_back(job, stage):
    assert told(job) == NOTHING
    crash(job, stage=stage)
    assert told(job) == News((JobNews(bytes.fromhex(job.id), True, ""),))
    with launching(folder_of(job).path):
        assert told(job) == NOTHING


def test_a_script_that_nobody_has_started_has_not_ended(job):
    folder_of(job).progress(WAITS_FOR_SCRIPT)
    assert (job.script_end, told(job)) == (None, NOTHING)


@pytest.mark.parametrize(
    ("events", "stage", "rounds"),
    [
        ((StateChanged(State.TRAINING, 1), ScriptBack("")), Stage.TRAINING, 1),
        ((StateChanged(State.EVALUATING, 1), ScriptLost("")), Stage.TRAINING, 1),
        ((), Stage.TRAINING, ROUNDS),
        ((), Stage.SAVING, 1),
    ],
    ids=["not yet missed", "evaluation after an early stop", "after the last round", "has got the result"],
)
def test_an_end_that_holds_up_no_round_stays_at_the_member(job, events, stage, rounds):
    crash(job, *events, stage=stage, rounds=rounds)
    assert job.script_end.code == 3
    assert told(job) == NOTHING


@pytest.mark.parametrize(
    "terms",
    [{"epsilon": 3.0}, {"privacy": {"noise": 1.0, "epsilon": 50.0}, "training": {"rounds": ROUNDS, "clip_norm": 1.0}}],
    ids=["record-level", "member-level"],
)
def test_under_dp_the_others_learn_nothing(banks, tmp_path, terms):
    job = begin(banks, tmp_path, terms)
    crash(job)
    assert job.script_end.code == 3
    assert told(job) == NOTHING
    with pytest.raises(InvalidConfig, match="takes no line"):
        tell_members(job.consortium.file, job.consortium.file.find(job.id), "row 7")
    assert not job.lines


def test_news_passes_only_between_a_jobs_members(tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS[:4]))
    job = begin(banks, tmp_path, members=BANKS[:3])
    crash(job)
    assert told(job, BANKS[3]) == NOTHING
    receiver = ScriptNews(job.consortium.file)
    receiver.take(BANKS[3], News((JobNews(bytes.fromhex(job.id), True, "hello"), JobNews(bytes(32), True, "hello"))))
    assert (receiver.ended(set(BANKS)), job.lines) == ({}, ())


def test_a_member_without_a_link_is_not_said_to_lack_its_script(job):
    receiver = ScriptNews(job.consortium.file)
    receiver.take("bank-a", News((JobNews(bytes.fromhex(job.id), True, ""),)))
    assert (receiver.ended({"bank-a"}), receiver.ended(set())) == ({job.id: ("bank-a",)}, {})


def test_a_message_has_limits_and_the_largest_fits_its_frame():
    longest = JobNews(bytes(32), True, "\N{GRINNING FACE}" * MAX_LINE)
    assert len(encode(News((longest,) * MAX_JOBS))) <= contacts._MAX_FRAME < 1 << 16
    for jobs in ((longest,) * (MAX_JOBS + 1), (longest._replace(line="a" * (MAX_LINE + 1)),)):
        with pytest.raises(Malformed):
            decode(encode(News(jobs)), "peer", News)


def test_news_that_is_not_confirmed_is_sent_again_soon_and_then_ever_less_often(monkeypatch):
    times = []

    async def fail(*_):
        times.append(trio.current_time())

    async def offer():
        delivery = contacts._Delivery()
        for _ in range(20):
            await delivery.offer(None, None, NOTHING)
            await trio.sleep(1)

    monkeypatch.setattr(contacts, "_send", fail)
    trio.run(offer, clock=MockClock(autojump_threshold=0))
    assert times == [0, 1, 3, 7, 15]


def test_both_sides_are_notified_once_and_no_hook_gets_the_line(banks, job, monkeypatch):
    def notices(file, peer):
        news = NoticeMonitor(file).news(file.home, peer, time.time())
        return {each.event: each.model_dump_json() for each in news}

    crash(job)
    tell_members(job.consortium.file, job.consortium.file.find(job.id), HOSTILE)
    own = notices(job.consortium.file, PeerState())
    assert own.keys() == {"script_down"}
    assert "with code 3" in own["script_down"]
    peer = deliver(banks, job, monkeypatch)
    others = notices(banks["bank-a"].file, peer)
    assert "lacks the script of bank-b" in others["script_down"]
    assert "has a line from bank-b" in others["member_line"]
    assert not re.search("code 3|@all", str(others))
    assert not notices(banks["bank-a"].file, peer)


def test_the_pages_say_it_also_in_chinese(banks, job, monkeypatch):
    crash(job)
    assert "your script has ended with code 3 on" in page_of(banks, "bank-b", job).text
    peer = deliver(banks, job, monkeypatch)
    others = page_of(banks, "bank-a", job).text
    assert re.search("The script of bank-b has ended, and has not come back.*Li, 555 0100", others)
    assert "code 3" not in others
    for view in (job.view(), job_view(banks["bank-a"].file, banks["bank-a"].file.find(job.id), peer)):
        assert not re.search("script|ended|back", reword("zh", view.status()))


def test_only_an_approver_sends_and_reads_lines_on_the_page_and_they_stay_text(banks, job, monkeypatch):
    form = {"do": "tell", "line": HOSTILE, "seen": 100}
    assert Browser(banks.folders["bank-b"]).enter_as("wu", "proposer").ask(f"en/jobs/{job.id}", form).status == 403
    assert not job.lines
    assert 'value="tell"' in page_of(banks, "bank-b", job).text
    assert Browser(banks.folders["bank-b"]).enter_as("ma", "approver").ask(f"en/jobs/{job.id}", form).status == 303
    deliver(banks, job, monkeypatch)
    assert "&lt;script&gt;x&lt;/script&gt; next" in page_of(banks, "bank-a", job).text
    assert "@all" not in Browser(banks.folders["bank-a"]).enter_as("wu", "proposer").ask(f"en/jobs/{job.id}").text


def test_jobs_says_when_and_how_the_own_script_has_ended_and_what_to_do(banks, job, p2pfl):
    crash(job)
    for arguments in ((), (job.id,)):
        shown = p2pfl("jobs", banks.folders["bank-b"], *arguments)
        assert re.search(r"your script has ended with code 3 on \S+ \d\d:\d\d UTC", shown)
        assert f"next: p2pfl run SCRIPT --config {banks.folders['bank-b']} --job {job.id[:8]}" in shown
    assert f"p2pfl tell {banks.folders['bank-b']} {job.id[:8]}" in shown


@pytest.mark.parametrize(("code", "expected"), [(-9, [-9]), (None, [])], ids=["killed", "stopped by p2pfl"])
def test_a_launcher_notes_the_code(banks, job, tmp_path, monkeypatch, code, expected):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(job_run, "call", Mock(return_value=code))
    job_run.run_job(banks.folders["bank-b"], job, None, ["srun"], print)
    assert [end.code for end in [job.script_end] if end] == expected


def test_the_others_jobs_has_the_contact_and_the_line_as_text(banks, job, p2pfl, monkeypatch):
    crash(job)
    assert "sends the line to bank-a, bank-c" in p2pfl("tell", banks.folders["bank-b"], job.id, HOSTILE)
    deliver(banks, job, monkeypatch)
    for arguments in ((), (job.id,)):
        shown = p2pfl("jobs", banks.folders["bank-a"], *arguments)
        assert "the script of bank-b has ended, and has not come back" in shown
        assert "Li, 555 0100" in shown
        assert ": \"\ufffd[2J<script>x</script> next: 'rm' \ufffd@all\"\n" in shown
        assert "code 3" not in shown
    values = json.loads(p2pfl("jobs", banks.folders["bank-a"], job.id, "--json"))
    assert re.search(r'"ended_scripts": \["bank-b"], "lines": \[\{"member": "bank-b"', json.dumps(values))


def test_a_received_line_loses_its_control_characters(job):
    ScriptNews(job.consortium.file).take("bank-a", News((JobNews(bytes.fromhex(job.id), False, HOSTILE),)))
    assert job.lines[0].text.isprintable()


@pytest.mark.parametrize("line", [" \n", "a" * (MAX_LINE + 1)], ids=["empty", "long"])
def test_a_wrong_line_leaves_the_earlier_one(job, line):
    job.tell("back at noon")
    with pytest.raises(InvalidConfig, match="write 1 to 500"):
        job.tell(line)
    assert [each.text for each in job.lines] == ["back at noon"]


def test_a_job_that_does_not_run_takes_no_line(job):
    with pytest.raises(InvalidConfig, match="does not run"):
        job.refuse().tell("gone")


SCRIPT = """
import os, pathlib, sys, numpy, p2pfl
order = pathlib.Path(sys.argv[1])
model = {"w": numpy.zeros(4, "float32")}
with p2pfl.join(None, model) as federation:
    for round in federation:
        if round == 1 and order.exists():
            exec(order.read_text())  # A pipe, so it waits for the test.
        model["w"] += 0.01
"""


@pytest.mark.long
@pytest.mark.timeout(900)
def test_each_kind_of_crash_is_seen_by_all_and_the_job_ends_after_a_restart(tmp_path, record_property):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    order = tmp_path / "order"
    with Living(make_consortium(tmp_path, BANKS[:3])) as living, ExitStack() as cleanup:
        living.start()
        folder = living.folders["bank-b"]

        def start(*command, **environment):
            process = subprocess.Popen([sys.executable, *command], cwd=tmp_path, env=os.environ | environment)
            cleanup.enter_context(process)
            cleanup.callback(process.terminate)
            return process

        def run(name, *options, order=tmp_path / "none"):
            return start("-m", "p2pfl", "run", script, "--config", living.folders[name], *options, "--", order)

        def seen():
            return {living.job(name, job).ended_scripts for name in ("bank-a", "bank-c")}

        def verify_crash(end, code, begin):
            os.mkfifo(order)
            process = begin()
            with order.open("w") as pipe:
                order.unlink()
                living.until(lambda: not own.script_end and seen() == {()}, "all see that the script runs")
                pipe.write(end)
            crashed_at = time.time()
            living.until(lambda: own.script_end and seen() == {("bank-b",)}, "all see that it has ended")
            record_property(f"seconds after {end}", time.time() - crashed_at)
            living.until(lambda: own.script_end.code == code, "the code is known")
            return process

        job = living["bank-a"].propose(like=trial_in(tmp_path, training={"rounds": ROUNDS}), tell=print)
        own = living.job("bank-b", living.approve(job))
        others = [run(name, "--job", job.id) for name in ("bank-a", "bank-c")]
        by_hand = lambda: run("bank-b", "--job", job.id, order=order)  # noqa: E731
        by_itself = lambda: start(script, order, P2PFL_FOLDER=str(folder), P2PFL_JOB=job.id)  # noqa: E731
        verify_crash("sys.exit(3)", 3, by_hand).wait()
        verify_crash("os.kill(os.getpid(), 9)", None, by_hand).wait()
        verify_crash("raise MemoryError('row 7')", 1, by_itself).wait()
        own.tell("显存不足; back at noon")
        living.until(lambda: [each.text for each in job.lines] == ["显存不足; back at noon"], "the line has arrived")

        follower = run("bank-b", "--follow", order=order)
        living.until(lambda: own.passed_over, "the follower asks for its command")
        verify_crash("os.kill(os.getpid(), 9)", -signal.SIGKILL, lambda: allow([own], command_of(own)))
        living.until(lambda: not job.ended_scripts, "the script is back")
        assert living.finish(job).state == "done"
        assert [each.wait() for each in others] == [0, 0]
        assert (own.script_end, job.ended_scripts, len(job.lines)) == (None, (), 1)
        assert follower.poll() is None
