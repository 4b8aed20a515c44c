"""A standing peer leaves ended jobs on the disk, and still knows all that a reader with everything in memory knows."""

import tracemalloc

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import End, Refuse, Withdraw
from p2pfl.gossip.consortium.exchange import Exchange, Topic
from p2pfl.gossip.consortium.status import State
from p2pfl.node.consortium import ledger_file
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.consortium.views import first_job_views, job_views, open_job_views
from p2pfl.node.upkeep.notice_monitor import NoticeMonitor
from tests.gossip.consortium.banks import proposal
from tests.node.consortium.dishonest import NAMES, lie, review, scheduler_of
from tests.trio_tools import trio_test


def standing(banks, name="bank-b"):
    return Consortium(banks.folders[name], saves_memory=True)


def withdrawn_jobs(banks, numbers):
    jobs = lie(banks, "bank-a", *(proposal(NAMES, title=str(number)) for number in numbers))
    lie(banks, "bank-a", *(Withdraw(job=job, reason="x" * 1000) for job in jobs))


@trio_test
async def test_an_ended_job_costs_only_its_index_after_the_start_and_later(banks):
    def start():
        bank = standing(banks)
        scheduler = scheduler_of(bank)
        scheduler._take_earlier_jobs()
        return scheduler, Exchange(bank.file.ledger, bank.name, float), NoticeMonitor(bank.file)

    def growth(work):
        before = tracemalloc.get_traced_memory()[0]
        kept = work()
        return kept, tracemalloc.get_traced_memory()[0] - before

    withdrawn_jobs(banks, range(1))
    start()  # fills caches
    tracemalloc.start()
    try:
        _, with_one = growth(start)
        withdrawn_jobs(banks, range(1, 41))
        (scheduler, *_), with_many = growth(start)
        withdrawn_jobs(banks, range(41, 81))
        _, later = growth(lambda: review(scheduler))
    finally:
        tracemalloc.stop()
    assert len(scheduler._file.ledger.proposals()) == 81
    assert max(with_many - with_one, later) / 40 < 2000  # in memory, the two entries of a job take 8,000 bytes


@trio_test
async def test_a_job_that_is_over_stays_open_at_the_start_if_others_wait_for_its_end(banks):
    job = banks.propose(approvers=["bank-b", "bank-c"])
    for name in ("bank-a", "bank-b"):  # the start, and one signature
        banks.step(name, job)
    banks["bank-c"].job(job.id).refuse()
    banks.carry()
    scheduler = scheduler_of(standing(banks))
    scheduler._take_earlier_jobs()
    scheduler._review()
    assert banks["bank-b"].file.ledger.job(job.id).first(End, "bank-b").outcome == "lapsed"


def test_it_shows_the_same_jobs_and_follows_new_entries(banks, monkeypatch):
    monkeypatch.setattr(ledger_file, "BLOCK_BYTES", 700)  # so that blocks end within lines
    waiting = banks.propose()
    banks.run(banks.propose(approvers=["bank-b", "bank-c"]))
    withdrawn_jobs(banks, range(2))
    file = standing(banks).file
    views = banks["bank-b"].views()
    assert [view.state for view in views] == [State.WAITING, State.WITHDRAWN, State.WITHDRAWN, State.DONE]
    assert job_views(file) == views
    assert open_job_views(file) == first_job_views(file, ended=0) == views[:1]
    assert first_job_views(file, ended=2) == views[:3]
    held = file.ledger.job(waiting.id)
    banks["bank-b"].job(waiting.id).refuse()
    file.refresh()
    assert held.first(Refuse, "bank-b") is not None  # a runner learns so that it has to leave
    assert open_job_views(file) == []


def test_a_member_that_catches_up_gets_the_lines_from_the_disk(banks):
    """They lie there in another order than in the ledger, one of them twice, after half a line of a dead writer."""
    writer = banks["bank-a"]
    first, second = (
        writer.file.entry(proposal(NAMES, title=title), writer.signer, writer.file.ledger.present) for title in "12"
    )
    file = standing(banks).file
    file.create()
    (file.folder / "entries").write_bytes(second.line[:200])
    file.refresh()
    file.keep([first.line, second.line, first.line])
    file.ledger.add(second)  # as the exchange does, once `keep` has returned
    assert [*file.ledger.entries] == [second]
    file.refresh()
    assert [*file.ledger.entries] == [second, first]
    exchange = Exchange(file.ledger, file.me, float)
    buckets = bytes.fromhex(first.id[:2] + second.id[:2])
    (answer,) = exchange._on_pull(writer.signer.identity.peer_id, file.ledger.present, buckets, bytes(len(NAMES)))
    assert answer.message.topic == Topic.ENTRIES
    assert sorted(bytes(answer.payload).splitlines()) == sorted([first.line, second.line])


def test_a_line_that_has_changed_on_the_disk_is_not_used(banks):
    (job,) = lie(banks, "bank-a", proposal(NAMES))
    file = standing(banks).file
    with (file.folder / "entries").open("r+b") as entries:
        entries.seek(len(job) + 1)
        entries.write(b"0" * 16)  # in the signature, which the id does not cover
    with pytest.raises(InvalidConfig, match="has changed at byte 0"):
        file.ledger.job(job)


@pytest.mark.parametrize("change", ["moved away", "cut back", "fetched again in another order"])
def test_a_reader_does_not_go_on_in_a_file_that_was_replaced(banks, change):
    bank = standing(banks, "bank-a")
    for _ in range(2):
        banks.propose()
    file = bank.file
    path = file.folder / "entries"
    lines = path.read_bytes().splitlines(keepends=True)
    path.unlink()
    kept = {"moved away": [], "cut back": lines[:1]}.get(change, lines[::-1])
    if kept:
        path.write_bytes(b"".join(kept))
    # Else the peer would sign into the shorter file, and its new marker would hide that entries are missing.
    with pytest.raises(InvalidConfig, match="was replaced"), file.locked():
        pass
    # A notebook and the page read the new file.
    assert [entry.line + b"\n" for entry in bank.file.ledger.entries] == kept
    assert bank.file.is_restored == (kept != lines[::-1])


@pytest.mark.parametrize("text", ["", "zz", "0" * 63])
def test_a_text_that_is_no_id_names_no_job(banks, text):
    assert standing(banks).file.ledger.job(text) is None
