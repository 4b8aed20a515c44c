"""Takes each job through its steps at one member, inside the long-running process `p2pfl serve`.

Members propose, approve and sign jobs by entries in the *ledger*, of which each has a copy. `JobScheduler.keep` watches
it. Whenever something is new, and every few seconds, it makes a *review*: it takes the next step for each *active* job,
one that is not settled yet, in `_look_after`. Ordinarily, a job's steps at this member are:

1. Fetch the proposal's files from another member.
2. Apply the *policies*, the operator's rules for approving jobs automatically. If none fits, a person approves.
3. Do each *duty* that `p2pfl.gossip.consortium.duties.next_duty` names: start the job as its proposer, sign it, run it.
4. *Settle* it: no review looks at it until another entry about it arrives. Some kinds of job then answer other
   members' requests, such as those to score rows with a joint model.

A step that takes time runs in a task of its own, and meanwhile that job gets no other step. A step that fails is noted
as the job's *problem*, and tried again later.

This file decides which step is next, and `job_steps.py` carries it out. A proposal beyond its proposer's limits is *put
off* until there is room for its files; see `proposal_room.py`.
"""

import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import trio

from p2pfl.core.errors import P2pflError
from p2pfl.core.ledger import Approve, Refuse, Sign
from p2pfl.crypto.keyring import Signer
from p2pfl.gossip.consortium.duties import Duty, next_duty
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.gossip.consortium.status import JobStatus, State, job_status
from p2pfl.node.consortium.good_settings import SettingsWatcher
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_steps import RETRY_SECONDS, JobSteps
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.neighbors import Neighbors
from p2pfl.node.consortium.peer_state_writer import PeerStateWriter
from p2pfl.node.consortium.policies import policy_for
from p2pfl.node.consortium.proposal_room import ProposalRoom, PutOff
from p2pfl.node.consortium.switchboard import Switchboard
from p2pfl.node.consortium.views import job_view

POLL_SECONDS = 0.1
"""Seconds between two looks at the ledger's size."""
REVIEW_SECONDS = 2.0
"""Seconds between two reviews of the active jobs, if nothing happens."""
CHECK_AGAIN_SECONDS = 600.0
"""Seconds before a policy's check that has failed is repeated."""

Tell = Callable[[str, int], None]
"""Prints and logs a line, at a level of `logging`."""


@dataclass
class _ActiveJob:
    """What the scheduler remembers of a job that is not settled.

    Attributes:
        entries: the job. Holding it keeps it in memory, so that no review has to read it from the disk.
        reported_state: the state that was last printed for the operator; None until the proposal is announced.
        retry_at: when a step that has failed is tried again, on trio's clock.
    """

    entries: JobEntries
    reported_state: State | None
    retry_at: float = 0.0


class JobScheduler:
    """Looks after the jobs. No fault of one job reaches another, or the peer.

    Args:
        file: the member's ledger and settings.
        signer: its keys.
        neighbors: the connections to the other members, over which entries and files are exchanged.
        board: routes other members' streams to the job that they are for.
        tell: shows a line to the operator.
    """

    def __init__(self, file: LedgerFile, signer: Signer, neighbors: Neighbors, board: Switchboard, tell: Tell) -> None:
        self._file = file
        self._neighbors = neighbors
        self._tell = tell
        self._steps = JobSteps(file, signer, neighbors, board, self._say, self._wake)
        self._room = ProposalRoom(file)
        self._settings = SettingsWatcher(file)
        self._peer_state = PeerStateWriter(file, neighbors, tell)
        self._active: dict[str, _ActiveJob] = {}
        """The jobs that each review looks at, by id: all that are neither settled nor put off."""
        self._tasks: dict[str, trio.CancelScope] = {}
        """By a job's id, what cancels its task, while it has one; see `_begin`."""
        self._entries_read = 0
        self._has_news = True
        """Whether something has happened that calls for a review at once."""
        self._is_stopping = False
        self._is_restored = False
        """`LedgerFile.is_restored` at the last review."""
        self._nursery: trio.Nursery

    async def keep(self) -> None:
        """Look after the jobs until cancelled."""
        reviewed_at = 0.0
        self._file.refresh()
        self._take_earlier_jobs()
        async with trio.open_nursery() as self._nursery:
            while True:
                if self._has_news or trio.current_time() - reviewed_at > REVIEW_SECONDS:
                    self._has_news = False
                    reviewed_at = trio.current_time()
                    self._review()
                    self._take_new_entries()  # those that the review has written
                self._write_peer_state()
                await trio.sleep(POLL_SECONDS)
                self._file.refresh()
                self._take_new_entries()

    async def stop(self) -> None:
        """Let the jobs' processes stop at a good moment, and wait for that."""
        self._is_stopping = True
        for runner in self._steps.runners.values():
            runner.stopping = True
        while self._steps.runners:
            await trio.sleep(POLL_SECONDS)
        self._take_new_entries()

    def _take_earlier_jobs(self) -> None:
        """Activate the jobs from before this peer's start, without announcing them.

        One that is over is settled at once. Else all jobs would be in memory together until the first review.
        """
        ledger = self._file.ledger
        self._entries_read = len(ledger.entries)
        for job in ledger.proposals():
            status = job_status(ledger, job, self._file.me)
            self._active[job.id] = _ActiveJob(job, status.state)
            with self._guarded(job):
                if not status.state.is_open and next_duty(ledger, job, self._file.me, time.time()) is None:
                    self._settle(job, status)

    def _take_new_entries(self) -> None:
        """Activate the jobs that new entries are about, pass the entries on, and ask for a review."""
        ledger = self._file.ledger
        new = ledger.entries[self._entries_read :]
        self._entries_read = len(ledger.entries)
        for entry in new:
            job = ledger.job(entry.job)
            if job is None or job.proposal is None:
                continue
            if job.id not in self._active:
                is_new_proposal = entry.id == job.id
                reported_state = None if is_new_proposal else job_status(ledger, job, self._file.me).state
                self._active[job.id] = _ActiveJob(job, reported_state)
            elif entry.author == self._file.me:  # a person may have approved what a policy would not
                self._active[job.id].retry_at = 0.0
        if new:
            self._neighbors.spread()
            self._has_news = True

    def _review(self) -> None:
        self._read_settings()
        self._check_for_restore()
        for job in self._room.take_next():
            self._active.setdefault(job.id, _ActiveJob(job, State.WAITING))
        for job in [each.entries for each in self._active.values()]:
            if not self._is_stopping:
                with self._guarded(job):
                    self._look_after(job)
        self._room.end_review()

    def _check_for_restore(self) -> None:
        """Note whether the folder was restored from a backup, and warn once. Its ledger may then lack entries."""
        was_restored = self._is_restored
        self._is_restored = self._file.is_restored
        if self._is_restored and not was_restored:
            self._tell(
                "this folder seems restored: no job is signed or run until `p2pfl ledger --confirm`", logging.WARNING
            )

    def _read_settings(self) -> None:
        if self._settings.take_changes(self._tell):  # they may mend what has failed
            for active_job in self._active.values():
                active_job.retry_at = 0.0

    @contextmanager
    def _guarded(self, job: JobEntries) -> Iterator[None]:
        """Note an error as the job's problem, and try again later."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - a proposer chooses the terms, and must not end this peer by them
            text = str(error) if isinstance(error, P2pflError) else f"{type(error).__name__}: {error}"
            if job.id in self._active:  # one that is put off waits for its turn instead
                self._active[job.id].retry_at = trio.current_time() + RETRY_SECONDS
            try:
                is_news = JobFolder.of(self._file.home, job.id).note_problem(text)
            except (P2pflError, OSError):  # the disk is full
                is_news = True
            if is_news:
                self._say(job, text, logging.WARNING)

    def _say(self, job: JobEntries, text: str, level: int = logging.INFO) -> None:
        self._tell(f"job {job.id[:8]}: {text}", level)

    def _look_after(self, job: JobEntries) -> None:
        """Take the next step that a job needs of this member, if there is one."""
        status = job_status(self._file.ledger, job, self._file.me)
        self._report_state(job, status.state)
        if job.id in self._tasks:
            self._cancel_needless_task(job, status)
            return
        # After a failure, a job pauses until `retry_at`. If it has not ended and this member has not approved it, all
        # its steps pause. Otherwise only its duties do.
        is_paused = trio.current_time() < self._active[job.id].retry_at
        if is_paused and status.state.is_open and not self._has_approved(job):
            return
        self._take_step(job, status, are_duties_paused=is_paused)

    def _take_step(self, job: JobEntries, status: JobStatus, *, are_duties_paused: bool) -> None:
        """Take the first of these steps that applies: fetch files, do a duty, apply the policies, settle."""
        file = self._file
        folder = JobFolder.of(file.home, job.id)
        duty = next_duty(file.ledger, job, file.me, time.time(), has_begun=folder.has_begun)
        members = proposal_of(job).invited if status.participants is None else status.participants.members
        takes_part = file.me in members
        needs_files = takes_part and (status.state.is_open or duty is Duty.RUN)
        needs_approval = status.state is State.WAITING and file.me in status.waits_for and not self._has_approved(job)
        if needs_files and folder.missing(proposal_of(job)):
            self._fetch(job)
        elif duty is not None:
            if self._trusts_ledger() and not are_duties_paused:
                self._do(duty, job, status)
        elif needs_approval:
            if not self._is_restored and policy_for(file, job, reads_terms=False) is not None:
                self._begin(job, partial(self._apply_policy, job))
        elif not status.state.is_open or not takes_part:
            self._settle(job, status)

    def _has_approved(self, job: JobEntries) -> bool:
        return job.first(Approve, self._file.me) is not None

    def _trusts_ledger(self) -> bool:
        """Return whether the ledger seems to have all that this member ever wrote, so that no duty is done twice.

        An old copy of the whole folder cannot be told from the original by its files. It shows only when another member
        sends entries that are missing here. So this peer must have compared its ledger with at least one other.
        """
        return not self._is_restored and bool(self._neighbors.compared)

    def _report_state(self, job: JobEntries, state: State) -> None:
        """Tell the operator of a new proposal, or of a job's new state."""
        active_job = self._active[job.id]
        if active_job.reported_state is None:
            self._say(job, f"{job.proposer} proposes {proposal_of(job).kind}: {proposal_of(job).title}")
        elif state is not active_job.reported_state:
            view = job_view(self._file, job, self._peer_state.state)
            has_cause = state in (State.FAILED, State.LAPSED) and view.causes
            self._say(job, f"{state}: {view.why_ended()}" if has_cause else state.value)
        active_job.reported_state = state

    def _cancel_needless_task(self, job: JobEntries, status: JobStatus) -> None:
        """Cancel a job's task, such as a fetch, if the job is over for this member.

        Before this member has signed, that is when the job has ended. Afterwards, it is only when this member refuses.
        """
        if job.id in self._steps.runners:  # a runner stops its process itself, at a good moment
            return
        has_signed = job.first(Sign, self._file.me) is not None
        has_refused = job.first(Refuse, self._file.me) is not None
        is_over = has_refused if has_signed else not status.state.is_open
        if is_over:
            self._tasks[job.id].cancel()

    def _settle(self, job: JobEntries, status: JobStatus) -> None:
        """Leave a job alone until another entry about it arrives."""
        del self._active[job.id]
        if job.first(Sign, self._file.me) is not None:
            self._steps.offer_answers(job, status)
        else:
            is_approved = self._has_approved(job)
            JobFolder.of(self._file.home, job.id).discard_files(is_approved=is_approved)

    def _begin(self, job: JobEntries, work: Callable[[], Awaitable[None]]) -> None:
        """Do something for a job in a task of its own. Meanwhile, nothing else is done for that job."""

        async def run(scope: trio.CancelScope) -> None:
            try:
                with scope, self._guarded(job):
                    await work()
            finally:
                del self._tasks[job.id]
                self._has_news = True

        self._tasks[job.id] = trio.CancelScope()
        self._nursery.start_soon(run, self._tasks[job.id])

    def _fetch(self, job: JobEntries) -> None:
        """Begin to fetch a job's files, if there is room for them and any member is linked."""
        try:
            self._room.claim(job, (each.entries for each in self._active.values()))
        except PutOff:
            del self._active[job.id]
            raise
        if self._neighbors.linked:
            JobFolder.of(self._file.home, job.id).create()
            self._begin(job, partial(self._steps.fetch_files, job))

    async def _apply_policy(self, job: JobEntries) -> None:
        is_decided = await self._steps.apply_policies(job)
        if not is_decided:
            self._active[job.id].retry_at = trio.current_time() + CHECK_AGAIN_SECONDS

    def _do(self, duty: Duty, job: JobEntries, status: JobStatus) -> None:
        # GIVE_UP means that this member is too late to run the job. The runner may still fetch its result.
        if duty in (Duty.RUN, Duty.GIVE_UP) and status.participants is not None:
            self._begin(job, self._steps.prepare_run(job, status.participants))
        else:
            self._steps.write_entry(duty, job)

    def _wake(self, job_id: str) -> None:
        """Start the process that answers requests for a finished job, unless it runs."""
        if job_id in self._tasks or self._is_stopping or self._is_restored:
            return
        if (job := self._file.ledger.job(job_id)) is not None:
            self._begin(job, partial(self._steps.answer, job))

    def _write_peer_state(self) -> None:
        """Update the file from which commands learn whom this peer reaches, and who has received the proposals."""
        waiting = [job for job, active_job in self._active.items() if active_job.reported_state is State.WAITING]
        before = self._peer_state.state
        self._peer_state.update(waiting, tells_links=not self._is_stopping)
        after = self._peer_state.state
        if after.linked != before.linked or after.compared != before.compared:  # fetches and duties wait for these
            self._has_news = True
