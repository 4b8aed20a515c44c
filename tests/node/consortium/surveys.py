"""Surveys among members without peers. `finish` stands in for their processes and for the sum."""

from p2pfl.core.ledger import End
from p2pfl.core.survey import VALUES_FILE
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.disk.store import make_folder
from p2pfl.node.jobs.kind import Result
from p2pfl.node.jobs.survey.files import hand_over
from p2pfl.node.jobs.survey.job import KIND
from p2pfl.node.jobs.survey.run import own_table, result_content

SURVEY = {"kind": "survey", "lists": ["classes"], "size": 256}
HOSTILE = "=1+1 <b>\x1b[2J\N{RIGHT-TO-LEFT OVERRIDE}\nnext: rm"
OWN = {"bank-a": ["cat", "dog"], "bank-b": ["cat"], "bank-c": ["dog", HOSTILE]}


def in_force(banks, job=None):
    """Return a survey that all who are invited have signed."""
    job = job or banks["bank-a"].propose(SURVEY)
    banks.carry()
    for name in set(job.invited) - {job.proposer}:
        banks[name].job(job.id).approve(tell=print)
    banks.carry()
    for name in (job.proposer, *job.invited):
        banks.step(name, job)
    for name in job.invited:
        make_folder(banks[name].job(job.id).in_force().folder / "run")
    return job


def total_of(banks, job, own=OWN):
    tables = []
    for name, values in own.items():
        own_job = banks[name].job(job.id).in_force()
        lists = dict.fromkeys(own_job.charter.survey.lists, values)
        hand_over(own_job.folder, lists, own_job.charter.survey)
        tables.append(own_table(own_job, lists, banks[name].signer))
    return sum(tables)


def finish(banks, job, total=None):
    total = total_of(banks, job) if total is None else total
    for name in job.invited:
        bank = banks[name]
        own_job = bank.job(job.id).in_force()
        path = own_job.folder / VALUES_FILE
        path.write_bytes(result_content(own_job, total))
        JobFolder(own_job.folder).begin()
        JobFolder(own_job.folder).keep_result(Result(KIND.digest_of(path)))
        end = End(job=job.id, outcome="done", result=KIND.digest_of(path))
        decisions.end(bank.file, bank.signer, bank.file.find(job.id), end)
    banks.carry()
    return job
