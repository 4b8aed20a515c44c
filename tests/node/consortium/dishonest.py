"""Writes unchecked ledger entries, and shows what a scheduler makes of them."""

from types import SimpleNamespace

from p2pfl.node.consortium.scheduler import JobScheduler
from p2pfl.node.consortium.stream_router import StreamRouter

NAMES = ("bank-a", "bank-b", "bank-c")


def lie(banks, name, *contents):
    """Let a member write entries without any check, and give them to all; return their ids."""
    file, signer = banks[name].file, banks[name].signer
    entries = [file.entry(content, signer, file.ledger.present) for content in contents]
    for each in NAMES:
        banks[each].file.create()
        banks[each].file.keep([entry.line for entry in entries])
    return [entry.id for entry in entries]


def scheduler_of(bank):
    """Return a scheduler that only notes for which jobs it would begin some work."""
    neighbors = SimpleNamespace(linked={"bank-a"}, compared={"bank-a"}, spread=lambda: None)
    scheduler = JobScheduler(bank.file, bank.signer, neighbors, StreamRouter(), lambda *_: None)
    scheduler.begun = set()
    scheduler._begin = lambda job, _: scheduler.begun.add(job.id)
    return scheduler


def review(scheduler):
    scheduler._file.refresh()
    scheduler._take_new_entries()
    scheduler._review()
