"""Takes each job through its steps at one member, inside the long-running process `p2pfl serve`.

Members propose, approve and sign jobs by entries in the *ledger*, of which each has a copy. `JobScheduler.keep` watches
it. Whenever something is new, and every few seconds, it makes a *review*: it takes the next step for each open job, in
`_look_after`. Ordinarily, a job's steps at this member are:

1. Fetch the proposal's files from another member.
2. Apply the *policies*, the operator's rules for approving jobs automatically. If none fits, a person approves.
3. Do each *duty* that `p2pfl.gossip.consortium.rules.duty` names: start the job as its proposer, sign it, run it.
4. *Settle* it: no review looks at it until another entry about it arrives. Some kinds of job then answer other
   members' requests, such as those to score rows with a joint model.

A step that takes time runs in a task of its own, and meanwhile that job gets no other step. A step that fails is noted
as the job's *problem*, and tried again later.

The files of a proposal take room on the disk, so each member may have only so many open proposals. Further ones are
*put off*: they wait in a queue, and their files are not fetched until there is room.
"""

import logging
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import trio

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.ledger import Approve, End, Refuse, Sign
from p2pfl.crypto.keyring import Signer
from p2pfl.gossip.consortium import rules
from p2pfl.gossip.consortium.endings import departed
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.rules import Duty, JobStatus, State, proposal_of
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.good_settings import SettingsWatcher
from p2pfl.node.consortium.job_folder import JobFolder, job_in_force
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.neighbors import Neighbors
from p2pfl.node.consortium.peer_state_writer import PeerStateWriter
from p2pfl.node.consortium.policies import policy_for
from p2pfl.node.consortium.process import Work, run_process
from p2pfl.node.consortium.runner import Runner
from p2pfl.node.consortium.switchboard import Switchboard
from p2pfl.node.consortium.views import job_view
from p2pfl.node.jobs.kind import kind_named
from p2pfl.node.jobs.kind_inputs import OwnJob

POLL_SECONDS = 0.1
"""Seconds between two looks at the ledger's size."""
REVIEW_SECONDS = 2.0
"""Seconds between two reviews of the open jobs, if nothing happens."""
RETRY_SECONDS = 5.0
"""Seconds before a step that has failed is tried again."""
CHECK_SECONDS = 3600.0
"""The longest time for a policy's check."""
CHECK_AGAIN_SECONDS = 600.0
"""Seconds before a policy's check that has failed is repeated."""

Tell = Callable[[str, int], None]
"""Prints and logs a line, at a level of `logging`."""
_Stored = dict[str, list[JobEntries]]
"""A cache for the time of one review: by proposer, its open proposals whose files are stored here."""


@dataclass
class _OpenJob:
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
        self._signer = signer
        self._neighbors = neighbors
        self._board = board
        self._tell = tell
        self._settings = SettingsWatcher(file)
        self._peer_state = PeerStateWriter(file, neighbors, tell)

        # A job that is not settled is either open or put off.
        self._open: dict[str, _OpenJob] = {}
        """The jobs that each review looks at."""
        self._put_off: defaultdict[str, list[str]] = defaultdict(list)
        """By proposer, the queue of its proposals that are put off. Each review tries the first one again."""

        # What goes on for a job, by its id.
        self._tasks: dict[str, trio.CancelScope] = {}
        """What cancels the job's task, while it has one; see `_begin`."""
        self._runners: dict[str, Runner] = {}
        """What runs the job's process, while its task does that."""
        self._answering: dict[str, bytes] = {}
        """For each finished job that answers requests, the hash of its charter, by which `_board` knows it."""

        self._entries_read = 0
        self._has_news = True
        """Whether something has happened that calls for a review at once."""
        self._is_stopping = False
        self._is_restored = False
        """`LedgerFile.is_restored` at the last review."""
        self._policy_lock = trio.Lock()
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
        for runner in self._runners.values():
            runner.stopping = True
        while self._runners:
            await trio.sleep(POLL_SECONDS)
        self._take_new_entries()

    def _take_earlier_jobs(self) -> None:
        """Open the jobs from before this peer's start, without announcing them.

        One that is over is settled at once. Else all jobs would be in memory together until the first review.
        """
        ledger = self._file.ledger
        self._entries_read = len(ledger.entries)
        for job in ledger.proposals():
            status = rules.job_status(ledger, job, self._file.me)
            self._open[job.id] = _OpenJob(job, status.state)
            with self._guarded(job):
                if not status.state.is_open and rules.duty(ledger, job, self._file.me, time.time()) is None:
                    self._settle(job, status)

    def _take_new_entries(self) -> None:
        """Open the jobs that new entries are about, pass the entries on, and ask for a review."""
        ledger = self._file.ledger
        new = ledger.entries[self._entries_read :]
        self._entries_read = len(ledger.entries)
        for entry in new:
            job = ledger.job(entry.job)
            if job is None or job.proposal is None:
                continue
            if job.id not in self._open:
                is_new_proposal = entry.id == job.id
                reported_state = None if is_new_proposal else rules.job_status(ledger, job, self._file.me).state
                self._open[job.id] = _OpenJob(job, reported_state)
            elif entry.author == self._file.me:  # a person may have approved what a policy would not
                self._open[job.id].retry_at = 0.0
        if new:
            self._neighbors.spread()
            self._has_news = True

    def _review(self) -> None:
        self._read_settings()
        self._check_for_restore()
        self._reopen_put_off_jobs()
        stored: _Stored = {}
        for job in [each.entries for each in self._open.values()]:
            if not self._is_stopping:
                with self._guarded(job):
                    self._look_after(job, stored)

    def _check_for_restore(self) -> None:
        """Note whether the folder was restored from a backup, and warn once. Its ledger may then lack entries."""
        was_restored = self._is_restored
        self._is_restored = self._file.is_restored
        if self._is_restored and not was_restored:
            self._tell(
                "this folder seems restored: no job is signed or run until `p2pfl ledger --confirm`", logging.WARNING
            )

    def _reopen_put_off_jobs(self) -> None:
        """Open the first job in each proposer's queue. If there is still no room, `_claim_room` puts it off again."""
        for queue in self._put_off.values():
            if not queue:
                continue
            job = self._file.ledger.job(queue.pop(0))
            if job is not None:
                self._open.setdefault(job.id, _OpenJob(job, State.WAITING))

    def _read_settings(self) -> None:
        if self._settings.take_changes(self._tell):  # they may mend what has failed
            for open_job in self._open.values():
                open_job.retry_at = 0.0

    @contextmanager
    def _guarded(self, job: JobEntries) -> Iterator[None]:
        """Note an error as the job's problem, and try again later."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - a proposer chooses the terms, and must not end this peer by them
            text = str(error) if isinstance(error, P2pflError) else f"{type(error).__name__}: {error}"
            if job.id in self._open:  # one that is put off waits for its turn instead
                self._open[job.id].retry_at = trio.current_time() + RETRY_SECONDS
            try:
                is_news = JobFolder.of(self._file.home, job.id).note_problem(text)
            except (P2pflError, OSError):  # the disk is full
                is_news = True
            if is_news:
                self._say(job, text, logging.WARNING)

    def _say(self, job: JobEntries, text: str, level: int = logging.INFO) -> None:
        self._tell(f"job {job.id[:8]}: {text}", level)

    def _look_after(self, job: JobEntries, stored: _Stored) -> None:
        """Take the next step that a job needs of this member, if there is one."""
        status = rules.job_status(self._file.ledger, job, self._file.me)
        self._report_state(job, status.state)
        if job.id in self._tasks:
            self._cancel_needless_task(job, status)
            return
        # After a failure, a job pauses until `retry_at`. While it is open and this member has not approved it, that
        # holds for all steps. Otherwise it holds only for duties.
        is_paused = trio.current_time() < self._open[job.id].retry_at
        if is_paused and status.state.is_open and not self._has_approved(job):
            return
        self._take_step(job, status, stored, are_duties_paused=is_paused)

    def _take_step(self, job: JobEntries, status: JobStatus, stored: _Stored, *, are_duties_paused: bool) -> None:
        """Take the first of these steps that applies: fetch files, do a duty, apply the policies, settle."""
        file = self._file
        folder = JobFolder.of(file.home, job.id)
        duty = rules.duty(file.ledger, job, file.me, time.time(), has_begun=folder.has_begun)
        members = proposal_of(job).invited if status.participants is None else status.participants.members
        takes_part = file.me in members
        needs_files = takes_part and (status.state.is_open or duty is Duty.RUN)
        needs_approval = status.state is State.WAITING and file.me in status.waits_for and not self._has_approved(job)
        if needs_files and folder.missing(proposal_of(job)):
            self._claim_room(job, stored)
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
        open_job = self._open[job.id]
        if open_job.reported_state is None:
            self._say(job, f"{job.proposer} proposes {proposal_of(job).kind}: {proposal_of(job).title}")
        elif state is not open_job.reported_state:
            view = job_view(self._file, job, self._peer_state.state)
            has_cause = state in (State.FAILED, State.LAPSED) and view.causes
            self._say(job, f"{state}: {view.why_ended()}" if has_cause else state.value)
        open_job.reported_state = state

    def _cancel_needless_task(self, job: JobEntries, status: JobStatus) -> None:
        """Cancel a job's task, such as a fetch, if the job is over for this member.

        Before this member has signed, that is when the job has ended. Afterwards, it is only when this member refuses.
        """
        if job.id in self._runners:  # a runner stops its process itself, at a good moment
            return
        has_signed = job.first(Sign, self._file.me) is not None
        has_refused = job.first(Refuse, self._file.me) is not None
        is_over = has_refused if has_signed else not status.state.is_open
        if is_over:
            self._tasks[job.id].cancel()

    def _settle(self, job: JobEntries, status: JobStatus) -> None:
        """Leave a job alone until another entry about it arrives."""
        del self._open[job.id]
        if job.first(Sign, self._file.me) is not None:
            self._offer_answers(job, status)
        else:
            is_approved = self._has_approved(job)
            JobFolder.of(self._file.home, job.id).discard_files(is_approved=is_approved)

    def _offer_answers(self, job: JobEntries, status: JobStatus) -> None:
        """Accept other members' requests for a finished job of a kind that answers them, until this member refuses."""
        has_refused = job.first(Refuse, self._file.me) is not None
        if job.id in self._answering:
            if has_refused:
                self._board.remove_by_hash(self._answering.pop(job.id))
        elif status.state is State.DONE and not has_refused and kind_named(proposal_of(job).kind).answers:
            charter = job_in_force(self._file, job).charter
            self._answering[job.id] = charter.hash()
            self._board.add(charter, wake=partial(self._wake, job.id))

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

    def _claim_room(self, job: JobEntries, stored: _Stored) -> None:
        """Count a new proposal towards its proposer's limits; beyond them, put it off and raise `InvalidConfig`."""
        if self._has_approved(job) or JobFolder.of(self._file.home, job.id).files.exists():
            return  # it has its room already
        if job.proposer not in stored:
            stored[job.proposer] = list(self._stored_proposals(job.proposer))
        try:
            rules.verify_room(stored[job.proposer], proposal_of(job), job.proposer)
        except InvalidConfig:  # An honest proposer keeps to the limits. This one's files could fill the disk.
            del self._open[job.id]
            self._put_off[job.proposer].append(job.id)
            raise
        stored[job.proposer].append(job)

    def _stored_proposals(self, proposer: str) -> Iterator[JobEntries]:
        """Yield a member's proposals that are not in force yet, and whose files are kept here."""
        ledger, home = self._file.ledger, self._file.home
        for job in (each.entries for each in self._open.values()):
            is_stored = job.proposer == proposer and JobFolder.of(home, job.id).files.exists()
            if is_stored and rules.job_status(ledger, job, self._file.me).state in (State.WAITING, State.SIGNING):
                yield job

    def _fetch(self, job: JobEntries) -> None:
        """Begin to fetch a job's files, if any member is linked."""
        folder = JobFolder.of(self._file.home, job.id)

        async def fetch() -> None:
            await self._neighbors.fetch_files(job)
            if folder.missing(proposal_of(job)):
                await trio.sleep(1)
            else:
                folder.note_problem("")

        if self._neighbors.linked:
            folder.create()
            self._begin(job, fetch)

    async def _apply_policy(self, job: JobEntries) -> None:
        """Let a child process check the job against the policies, and approve or refuse it. That takes much memory."""
        async with self._policy_lock:  # one at a time, so that `per_day` and `training_epsilon` hold
            if len(rules.open_jobs(self._file.ledger, self._file.me)) >= rules.MAX_OPEN_JOBS:
                raise InvalidConfig(f"its policy waits, because {self._file.me} has {rules.MAX_OPEN_JOBS} open jobs")
            with trio.move_on_after(CHECK_SECONDS):
                await self._run_child(Work.APPROVE, job)
            self._file.refresh()
        if job.first(Refuse, self._file.me) is not None:
            self._say(job, "refused; `p2pfl jobs` says why", logging.WARNING)
        elif not self._has_approved(job):
            self._open[job.id].retry_at = trio.current_time() + CHECK_AGAIN_SECONDS
            self._say(job, "waits for a person; `p2pfl jobs` says why no policy approved it", logging.WARNING)
        else:
            self._say(job, "approved by a policy")

    def _do(self, duty: Duty, job: JobEntries, status: JobStatus) -> None:
        file, signer = self._file, self._signer
        if duty is Duty.START:
            decisions.start(file, signer, job)
        elif duty is Duty.SIGN:
            decisions.sign(file, signer, job)
            JobFolder.of(file.home, job.id).note_problem("")
        elif duty in (Duty.RUN, Duty.GIVE_UP) and status.participants is not None:
            # GIVE_UP means that this member is too late to run the job. The runner may still fetch its result.
            own = job_in_force(file, job)
            tell = partial(self._say, job)
            gone = partial(departed, file.ledger, job)
            runner = Runner(own, job, status.participants, signer, self._neighbors, tell, gone)
            self._runners[job.id] = runner
            self._begin(job, partial(self._run, job, own, runner))
        else:
            decisions.end(file, signer, job, End(job=job.id, outcome="left" if duty is Duty.LEAVE else "lapsed"))

    async def _run(self, job: JobEntries, own: OwnJob[Any], runner: Runner) -> None:
        self._board.add(own.charter)
        try:
            end = await runner.run()
            if end is not None:
                decisions.end(self._file, self._signer, job, end)
        finally:
            self._board.remove(own.charter)
            del self._runners[job.id]
        # Do not leave this to the next review: another member may send a request as soon as it sees the job's end.
        self._offer_answers(job, rules.job_status(self._file.ledger, job, self._file.me))

    def _wake(self, job_id: str) -> None:
        """Start the process that answers requests for a finished job, unless it runs."""
        if job_id in self._tasks or self._is_stopping or self._is_restored:
            return
        if (job := self._file.ledger.job(job_id)) is not None:
            self._begin(job, partial(self._answer, job))

    async def _answer(self, job: JobEntries) -> None:
        JobFolder.of(self._file.home, job.id).note_problem("")
        exit_code = await self._run_child(Work.ANSWER, job)
        if exit_code:
            self._say(job, "its answerer has failed; `p2pfl jobs` says why", logging.WARNING)
            await trio.sleep(RETRY_SECONDS)

    async def _run_child(self, work: Work, job: JobEntries) -> int:
        """Run a child process until it ends or the task is cancelled, and return its exit code."""
        never_set = trio.Event()  # Setting it would stop the process gently, which only a running job needs.
        return await run_process(work, self._file.home, job.id, self._signer, never_set, 0.0)

    def _write_peer_state(self) -> None:
        """Update the file from which commands learn whom this peer reaches, and who has received the proposals."""
        waiting = [job for job, open_job in self._open.items() if open_job.reported_state is State.WAITING]
        before = self._peer_state.state
        self._peer_state.update(waiting, tells_links=not self._is_stopping)
        after = self._peer_state.state
        if after.linked != before.linked or after.compared != before.compared:  # fetches and duties wait for these
            self._has_news = True
