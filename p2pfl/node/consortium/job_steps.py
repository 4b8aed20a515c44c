"""Carries out the steps of jobs in the long-running process `p2pfl serve`. `scheduler.py` decides when.

The steps are to fetch a proposal's files; to apply the *policies*, the operator's rules for approving without a person;
and to do a *duty*: start, sign, run or end the job. Each duty is recorded in the *ledger*, the members' shared record.
Some finished jobs then *answer* other members' requests, such as those to score rows with a joint model.

Policies, jobs and answers run in child processes, because they take much memory.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import trio

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve, End, Refuse
from p2pfl.crypto.keyring import Signer
from p2pfl.gossip.consortium.duties import Duty
from p2pfl.gossip.consortium.endings import departed
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.limits import MAX_OPEN_JOBS, open_jobs
from p2pfl.gossip.consortium.participants import Participants, proposal_of
from p2pfl.gossip.consortium.status import JobStatus, State, job_status
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import job_in_force
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.neighbors import Neighbors
from p2pfl.node.consortium.process import Work, run_process
from p2pfl.node.consortium.runner import Runner
from p2pfl.node.consortium.switchboard import Switchboard
from p2pfl.node.jobs.kind import kind_named
from p2pfl.node.jobs.kind_inputs import OwnJob

RETRY_SECONDS = 5.0
"""Seconds before a step that has failed is tried again."""
CHECK_SECONDS = 3600.0
"""The longest time for a policy's check."""
NO_PROBLEM = ""
"""Removes the note in a job's folder that tells the operator why the job does not get on."""


class JobSteps:
    """Does what the scheduler asks for, and knows which jobs run and which answer requests.

    Args:
        file: the member's ledger and settings.
        signer: its keys.
        neighbors: the connections to the other members, over which files are fetched.
        board: routes other members' streams to the job that they are for.
        say: shows a line about a job to the operator, at a level of `logging`.
        wake: is called with a finished job's id when a request for it arrives.

    Attributes:
        runners: by a job's id, what runs its process.
    """

    def __init__(
        self,
        file: LedgerFile,
        signer: Signer,
        neighbors: Neighbors,
        board: Switchboard,
        say: Callable[[JobEntries, str, int], None],
        wake: Callable[[str], None],
    ) -> None:
        self._file = file
        self._signer = signer
        self._neighbors = neighbors
        self._board = board
        self._say = say
        self._wake = wake
        self.runners: dict[str, Runner] = {}
        self._answering: dict[str, bytes] = {}
        """For each finished job that answers requests, the hash of its charter, by which `_board` knows it."""
        self._policy_lock = trio.Lock()

    async def fetch_files(self, job: JobEntries) -> None:
        """Try once to fetch a proposal's files from the other members."""
        folder = JobFolder.of(self._file.home, job.id)
        await self._neighbors.fetch_files(job)
        if folder.missing(proposal_of(job)):
            await trio.sleep(1)
        else:
            folder.note_problem(NO_PROBLEM)

    async def apply_policies(self, job: JobEntries) -> bool:
        """Let a child process approve or refuse a job by the policies; return whether it has done either."""
        file = self._file
        async with self._policy_lock:  # one at a time, so that two approvals cannot together exceed a policy's limits
            if len(open_jobs(file.ledger, file.me)) >= MAX_OPEN_JOBS:
                raise InvalidConfig(f"its policy waits, because {file.me} has {MAX_OPEN_JOBS} open jobs")
            with trio.move_on_after(CHECK_SECONDS):
                await self._run_child(Work.APPROVE, job)
            file.refresh()
        if job.first(Refuse, file.me) is not None:
            self._say(job, "refused; `p2pfl jobs` says why", logging.WARNING)
            return True
        if job.first(Approve, file.me) is not None:
            self._say(job, "approved by a policy", logging.INFO)
            return True
        self._say(job, "waits for a person; `p2pfl jobs` says why no policy approved it", logging.WARNING)
        return False

    def write_entry(self, duty: Duty, job: JobEntries) -> None:
        """Do a duty that only adds an entry to the ledger: start a job, sign it, or end it without running it."""
        file = self._file
        if duty is Duty.START:
            decisions.start(file, self._signer, job)
        elif duty is Duty.SIGN:
            decisions.sign(file, self._signer, job)
            JobFolder.of(file.home, job.id).note_problem(NO_PROBLEM)
        else:
            decisions.end(file, self._signer, job, End(job=job.id, outcome="left" if duty is Duty.LEAVE else "lapsed"))

    def prepare_run(self, job: JobEntries, participants: Participants) -> Callable[[], Awaitable[None]]:
        """Add a job to `runners`, and return the task that runs it and records its end."""
        own_job = job_in_force(self._file, job)  # the agreed terms, with this member's data set and folder
        departed_members = partial(departed, self._file.ledger, job)

        def tell(text: str) -> None:
            self._say(job, text, logging.INFO)

        runner = Runner(own_job, job, participants, self._signer, self._neighbors, tell, departed_members)
        self.runners[job.id] = runner
        return partial(self._run, job, own_job, runner)

    async def _run(self, job: JobEntries, own_job: OwnJob[Any], runner: Runner) -> None:
        self._board.add(own_job.charter)
        try:
            end = await runner.run()
            if end is not None:
                decisions.end(self._file, self._signer, job, end)
        finally:
            self._board.remove(own_job.charter)
            del self.runners[job.id]
        # Do not leave this to the scheduler: another member may send a request as soon as it sees the job's end.
        self.offer_answers(job, job_status(self._file.ledger, job, self._file.me))

    def offer_answers(self, job: JobEntries, status: JobStatus) -> None:
        """Start to accept requests for a job that is done, if its kind answers any. Stop if this member has withdrawn.

        A member withdraws by a `Refuse` entry in the ledger.
        """
        has_refused = job.first(Refuse, self._file.me) is not None
        if job.id in self._answering:
            if has_refused:
                self._board.remove_by_hash(self._answering.pop(job.id))
        elif status.state is State.DONE and not has_refused and kind_named(proposal_of(job).kind).answers:
            charter = job_in_force(self._file, job).charter
            self._answering[job.id] = charter.hash()
            self._board.add(charter, wake=partial(self._wake, job.id))

    async def answer(self, job: JobEntries) -> None:
        """Run the process that answers requests for a finished job. It ends when it is idle."""
        JobFolder.of(self._file.home, job.id).note_problem(NO_PROBLEM)
        exit_code = await self._run_child(Work.ANSWER, job)
        if exit_code:
            self._say(job, "its answerer has failed; `p2pfl jobs` says why", logging.WARNING)
            await trio.sleep(RETRY_SECONDS)

    async def _run_child(self, work: Work, job: JobEntries) -> int:
        """Run a child process until it ends or the task is cancelled, and return its exit code."""
        never_set = trio.Event()  # Setting it would stop the process gently, which only a running job needs.
        return await run_process(work, self._file.home, job.id, self._signer, stop=never_set, patience=0.0)
