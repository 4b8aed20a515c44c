"""Tells other processes for which job `p2pfl run --follow` runs its script, which jobs wait, and how the script ended.

None of this reaches another member, since a script's failure can depend on a row.
"""

import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

from pydantic import ValidationError

from p2pfl.core.ledger import Approve, End, Sign
from p2pfl.core.settings import Settings
from p2pfl.core.text import quoted
from p2pfl.gossip.consortium.duties import job_ahead
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.status import State, job_status
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.peer_state import read_peer_state
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.disk.script_stage import Stage, read_stage
from p2pfl.node.disk.store import exclusive, is_held, write_quickly
from p2pfl.node.jobs.kind import Family, family_of

FOLLOW_FOLDER = "follow"
RUN_FILE = "script-run.json"
_CAUSES = {
    "failed-save": "a file of the model was not written whole",
    "few-averages": "most rounds had no average",
    "saves-local": "your script has saved local weights in place of a global model",
    "saves-worse": "your script has saved a far worse model than the result",
    "unchecked-result": "your held-out data could not check its result",
    "untrained-result": "its result here is the initial model",
    "weight-cut-off": "secure aggregation has cut off a weight",
    "worse-result": "your held-out data finds its result much worse than an earlier model",
}
"""Notifications say these in place of the mistake's own text, which may quote data."""


class ScriptRun(Settings):
    """The last time that the follower has started the script for a job.

    Attributes:
        output: the script's output folder.
        result: the file there to which the job's result was exported; empty if none was.
        exit_code: negative for a signal. None while it runs, and if it was interrupted or has ended before its job.
        is_running: whether it still runs.
        is_superseded: whether a person has since started a script for the job.
        is_unsaved: whether the last script has not got to save the result, in spite of code 0 or that person's start.
        mistake: the kind of mistake for which it has failed; empty if p2pfl has found none.
    """

    output: str
    result: str = ""
    exit_code: int | None = None
    is_running: bool = False
    is_superseded: bool = False
    is_unsaved: bool = False
    mistake: str = ""

    @property
    def failure(self) -> str:
        """Why the files of a job that is done may be missing; empty if nothing says so."""
        if self.is_running or ((self.is_superseded or self.exit_code == 0) and not self.is_unsaved):
            return ""
        if self.mistake in _CAUSES:
            return f"{_CAUSES[self.mistake]}, so do not deploy your script's files"
        if self.exit_code == -signal.SIGKILL:
            return "your script was killed, as happens when memory runs out, and may not have saved the final model"
        if self.exit_code == 0:
            return "your script has missed the job's end, and may not have saved the final model"
        how = "did not run to its end" if self.exit_code is None else f"has failed with code {self.exit_code}"
        return f"your script {how}, and may not have saved the final model"


def follower_file(home: Home, dataset: str, suffix: str) -> Path:
    return home.path / FOLLOW_FOLDER / f"{quote(dataset, safe='')}.{suffix}"


@contextmanager
def working_on(home: Home, dataset: str, job: str) -> Iterator[None]:
    """Make a job the `current_job`. That rests on a lock, so it also ends if the follower is killed."""
    write_quickly(follower_file(home, dataset, "job"), job.encode())
    lock = follower_file(home, dataset, "busy")  # A file of its own, since a lock writes its host there.
    with exclusive(lock.parent, f"another script runs on the dataset {dataset}", lock.name):
        yield


def current_job(home: Home, dataset: str) -> str:
    """Return the id of the job for which a dataset's follower runs its script; empty if it runs none."""
    lock = follower_file(home, dataset, "busy")
    return follower_file(home, dataset, "job").read_text("utf-8") if is_held(lock.parent, lock.name) else ""


def keep_run(home: Home, job: str, run: ScriptRun) -> None:
    write_quickly(
        JobFolder.of(home, job).path / RUN_FILE,
        run.model_dump_json(exclude={"is_running"}, exclude_defaults=True).encode(),
    )


def script_run(file: LedgerFile, job: JobEntries) -> ScriptRun | None:
    """Return None if no follower has started a script for the job, or a restored backup cannot tell how that ended."""
    folder = JobFolder.of(file.home, job.id)
    path = folder.path / RUN_FILE
    if not path.exists() or (sign := job.first(Sign, file.me)) is None:
        return None
    is_running = current_job(file.home, sign.dataset) == job.id  # First, since the code is written before this changes.
    is_done = (end := job.first(End, file.me)) is not None and end.outcome == "done"
    if is_done and not (is_running or folder.is_cleaned or (folder.path / "result.json").exists()):
        return None
    with suppress(OSError, ValidationError):  # It is not written durably.
        run = ScriptRun.model_validate_json(path.read_bytes())
        is_unsaved = run.is_unsaved
        if run.is_superseded:
            is_unsaved = read_stage(path.with_name(RUN_FOLDER)) not in (Stage.ENDED, None)
        return run.model_copy(update={"is_running": is_running, "is_unsaved": is_unsaved})
    return ScriptRun(output="", is_running=is_running)


def note_start_by_hand(file: LedgerFile, job: JobEntries) -> Path | None:
    """Let a person's script take the place of the follower's, if that has failed. Return the folder with its files."""
    if (run := script_run(file, job)) is None or not run.failure:
        return None
    keep_run(file.home, job.id, run.model_copy(update={"is_superseded": True}))
    return Path(run.output) if run.output and Path(run.output).is_dir() else None


def missed_job(file: LedgerFile, dataset: str) -> str:
    """Return the id of the follower's last job, if that was done while its script was down; otherwise an empty text.

    The follower then starts the script once more, so that it saves the result.
    """
    try:
        job = file.ledger.job(follower_file(file.home, dataset, "job").read_text("utf-8"))
        command = follower_file(file.home, dataset, "txt").read_text("utf-8", "replace")
    except OSError:
        return ""
    if job is None or (run := script_run(file, job)) is None or run.exit_code is not None or run.is_superseded:
        return ""
    folder = JobFolder.of(file.home, job.id)
    is_done = job_status(file.ledger, job, file.me).state is State.DONE
    if not is_done or folder.command != command or folder.passed_over or folder.is_cleaned:
        return ""
    # A restored folder may name an older job, whose model would replace a newer one in production.
    return job.id if job.id == _last_done_job(file, dataset) else ""


def _last_done_job(file: LedgerFile, dataset: str) -> str:
    states = file.states()
    signed = [
        (entry.body.at, job.id)
        for job in file.ledger.jobs_with(Sign, file.me)
        for entry, sign in job.of(Sign)
        if entry.author == file.me and sign.dataset == dataset and states.get(job.id) is State.DONE
        if job.proposal is not None and family_of(job.proposal.kind) is Family.TRAINING
    ]
    return max(signed)[1] if signed else ""


def queued_behind(file: LedgerFile, job: JobEntries) -> str:
    """Return the id of the job that the follower has to finish before this member signs `job`; empty if none."""
    if not (dataset := _followed_dataset(file, job)):
        return ""
    queue = [each for each in file.open_jobs() if _followed_dataset(file, each) == dataset and _can_begin(file, each)]
    # A script may test and save its model long after its job is done.
    return current_job(file.home, dataset) or job_ahead(file.ledger, job, file.me, queue)


def blocking_jobs(file: LedgerFile) -> dict[str, str]:
    """Return, by id, why a script's job that another member has not signed holds up later ones, and what ends that.

    No peer skips such a job by itself. A dead member looks like one that reboots, and its late signature would put two
    jobs in force for one follower.
    """
    peer = read_peer_state(file)
    blocking = {}
    for job in file.open_jobs():
        status = job_status(file.ledger, job, file.me)
        is_own = status.participants is not None and file.me in status.participants.members
        if status.state is not State.SIGNING or not is_own or job.version != file.ledger.present:
            continue
        absent = {*status.waits_for} - {file.me, *peer.linked, *peer.indirect}
        if absent and peer.linked and JobFolder.of(file.home, job.id).has_script():
            missing = f"{', '.join(sorted(absent))} (not connected)"
        elif file.me not in status.waits_for and _followed_dataset(file, job):
            missing = ", ".join(status.waits_for)
        else:
            continue
        command = f"p2pfl refuse {quoted(file.home.path)} {job.id[:8]}{' --series' if job.series else ''}"
        blocking[job.id] = (
            f"job {job.id[:8]} lacks the signature of {missing}, and can hold up later jobs; "
            f"wait, or give it up to free the queue: {command}"
        )
    return blocking


def _followed_dataset(file: LedgerFile, job: JobEntries) -> str:
    """Return the dataset whose follower will start the script for a job, also if it is down now; empty if none will."""
    folder = JobFolder.of(file.home, job.id)
    approval = job.first(Approve, file.me)
    if approval is None or not folder.command or folder.passed_over:
        return ""
    return approval.dataset if follower_file(file.home, approval.dataset, "txt").exists() else ""


def _can_begin(file: LedgerFile, job: JobEntries) -> bool:
    """Return False if this member cannot sign a job, as for lack of budget. That must not hold up later jobs."""
    return job.first(Sign, file.me) is not None or not JobFolder.of(file.home, job.id).problem
