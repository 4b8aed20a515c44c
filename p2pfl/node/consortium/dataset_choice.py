"""Chooses a member's dataset for a job: the operator's choice, else one named as the proposer's, else the default."""

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.config import DEFAULT_DATASET
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.node.consortium.dataset_names import other_budgets
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.home import Home


def usual_dataset(file: LedgerFile) -> str:
    """Return the dataset that a job gets if nobody names one: `[data]`, or else the only one.

    Raises:
        InvalidConfig: the member has several datasets, and none is the default; or the default would evade a budget.
    """
    names = file.home.dataset_names()
    if len(names) > 1 and DEFAULT_DATASET not in names:
        raise InvalidConfig(f"{file.me} has the datasets {', '.join(names)}; choose one with --dataset")
    name = DEFAULT_DATASET if DEFAULT_DATASET in names else names[0]
    verify_evades_no_budget(file, name)
    return name


def verify_evades_no_budget(file: LedgerFile, dataset: str) -> None:
    """Raise `InvalidConfig` if a dataset has no budget, and its file has one. Only the operator may choose it."""
    budgeted = other_budgets(file, dataset)
    if budgeted and file.home.dataset(dataset).limits.epsilon is None:
        raise InvalidConfig(
            f"the dataset {dataset} names the same file as {budgeted[0].name}, without its privacy budget; "
            "choose one with --dataset"
        )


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
        InvalidConfig: see `usual_dataset`.
    """
    if (approval := job.first(Approve, file.me)) is not None:
        return approval.dataset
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


def reads_own_data(charter: BaseCharter, named_dataset: str | None) -> bool:
    """Return whether a job's data is unknown to the peer: a script reads it, and the operator has named no dataset."""
    return not named_dataset and isinstance(charter, Charter) and charter.task.source == "script"
