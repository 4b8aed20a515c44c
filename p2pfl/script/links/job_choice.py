"""Finds the job for which a script trains, if neither it nor `p2pfl run --config` names one."""

from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.survey import SurveyCharter
from p2pfl.core.terms.series import Parameters
from p2pfl.core.text import quoted
from p2pfl.gossip.consortium.status import State
from p2pfl.node.consortium.client import Consortium, JobHandle
from p2pfl.node.consortium.script_client import LastingConsortium
from p2pfl.node.consortium.series import place_of
from p2pfl.node.consortium.views import JobView
from p2pfl.node.disk.charter_file import load_any_charter
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.run_owner import has_finished
from p2pfl.node.jobs.kind import Family, family_of


def waiting_job(folder: Path) -> str | None:
    """Return the id of the only approved job that needs a script; None for the charter's own training.

    Of a series, that is the job whose turn it is.

    Raises:
        InvalidConfig: there is no such job, or several.
    """
    consortium = Consortium(folder)
    me = consortium.name
    jobs = _open_script_jobs(consortium)
    approved = _one_of_each_series(consortium, [view for view in jobs if me in view.approved])
    if len(approved) > 1:
        ids = ", ".join(job[:8] for job in approved)
        raise InvalidConfig(f"the jobs {ids} all need a script; choose one with --job, or with job= in the script")
    if approved:
        return approved[0]
    if jobs:
        job = jobs[0].id[:8]
        raise InvalidConfig(f"this member has not approved job {job}; run p2pfl approve {quoted(folder)} {job} first")
    if is_for_scripts(load_any_charter(consortium.file.home.charter_path)):
        return None
    raise InvalidConfig(
        f"{folder}: no job waits for a script; propose one with p2pfl propose {quoted(folder)} --like TRIAL, "
        "or name a finished one with --job or job= to get its model"
    )


def job_to_join(folder: Path) -> str | None:
    """Return `waiting_job` for a script that names only its folder. The charter's own training comes before any job."""
    home = open_home(folder)
    charter = load_any_charter(home.charter_path)
    if isinstance(charter, Charter):
        if is_for_scripts(charter) and not has_finished(home.run_path, charter):
            return None
        consortium = Consortium(folder)
        jobs = _open_script_jobs(consortium) if consortium.peer.is_serving else []
        if not any(consortium.name in view.approved for view in jobs):
            return None
    return waiting_job(folder)


def job_to_try(folder: Path) -> str | None:
    """Return the job for `--alone`: the only open one, else the newest finished training; None for the charter's own.

    Raises:
        InvalidConfig: no job needs a script, or several open ones do.
    """
    consortium = Consortium(folder)
    views = [view for view in consortium.views() if consortium.name in view.invited]
    trainings = [view for view in _open_script_jobs(consortium) if not _is_survey(view)]
    jobs = _one_of_each_series(consortium, trainings)
    if len(jobs) > 1:
        raise InvalidConfig(f"the jobs {', '.join(job[:8] for job in jobs)} all need a script; choose one with --job")
    if jobs:
        return jobs[0]
    for job in (consortium.job(view.id) for view in views if view.state is State.DONE):
        if needs_script(job) and not job.terms().charter.is_evaluation:
            return job.id
    if is_for_scripts(load_any_charter(consortium.file.home.charter_path)):
        return None
    raise InvalidConfig(
        f"{folder}: --alone needs a job's settings; wait for a proposal, or make one with p2pfl propose "
        f"{quoted(folder)} --like TRIAL"
    )


def parameters_of(folder: Path, job: str | None) -> Parameters:
    """Return the parameters of a job, or with None those of the charter's own training."""
    if job is None:
        charter = load_any_charter(open_home(folder).charter_path)
    else:
        charter = LastingConsortium(folder).job(job).terms().charter
    return dict(charter.parameters or {}) if isinstance(charter, Charter | SurveyCharter) else {}


def _one_of_each_series(consortium: Consortium, views: list[JobView]) -> list[str]:
    """Return the ids of the single jobs, and of each series the job that has got furthest, or else the first."""
    file = consortium.file

    def turn(view: JobView) -> tuple[bool, bool, int]:
        place = place_of(file, file.find(view.id))
        return view.state is not State.RUNNING, view.state is State.WAITING, 0 if place is None else place.number

    chosen: dict[str, str] = {}
    for view in sorted(views, key=turn):
        chosen.setdefault(file.find(view.id).series or view.id, view.id)
    return list(chosen.values())


def _open_script_jobs(consortium: Consortium) -> list[JobView]:
    views = [view for view in consortium.views() if view.state.is_open and consortium.name in view.invited]
    return [view for view in views if _is_survey(view) or needs_script(consortium.job(view.id))]


def _is_survey(view: JobView) -> bool:
    return family_of(view.kind) is Family.SURVEY


def needs_script(job: JobHandle) -> bool:
    """Return whether a job is a script's training. A survey is none: a person has to see what it would send."""
    try:
        return is_for_scripts(job.terms().charter)
    except InvalidConfig:  # Another job's missing or wrong terms must not keep this one from running.
        return False


def is_for_scripts(charter: object) -> bool:
    return isinstance(charter, Charter) and charter.is_script
