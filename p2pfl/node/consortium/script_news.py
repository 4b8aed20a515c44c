"""What the members of a running job learn of each other's scripts: that one has ended, and an operator's line.

A row can cause a crash, and a check can end a script. So nothing is told under DP, an end only while it holds up a
round, and never its code or cause. `p2pfl.node.consortium.contacts` carries the messages.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, ClassVar, NamedTuple

from pydantic import Field

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.trace import State as PeerActivity
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.status import State, job_status
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import job_in_force
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.member_lines import MAX_LINE, keep_line, line_of, one_line
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.disk.script_life import note_end, script_end
from p2pfl.node.disk.script_stage import Stage, read_stage
from p2pfl.node.network.requests import Hash

MAX_JOBS = 16
"""The most jobs in one message; the newest are told."""


class JobNews(NamedTuple):
    """One job's id, whether the sender's script for it has ended, and the operator's line, which may be empty."""

    job: Hash
    has_ended: bool
    line: Annotated[str, Field(max_length=MAX_LINE)]


@dataclass(frozen=True)
class News:
    """All that the sender has to tell this receiver now. It replaces the last."""

    kind: ClassVar[int] = 2
    jobs: Annotated[tuple[JobNews, ...], Field(max_length=MAX_JOBS)]


def is_told_of(charter: object) -> bool:
    """Return whether the members of a job with this charter get news of each other's scripts."""
    return isinstance(charter, Charter) and charter.is_script and charter.privacy is None


def tell_members(file: LedgerFile, job: JobEntries, text: str) -> None:
    """Leave a line for the standing peer to send. Raises `InvalidConfig` for a wrong line or job."""
    line = one_line(text)
    if not 0 < len(line) <= MAX_LINE:
        raise InvalidConfig(f"the line has {len(line)} characters; write 1 to {MAX_LINE}")
    short = job.id[:8]
    if not _fellows(file, job):
        raise InvalidConfig(f"job {short} does not run at this member; use the members' contacts instead")
    if not is_told_of(job_in_force(file, job).charter):
        raise InvalidConfig(
            f"job {short} takes no line, since only a script's job without DP does; use the members' contacts instead"
        )
    if not keep_line(JobFolder.of(file.home, job.id).path, file.me, line):
        raise InvalidConfig("the line cannot be stored; make room on the disk of this member's folder")


class ScriptNews:
    """The standing peer's side.

    Args:
        file: the ledger.
    """

    def __init__(self, file: LedgerFile) -> None:
        self._file = file
        self._own: list[tuple[JobNews, set[str]]] = []
        """Each with the members that get it."""
        self._charters: dict[str, Charter] = {}
        self._ended: dict[str, set[str]] = {}
        """By member, the jobs for which its script has ended."""

    def look(self) -> None:
        """Find what there is to tell now."""
        own = []
        running = [job for job in self._file.open_jobs() if self._file.states()[job.id] is State.RUNNING]
        self._charters = {job.id: self._charters[job.id] for job in running if job.id in self._charters}
        for job in running:
            with suppress(P2pflError, OSError):  # The scheduler reports a job whose files cannot be read.
                if news := self._news_of(job):
                    own.append((news, _fellows(self._file, job)))
        self._own = own

    def _news_of(self, job: JobEntries) -> JobNews | None:
        folder = JobFolder.of(self._file.home, job.id)
        note_end(folder.path)  # A script that was killed could not.
        has_ended = script_end(folder.path) is not None
        line = line_of(folder.path, self._file.me)
        if not (has_ended or line):
            return None
        charter = self._charters.get(job.id) or job_in_force(self._file, job).charter
        self._charters[job.id] = charter
        if not is_told_of(charter):
            return None
        has_ended = has_ended and _awaits_round(folder, charter.training.rounds)
        return JobNews(bytes.fromhex(job.id), has_ended, line) if has_ended or line else None

    def for_member(self, name: str) -> News:
        """Return what the last `look` has found for a member."""
        return News(tuple(news for news, members in self._own if name in members)[-MAX_JOBS:])

    def take(self, name: str, news: News) -> None:
        """Take a member's message. It counts only for jobs that both run."""
        self._ended[name] = set()
        for each in news.jobs:
            job = self._file.ledger.job(each.job.hex())
            if job is None or name not in _fellows(self._file, job, or_signing=True):
                continue
            if each.has_ended:
                self._ended[name].add(job.id)
            if line := one_line(each.line):
                keep_line(JobFolder.of(self._file.home, job.id).path, name, line)

    def ended(self, linked: set[str]) -> dict[str, tuple[str, ...]]:
        """Return by job the members whose script has ended. One without a link could not say that it is back."""
        by_job: dict[str, tuple[str, ...]] = {}
        for name in sorted(linked):
            for job in self._ended.get(name, ()):
                by_job[job] = (*by_job.get(job, ()), name)
        return by_job


def _fellows(file: LedgerFile, job: JobEntries, *, or_signing: bool = False) -> set[str]:
    """Return the other members of a job that runs here. A message can overtake a signature, hence `or_signing`."""
    if job.proposal is None:
        return set()
    status = job_status(file.ledger, job, file.me)
    runs = status.state is State.RUNNING or (or_signing and status.state is State.SIGNING)
    members = set() if status.participants is None else set(status.participants.members)
    return members - {file.me} if runs and file.me in members else set()


def _awaits_round(folder: JobFolder, rounds: int) -> bool:
    """Return whether the job's process waits for its script to train a round, and not for anything at the end."""
    status = folder.training_status
    if (0 if status is None else status.rounds) >= rounds:
        return False
    stage = read_stage(folder.path / RUN_FOLDER)
    if stage is None:  # No script has got as far as a round.
        return (step := folder.step) is not None and step.lacks_script
    # The step is written sooner than the status, so only the status tells what the script is missed for.
    is_in_round = status is not None and status.lacks_script and status.state == PeerActivity.TRAINING
    return is_in_round and stage is Stage.TRAINING
