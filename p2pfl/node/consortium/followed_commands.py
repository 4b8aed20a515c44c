"""Records which command `p2pfl run --follow` starts for a dataset, and for which jobs a person has allowed that.

The records are only shown and compared. Nothing ever executes their text, and they never leave the member.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.config import DEFAULT_DATASET
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.consortium.dataset_choice import usual_dataset
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.script_runs import follower_file
from p2pfl.node.consortium.views import SHORT, JobView
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.store import KEY_MODE, exclusive, is_held, write_atomic
from p2pfl.node.jobs.kind import Family, OwnJob, family_of


def dataset_to_follow(file: LedgerFile, named: str | None) -> str:
    """Return the named dataset, or else the usual one. Raises `InvalidConfig` if that is unknown, or has changed."""
    dataset = file.home.dataset(named or usual_dataset(file)).name
    # A member without a table loses `default` when it adds a dataset. Its script would then spend that one's budget.
    had_default = follower_file(file.home, DEFAULT_DATASET, "txt").exists()
    if not named and dataset != DEFAULT_DATASET and had_default:
        raise InvalidConfig(
            f"--follow had the dataset default, but peer.toml now has only {dataset}; "
            f"add the line [datasets.default] there, or give --dataset {dataset}"
        )
    return dataset


@contextmanager
def following(home: Home, dataset: str, command: str) -> Iterator[None]:
    """Be the dataset's only follower. The record stays afterwards, so that an approval during a reboot counts."""
    lock = follower_file(home, dataset, "lock")
    refusal = f"another p2pfl run --follow has the dataset {dataset}; stop it, or choose another with --dataset"
    with exclusive(lock.parent, refusal, lock.name):
        write_atomic(follower_file(home, dataset, "txt"), command.encode(), KEY_MODE)
        yield


def is_followed(home: Home, dataset: str) -> bool:
    lock = follower_file(home, dataset, "lock")
    return is_held(lock.parent, lock.name)


def needs_start_by_hand(home: Home, view: JobView) -> bool:
    """Return whether a job waits for a script that no follower will start."""
    if view.script_end is None and (view.step is None or not view.step.lacks_script):
        return False
    if family_of(view.kind) is Family.SURVEY:
        return True
    return bool(view.passed_over) or not is_followed(home, view.datasets.get(home.config.name, ""))


def answer_step(file: LedgerFile, job: str) -> str:
    """Return the commands for a job that waits for this member's answer, or was passed over."""
    which = f"{quoted(file.home.path)} {job[:SHORT]}{' --series' if file.find(job).series else ''}"
    return f"p2pfl approve {which}, or p2pfl refuse {which}"


def followed_command(home: Home, charter: object, dataset: str) -> str:
    """Return the command that a job with this charter would start on a dataset; empty if there is none."""
    if isinstance(charter, Charter) and charter.is_script:
        with suppress(FileNotFoundError):
            return follower_file(home, dataset, "txt").read_text("utf-8", "replace")
    return ""


def command_of(job: JobHandle, dataset: str | None = None) -> str:
    """Return `followed_command` for a job, by default on the dataset that this member gives it."""
    with suppress(InvalidConfig):  # The approval says what is wrong with the terms or the dataset.
        return followed_command(job.consortium.file.home, job.terms().charter, dataset or job.dataset())
    return ""


def allow(jobs: Iterable[JobHandle], command: str) -> None:
    """Record that whoever approves these jobs was shown the command, if there is one."""
    if command:
        for job in jobs:
            JobFolder.of(job.consortium.file.home, job.id).allow_command(command)


def allow_for_draft(job: OwnJob[Any], command: str) -> None:
    """Like `allow`, in a proposal's `confirm`. After the signature, a follower could pass the job over first."""
    if command:
        JobFolder(job.folder).allow_command(command)


def to_confirm(job: JobHandle) -> list[JobHandle]:
    """Return the approved jobs of a job's series, on its dataset, that start only after a person's confirmation."""
    me = job.consortium.name
    if me not in job.approved or not (command := command_of(job)):
        return []
    jobs = []
    for each in job.series():
        folder = JobFolder.of(job.consortium.file.home, each.id)
        is_own = each.state.is_open and me in each.approved and each.dataset() == job.dataset()
        if is_own and (folder.command != command or folder.passed_over):
            jobs.append(each)
    return jobs
