"""Decides which notices are due.

A job's end is announced once. A lasting condition, such as a nearly full disk, is announced when it begins, and again
only after it has not held for a day. A member's absence is timed anew after each start.

What was announced is stored before it reaches the outbox, so a kill between the two loses notices. If that file is
lost, conditions are announced again, and jobs that ended meanwhile are not.
"""

from collections.abc import Iterator
from contextlib import suppress

from pydantic import Field, ValidationError

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve, Sign
from p2pfl.core.settings import Settings
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.limits import APPROVAL_SECONDS, DAY
from p2pfl.gossip.consortium.status import State
from p2pfl.node.charter.drafts import Drafts
from p2pfl.node.consortium.dataset_choice import lineage
from p2pfl.node.consortium.followed_commands import is_followed
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.peer_state import PeerState
from p2pfl.node.consortium.policies import policy_for
from p2pfl.node.consortium.script_runs import ScriptRun, missed_job
from p2pfl.node.consortium.views import JobView, job_view
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.store import write_quickly
from p2pfl.node.jobs.isolation import has_repeatable_updates
from p2pfl.node.jobs.kind import Family, family_of
from p2pfl.node.monitoring.status import free_bytes
from p2pfl.node.upkeep import notices
from p2pfl.node.upkeep.notices import Notice

MEMORY_FILE = "announced.json"
LAPSE_WARNING = 2 * DAY
"""An approval expires if its job does not start in time. The warning comes so many seconds before."""
HOUR = 3600
LINE_SECONDS = 600
"""A member's lines about a job are announced at most once in each period of this length."""
MAX_LEFT_OUT = 1000
"""How many sets of members are remembered."""


class _Memory(Settings):
    """What the last look has seen.

    Attributes:
        entries: how many entries the ledger had.
        open_jobs: the ids of the jobs that were open.
        conditions: for each announced condition, the hour since 1970 in which it last held.
        left_out: the sets of members whose training without this member has been announced.
        scripts: the ids of the jobs that were done while their scripts still ran, or were to run once more.
    """

    entries: int
    open_jobs: list[str]
    conditions: dict[str, int] = Field(default_factory=dict)
    left_out: list[list[str]] = Field(default_factory=list)
    scripts: list[str] = Field(default_factory=list)


class NoticeMonitor:
    """Looks at a member's ledger, drafts, links and disk. Jobs that ended earlier do not slow a look."""

    def __init__(self, file: LedgerFile) -> None:
        self._file = file
        self._path = file.folder / MEMORY_FILE
        self._away_since: dict[str, float] = {}
        """By member, since when this run of the peer has not reached it, in seconds since 1970."""
        try:
            self._memory = _Memory.model_validate_json(self._path.read_bytes())
        except OSError, ValidationError:  # Jobs that have ended before the first look are no news.
            open_jobs = [job.id for job in file.open_jobs()]
            self._keep(_Memory(entries=len(file.ledger.entries), open_jobs=open_jobs))

    def news(self, home: Home, peer: PeerState, now: float) -> list[Notice]:
        """Return the notices of all that is new since the last look.

        Args:
            home: the member, with its present settings for notices.
            peer: which other members its peer is connected to.
            now: the time, in seconds since 1970.
        """
        jobs = self._jobs_to_look_at()
        views = [job_view(self._file, job, peer) for job in jobs]
        has_new_entries = len(self._file.ledger.entries) != self._memory.entries
        omissions = list(self._omissions(home, views)) if has_new_entries else []
        ends = []
        conditions = [*self._waiting_changes(home), *self._absences(home, peer, now), *_low_disk(home)]
        for job, view in zip(jobs, views, strict=True):
            if view.state.is_open:
                conditions += self._conditions_of(home, job, view, now)
            elif self._file.me in view.approved:
                ends.append(notices.job_ended(home, view))
        running = []
        for view, run in self._scripts_of_done_jobs(views, peer):
            dataset = view.datasets.get(self._file.me, "")
            *_, first = lineage(self._file, view.id)
            if run.is_running:
                running.append(view.id)
            elif missed_job(self._file, dataset) == view.id:
                running.append(view.id)
                if not is_followed(home, dataset):  # A second notice follows once the follower is back.
                    conditions.append(notices.script_ended(home, view, run, dataset, first.id))
            else:
                ends.append(notices.script_ended(home, view, run, dataset, first.id))
        condition_by_key = {_key_of(home, notice): notice for notice in conditions}
        condition_by_key |= {
            f"member_line {view.id} {line.member} {line.at // LINE_SECONDS}": notices.member_line(
                home, view, line.member
            )
            for view in views
            for line in view.lines
            if line.member != self._file.me
        }
        new_conditions = [notice for key, notice in condition_by_key.items() if key not in self._memory.conditions]
        self._remember(views, running, list(condition_by_key), int(now // HOUR))
        return [*new_conditions, *omissions, *ends]

    def _scripts_of_done_jobs(self, views: list[JobView], peer: PeerState) -> list[tuple[JobView, ScriptRun]]:
        """Return the follower's runs whose end has not been announced.

        Jobs without a result are left out: their scripts may answer SIGTERM with code 0, and a hook would deploy that.
        """
        earlier = filter(None, map(self._file.ledger.job, self._memory.scripts))
        views = [*(job_view(self._file, job, peer) for job in earlier), *views]
        done = [view for view in views if view.state is State.DONE]
        return [(view, view.script) for view in done if view.script and not view.script.is_superseded]

    def _omissions(self, home: Home, views: list[JobView]) -> Iterator[Notice]:
        """Yield a notice for each new set of former partners that trains without this member, who is not asked."""
        for view in views:
            members = sorted(view.members or view.invited)
            if self._file.me in members or members in self._memory.left_out:
                continue
            if self._is_repeatable(view.id, view.kind) and (earlier := self._own_training_with(members)):
                announced = [*self._memory.left_out, members][-MAX_LEFT_OUT:]
                self._keep(self._memory.model_copy(update={"left_out": announced}))
                yield notices.left_out(home, view, earlier)

    def _own_training_with(self, members: list[str]) -> str | None:
        """Return the newest job with repeatable updates that this member and one of these have signed."""
        newest = None
        for job in self._file.ledger.jobs_with(Sign, self._file.me):
            is_shared = any(job.first(Sign, name) for name in members)
            if is_shared and job.proposal is not None and self._is_repeatable(job.id, job.proposal.kind):
                newest = job.id
        return newest

    def _is_repeatable(self, job: str, kind: str) -> bool:
        return family_of(kind) is Family.TRAINING and has_repeatable_updates(JobFolder.of(self._file.home, job).path)

    def _jobs_to_look_at(self) -> list[JobEntries]:
        """Return the jobs that were open at the last look, and those proposed since."""
        ledger = self._file.ledger
        new_entries = ledger.entries[self._memory.entries :]
        proposed = [entry.id for entry in new_entries if entry.id == entry.job]  # A job has the id of its proposal.
        jobs = map(ledger.job, dict.fromkeys([*self._memory.open_jobs, *proposed]))
        return [job for job in jobs if job is not None and job.proposal is not None]

    def _conditions_of(self, home: Home, job: JobEntries, view: JobView, now: float) -> Iterator[Notice]:
        """Yield notices that an open job waits for somebody, warns of the table, or will soon lapse."""
        me = self._file.me
        if view.waits_for_you and not self._is_left_to_policy(job, view):
            yield notices.job_waits(home, view)
        if view.passed_over:
            yield notices.job_passed_over(home, view)
        if view.warnings:
            yield notices.table_warning(home, view)
        if view.script_end is not None and not view.passed_over:
            yield notices.script_down(home, view, me)
        yield from (notices.script_down(home, view, name) for name in view.ended_scripts)
        if view.state is State.RUNNING:
            yield from _awaited_members(home, view.id, now)
        is_concerned = view.waits_for_you or me in view.approved
        if is_concerned and view.state in (State.WAITING, State.SIGNING):
            # The job cannot go on for this member once its own approval has lapsed, or the proposer's.
            lapses_at = min(_lapse_of_approval(job, me), _lapse_of_approval(job, job.proposer))
            if 0 < lapses_at - now < LAPSE_WARNING:
                yield notices.approval_lapses(home, view, lapses_at)

    def _is_left_to_policy(self, job: JobEntries, view: JobView) -> bool:
        """Return whether a policy may still approve the job.

        It will not if its check has failed, which sets `view.problem`, or if the folder was restored from a backup.
        """
        if view.problem or self._file.is_restored:
            return False
        with suppress(InvalidConfig):  # no policy approves it
            return policy_for(self._file, job, reads_terms=False) is not None
        return False

    def _waiting_changes(self, home: Home) -> Iterator[Notice]:
        """Yield a notice for each proposed change of the charter that waits for this member."""
        for change in Drafts(home, self._file.charter).open():
            if self._file.me in change.waits_for:
                yield notices.change_waits(home, change)

    def _absences(self, home: Home, peer: PeerState, now: float) -> Iterator[Notice]:
        """Yield a notice for each member that has been out of reach for too long."""
        reached = {self._file.me, *peer.linked, *peer.indirect, *peer.without_jobs}
        away = set(self._file.charter.names()) - reached
        self._away_since = {name: self._away_since.get(name, now) for name in sorted(away)}
        for name, since in self._away_since.items():
            if now - since >= home.config.notices.away_hours * HOUR:
                yield notices.member_away(home, name, now - since)

    def _remember(self, views: list[JobView], scripts: list[str], condition_keys: list[str], hour: int) -> None:
        """Store what this look has seen, and forget the conditions that have not held for a day."""
        recent = {key: last for key, last in self._memory.conditions.items() if hour - last <= DAY // HOUR}
        conditions = recent | dict.fromkeys(condition_keys, hour)
        memory = _Memory(
            entries=len(self._file.ledger.entries),
            open_jobs=_open_ids(views),
            conditions=conditions,
            left_out=self._memory.left_out,
            scripts=scripts,
        )
        if memory != self._memory:
            self._keep(memory)

    def _keep(self, memory: _Memory) -> None:
        self._memory = memory
        write_quickly(self._path, memory.model_dump_json().encode())


def _key_of(home: Home, notice: Notice) -> str:
    """Return what identifies a condition. A job that is passed over again after a new approval is news."""
    key = f"{notice.event} {notice.about}"
    if notice.event == "script_down":  # The subject names the member.
        return f"{key} {notice.subject}"
    return f"{key} {JobFolder.of(home, notice.about).allowed_at}" if notice.event == "job_passed_over" else key


def _open_ids(views: list[JobView]) -> list[str]:
    return [view.id for view in views if view.state.is_open]


def _lapse_of_approval(job: JobEntries, member: str) -> float:
    """Return when a member's latest approval lapses, in seconds since 1970; infinity if it has given none."""
    return max((entry.body.at + APPROVAL_SECONDS for entry, _ in job.of(Approve, member)), default=float("inf"))


def _awaited_members(home: Home, job: str, now: float) -> Iterator[Notice]:
    """Yield a notice for each member that a training has awaited for `away_hours`, or for half of its deadline."""
    status = JobFolder.of(home, job).training_status
    if status is None or status.waits_since is None or status.lacks_script or not (wait := status.wait_text()):
        return
    seconds = home.config.notices.away_hours * HOUR
    if status.waits_until is not None:
        seconds = min(seconds, (status.waits_until - status.waits_since) / 2)
    if now - status.waits_since >= seconds:
        for name in status.waiting:
            yield notices.member_awaited(home, name, job, wait)


def _low_disk(home: Home) -> Iterator[Notice]:
    if (free := free_bytes(home.path)) < home.config.notices.disk_bytes:
        yield notices.disk_low(home, free)
