"""Supervises one approved job at this member until it has ended.

Whenever no process runs, the runner checks these cases, and the first that holds decides:

1. The result is in the folder: the job is `done`.
2. This member has refused the job since: it has `left`. In a series, a refused update means that it has `failed`.
3. The peer is stopping: the job does not end, and goes on after the next start.
4. All members get the same result in this kind of job, and enough others have it already: fetch it from them.
5. Too many members have dropped out: the job has `failed`.
6. All others have ended, or the approval is too old to begin: this member is `late`.
7. Another member is up: run the process. If that dies too often, the job has `failed` or `crashed`.
8. Otherwise wait.
"""

import signal
import time
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import trio

from p2pfl.core.causes import Cause
from p2pfl.core.ledger import End, Refuse
from p2pfl.core.settings import validate
from p2pfl.crypto.keyring import Signer
from p2pfl.gossip.consortium.duties import is_stale
from p2pfl.gossip.consortium.endings import causes_of, failed_end, without_result
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.participants import Participants
from p2pfl.gossip.consortium.results import agreed_result, is_common_result
from p2pfl.node.consortium.failures import has_noise
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.process import FAILED, FINAL, Work, run_process
from p2pfl.node.disk.data_digests import read_used_data
from p2pfl.node.jobs.kind import OwnJob, Result, kind_named
from p2pfl.node.monitoring.status import is_disk_full

RESTARTS = 3
"""How often a job's process is started again after it has died, while the standing peer stays up."""
GRACE = 60.0
"""Seconds that a process gets to finish after the others have ended, as to save and evaluate its model. A guess."""
SHORT_GRACE = 5.0
"""How long a process may go on after too many members have failed. It may be about to find the same fault."""
CLOCK_SLACK = 10.0
"""Seconds by which the wall clock may drift from a process's timers during a wait. A guess."""
LOOK = 0.25
"""Seconds between two looks at the ledger and at the other members."""
_ERROR_CODES = (FAILED, FINAL)
"""The exit codes of a process that has caught an error and noted it as the problem. Other failures are crashes."""


class Members(Protocol):
    """The other members, as a runner needs them."""

    @property
    def linked(self) -> set[str]:
        """Those whose peers are up."""

    async def fetch_result(self, job: OwnJob[Any], digest: str, holders: tuple[str, ...]) -> bool:
        """Try to fetch a job's shared result; return whether it is here now."""


class _Fetchable(NamedTuple):
    """A result that other members have: the `End` in which one of them gives its digest, and the names of all."""

    end: End
    holders: tuple[str, ...]


class Runner:
    """Runs one job.

    Args:
        job: the job, with this member's folder for it.
        entries: the ledger's entries about the job. More arrive while it runs.
        participants: the members that take part.
        signer: this member's keys, for the process.
        members: the connections to the other members.
        tell: logs a line.
        departed: returns the members that are no longer in the consortium.

    Attributes:
        stopping: set it to stop the job's process without ending the job, which goes on after the next start.
    """

    def __init__(
        self,
        job: OwnJob[Any],
        entries: JobEntries,
        participants: Participants,
        signer: Signer,
        members: Members,
        tell: Callable[[str], None],
        departed: Callable[[], set[str]] = set,
    ) -> None:
        self._job = job
        self._entries = entries
        self._participants = participants
        self._signer = signer
        self._members = members
        self._tell = tell
        self._departed = departed
        self._kind = kind_named(job.kind)
        self._folder = JobFolder(job.folder)
        self._others = participants.members.keys() - {job.member}
        self._deaths = 0
        """How often the job's process has failed."""
        self.stopping = False

    async def run(self) -> End | None:
        """Return how the job has ended for this member; None if it was stopped."""
        while True:
            if (result := self._folder.result) is not None:
                return self._end("done", result)
            if self._has_left:
                return self._end("left")
            if fault := self._folder.refused_update:
                self._folder.note_problem(fault)
                return failed_end(self._job.id, "failed", Cause.OTHER)
            if self.stopping:
                return None
            if (fetchable := self._fetchable_result) is not None:
                await self._fetch(fetchable.end, fetchable.holders)
            elif self._is_hopeless:
                return self._give_up()
            elif self._is_deserted:
                self._folder.note_problem(self._folder.problem or "all other members have ended their part")
                return self._end("late")
            elif self._is_too_late:
                self._folder.note_problem("it did not begin within 14 days of this member's approval")
                return self._end("late")
            elif self._members.linked & self._others:  # Without any other member, a process would only waste a restart.
                if (failure := await self._attempt()) is not None:
                    return failure
                continue
            await trio.sleep(LOOK)

    async def _attempt(self) -> End | None:
        """Run the job's process once. Return the job's end if it has failed for good; else None, and `run` goes on."""
        began = time.time()
        code = await self._run_process(Work.RUN)
        if code is None or code == 0:  # it was stopped, or has written its result
            return None
        if code == FAILED and self._has_waited_in_vain(since=began):
            # That is no crash. A member that was itself cut off goes on, since the others may have a result for it.
            if self._fetchable_result is not None or not self._members.linked & self._others:
                return None
            return failed_end(self._job.id, "failed", Cause.MEMBERS)
        self._deaths += 1
        is_restart_useless = code == FINAL
        has_no_restart_left = self._deaths > RESTARTS
        # Without a restart left, the job still goes on if `run` can fetch its result from the others.
        if is_restart_useless or (has_no_restart_left and self._fetchable_result is None):
            outcome = "failed" if code in _ERROR_CODES else "crashed"
            return failed_end(self._job.id, outcome, self._cause_of_death(code))
        # The log does not get the problem's text: that may quote data, and logs are often sent elsewhere.
        how = f"signal {-code} ended it" if code < 0 else "`p2pfl jobs` says why"
        if self._cause_of_death(code) is Cause.DISK:  # The problem itself may not have been written.
            how = "the disk is full or not writable"
        self._tell(f"its process has failed: {how}; it is started again")
        await trio.sleep(self._deaths - 1)
        return None

    def _has_waited_in_vain(self, since: float) -> bool:
        """Return whether a training that began after `since` has failed because `deadlines.absent` ran out."""
        status = self._folder.training_status
        if status is None or status.started_at < since or not status.waiting or status.waits_for_training:
            return False
        if status.waits_until is None:
            return False
        charter = self._job.charter
        has_long_waits = charter.deadlines.training is not None or charter.is_script
        return has_long_waits and status.written_at >= status.waits_until - CLOCK_SLACK

    def _end(self, outcome: str, result: Result | None = None) -> End:
        values: dict[str, Any] = {"job": self._job.id, "outcome": outcome}
        if result is not None:
            values |= {"result": result.digest, "rounds": result.rounds, "figures": dict(result.figures)}
            values["digests"] = dict(result.digests)
            used = read_used_data(self._job.folder)
            if used is not None:
                values["digests"]["data"] = used.commitment()
            self._folder.note_problem("")
        return validate(End, values, "the job's result")

    def _give_up(self) -> End:
        """End a job that cannot succeed without the members that are out of it."""
        self._folder.begin()  # Else the folder would look like one from a backup that was made before the job ran.
        cause = self._folder.cause
        has_failed_here_too = cause not in (None, Cause.MEMBERS)
        if not has_failed_here_too:
            causes = causes_of(self._entries, time.time())
            first = {name for name in self._dropped_out if causes.get(name) is not Cause.MEMBERS}  # The rest followed.
            self._folder.note_problem(f"it cannot go on without {', '.join(sorted(first or self._dropped_out))}")
        return failed_end(self._job.id, "failed", cause or Cause.MEMBERS)

    def _cause_of_death(self, code: int) -> Cause:
        """Return the cause that the other members learn, for a process that has ended with this exit code."""
        if (noted := self._folder.cause) is not None:
            return noted
        if is_disk_full(self._job.home.path):
            return Cause.DISK
        # The system sends SIGKILL when memory runs out. But that may depend on the rows, about which a job with
        # differential privacy must show nothing.
        return Cause.MEMORY if code == -signal.SIGKILL and not has_noise(self._job) else Cause.OTHER

    @property
    def _dropped_out(self) -> set[str]:
        """The other members that will never have a result: their part has ended without one, or they have departed."""
        departed = self._departed() - self._entries.firsts(End).keys()
        return self._others & (without_result(self._entries) | departed)

    @property
    def _is_hopeless(self) -> bool:
        """Whether too many members have dropped out for this one to get a result."""
        dropped_out = self._dropped_out
        remaining = self._participants.members.keys() - dropped_out
        return bool(dropped_out) and not self._kind.can_finish(self._job, remaining)

    @property
    def _has_left(self) -> bool:
        return self._entries.first(Refuse, self._job.member) is not None

    @property
    def _is_too_late(self) -> bool:
        return not self._folder.has_begun and is_stale(self._entries, self._job.member, time.time())

    @property
    def _fetchable_result(self) -> _Fetchable | None:
        """The result that this member can fetch instead of computing it; None if there is none."""
        if self._kind.shared_result is None:
            return None
        colluders = self._kind.colluders(self._job.charter)
        agreed = agreed_result(self._entries, self._participants, self._job.member, colluders)
        if agreed is None:
            return None
        end, holders = agreed
        if not is_common_result(self._entries, self._participants, end.result, self._job.member):
            holders = tuple(sorted(set(holders).intersection(self._kind.neighbors(self._job))))  # Others would refuse.
        return _Fetchable(end, holders) if holders else None

    @property
    def _is_deserted(self) -> bool:
        """Whether nobody is left to work with."""
        ends = {name: end.outcome for name, end in self._entries.firsts(End).items() if name in self._others}
        all_have_ended = ends.keys() == self._others
        # Without a shared result, a member that is done may have sent all that this one needs to finish, too.
        may_still_finish = self._kind.shared_result is None and "done" in ends.values()
        return all_have_ended and not may_still_finish

    async def _fetch(self, end: End, holders: tuple[str, ...]) -> None:
        """Try once to fetch the result that `end` names, and let a process complete the job's folder with it."""
        self._folder.progress(f"fetching the result from {' or '.join(holders)}")
        result = Result(str(end.result), end.rounds)
        if not await self._members.fetch_result(self._job, result.digest, holders):
            await trio.sleep(2)
            return
        code = await self._run_process(Work.FETCHED)
        has_process_failed = code is not None and self._folder.result is None
        if has_process_failed:  # This member's data may be broken, so keep the result without reading the data.
            self._folder.keep_result(self._kind.fetched(self._job, result, reads_data=False) or result)

    async def _run_process(self, work: Work) -> int | None:
        """Run the job's process once; return its exit code, or None if it was asked to stop."""
        stop = trio.Event()
        home = self._job.home
        self._folder.begin()
        self._folder.note_cause(None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._stop_when_needless, work, stop)
            code = await run_process(work, home, self._job.id, self._signer, stop, home.config.stop_seconds)
            nursery.cancel_scope.cancel()
        if stop.is_set():  # Whatever the process has noted while it was stopped is no failure of the job.
            self._folder.note_problem("")
            self._folder.note_cause(None)
            return None
        if self._folder.result is not None or code in _ERROR_CODES:
            return code
        # The process has left neither a result nor a problem. That is a failure, even with the exit code 0.
        self._folder.note_problem(f"signal {-code} ended it" if code < 0 else f"it exited with code {code}")
        return FAILED if code == 0 else code

    async def _stop_when_needless(self, work: Work, stop: trio.Event) -> None:
        """Set `stop` when the peer stops, this member leaves, or the others have ended a while ago."""
        deadline = float("inf")
        while not (self.stopping or self._has_left or self._folder.refused_update or trio.current_time() > deadline):
            if work is Work.RUN and self._is_hopeless:
                deadline = min(deadline, trio.current_time() + SHORT_GRACE)
            elif work is Work.RUN and (self._fetchable_result is not None or self._is_deserted):
                step = self._folder.step
                grace = SHORT_GRACE if step is not None and step.lacks_script else GRACE
                deadline = min(deadline, trio.current_time() + grace)
            await trio.sleep(LOOK)
        stop.set()
