"""The limits on entries and open jobs that keep one member from using up the others' CPUs and disks."""

from collections import Counter
from collections.abc import Iterable

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import SERIES_FILE, Approve, Propose
from p2pfl.core.terms.series import MAX_SERIES
from p2pfl.core.text import size_text
from p2pfl.gossip.consortium.ledger import JobEntries, Ledger
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.gossip.consortium.status import OUTSIDER, State, job_status

DAY = 86_400
APPROVAL_SECONDS = 14 * DAY
"""How long an approval holds. Else a member that keeps its signature back could begin a job years later."""
MAX_OPEN_JOBS = 4
"""The most jobs that a member has approved or started, and that have not ended. Each may take a process."""
MAX_OPEN_PROPOSALS = 20
MAX_OPEN_BYTES = 4 << 30
"""The most open proposals of one member, and the most bytes of all their files, which the invited store."""
ENTRIES_A_DAY = 1000
"""How many entries an author may have for each day since a version began. A job takes three to five."""


def open_jobs(ledger: Ledger, me: str, except_series: str | None = None) -> list[str]:
    """Return the ids of the jobs that count toward a member's `MAX_OPEN_JOBS`. Of a series, one runs and counts."""
    jobs = {
        job.series or job.id: job.id for job in ledger.unended_with(Approve, me) if _is_committed_to(ledger, job, me)
    }
    return [job for key, job in jobs.items() if key != except_series]


def _is_committed_to(ledger: Ledger, job: JobEntries, me: str) -> bool:
    """Return whether a member may have to run a job that it has approved, and has not ended."""
    status = job_status(ledger, job, me)
    if not status.state.is_open:
        return False
    if status.participants is None:  # The proposer is not bound before it writes the start.
        return job.proposer != me
    return me in status.participants.members


def open_proposals(ledger: Ledger, proposer: str) -> list[JobEntries]:
    """Return a member's proposals that wait for answers, in the order of their arrival."""
    unended = (job for job in ledger.unended_with(Propose, proposer) if job.version == ledger.present)
    return [job for job in unended if job_status(ledger, job, OUTSIDER).state in (State.WAITING, State.SIGNING)]


def verify_room(earlier: Iterable[JobEntries], proposal: Propose, proposer: str) -> None:
    """Check that a proposal is within the limits, beside the open ones that came before it.

    A series counts as one proposal, and its equal files as one file.

    Raises:
        InvalidConfig: the proposal exceeds a limit.
    """
    if SERIES_FILE in proposal.files and proposal.kind != "training":  # It would evade the limits of open jobs.
        raise InvalidConfig(f"{proposer} has marked a job that is no training as part of a series; refuse it")
    proposals = [*map(proposal_of, earlier), proposal]
    series = [each.files.get(SERIES_FILE, place) for place, each in enumerate(proposals)]
    if max(Counter(series).values()) > MAX_SERIES:
        raise InvalidConfig(f"a series of {proposer} has more than {MAX_SERIES} jobs; refuse it")
    if len(set(series)) > MAX_OPEN_PROPOSALS:
        raise InvalidConfig(f"{proposer} has {MAX_OPEN_PROPOSALS} open proposals, the most allowed; withdraw one first")
    stored = {
        (key, name, file) for key, each in zip(series, proposals, strict=True) for name, file in each.files.items()
    }
    size = sum(file.size for _, _, file in stored)
    if size > MAX_OPEN_BYTES:
        raise InvalidConfig(
            f"the open proposals of {proposer} would have {size_text(size)} of files, and may have "
            f"{size_text(MAX_OPEN_BYTES)}; withdraw one, or take a smaller model"
        )


def allowance(ledger: Ledger, version: str, author: str, now: float) -> int:
    """Return how many more entries of an author this member accepts, at its own time `now`.

    The limit keeps a dishonest member from filling the others' disks. It grows by `ENTRIES_A_DAY` with each day.
    """
    days = 1 + int(max(0.0, now - ledger.versions[version].since) // DAY)
    return days * ENTRIES_A_DAY - ledger.counts[version, author]
