"""Removes the leftovers of ended jobs: results, lists of ids, checkpoints and traces.

Only the files in `REMOVED` are deleted, and those of the proposal except for its terms and code. All else stays: the
ledger, the records that privacy checks and budgets need, and the evidence by which members pay each other.
"""

import shutil
from collections.abc import Container, Iterator
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import TERMS_FILE, End, Refuse
from p2pfl.core.script_pack import SCRIPT_FILE
from p2pfl.core.survey import VALUES_FILE
from p2pfl.gossip.consortium.duties import next_duty
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.limits import APPROVAL_SECONDS
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.gossip.consortium.status import JobStatus, State, job_status
from p2pfl.node.consortium.dataset_choice import lineage
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.member_lines import LINES_FOLDER
from p2pfl.node.consortium.script_runs import script_run
from p2pfl.node.disk.due_comparison import DUE_FILE
from p2pfl.node.disk.script_life import LIFE_FILE
from p2pfl.node.disk.store import LOCK_FILE, exclusive, is_held, write_quickly
from p2pfl.node.disk.table_warnings import TABLE_WARNINGS_FILE
from p2pfl.node.jobs.kind import Family, family_of

MARK_FILE = "expires"
"""`retention.py` puts this file into a job's folder when it warns the operator that the job will soon be cleaned."""
REMOVED = {
    "answer": ("answer", "endings", "chain.txt", "draws.secret", VALUES_FILE),
    "model and checkpoints": ("run", "received.safetensors", "script.state", "peer.toml", "download-*"),
    "joint model and report": ("model.json", "report.json", "run.json", "held-out.npz"),
    "counts for monitoring": ("reference.json", "accepted.json", "scored"),
    "ids": ("common.csv", "scoring.bin", "table-of-*.bin"),
    "progress and errors": ("progress.json", "problem.txt", "traceback.txt", "log.txt*", "*.log", "*.log.[0-9]*"),
    "members' lines": (LINES_FOLDER,),
    "warnings on the table": (TABLE_WARNINGS_FILE,),
    "notes of the peer": (
        "result.json",
        "cause.txt",
        "passed-over.txt",
        LIFE_FILE,
        DUE_FILE,
        MARK_FILE,
        LOCK_FILE,
    ),  # the ledger has result and cause
    "files of a killed process": (".*.tmp", "tmp????????"),
    "part of a result": (".*.part",),
}
"""The files and folders in a job's folder that go, by what they hold."""
PROPOSAL_FILES = "proposal's files"
"""The description of the files that came with the proposal, such as the initial model."""


@dataclass(frozen=True)
class Leftovers:
    """What one job that has ended still has on the disk.

    Attributes:
        job: its id.
        kind: the kind of job.
        folder: its folder.
        ended_at: when it ended, by this member's clock, in seconds since 1970.
        paths: the files and folders that cleaning removes, each with what it holds.
        needed_for: why they must stay for now; empty if they may go.
        still_scores: whether they stay because the job's model still makes predictions; see `_still_scores`.
    """

    job: str
    kind: str
    folder: JobFolder
    ended_at: float
    paths: dict[Path, str]
    needed_for: str
    still_scores: bool = False

    def size(self) -> int:
        """Return how many bytes they take."""
        return sum(map(bytes_under, self.paths))


def all_leftovers(file: LedgerFile, now: float, among: Container[str] | None = None) -> list[Leftovers]:
    """Return the leftovers of all jobs that have ended for this member, in the order of their proposals."""
    continued_jobs = {earlier for job in file.open_jobs() for earlier in _continued_by(file, job)}
    open_terms = {job.id: _terms_text(JobFolder.of(file.home, job.id)) for job in file.open_jobs()}
    leftovers = []
    for job_id, state in file.states().items():
        if among is not None and job_id not in among:
            continue
        folder = JobFolder.of(file.home, job_id)
        if state.is_open or not (paths := dict(removable(folder))):
            continue
        job = file.ledger.job(job_id)
        if job is None:
            continue
        status = job_status(file.ledger, job, file.me)
        ended_at = _ended_at(job, file.me, folder)
        still_scores = status.state is State.DONE and _still_scores(job, file.me, folder)
        is_recent = now - ended_at < APPROVAL_SECONDS  # While approvals are valid, a late one can still start the job.
        needed_for = ""
        if still_scores:
            needed_for = "its model still scores; `p2pfl refuse` ends that"
        elif is_held(folder.path):  # A process has locked the folder.
            needed_for = "a process of it still runs"
        elif (run := script_run(file, job)) is not None and run.is_running:
            needed_for = "its script still runs"
        elif is_recent and next_duty(file.ledger, job, file.me, now) is not None:
            needed_for = "`p2pfl serve` has yet to end it"
        elif job.id in continued_jobs:
            needed_for = "an open job continues it"
        elif users := [other for other, terms in open_terms.items() if job.id in terms]:  # as for a propensity model
            needed_for = f"the open job {users[0][:8]} uses its result"
        elif is_recent and (members := _members_without_result(job, status)):
            needed_for = f"{', '.join(members)} may still fetch its result"
        leftovers.append(Leftovers(job.id, proposal_of(job).kind, folder, ended_at, paths, needed_for, still_scores))
    return leftovers


def _continued_by(file: LedgerFile, job: JobEntries) -> Iterator[str]:
    """Yield a job's predecessors back to the last that this member has finished, which has its personal layers."""
    for earlier in lineage(file, proposal_of(job).continues):
        yield earlier.id
        if (end := earlier.first(End, file.me)) is not None and end.outcome == "done":
            return


def _terms_text(folder: JobFolder) -> str:
    try:
        return str(folder.terms())
    except InvalidConfig:  # They have not arrived yet.
        return ""


def _members_without_result(job: JobEntries, status: JobStatus) -> list[str]:
    """Return the participants of a successful job that have not yet reported its end in the ledger."""
    if status.state is not State.DONE or status.participants is None:
        return []
    return sorted(status.participants.members.keys() - job.firsts(End).keys())


def _still_scores(job: JobEntries, me: str, folder: JobFolder) -> bool:
    """Return whether a job has left this member's part of a vertical model that is still in use.

    A vertical model is split among the members, and the proposer needs all parts for its predictions. So a part is kept
    until this member or the proposer ends the model's use with a `Refuse` entry.
    """
    has_model = family_of(proposal_of(job).kind) is Family.VERTICAL and (folder.path / "model.json").exists()
    return has_model and not job.firsts(Refuse).keys() & {me, job.proposer}


def removable(folder: JobFolder) -> Iterator[tuple[Path, str]]:
    """Yield each file or folder of a job that cleaning removes, with what it holds."""
    for path in sorted(folder.path.glob("*")):
        for content, patterns in REMOVED.items():
            if any(fnmatch(path.name, pattern) for pattern in patterns):
                yield path, content
    if folder.files.is_symlink():  # It leads out of the job's folder, and must stay, since the terms are behind it.
        return
    for path in sorted(folder.files.glob("*")):
        if path.name not in (TERMS_FILE, SCRIPT_FILE) and path.suffix != ".py":
            yield path, PROPOSAL_FILES


def _ended_at(job: JobEntries, me: str, folder: JobFolder) -> float:
    """Return the time of this member's last entry about a job. The times in others' entries may be anything."""
    own_times = [entry.body.at for entry in job.entries if entry.author == me]
    return max(own_times) if own_times else _last_change(folder)


def _last_change(folder: JobFolder) -> float:
    """Return when a job's files last changed. The folder's own time will not do, since marking the job renews it."""
    times = []
    for path in folder.path.iterdir():
        if path.name != MARK_FILE:
            with suppress(FileNotFoundError):  # the peer has removed or replaced it meanwhile
                times.append(path.lstat().st_mtime)
    return max(times, default=0.0)


def remove(leftovers: Leftovers) -> None:
    """Remove a job's leftovers. Links are removed, and never followed. Safe in a thread.

    Raises:
        InvalidConfig: another process has locked the job's folder since the listing, and nothing is removed. Or a
            file cannot be removed; another call removes the rest.
    """
    folder = leftovers.folder
    lock = folder.path / LOCK_FILE
    # The list may be old, since `p2pfl clean` waits for an answer. The lock keeps the job's processes out from now on.
    with exclusive(folder.path, "another process has just begun to use it; clean it when that has ended"):
        try:
            folder.note_cleaned()  # first, so that nobody takes a part of the result for all of it
            if folder.failed_check:  # It may quote a row. Policies only need to know that there was one.
                write_quickly(folder.path / "failed-check.txt", b"the check of this member's data has failed")
            for path in leftovers.paths:
                if path != lock:
                    _remove_path(path)
            lock.unlink()  # last, because from then on a process can lock the folder
        except OSError as error:
            where = error.filename or folder.path
            raise InvalidConfig(
                f"{where}: cannot be removed: {error.strerror}; run this as the folder's owner"
            ) from error


def _remove_path(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def bytes_under(path: Path) -> int:
    """Return the size of a file, or of all files in a folder and below it. Links are not followed."""
    try:
        if path.is_symlink() or not path.is_dir():
            return path.lstat().st_size
        return sum(map(bytes_under, path.iterdir()))
    except OSError:  # the peer has removed or replaced it meanwhile
        return 0
