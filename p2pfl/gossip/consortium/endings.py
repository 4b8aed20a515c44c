"""Writes and reads the `End` entries that say why a member's part in a job has ended without a result."""

from p2pfl.core.causes import Cause
from p2pfl.core.ledger import Approve, End, Entry
from p2pfl.gossip.consortium.ledger import JobEntries, Ledger
from p2pfl.gossip.consortium.limits import APPROVAL_SECONDS, DAY
from p2pfl.gossip.consortium.status import has_other_key

_PREFIX = "cause."
"""An `End` has no field for the cause, because peers of release 0.2 disconnect from whoever sends an unknown field. So
the cause is a key in its dictionary `figures`, such as {"cause.clock": 1.0}."""


def failed_end(job: str, outcome: str, cause: Cause) -> End:
    """Return the entry with which a member ends its part in a job without a result."""
    return End.model_validate({"job": job, "outcome": outcome, "figures": {f"{_PREFIX}{cause}": 1.0}})


def named_cause(end: End) -> Cause | None:
    """Return the cause in an entry of `failed_end`. Release 0.2 names none, and a later one may name an unknown one."""
    return next((cause for cause in Cause if f"{_PREFIX}{cause}" in end.figures), None)


def departed(ledger: Ledger, job: JobEntries) -> set[str]:
    """Return the members of the job's charter that have since left the consortium, or replaced their keys."""
    present = ledger.versions[ledger.present].charter.names()
    names = ledger.versions[job.version].charter.names()
    return {name for name in names if name not in present or has_other_key(ledger, job.version, name)}


def without_result(job: JobEntries) -> set[str]:
    """Return the members whose part in a job has ended without a result."""
    return {name for name, end in job.firsts(End).items() if end.outcome != "done"}


def causes_of(job: JobEntries, now: float) -> dict[str, Cause]:
    """Return the cause of each member whose part in a job has ended without a result.

    The answer depends on this member's clock, `now`, so members may disagree. Use it only for display.
    """
    causes = {}
    for name in job.firsts(End):
        entry, end = next(job.of(End, name))
        if end.outcome != "done":
            causes[name] = _cause_of(job, entry, end, now)
    return causes


def _cause_of(job: JobEntries, entry: Entry, end: End, now: float) -> Cause:
    if end.outcome in ("failed", "crashed"):
        return named_cause(end) or Cause.OTHER
    if end.outcome == "left":
        return Cause.LEFT
    return _why_never_begun(job, entry, now)


def _why_never_begun(job: JobEntries, entry: Entry, now: float) -> Cause:
    """Return why the author of an `End` never ran the job: others were missing, or its approval had expired."""
    ended_at = entry.body.at
    approved_at = max((approval.body.at for approval, _ in job.of(Approve, entry.author)), default=ended_at)
    if ended_at - approved_at <= APPROVAL_SECONDS:
        return Cause.MEMBERS
    # The approval is too old by its author's clock. That clock is wrong if it gave one of these impossible times.
    proposed_at = next(each.body.at for each in job.entries if each.id == job.id)
    ended_in_future = ended_at > now + DAY
    approved_before_proposal = approved_at < proposed_at - DAY
    return Cause.CLOCK if ended_in_future or approved_before_proposal else Cause.EXPIRED
