"""Lists the other jobs that have revealed something of members' data, or still may.

Two results together can show what neither shows alone, so the guards of studies and of vertical jobs look at earlier
ones. They get this list as `OwnJob.earlier`. It comes from the *ledger*, the members' shared record of all jobs. A job
is *in force* once all its members have signed it, and only then can it run.
"""

from collections import Counter

from p2pfl.core.ledger import End, Sign
from p2pfl.gossip.consortium.costs import is_noisy_study
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.participants import Participants, proposal_of
from p2pfl.gossip.consortium.status import job_status
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.jobs.kind_inputs import EarlierJob


def earlier_jobs(file: LedgerFile, present_job_id: str) -> tuple[EarlierJob, ...]:
    """Return the jobs beside the present one that somebody has signed, and that have run or still may."""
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
