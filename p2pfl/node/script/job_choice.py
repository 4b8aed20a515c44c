"""Finds the job for which `p2pfl run --config` starts a script."""

from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted
from p2pfl.gossip.consortium.status import State
from p2pfl.node.consortium.client import Consortium, JobHandle
from p2pfl.node.disk.charter_file import load_any_charter


def waiting_job(folder: Path) -> str | None:
    """Return the id of the only approved job that needs a script; None for the charter's own training.

    Raises:
        InvalidConfig: there is no such job, or several.
    """
    consortium = Consortium(folder)
    me = consortium.name
    open_jobs = [view for view in consortium.views() if view.state.is_open and me in view.invited]
    jobs = [view for view in open_jobs if _needs_script(consortium.job(view.id))]
    approved = [view.id for view in jobs if me in view.approved]
    if len(approved) > 1:
        ids = ", ".join(job[:8] for job in approved)
        raise InvalidConfig(f"the jobs {ids} all need a script; choose one with --job")
    if approved:
        return approved[0]
    if jobs:
        job = jobs[0].id[:8]
        raise InvalidConfig(f"this member has not approved job {job}; run p2pfl approve {quoted(folder)} {job} first")
    if is_for_scripts(load_any_charter(consortium.file.home.charter_path)):
        return None
    raise InvalidConfig(
        f"{folder}: no job waits for a script; propose one with p2pfl propose {quoted(folder)} --like TRIAL, "
        "or name a finished one with --job to get its model"
    )


def job_to_try(folder: Path) -> str | None:
    """Return the job for `--alone`: the only open one, else the newest finished training; None for the charter's own.

    Raises:
        InvalidConfig: no job needs a script, or several open ones do.
    """
    consortium = Consortium(folder)
    views = [view for view in consortium.views() if consortium.name in view.invited]
    jobs = [view.id for view in views if view.state.is_open and _needs_script(consortium.job(view.id))]
    if len(jobs) > 1:
        raise InvalidConfig(f"the jobs {', '.join(job[:8] for job in jobs)} all need a script; choose one with --job")
    if jobs:
        return jobs[0]
    for job in (consortium.job(view.id) for view in views if view.state is State.DONE):
        if _needs_script(job) and not job.terms().charter.is_evaluation:
            return job.id
    if is_for_scripts(load_any_charter(consortium.file.home.charter_path)):
        return None
    raise InvalidConfig(
        f"{folder}: --alone needs a job's settings; wait for a proposal, or make one with p2pfl propose "
        f"{quoted(folder)} --like TRIAL"
    )


def _needs_script(job: JobHandle) -> bool:
    try:
        return is_for_scripts(job.terms().charter)
    except InvalidConfig:  # Another job's missing or wrong terms must not keep this one from running.
        return False


def is_for_scripts(charter: object) -> bool:
    return isinstance(charter, Charter) and charter.task.source == "script"
