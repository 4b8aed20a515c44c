"""Reads and writes a job's folder at a member, `jobs/ID`, and builds the objects that describe the job.

A job is one training, study or vertical job; that is its *kind*. A member proposes it with its *terms*, the settings.
Invited members approve it, and those that take part sign its *charter*: the terms with the list of members. The
*ledger* is the members' shared record of these steps. What only this member needs is in the folder:

    files/          the proposal's files
    options.json    what the approver gave beside the data set
    begun           is there once the job's process has been started
    cleaned         is there once its result has been removed
    progress.json   how far it is
    result.json     written by that process when it has succeeded
    problem.txt     why this member's peer does not go on, or why the process failed; it may quote data
    cause.txt       what the other members may learn of that failure
    failed-check.txt  why the check of this member's data has failed
    data.json       digests of the data that the job has read; see `p2pfl.node.disk.data_digests`
    log.txt         the job's steps and problems at this member, a line each; it may quote data

Any other files there are written by the code of the job's kind.

The functions at the end put a job together from the ledger and this folder. Each builds on the one before:

    open_job        a `Job`: the terms, as every invited member sees them
    own_job         an `OwnJob`: also the data set and the options with which this member has approved it
    job_in_force    the same, once all its members have signed
"""

import json
import math
import re
import threading
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import asdict, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.core.causes import Cause
from p2pfl.core.charter import BaseCharter
from p2pfl.core.config import DEFAULT_DATASET, DatasetLimits
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import TERMS_FILE, Approve, End, Propose, Refuse, Sign
from p2pfl.core.settings import validate
from p2pfl.core.text import printable
from p2pfl.crypto.charter.signing import charter_faults
from p2pfl.gossip.consortium.costs import is_noisy_study
from p2pfl.gossip.consortium.entries import charter_values
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.rules import Participants, job_status, proposal_of
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.time_left import TimeLeft
from p2pfl.node.disk.home import Dataset, Home
from p2pfl.node.disk.store import KEY_MODE, make_folder, read_bytes, write_atomic, write_quickly
from p2pfl.node.jobs.kind import kind_named
from p2pfl.node.jobs.kind_inputs import EarlierJob, Job, OwnJob
from p2pfl.node.jobs.kind_outputs import Result
from p2pfl.node.network.transport import DuplexStream

JOBS_FOLDER = "jobs"
KEPT_BYTES = 64 * 1024
"""The largest file that is kept of a job that will never run."""
LOG_FILE = "log.txt"
LOG_LINES = 200
"""How many of a job's newest lines are kept. Each is cut at `LOG_WIDTH` characters."""
LOG_WIDTH = 1000
PROGRESS_SECONDS = 0.5
"""The shortest time between two writes of the same step's progress."""


class Step(NamedTuple):
    """How far a job's process is; see `p2pfl.node.jobs.kind_inputs.Progress`. `seconds_left` is an estimate, if any."""

    text: str
    done: int
    total: int
    seconds_left: int | None = None

    def time_left(self) -> str:
        """Return the estimate in words; empty if there is none."""
        if self.seconds_left is None:
            return ""
        # Up to two hours it counts minutes, so that 110 of them are not called one hour.
        minutes = math.ceil(self.seconds_left / 60)
        return f"about {minutes} min left" if minutes <= 120 else f"about {round(minutes / 60)} h left"


class LogLine(NamedTuple):
    """A line of a job's log, with its time in seconds since 1970."""

    at: int
    text: str


class JobFolder:
    """The files of one job at a member."""

    def __init__(self, path: Path) -> None:
        self.path = path
        # What the method `progress` has last written and when, and the steps that it has put into the log.
        self._written_text = ""
        self._written_at = 0.0
        self._logged_steps: set[str] = set()
        self._time_left = TimeLeft()

    @classmethod
    def of(cls, home: Home, job: str) -> "JobFolder":
        """Return the folder of the job with this id. It may not exist yet."""
        return cls(home.path / JOBS_FOLDER / job)

    @property
    def files(self) -> Path:
        """The folder with the proposal's files."""
        return self.path / "files"

    def create(self) -> None:
        """Create the folders."""
        for folder in (self.path.parent, self.path, self.files):
            make_folder(folder)

    def missing(self, proposal: Propose) -> list[str]:
        """Return the names of the proposal's files that have not arrived, the terms first."""
        names = sorted(proposal.files, key=lambda name: name != TERMS_FILE)
        return [name for name in names if not (self.files / name).exists()]

    def discard_files(self, *, is_approved: bool = False) -> None:
        """Remove the files of a job that will never run. Its terms stay, unless they are larger than `KEPT_BYTES`.

        Of a job that this member has approved, all small files stay, so that it can propose the job again.
        """
        for path in self.files.glob("*"):
            is_wanted = is_approved or path.name == TERMS_FILE
            if not is_wanted or path.stat().st_size > KEPT_BYTES:
                path.unlink(missing_ok=True)

    def terms(self) -> dict[str, Any]:
        """Read the proposal's terms.

        Raises:
            InvalidConfig: they have not arrived, or are no terms.
        """
        path = self.files / TERMS_FILE
        if not path.exists():
            raise InvalidConfig("its terms are not here; while it is open, `p2pfl serve` fetches them from a member")
        return terms_in(read_bytes(path, "the job's terms"))

    @property
    def options(self) -> dict[str, Any]:
        """The options with which this member has approved the job."""
        return self._read("options.json") or {}

    def keep_options(self, options: Mapping[str, Any]) -> None:
        """Write the options of this member's approval."""
        write_atomic(self.path / "options.json", json.dumps(options).encode(), KEY_MODE)

    @property
    def has_begun(self) -> bool:
        """Whether the job's process has been started."""
        return (self.path / "begun").exists()

    def begin(self) -> None:
        """Note that the job's process is started."""
        write_atomic(self.path / "begun", b"", KEY_MODE)

    @property
    def is_cleaned(self) -> bool:
        """Whether the job's result has been removed; see `p2pfl.node.upkeep.cleaning`."""
        return (self.path / "cleaned").exists()

    def note_cleaned(self) -> None:
        """Note that the job's result is removed. The file is empty, so that a full disk has room for it."""
        (self.path / "cleaned").touch(KEY_MODE)

    @property
    def result(self) -> Result | None:
        """The result of the job's process."""
        values = self._read("result.json")
        return None if values is None else Result(**values)

    def keep_result(self, result: Result) -> None:
        """Write the result durably."""
        write_atomic(self.path / "result.json", json.dumps(asdict(result)).encode(), KEY_MODE)

    @property
    def step(self) -> Step | None:
        """How far the job's process is."""
        with suppress(InvalidConfig):  # it is not written durably
            values = self._read("progress.json")
            return Step(**values) if values else None
        return None

    def progress(self, text: str, done: int = 0, total: int = 0) -> None:
        """Record that the job is at the step `text`, with `done` of `total` parts finished. Writes are throttled."""
        now = time.monotonic()
        step = Step(text, int(done), int(total), self._time_left.seconds(text, int(done), int(total), now))
        is_other_step = text != self._written_text
        if is_other_step and text not in self._logged_steps:  # a training repeats its steps in each round
            self._logged_steps.add(text)
            self.log(text)
        if is_other_step or now - self._written_at >= PROGRESS_SECONDS:
            self._written_text, self._written_at = text, now
            write_quickly(self.path / "progress.json", json.dumps(step._asdict()).encode())

    @property
    def problem(self) -> str:
        """Why this member's peer does not go on, or why the job's process failed; empty if there is no problem."""
        return self._text("problem.txt")

    def note_problem(self, text: str) -> bool:
        """Write the problem, or remove it with an empty text; return whether that is news."""
        return self._note("problem.txt", text)

    @property
    def cause(self) -> Cause | None:
        """What the other members may learn of the last failure of the job's process; None if it has noted nothing."""
        noted = self._text("cause.txt")
        return next((cause for cause in Cause if cause == noted), None)

    def note_cause(self, cause: Cause | None) -> None:
        """Write the cause, or remove it."""
        self._note("cause.txt", cause or "")

    @property
    def failed_check(self) -> str:
        """Why the last check before an approval failed. Kept apart, since the peer overwrites `problem`."""
        return self._text("failed-check.txt")

    def note_failed_check(self, text: str) -> None:
        """Write why the check failed, or remove that with an empty text."""
        self._note("failed-check.txt", text)

    def log(self, text: str) -> None:
        """Add a line to the job's log, unless it repeats the last one. A line that cannot be written is dropped."""
        line = LogLine(int(time.time()), printable(text)[:LOG_WIDTH])
        with suppress(OSError):
            earlier = self.log_lines()
            if not earlier or earlier[-1].text != line.text:
                kept = [*earlier, line][-LOG_LINES:]
                write_quickly(self.path / LOG_FILE, "".join(f"{each.at} {each.text}\n" for each in kept).encode())

    def log_lines(self) -> list[LogLine]:
        """Return the job's log, the oldest line first."""
        lines = re.findall(r"^([0-9]{1,10}) (.*)$", self._text(LOG_FILE), re.MULTILINE)
        return [LogLine(int(at), text) for at, text in lines]

    def _text(self, name: str) -> str:
        try:
            return (self.path / name).read_text(errors="replace")
        except FileNotFoundError:
            return ""

    def _note(self, name: str, text: str) -> bool:
        """Write a text into a file and the log, or remove the file if the text is empty; return whether it is new."""
        if text == self._text(name):
            return False
        make_folder(self.path.parent)
        make_folder(self.path)
        if text:
            self.log(text)
            write_quickly(self.path / name, text.encode(errors="replace"))
        else:
            (self.path / name).unlink(missing_ok=True)
        return True

    def _read(self, name: str) -> dict[str, Any] | None:
        path = self.path / name
        if not path.exists():
            return None
        try:
            return dict(json.loads(read_bytes(path, "a job's file")))
        except (ValueError, TypeError) as error:
            raise InvalidConfig(f"{path}: is damaged; restore it from your backup") from error


def terms_in(content: bytes) -> dict[str, Any]:
    """Return the terms in a proposal's file.

    Raises:
        InvalidConfig: the file has no table of terms.
    """
    try:
        return dict(json.loads(content.decode())["terms"])
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise InvalidConfig(f"{TERMS_FILE} of the proposal is not a table of terms; refuse the job") from error


def job_charter(
    version: BaseCharter, job: JobEntries, terms: Mapping[str, Any], participants: Participants | None
) -> BaseCharter:
    """Return a job's charter with the signatures so far; before the start, a draft with all who are invited.

    Args:
        version: the consortium's charter under which the job was proposed.
        job: the job's entries in the ledger.
        terms: the proposal's terms.
        participants: who takes part, with their approvals and signatures; None before the job's start has fixed that.

    Raises:
        InvalidConfig: the terms are wrong, or of another kind than the proposal says.
    """
    proposal = proposal_of(job)
    kind = kind_named(proposal.kind)
    members: Mapping[str, Approve | None] = (
        dict.fromkeys(proposal.invited) if participants is None else participants.members
    )
    conditions = {name: approval.conditions for name, approval in sorted(members.items()) if approval is not None}
    charter: BaseCharter = kind.charter(charter_values(version, job.id, terms, members), job.proposer, conditions)
    # Else a policy for one kind would approve the terms of another.
    if kind.name_of(charter) != proposal.kind:
        raise InvalidConfig(f"the proposal says {proposal.kind}, but its terms are {kind.name_of(charter)}; refuse it")
    signs = {} if participants is None else participants.signs
    signatures = {name: sign.signature for name, sign in signs.items()}
    salts = {name: sign.salt for name, sign in signs.items()}
    return charter.model_copy(update={"signatures": signatures, "salts": salts})


def open_job(file: LedgerFile, job: JobEntries, folder: JobFolder | None = None) -> Job[Any]:
    """Return a job as every invited member sees it.

    Raises:
        InvalidConfig: its terms are not here, or are wrong.
    """
    proposal = proposal_of(job)
    folder = folder or JobFolder.of(file.home, job.id)
    if file.me not in proposal.invited:
        raise InvalidConfig(f"{file.me} is not invited, and only the invited get a job's terms")
    participants = job_status(file.ledger, job, file.me).participants
    has_taken_part = job.first(Sign, file.me) is not None and job.first(End, file.me) is not None
    if has_taken_part and not folder.files.exists():
        raise InvalidConfig(f"{folder.path}: the job's files are gone", advice="restore that folder from your backup")
    charter = job_charter(file.ledger.versions[job.version].charter, job, folder.terms(), participants)
    min_members = proposal.min_members if participants is None else len(participants.members)
    datasets = {} if participants is None else participants.datasets
    return Job(
        job.id, proposal.kind, charter, job.proposer, min_members, proposal.continues, folder.path, datasets=datasets
    )


def with_own_part(file: LedgerFile, job: Job[Any], dataset: str, options: Mapping[str, Any]) -> OwnJob[Any]:
    """Return a job with a data set and options of this member.

    Raises:
        InvalidConfig: there is no such data set, or an option does not fit the kind of job.
    """
    chosen = validate(kind_named(job.kind).options, dict(options), f"the options of a job of the kind {job.kind}")
    # The code of a kind does not get the ledger. It gets functions for the few things that it may look up there.
    return OwnJob(
        **vars(job),
        home=file.home,
        dataset=file.home.dataset(dataset),
        options=chosen,
        earlier=partial(_earlier, file, job.id),
        is_open=partial(_is_open, file),
        ask=partial(_ask, file.home, job.charter),
        first_version=file.ledger.first_version,
        has_refused=_Refusals(file.home, job.id).has_refused,
    )


def own_job(file: LedgerFile, job: JobEntries) -> OwnJob[Any]:
    """Return a job that this member has approved, with what it gave then.

    Raises:
        InvalidConfig: this member has not approved the job, or its terms or the data set are not here.
    """
    approval = job.first(Approve, file.me)
    if approval is None:
        raise InvalidConfig(f"{file.me} has not approved job {job.id[:8]}")
    options = JobFolder.of(file.home, job.id).options
    is_over = job.first(End, file.me) is not None
    is_dataset_gone = approval.dataset not in (DEFAULT_DATASET, *file.home.config.datasets)
    if is_over and is_dataset_gone:  # A model outlives its data, so an empty data set of that name stands in.
        gone = Dataset(approval.dataset, {}, DatasetLimits())
        return replace(with_own_part(file, open_job(file, job), DEFAULT_DATASET, options), dataset=gone)
    return with_own_part(file, open_job(file, job), approval.dataset, options)


def job_in_force(file: LedgerFile, job: JobEntries) -> OwnJob[Any]:
    """Return a job whose charter this member and all its other members have signed.

    Raises:
        InvalidConfig: a signature is missing, or this member takes no part.
    """
    own = own_job(file, job)
    faults = charter_faults(own.charter) if file.me in own.charter.names() else [f"{file.me} takes no part in it"]
    if faults:
        raise InvalidConfig(f"job {job.id[:8]} is not in force: {faults[0]}")
    return own


def _earlier(file: LedgerFile, present_job_id: str) -> tuple[EarlierJob, ...]:
    """Return the other jobs that have revealed something of members' data, or still may.

    Limits on disclosure need them, because two results together can show what neither shows alone.
    """
    earlier = []
    for job in file.ledger.proposals():
        status = job_status(file.ledger, job, file.me)
        participants = status.participants
        if job.id == present_job_id or participants is None or not participants.signs:
            continue
        if not (participants.is_in_force or status.state.is_open):
            continue  # it never came into force here, and never will, so it has revealed nothing
        datasets = participants.datasets
        is_own = job.first(Sign, file.me) is not None
        folder = JobFolder.of(file.home, job.id)
        result = _result_of(job, participants, file.me)
        is_forgotten = is_own and _is_folder_lost(folder, job.first(End, file.me))
        kind = proposal_of(job).kind
        is_noisy = is_noisy_study(job, file.me)
        earlier.append(EarlierJob(job.id, kind, datasets, is_own, folder.path, result, is_forgotten, is_noisy))
    return tuple(earlier)


def _result_of(job: JobEntries, participants: Participants, me: str) -> str | None:
    """Return the digest of the result that this member has reported, or else the most reported one, or None."""
    own_end = job.first(End, me)
    if own_end is not None and own_end.result:
        return own_end.result
    ends = job.firsts(End)
    results = Counter(end.result for name, end in ends.items() if name in participants.members and end.result)
    return max(results, key=lambda digest: results[digest], default=None)


def _is_folder_lost(folder: JobFolder, own_end: End | None) -> bool:
    """Return whether the folder of a signed job was deleted, or is from a backup made before the job ran."""
    has_run = own_end is not None and own_end.outcome in ("done", "failed", "crashed")
    if has_run:
        return not folder.has_begun
    return not folder.path.exists()


def _is_open(file: LedgerFile, job_id: str) -> bool:
    job = file.ledger.job(job_id)
    return job is not None and job.proposal is not None and job_status(file.ledger, job, file.me).state.is_open


class _Refusals:
    """Who has refused a job. It has a reader of the ledger to itself, because a reader serves one thread at a time."""

    def __init__(self, home: Home, job_id: str) -> None:
        self._open = cache(partial(LedgerFile, home))
        self._job_id = job_id
        self._lock = threading.Lock()

    def has_refused(self, member: str) -> bool:
        with self._lock:
            file = self._open()
            file.refresh()
            job = file.ledger.job(self._job_id)
            return job is not None and job.first(Refuse, member) is not None


def _ask(home: Home, charter: BaseCharter, member: str) -> AbstractAsyncContextManager[DuplexStream]:
    """Open a stream for a request about this job to another member."""
    from p2pfl.node.consortium.job_transport import ask  # noqa: PLC0415 - `p2pfl jobs` needs no trio

    return ask(home, charter, member)
