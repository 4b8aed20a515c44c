"""Limits how many proposals of one member have their files stored here, so that a proposer cannot fill the disk.

An honest member has only so many open proposals. Further ones are *put off*: they wait in a queue, and their files are
not fetched until there is room. `scheduler.py` looks at all open jobs in a *review*, and claims room before it fetches.
"""

from collections import defaultdict
from collections.abc import Iterable

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.limits import verify_room
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.gossip.consortium.status import State, job_status
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.ledger_file import LedgerFile


class PutOff(InvalidConfig):
    """A proposal is beyond its proposer's limits, and has joined the queue."""


class ProposalRoom:
    """The queues of proposals that are put off. `file` is this member's copy of the ledger, the record of all jobs."""

    def __init__(self, file: LedgerFile) -> None:
        self._file = file
        self._queues: defaultdict[str, list[str]] = defaultdict(list)
        """By proposer, the ids of its proposals that are put off."""
        self._stored: dict[str, list[JobEntries]] = {}
        """A cache for the time of one review: by proposer, its open proposals whose files are stored here."""

    def take_next(self) -> list[JobEntries]:
        """Take the first job out of each queue. If there is still no room, `claim` puts it off again."""
        jobs = [self._file.ledger.job(queue.pop(0)) for queue in self._queues.values() if queue]
        return [job for job in jobs if job is not None]

    def claim(self, job: JobEntries, open_jobs: Iterable[JobEntries]) -> None:
        """Count a new proposal towards its proposer's limits, beside those of `open_jobs` that are stored here.

        Raises:
            PutOff: there is no room for it.
        """
        if job.first(Approve, self._file.me) is not None or self._has_files(job):
            return  # it has its room already
        if job.proposer not in self._stored:
            of_proposer = (each for each in open_jobs if each.proposer == job.proposer)
            self._stored[job.proposer] = [each for each in of_proposer if self._takes_room(each)]
        try:
            verify_room(self._stored[job.proposer], proposal_of(job), job.proposer)
        except InvalidConfig as error:
            self._queues[job.proposer].append(job.id)
            raise PutOff(str(error)) from error
        self._stored[job.proposer].append(job)

    def end_review(self) -> None:
        """Forget what was counted, since jobs may end before the next review."""
        self._stored.clear()

    def _has_files(self, job: JobEntries) -> bool:
        return JobFolder.of(self._file.home, job.id).files.exists()

    def _takes_room(self, job: JobEntries) -> bool:
        """Return whether a job's files are stored here, and not all its members have signed it yet."""
        if not self._has_files(job):
            return False
        return job_status(self._file.ledger, job, self._file.me).state in (State.WAITING, State.SIGNING)
