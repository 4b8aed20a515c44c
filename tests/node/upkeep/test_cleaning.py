"""Cleaning removes results, ids and checkpoints after showing them, and leaves what guards and auditors need."""

import json
import os
import time
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import End
from p2pfl.gossip.consortium.limits import DAY
from p2pfl.node.consortium import decisions
from p2pfl.node.disk.store import exclusive, is_held
from p2pfl.node.upkeep import cleaning, maintenance
from p2pfl.node.upkeep.cleaning import MARK_FILE, all_leftovers, remove
from p2pfl.node.upkeep.maintenance import Maintenance
from p2pfl.node.upkeep.retention import mark_expiring
from p2pfl.studies.job import history as study_history
from p2pfl.studies.job import kind as study
from p2pfl.vertical.job import answerer, files, score_limits, stored_table
from tests.living import BANKS, Living, make_consortium
from tests.studies.history import checked, finished_study
from tests.vertical.customers import write_tables

GOES = {
    f"{study.ANSWER_FOLDER}/answer.json", f"{study.ENDINGS_FOLDER}/0", study.CHAIN_FILE, "run/model.safetensors",
    "run/state/round-3.checkpoint", files.COMMON, files.MODEL, files.REPORT, stored_table.TABLE, "table-of-shop.bin",
    "problem.txt", "files/model.safetensors", ".common.csv.tmp", "result.json", "cause.txt", ".lock",
}  # fmt: skip
STAYS = {
    study_history.ROWS_FILE, study_history.SKETCH_FILE, study_history.LOST_FILE, score_limits.STEPS, answerer.LOOKUPS,
    "failed-check.txt", "contributions/basis.json", "files/task.py", "of-a-later-release",
}  # fmt: skip


def finished(banks, by=BANKS[:3]):
    job = banks.propose(approvers=BANKS[1:3])
    for name in ("bank-a", *BANKS[:3], *by):
        banks.step(name, job)
    folder = banks.folders["bank-a"] / "jobs" / job.id
    for name in GOES | STAYS:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("x")
    return job, folder


def present(folder):
    return {name for name in GOES | STAYS if (folder / name).exists()}


def test_it_shows_first_and_then_removes_only_results(banks, p2pfl, tmp_path):
    job, folder = finished(banks)
    member = banks.folders["bank-a"]
    assert "nothing to remove" in p2pfl("clean", member, "--yes")  # it is too young
    shown = p2pfl("clean", member, "--older-than", 0)
    assert f"{job.id[:8]}  toy" in shown
    assert "nothing was removed" in shown
    assert present(folder) == GOES | STAYS
    ledger = (member / "ledger/entries").read_bytes()
    assert json.loads(p2pfl("clean", member, job.id[:6], "--yes", "--json"))["removed"]
    assert present(folder) == STAYS
    assert (member / "ledger/entries").read_bytes() == ledger
    assert (folder / "failed-check.txt").read_text() not in ("", "x")
    assert "it was cleaned" in p2pfl("jobs", member, job.id)
    with pytest.raises(InvalidConfig, match="was cleaned"):
        job.result()
    assert job.passport(tmp_path / "passport").exists()
    assert "nothing to remove" in p2pfl("clean", member, "--older-than", 0)


def test_a_cleaned_study_still_guards_a_row_that_is_taken_out(banks, p2pfl):
    first = finished_study(banks)
    for name in BANKS[:3]:
        banks.step(name, first)
    (first.terms().folder / "problem.txt").write_text("x")
    assert "removed 1 B of 1 job" in p2pfl("clean", banks.folders["bank-a"], first.id, "--yes")
    path = banks.folders["bank-a"] / "loans.csv"
    path.write_text("".join(path.read_text().splitlines(keepends=True)[:-1]))
    _, (warning,) = checked(banks)
    assert f"differ from those of job {first.id[:8]} by only 1" in warning


def test_a_link_is_removed_and_not_followed(banks, p2pfl, tmp_path):
    job, folder = finished(banks)
    (folder / "answer").rename(tmp_path / "kept")
    (folder / "answer").symlink_to(tmp_path / "kept")
    p2pfl("clean", banks.folders["bank-a"], job.id, "--yes")
    assert (tmp_path / "kept/answer.json").exists()
    assert not (folder / "answer").is_symlink()


def test_nothing_is_removed_behind_a_link_to_the_proposals_files(banks, p2pfl, tmp_path):
    job, folder = finished(banks)
    (folder / "files").rename(tmp_path / "kept")
    (folder / "files").symlink_to(tmp_path / "kept")
    p2pfl("clean", banks.folders["bank-a"], job.id, "--yes")
    assert (tmp_path / "kept/model.safetensors").exists()
    assert not (folder / "answer").exists()


def test_a_result_stays_until_the_job_that_names_it_ends(banks):
    job, _ = finished(banks)
    waiting = banks.propose()
    path = waiting.terms().files / "terms.json"
    values = json.loads(path.read_text())
    values["terms"]["study"] = {"propensity": job.id}
    path.write_text(json.dumps(values))
    assert waiting.id[:8] in all_leftovers(banks["bank-a"].file, time.time())[0].needed_for
    waiting.withdraw()
    assert not all_leftovers(banks["bank-a"].file, time.time())[0].needed_for


def test_what_is_still_needed_stays(banks, p2pfl):
    member = banks.folders["bank-a"]
    job, folder = finished(banks, by=BANKS[:2])
    waiting = banks.propose()
    assert "is still waiting" in p2pfl("clean", member, waiting.id, "--yes", code=2)
    assert "bank-c may still fetch its result" in p2pfl("clean", member, "--older-than", 0, "--yes")
    assert [each.needed_for for each in all_leftovers(banks["bank-a"].file, time.time() + 15 * DAY)] == [""]
    banks.step("bank-c", job)
    with exclusive(folder, "is locked"):
        assert "a process of it still runs" in p2pfl("clean", member, job.id, "--yes")
    assert present(folder) == GOES | STAYS
    assert (member / "jobs" / waiting.id / "files/payload").exists()


def test_a_process_that_starts_after_the_listing_keeps_its_lock_and_its_files(banks):
    _, folder = finished(banks)
    [leftovers] = all_leftovers(banks["bank-a"].file, time.time())
    assert not leftovers.needed_for
    with exclusive(folder, "is locked"):
        with pytest.raises(InvalidConfig, match="has just begun"):
            remove(leftovers)
        assert is_held(folder)
    assert present(folder) == GOES | STAYS
    assert not leftovers.folder.is_cleaned


def test_no_process_starts_in_a_folder_that_is_being_cleaned(banks, monkeypatch):
    _, folder = finished(banks)
    [leftovers] = all_leftovers(banks["bank-a"].file, time.time())
    locked = []
    monkeypatch.setattr(cleaning.shutil, "rmtree", lambda _: locked.append(is_held(folder)))
    remove(leftovers)
    assert locked == [True, True, True]


def test_a_signed_job_stays_until_the_peer_has_ended_it(banks, p2pfl):
    """A late signature can still bring it into force. It would then run, and its result would count as removed."""
    job = banks.propose(approvers=BANKS[1:3])
    for name in ("bank-a", "bank-a", "bank-b"):  # the start, and two signatures
        banks.step(name, job)
    job.withdraw()
    banks.carry()
    member = banks.folders["bank-b"]
    assert "has yet to end it" in p2pfl("clean", member, job.id, "--yes")
    assert (member / "jobs" / job.id / "files/payload").exists()
    bank = banks["bank-b"]
    assert [each.needed_for for each in all_leftovers(bank.file, time.time() + 15 * DAY)] == [""]
    decisions.end(bank.file, bank.signer, bank.file.find(job.id), End(job=job.id, outcome="lapsed"))
    p2pfl("clean", member, job.id, "--yes")
    assert not (member / "jobs" / job.id / "files/payload").exists()


def test_a_job_that_this_member_never_answered_expires_too(banks):
    job = banks.propose()
    job.withdraw()
    banks.carry()
    folder = banks.folders["bank-b"] / "jobs" / job.id
    (folder / "problem.txt").write_text("it quotes a row")
    now = time.time()
    for path in [*folder.iterdir(), folder]:
        os.utime(path, (now - 40 * DAY, now - 40 * DAY))
    file = banks["bank-b"].file
    assert len(mark_expiring(all_leftovers(file, now), 30, now).marked) == 1
    assert len(mark_expiring(all_leftovers(file, now + 2 * DAY), 30, now + 2 * DAY).expired) == 1


def test_a_longer_retention_time_takes_an_announcement_back(banks):
    finished(banks)

    def expiring(days, day):
        now = time.time() + day * DAY
        return [len(jobs) for jobs in mark_expiring(all_leftovers(banks["bank-a"].file, now), days, now)]

    assert expiring(3, day=1) == [0, 0]
    assert expiring(3, day=20) == [1, 0]
    assert expiring(3, day=20.5) == [0, 0]
    assert expiring(30, day=22) == [0, 0]
    assert expiring(30, day=40) == [1, 0]
    assert expiring(30, day=41) == [0, 1]


def test_a_fault_is_told_once_while_it_lasts_and_again_when_it_returns(banks, monkeypatch):
    fault, told = OSError("no disk"), []
    monkeypatch.setattr(maintenance, "all_leftovers", Mock(side_effect=[fault, fault, [], fault]))
    monkeypatch.setattr(maintenance, "LOOK_SECONDS", 1000)

    async def run():
        with trio.move_on_after(3.5 * maintenance.RETENTION_SECONDS):
            await Maintenance(banks["bank-a"].file, lambda line, _: told.append(line)).keep()

    trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))
    assert told == ["cannot clean old jobs: no disk"] * 2


def test_the_peer_cleans_a_day_after_it_has_said_so(banks, p2pfl, monkeypatch):
    job, folder = finished(banks)
    banks.configure("bank-a", lambda values: values.update(retention={"days": 1}))
    assert f"to be cleaned next: {job.id[:8]}" in p2pfl("status", banks.folders["bank-a"])
    began, told = time.time(), []
    monkeypatch.setattr(maintenance, "LOOK_SECONDS", DAY)

    async def run():
        with trio.CancelScope() as scope:

            def tell(line, _):
                told.append((line, trio.current_time() // 3600, present(folder)))
                if line.startswith("cleaned"):
                    scope.cancel()

            monkeypatch.setattr(maintenance.time, "time", lambda: began + trio.current_time())
            await Maintenance(banks["bank-a"].file, tell).keep()

    trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))
    monkeypatch.undo()
    assert not (folder / MARK_FILE).exists()
    announced, cleaned = told
    assert announced == (f"the retention time ends in a day for 1 job: {job.id[:8]}", 0, GOES | STAYS)
    assert (cleaned[1] >= 24, cleaned[2]) == (True, STAYS)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_of_a_real_training_and_a_real_joint_model_only_small_records_stay(tmp_path, p2pfl):
    folders = make_consortium(tmp_path, ("bank", "shop"))
    tables = write_tables(tmp_path, 400)
    with Living(folders) as members:
        for name in folders:
            members.add_dataset(name, "people", tables[name])
        bank = members.start()["bank"]
        terms = {"target": "default", "training": {"rounds": 2}, "averaging": {"masks": "off"}}
        training = members.approve(bank.propose(terms, dataset="loans", tell=str), tell=str)
        terms = {"kind": "vertical", "action": "train", "target": "default"}
        joint = bank.propose(terms, dataset="people", options={"id": "customer"}, tell=str)
        members.approve(joint, dataset="people", id="card", tell=str)
        for job in (training, joint):
            assert members.finish(job).state == "done"
            members.until(lambda job=job: all(len(members.job(name, job).ended) == 2 for name in folders))
        for name, folder in folders.items():
            members.job(name, joint).refuse()
            assert "of 2 jobs" in p2pfl("clean", folder, "--older-than", 0, "--yes")
    records = {"terms", "options", "result", "rows", "data", "steps", "steps-allowed", "begun", "cleaned", ".lock"}
    for folder in folders.values():
        assert {path.stem for path in (folder / "jobs").rglob("*") if path.is_file()} <= records
    for job in (training, joint):
        shown = p2pfl("jobs", folders["bank"], job.id)
        assert "it was cleaned" in shown
        assert "cannot be shown" not in shown
        assert p2pfl("verify", job.passport(tmp_path / f"{job.kind}.passport")).endswith("verified\n")
    assert "was cleaned" in p2pfl("evaluate", folders["bank"], "--job", training.id, code=2)
    assert "was cleaned" in p2pfl("propose", folders["bank"], "--dataset", "loans", "--continue", training.id, code=2)
