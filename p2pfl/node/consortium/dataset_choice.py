"""Chooses a member's dataset for a job.

The first of these counts: the operator's choice, the dataset of the job that it continues, one named as the proposer's,
the default.
"""

from collections.abc import Iterator
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.config import DEFAULT_DATASET
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve, Refuse
from p2pfl.core.survey import SurveyCharter
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.status import job_status
from p2pfl.node.consortium.dataset_names import other_budgets
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.home import Home
from p2pfl.node.jobs.kind import Job


def usual_dataset(file: LedgerFile) -> str:
    """Return the dataset that a job gets if nobody names one: `[data]`, or else the only one.

    Raises:
        InvalidConfig: the member has several datasets, and none is the default; or the default would evade a budget.
    """
    names = file.home.dataset_names()
    if len(names) > 1 and DEFAULT_DATASET not in names:
        raise InvalidConfig(
            f"{file.me} has the datasets {', '.join(names)}; choose one with --dataset", settings=("dataset",)
        )
    name = DEFAULT_DATASET if DEFAULT_DATASET in names else names[0]
    verify_evades_no_budget(file, name)
    return name


def verify_evades_no_budget(file: LedgerFile, dataset: str) -> None:
    """Raise `InvalidConfig` if a dataset has no budget, and its file has one. Only the operator may choose it."""
    budgeted = other_budgets(file, dataset)
    if budgeted and file.home.dataset(dataset).limits.epsilon is None:
        raise InvalidConfig(
            f"the dataset {dataset} names the same file as {budgeted[0].name}, without its privacy budget; "
            "choose one with --dataset",
            settings=("dataset",),
        )


def lineage(file: LedgerFile, job_id: str | None) -> Iterator[JobEntries]:
    """Yield a job, the one that it continues, and so on. Ids are hashes of the proposals, so there is no cycle."""
    while job_id is not None and (job := file.ledger.job(job_id)) is not None and job.proposal is not None:
        yield job
        job_id = job.proposal.continues


def last_approval(file: LedgerFile, job_id: str | None, member: str) -> Approve | None:
    """Return a member's newest approval in a job's `lineage`, in which it may have skipped some jobs."""
    for job in lineage(file, job_id):
        participants = job_status(file.ledger, job, file.me).participants if job.first(Refuse, member) else None
        is_taken_back = participants is not None and member not in participants.members  # as for a wrong dataset
        if not is_taken_back and (approval := job.first(Approve, member)) is not None:
            return approval
    return None


def kept_dataset(file: LedgerFile, job_id: str | None) -> str | None:
    """Return the dataset of this member's `last_approval`; None if there is none.

    Raises:
        InvalidConfig: that dataset is gone, or would evade a budget.
    """
    if (approval := last_approval(file, job_id, file.me)) is None:
        return None
    if approval.dataset not in file.home.dataset_names():
        raise InvalidConfig(
            f"job {approval.job[:8]} had the dataset {approval.dataset}, which is no longer in peer.toml; "
            "choose one with --dataset",
            settings=("dataset",),
        )
    verify_evades_no_budget(file, approval.dataset)
    return approval.dataset


def proposed_dataset(job: JobEntries) -> str | None:
    """Return the proposer's name for the dataset that it gives; None if its approval has not arrived."""
    approval = job.first(Approve, job.proposer)
    return None if approval is None else approval.dataset


def meant_dataset(home: Home, job: JobEntries) -> str | None:
    """Return this member's dataset that has the name of the proposer's; None if it has no such one."""
    name = proposed_dataset(job)
    return name if name in home.dataset_names() else None


def dataset_for(file: LedgerFile, job: JobEntries) -> str:
    """Return the dataset that this member has approved a job with; before that, the one that it would use.

    Raises:
        InvalidConfig: see `usual_dataset` and `kept_dataset`.
    """
    if (approval := job.first(Approve, file.me)) is not None:
        return approval.dataset
    if (kept := kept_dataset(file, job.id)) is not None:
        return kept
    if (meant := meant_dataset(file.home, job)) is None:
        return usual_dataset(file)
    verify_evades_no_budget(file, meant)
    return meant


def other_name(job: JobEntries, dataset: str) -> str:
    """Return a warning if this member's `dataset` has another name than the proposer's; else an empty text."""
    proposed = proposed_dataset(job)
    if proposed in (None, dataset):
        return ""
    return f"{job.proposer} has proposed it on its dataset {proposed}, and this member gives {dataset}"


def reads_own_data(file: LedgerFile, job: Job[Any], named_dataset: str | None) -> bool:
    """Return whether a job's data is unknown to the peer: a script reads it, and the operator has named no dataset."""
    has_script = isinstance(job.charter, SurveyCharter) or (isinstance(job.charter, Charter) and job.charter.is_script)
    if named_dataset or not has_script:
        return False
    earlier = last_approval(file, job.continues, file.me)
    return earlier is None or not JobFolder.of(file.home, earlier.job).uses_dataset
