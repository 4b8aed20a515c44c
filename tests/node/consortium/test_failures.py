"""How a job ends that fails or lapses, and what the other members learn of that. No peer runs."""

import errno
import shutil
import time
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from p2pfl import studies
from p2pfl.core.causes import Cause
from p2pfl.core.errors import InvalidConfig, Unreachable
from p2pfl.core.ledger import End
from p2pfl.gossip.consortium.endings import failed_end
from p2pfl.gossip.consortium.limits import DAY
from p2pfl.gossip.consortium.status import job_status
from p2pfl.node.consortium import decisions, process, runner
from p2pfl.node.consortium.failures import cause_of_error
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import own_job
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.data_digests import read_used_data
from p2pfl.node.jobs.kind import Result
from p2pfl.node.monitoring import status
from tests.node.charter.versions import put_in_force
from tests.node.consortium import offline
from tests.node.consortium.dishonest import scheduler_of

BANKS = ("bank-a", "bank-b", "bank-c")


def in_force(banks, job=None, **values):
    job = job or banks.propose(**values)
    banks.carry()
    for name in BANKS[1:]:
        banks[name].job(job.id).approve()
    banks.carry()
    for name in ("bank-a", *BANKS):
        banks.step(name, job)
    return job


def write_end(banks, name, end):
    decisions.end(banks[name].file, banks[name].signer, banks[name].file.find(end.job), end)
    banks.carry()


def run_at(banks, name, job, monkeypatch, run_process=None, departed=set):
    """Let a member's runner end a job in virtual time; by default the job's process runs in this one."""
    bank = banks[name]

    async def in_this_process(work, home, job_id, *_):
        return process.main(work, home.path / home.file, job_id)

    monkeypatch.setattr(runner, "run_process", run_process or in_this_process)
    monkeypatch.setattr(process, "adopt", lambda: bank.signer)
    entries = bank.file.find(job.id)
    participants = job_status(bank.file.ledger, entries, name).participants
    others = SimpleNamespace(linked={*BANKS})
    own = runner.Runner(bank.job(job.id).in_force(), entries, participants, bank.signer, others, print, departed)

    async def run():
        with trio.fail_after(30):
            return await own.run()

    end = trio.run(run, clock=MockClock(autojump_threshold=0))
    write_end(banks, name, end)
    return end


def test_a_broken_export_ends_a_study_everywhere_and_only_its_cause_leaves(banks, monkeypatch, p2pfl):
    job = in_force(banks, banks["bank-a"].propose(studies.Describe(columns=["age"])))
    (banks.folders["bank-c"] / "loans.csv").write_text("patient,secret\n1,none\n")

    async def waits_while_it_fails_there(_work, _home, _job, _signer, stop, _patience):
        write_end(banks, "bank-c", failure)
        await stop.wait()
        return -15

    monkeypatch.setattr(decisions, "end", lambda *_: None)
    failure = run_at(banks, "bank-c", job, monkeypatch)
    monkeypatch.undo()
    assert failure == End(job=job.id, outcome="failed", figures={"cause.table": 1.0})  # no key that 0.2 lacks
    run_at(banks, "bank-a", job, monkeypatch, waits_while_it_fails_there)
    assert job.causes == {"bank-a": Cause.MEMBERS, "bank-c": Cause.TABLE}
    shown = p2pfl("jobs", banks.folders["bank-a"], job.id)
    assert "state: failed; it failed at bank-c, whose table is missing or does not fit" in shown
    assert f"--like {job.id[:8]}" in shown
    assert "secret" not in shown + p2pfl("ledger", banks.folders["bank-a"], "--json")


def test_nobody_waits_for_a_member_that_has_left_the_consortium(banks, monkeypatch):
    job = in_force(banks)
    assert run_at(banks, "bank-a", job, monkeypatch, departed=lambda: {"bank-c"}).outcome == "failed"
    assert job.problem == "it cannot go on without bank-c"


def test_a_job_that_can_spare_a_member_goes_on(banks, monkeypatch):
    job = in_force(banks)
    write_end(banks, "bank-c", failed_end(job.id, "failed", Cause.DISK))
    monkeypatch.setattr(offline.Toy, "can_finish", lambda _self, _job, remaining: len(remaining) == 2)
    monkeypatch.setattr(offline.Toy, "run", lambda *_: Result("1" * 64))
    assert run_at(banks, "bank-a", job, monkeypatch).outcome == "done"


def test_a_full_disk_is_named_although_no_problem_can_be_written(banks, monkeypatch, p2pfl, capsys):
    async def fails_in_silence(*_):
        return process.FAILED

    job = in_force(banks)
    assert not job.problem
    monkeypatch.setattr(status, "free_bytes", lambda _: 0)
    assert "disk of this member's folder is full" in p2pfl("jobs", banks.folders["bank-a"], job.id)
    run_at(banks, "bank-a", job, monkeypatch, fails_in_silence)
    assert "its process has failed: the disk is full" in capsys.readouterr().out


def raised_from(cause):
    error = InvalidConfig("it failed")
    error.__cause__ = cause
    return error


def of_rows():
    error = InvalidConfig("row 7 is no number")
    error.shared_cause = Cause.TABLE
    return error


@pytest.mark.parametrize(
    ("error", "without_noise", "with_noise"),
    [
        (of_rows(), Cause.TABLE, Cause.OTHER),
        (MemoryError(), Cause.MEMORY, Cause.OTHER),
        (ZeroDivisionError(), Cause.OTHER, Cause.OTHER),
        (raised_from(OSError(errno.ENOSPC, "full")), Cause.DISK, Cause.DISK),
        (ModuleNotFoundError(name="torch"), Cause.VERSION, Cause.VERSION),
        (raised_from(Unreachable("bank-b")), Cause.MEMBERS, Cause.MEMBERS),
    ],
)
def test_with_noise_all_that_rows_can_bring_about_has_one_cause(banks, error, without_noise, with_noise):
    for epsilon, cause in ((None, without_noise), (1.0, with_noise)):
        job = banks["bank-a"].propose({"kind": "toy"}, epsilon=epsilon)
        own = own_job(banks["bank-a"].file, banks["bank-a"].file.find(job.id))
        assert cause_of_error(own, error) is cause


def test_with_noise_the_table_is_blamed_only_for_a_missing_file_or_column(banks):
    bank = banks["bank-a"]
    jobs = [bank.propose({"kind": "toy"}, epsilon=1.0, columns=[column]) for column in ("age", "height")]
    fits, lacks_column = (own_job(bank.file, bank.file.find(job.id)) for job in jobs)
    assert cause_of_error(fits, of_rows()) is Cause.OTHER
    assert cause_of_error(lacks_column, of_rows()) is Cause.TABLE
    fits.dataset.table_path().unlink()
    assert cause_of_error(fits, of_rows()) is Cause.TABLE


@pytest.mark.parametrize(("epsilon", "cause"), [(None, Cause.MEMORY), (1.0, Cause.OTHER)])
def test_a_killed_process_blames_the_memory_only_without_noise(banks, monkeypatch, epsilon, cause):
    async def killed(*_):
        return -9

    job = in_force(banks, epsilon=epsilon)
    assert run_at(banks, "bank-b", job, monkeypatch, killed).outcome == "crashed"
    assert job.causes == {"bank-b": cause}


def test_a_failure_of_release_0_2_has_no_known_cause(banks):
    job = in_force(banks)
    write_end(banks, "bank-c", End(job=job.id, outcome="failed"))
    assert job.causes == {"bank-c": Cause.OTHER}


@pytest.mark.parametrize(
    ("readers_days", "reason"), [(0, "the clock of bank-b seems wrong"), (20, "approval of bank-b")]
)
def test_a_lapse_names_the_member_whose_approval_got_too_old(banks, monkeypatch, p2pfl, readers_days, reason):
    job = banks.propose(approvers=["bank-b"])
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now + 20 * DAY)
    write_end(banks, "bank-b", End(job=job.id, outcome="lapsed"))
    monkeypatch.setattr(time, "time", lambda: now + readers_days * DAY)
    shown = p2pfl("jobs", banks.folders["bank-a"], job.id)
    assert "state: lapsed" in shown
    assert reason in job.view().status()
    assert "bank-b  approved, and that has lapsed" in shown


def test_a_slip_in_the_settings_fails_no_job_and_is_told_once(banks, monkeypatch):
    job = in_force(banks)
    bank = banks["bank-b"]
    scheduler, told = scheduler_of(bank), []
    scheduler._tell = lambda line, _: told.append(line)
    settings = banks.folders["bank-b"] / "peer.toml"
    good = settings.read_text()
    monkeypatch.setattr(process, "adopt", lambda signer=bank.signer: signer)
    monkeypatch.setattr(offline.Toy, "run", lambda *_: Result("1" * 64))
    folder = JobFolder(banks.folders["bank-b"] / "jobs" / job.id)
    for slip in (good + "\n[[approve]]\nkind = 1\n", "[[", good.replace("charter.toml", "chater.toml"), None):
        settings.unlink() if slip is None else settings.write_text(slip)
        told.clear()
        scheduler._read_settings()
        scheduler._read_settings()
        assert len([line for line in told if "the earlier datasets and policies stay" in line]) == 1
        assert process.main(process.Work.RUN, settings, job.id) == 0
        assert folder.result is not None
        (folder.path / "result.json").unlink()


def test_the_digest_of_the_data_leaves_only_under_a_new_salt(banks, monkeypatch, p2pfl):
    monkeypatch.setattr(offline.Toy, "run", lambda *_: Result("1" * 64))
    jobs = [in_force(banks), in_force(banks)]
    ends = [run_at(banks, "bank-a", job, monkeypatch) for job in jobs]
    first, second = (read_used_data(job.terms().folder) for job in jobs)
    assert first.states == second.states
    assert ends[0].digests == {"data": first.commitment()} != ends[1].digests
    ledger = (banks.folders["bank-b"] / "ledger" / "entries").read_text()
    assert first.salt not in ledger
    assert first.states[0]["path"] not in ledger

    assert "has changed" not in p2pfl("jobs", banks.folders["bank-a"], jobs[0].id)
    with (banks.folders["bank-a"] / "loans.csv").open("a") as table:
        table.write("30,40000,0.5,north,no\n")
    assert "dataset loans has changed since this job read it" in p2pfl("jobs", banks.folders["bank-a"], jobs[0].id)


def test_a_job_whose_folder_is_deleted_shows_what_the_ledger_has(banks, p2pfl):
    job = banks.run(banks.propose(approvers=BANKS[1:]))
    shutil.rmtree(job.terms().folder)
    shown = p2pfl("jobs", banks.folders["bank-a"], job.id)
    assert "state: done" in shown
    assert "datasets: loans at bank-a, bank-b, bank-c" in shown
    assert "the job's files are gone" in shown


def test_the_digest_of_the_data_goes_beside_those_of_the_result(banks, monkeypatch):
    monkeypatch.setattr(offline.Toy, "run", lambda *_: Result("1" * 64, digests={"basis": "2" * 64}))
    job = in_force(banks)
    end = run_at(banks, "bank-a", job, monkeypatch)
    assert end.digests == {"basis": "2" * 64, "data": read_used_data(job.terms().folder).commitment()}


def test_a_running_job_learns_that_a_member_was_removed(banks):
    job = in_force(banks)
    file = LedgerFile(banks["bank-a"].file.home)
    assert process._dropped_out(file, job.id) == set()
    put_in_force(banks.folders, file.charter, 2, BANKS[:2])
    assert process._dropped_out(file, job.id) == {"bank-c"}
