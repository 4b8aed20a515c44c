"""Which of a member's jobs without noise may have shown something of a data set. Pure functions of the ledger.

A signature alone shows nothing: a job runs only once it is in force, with the signatures of all its members. The
values of categories that a proposal or an approval lists are shown earlier, and are not counted here.
"""

from collections.abc import Iterable
from typing import NamedTuple

from p2pfl.core.ledger import End, Sign
from p2pfl.gossip.consortium.ledger import JobEntries, Ledger
from p2pfl.gossip.consortium.participants import valid_starts
from p2pfl.gossip.consortium.status import State, has_other_key, job_status


class Exposure(NamedTuple):
    """The jobs without noise that a member has signed on a data set, and that have not lapsed.

    Attributes:
        maybe_run: how many have run, or may have. Once a job is in force, the ledger cannot tell that nothing was sent.
        not_in_force: how many lack another member's signature. A peer sends nothing before it has all.
        pending: the ids of those among the latter that still wait for it.
    """

    maybe_run: int
    not_in_force: int
    pending: tuple[str, ...]


def exposure(ledger: Ledger, me: str, dataset: str) -> Exposure:
    """Return how far the jobs without noise that a member has signed on a data set have come."""
    maybe_run = 0
    not_in_force = 0
    pending = []
    for job in ledger.jobs_with(Sign, me):
        signs = [sign for _, sign in job.of(Sign, me) if sign.dataset == dataset and not sign.cost]
        outcomes = {end.outcome for _, end in job.of(End, me)}
        if not signs or outcomes == {"lapsed"}:
            continue
        # A job may have run after a backup, so `LedgerFile.confirm` ends those that lack a signature. It cannot end
        # one that was signed with an earlier key, and the ledger does not record a restore. So these always count.
        cannot_be_ended = has_other_key(ledger, job.version, me)
        if outcomes or cannot_be_ended or not _lacks_signatures(ledger, job, signs):
            maybe_run += 1
            continue
        not_in_force += 1
        if job_status(ledger, job, me).state is State.SIGNING:
            pending.append(job.id)
    return Exposure(maybe_run, not_in_force, tuple(pending))


def _lacks_signatures(ledger: Ledger, job: JobEntries, signs: Iterable[Sign]) -> bool:
    """Return whether the start of each of these signatures is in the ledger, and is not in force."""
    if job.proposal is None:
        return False
    incomplete = {each.start for each in valid_starts(ledger, job) if not each.is_in_force}
    return all(sign.start in incomplete for sign in signs)
