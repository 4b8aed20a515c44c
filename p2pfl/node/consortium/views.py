"""Sums up the ledger's entries about a job in a `JobView`, for commands, notebooks and the web UI.

Titles, notes, reasons and lines come from other members. Show them as plain text, and never as markup.
"""

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

from p2pfl.core.causes import Cause
from p2pfl.core.ledger import Approve, End, Refuse, Sign, Withdraw
from p2pfl.gossip.consortium.endings import causes_of, departed
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.gossip.consortium.status import JobStatus, State, job_status
from p2pfl.node.consortium.job_folder import JobFolder, Step
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.member_lines import MemberLine, lines_in
from p2pfl.node.consortium.peer_state import PeerState, read_peer_state
from p2pfl.node.consortium.script_runs import ScriptRun, queued_behind, script_run
from p2pfl.node.disk.mistakes_file import Mistake, read_mistakes
from p2pfl.node.disk.run_files import OWN_VALUES, RUN_FOLDER
from p2pfl.node.disk.script_life import ScriptEnd, script_end
from p2pfl.node.disk.table_warnings import serious_warnings
from p2pfl.node.jobs.kind import Family, family_of
from p2pfl.node.monitoring.status import is_disk_full
from p2pfl.node.monitoring.status_file import WAITS_FOR_SCRIPT
from p2pfl.node.network.transfers import Transfer

SHORT = 8
"""The digits of an id that people see."""


@dataclass(frozen=True)
class JobView:
    """One job at one moment.

    Attributes:
        id: the hash of its proposal.
        kind: the kind of job.
        state: how far it is, for this member.
        title, note: the proposer's own words.
        proposer: who proposed it.
        proposed_at: when, by the proposer's clock, in seconds since 1970.
        invited: who may take part.
        min_members: the fewest members with which it may start.
        members: who takes part; empty before the start.
        received: the invited members that are known to have the proposal.
        approved: who has approved.
        refused: who has refused or withdrawn it, each with its reason.
        ended: how each member's part has ended, as far as it has.
        waits_for: who has to answer, to start, to sign or to finish.
        waits_for_you: whether a person at this member has to do something.
        result: the digest of this member's result; None if it has none.
        step: how far this member's process is; None unless it runs.
        problem: why this member's peer does not go on, or has failed; it may quote this member's data.
        check_failed: whether `problem` is what the check before this member's approval has found.
        datasets: each member's own name for the dataset that it gives; before the start, of those who have approved.
        causes: why a member's part has ended without a result, as far as all members may know.
        warnings: what the job has found wrong with this member's table, such as lost rows; they may quote its data.
        mistakes: what p2pfl has found in this member's script, each with its `kind`, `problem`, `advice` and `caller`.
        transfers: the job's files and model data that have been on their way for more than a few seconds.
        passed_over: why `p2pfl run --follow` does not start the script for this open job; it may quote data.
        queued_behind: the id of the job that `p2pfl run --follow` has to finish before this member signs; else empty.
        script: the `output` folder and `exit_code` of the script that `p2pfl run --follow` has started; else None.
        script_failure: how that script has failed although the job is done; else empty.
        upgrade_notes: a line for each linked member that has not answered, and runs an older release than the proposer.
        script_end: when (`at`) and with which `code` this member's script has ended, while the job runs; else None.
        ended_scripts: the other members that say that their script has ended, and has not come back for a round.
        lines: the latest line that each member has sent with `tell`, each with its `member`, `at` and `text`.
    """

    id: str
    kind: str
    state: State
    title: str
    note: str
    proposer: str
    proposed_at: int
    invited: tuple[str, ...]
    min_members: int
    members: tuple[str, ...]
    received: tuple[str, ...]
    approved: tuple[str, ...]
    refused: dict[str, str]
    ended: dict[str, str]
    waits_for: tuple[str, ...]
    waits_for_you: bool
    result: str | None
    step: Step | None
    problem: str
    check_failed: bool
    datasets: dict[str, str] = field(default_factory=dict)
    causes: dict[str, Cause] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()
    mistakes: tuple[Mistake, ...] = ()
    transfers: tuple[Transfer, ...] = ()
    passed_over: str = ""
    queued_behind: str = ""
    script: ScriptRun | None = None
    script_failure: str = ""
    upgrade_notes: tuple[str, ...] = ()
    script_end: ScriptEnd | None = None
    ended_scripts: tuple[str, ...] = ()
    lines: tuple[MemberLine, ...] = ()

    def receiving(self, me: str) -> set[str]:
        """Return the members that are known to be still receiving the files of a job that waits for answers."""
        if self.state is not State.WAITING:
            return set()
        return {each.member if each.direction == "sending" else me for each in self.transfers}

    def silent(self, me: str) -> tuple[str, ...]:
        """Return the other members that have received the proposal, and have neither approved nor refused it.

        One of them may be unable to approve because its data fails the job's check. Only that member can see this.
        """
        owing = ({*self.waits_for} & {*self.received}) - {*self.approved, me, *self.receiving(me)}
        return tuple(sorted(owing)) if self.state is State.WAITING else ()

    def has_left(self, name: str) -> bool:
        """Return whether a member has said no after it had approved."""
        return name in self.refused and name in (*self.approved, *self.datasets)

    def to_json(self) -> dict[str, Any]:
        """Return the attributes as plain values."""
        return vars(self) | {
            "state": self.state.value,
            "step": None if self.step is None else self.step._asdict(),
            "script": None if self.script is None else self.script.model_dump(),
            "script_end": None if self.script_end is None else self.script_end._asdict(),
            "lines": [each._asdict() for each in self.lines],
            "mistakes": [asdict(each) for each in self.mistakes],
            "transfers": [each.model_dump() for each in self.transfers],
        }

    def why_ended(self) -> str:
        """Return in words which members have made the job fail or lapse, and why; empty if none has."""
        # `Cause.MEMBERS` means that too few others were left. That follows from other causes, so prefer those.
        first_causes = {name: cause for name, cause in self.causes.items() if cause is not Cause.MEMBERS}
        return "; ".join(cause.sentence(name) for name, cause in (first_causes or self.causes).items())

    def status(self) -> str:
        """Return a few words on what the job waits for, or on how it has ended."""
        ends = [f"the script of {name} has ended, and has not come back" for name in self.ended_scripts]
        return "; ".join(filter(None, (str(self.script_end or ""), *ends, self._stage())))

    def _stage(self) -> str:
        names = ", ".join(self.waits_for)
        if self.state is State.RUNNING and self.step is not None:
            count = f"{self.step.done} of {self.step.total}" if self.step.total else ""
            return ", ".join(part for part in (self.step.text, count, self.step.time_left()) if part)
        if self.state is State.WAITING:
            away = [name for name in self.waits_for if name not in self.received]
            return f"waits for {names}" + (f"; not yet received by {', '.join(away)}" if away else "")
        if self.state is State.SIGNING:
            return self._awaited_signatures()
        if self.state is State.REFUSED:
            return f"by {', '.join(self.refused)}"
        if self.state in (State.FAILED, State.LAPSED) and self.causes:
            return self.why_ended()
        return f"with {', '.join(self.members)}" if self.members else ""

    def _awaited_signatures(self) -> str:
        if self.queued_behind:
            return f"is queued behind job {self.queued_behind[:SHORT]}"
        text = f"waits for the signature of {', '.join(self.waits_for)}"
        return f"{text}, who may have an earlier job" if family_of(self.kind) is Family.TRAINING else text


def job_view(file: LedgerFile, job: JobEntries, peer: PeerState) -> JobView:
    """Return a job as this member sees it now. `peer` tells which members have confirmed receiving the proposal."""
    me = file.me
    proposal = proposal_of(job)
    status = job_status(file.ledger, job, me)
    members = () if status.participants is None else tuple(sorted(status.participants.members))
    end = job.first(End, me)
    is_done = end is not None and end.outcome == "done"
    takes_part = me in (members or proposal.invited)  # Before the start there are no members yet.
    local = _local_state(file, job, status, takes_part=takes_part)
    proposal_entry = next(entry for entry in job.entries if entry.id == job.id)
    # A member that has written any entry about the job must have its proposal.
    receivers = {me, *peer.received.get(job.id, ()), *(entry.author for entry in job.entries)}
    folder = JobFolder.of(file.home, job.id).path
    owes_signature = status.state is State.SIGNING and me in status.waits_for
    script = script_run(file, job)
    unanswered = status.waits_for if status.state is State.WAITING else ()
    runs_here = status.state is State.RUNNING and me in members
    has_script = runs_here and family_of(proposal.kind) is Family.TRAINING  # A survey's script ends before its job.
    return JobView(
        id=job.id,
        kind=proposal.kind,
        state=status.state,
        title=proposal.title,
        note=proposal.note,
        proposer=job.proposer,
        proposed_at=proposal_entry.body.at,
        invited=proposal.invited,
        min_members=proposal.min_members,
        members=members,
        received=tuple(name for name in proposal.invited if name in receivers),
        approved=status.approved if status.state is State.WAITING else _approvers(job),
        refused=_reasons_against(job),
        ended={entry.author: each.outcome for entry, each in job.of(End) if entry.author in members},
        waits_for=status.waits_for,
        waits_for_you=local.needs_person,
        result=end.result if end is not None and is_done else None,
        step=local.step,
        problem=local.failed_check or local.problem,
        check_failed=bool(local.failed_check),
        datasets=_datasets(job, status),
        causes=_causes(file, job, status),
        warnings=tuple(map(str, serious_warnings(folder))),
        mistakes=tuple(read_mistakes(folder / RUN_FOLDER)),
        transfers=(*peer.transfers.get(job.id, ()), *local.transfers),
        passed_over=JobFolder(folder).passed_over if status.state.is_open else "",
        queued_behind=queued_behind(file, job) if owes_signature else "",
        script=script,
        script_failure=script.failure if script and is_done and not JobFolder(folder).is_cleaned else "",
        upgrade_notes=tuple(peer.upgrade_notes(job.proposer, unanswered)),
        script_end=script_end(folder) if has_script else None,
        ended_scripts=tuple(name for name in peer.ended_scripts.get(job.id, ()) if has_script),
        lines=lines_in(folder),
    )


class _LocalState(NamedTuple):
    """What only this member knows of a job, from the job's folder.

    Attributes:
        step: how far its process is; None unless the job runs.
        problem: why its peer does not go on, or has failed; empty if there is no problem.
        failed_check: why its data has failed the check before an approval; empty if it has not.
        needs_person: whether somebody has to answer the proposal, or to mend what keeps the peer from signing.
        transfers: what a running training sends and receives.
    """

    step: Step | None = None
    problem: str = ""
    failed_check: str = ""
    needs_person: bool = False
    transfers: tuple[Transfer, ...] = ()


def _local_state(file: LedgerFile, job: JobEntries, status: JobStatus, *, takes_part: bool) -> _LocalState:
    """Read the job's folder, but only in the states in which it can hold something to show."""
    me = file.me
    state = status.state
    owes_answer = state is State.WAITING and me in status.waits_for and job.first(Approve, me) is None
    if owes_answer:
        folder = JobFolder.of(file.home, job.id)
        problem = folder.problem if takes_part else ""
        return _LocalState(problem=problem, failed_check=folder.failed_check, needs_person=True)
    may_have_problem = takes_part and (state.is_open or state in (State.FAILED, State.DONE))
    if not may_have_problem:
        return _LocalState()
    folder = JobFolder.of(file.home, job.id)
    problem = folder.problem
    if not problem and state is State.RUNNING and is_disk_full(folder.path):  # No problem can be written there.
        problem = "the disk of this member's folder is full; make room, as with p2pfl clean"
    step = folder.step if state is State.RUNNING else None
    is_survey = family_of(proposal_of(job).kind) is Family.SURVEY
    if state is State.RUNNING and is_survey and not (folder.path / OWN_VALUES).exists():
        step = Step(WAITS_FOR_SCRIPT, 0, 0)  # Its process would say so only once another member is linked.
    training = None if step is None else folder.training_status
    transfers = () if training is None else training.running_transfers(time.time())
    owes_signature = state is State.SIGNING and job.first(Sign, me) is None
    # The peer signs by itself, so a missing signature needs a person only if there is a problem.
    return _LocalState(step, problem, needs_person=owes_signature and bool(problem), transfers=transfers)


def _reasons_against(job: JobEntries) -> dict[str, str]:
    """Return the reason of each invited member that has refused a job, and of its proposer if that has withdrawn it."""
    invited = proposal_of(job).invited
    refusals = {entry.author: refusal.reason for entry, refusal in job.of(Refuse) if entry.author in invited}
    withdrawals = {entry.author: withdrawal.reason for entry, withdrawal in job.of(Withdraw, job.proposer)}
    return refusals | withdrawals


def _datasets(job: JobEntries, status: JobStatus) -> dict[str, str]:
    approvals = job.firsts(Approve) if status.participants is None else status.participants.members
    return {name: approvals[name].dataset for name in sorted(approvals) if name in proposal_of(job).invited}


def _causes(file: LedgerFile, job: JobEntries, status: JobStatus) -> dict[str, Cause]:
    """Return the causes that members have given, and those that follow from a later version of the charter."""
    members = proposal_of(job).invited if status.participants is None else status.participants.members
    causes = {name: cause for name, cause in causes_of(job, time.time()).items() if name in members}
    if status.state is State.FAILED:  # A member's refusal arrives before its end.
        causes = {name: Cause.LEFT for name in job.firsts(Refuse).keys() - job.firsts(End) if name in members} | causes
    is_under_present_charter = job.version == file.ledger.present
    if is_under_present_charter:
        return causes
    # The charter has changed since the proposal. That ends a job that has not begun, and members may have left.
    has_no_other_cause = all(cause is Cause.MEMBERS for cause in causes.values())
    if status.state is State.LAPSED and has_no_other_cause:
        return {file.me: Cause.CHARTER}
    if status.state is State.FAILED:
        never_ended = departed(file.ledger, job).intersection(members) - job.firsts(End).keys()
        causes |= dict.fromkeys(sorted(never_ended), Cause.LEFT)
    return causes


def _approvers(job: JobEntries) -> tuple[str, ...]:
    return tuple(sorted({entry.author for entry, _ in job.of(Approve)} & {*proposal_of(job).invited}))


def job_views(file: LedgerFile) -> list[JobView]:
    """Return all jobs: first those that wait for this member, then other open ones, each the newest first."""
    return _sorted_views(file, file.ledger.proposals())


def open_job_views(file: LedgerFile) -> list[JobView]:
    """Return the open ones of `job_views`. While the ledger does not change, this reads no job that has ended."""
    return _sorted_views(file, file.open_jobs())


def first_job_views(file: LedgerFile, ended: int) -> list[JobView]:
    """Return the beginning of `job_views`: all open jobs, and the newest `ended` ended jobs or series."""
    states = file.states()
    ended_ids = (job for job in reversed([*states]) if not states[job].is_open)
    newest: list[JobEntries] = []
    listed = set()
    for job in filter(None, map(file.ledger.job, ended_ids)):
        listed.add(job.series or job.id)
        if len(listed) > ended:
            break
        newest.insert(0, job)
    return _sorted_views(file, [*newest, *file.open_jobs()])


@dataclass(frozen=True)
class ListedJob(JobView):
    """A line in a list of jobs. For a series, it is the job that needs attention first, and `jobs` has them all."""

    jobs: tuple[JobView, ...] = ()

    def counts(self) -> dict[str, int]:
        """Return how many jobs of the series are in each state; nothing for a single job."""
        return Counter(job.state.value for job in self.jobs) if len(self.jobs) > 1 else {}


def listed_jobs(file: LedgerFile, views: Sequence[JobView]) -> list[ListedJob]:
    """Return one line for each single job and each series among views that are sorted as by `job_views`."""
    lines: dict[str, list[JobView]] = {}
    for view in views:
        job = file.ledger.job(view.id)
        lines.setdefault(job.series if job and job.series else view.id, []).append(view)

    def urgency(view: JobView) -> tuple[bool, ...]:
        is_running = view.state is State.RUNNING
        return view.waits_for_you, bool(view.passed_over), is_running, view.state.is_open, view.result is not None

    return [ListedJob(**vars(max(reversed(jobs), key=urgency)), jobs=tuple(jobs)) for jobs in lines.values()]


def _sorted_views(file: LedgerFile, oldest_first: Sequence[JobEntries]) -> list[JobView]:
    peer = read_peer_state(file)
    views = [job_view(file, job, peer) for job in reversed(oldest_first)]
    return sorted(views, key=lambda view: (not view.waits_for_you, not view.state.is_open))
