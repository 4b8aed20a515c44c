"""Which job a policy in `peer.toml` approves."""

import time
from collections.abc import Collection, Mapping

from p2pfl.core.config import Policy
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.rules import DAY, proposal_of
from p2pfl.node.consortium.job_folder import open_job
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.home import Home
from p2pfl.node.jobs.kind import KINDS, Scope, kind_named


def verify_policies(home: Home) -> None:
    """Check a member's data sets and policies, so that a misspelled one does not pass unnoticed.

    Raises:
        InvalidConfig: one is wrong.
    """
    for name in home.config.datasets:
        home.dataset(name)
    for kind in sorted({kind for policy in home.config.approve for kind in policy.kinds} - KINDS.keys()):
        raise InvalidConfig(
            f"{home.path / home.file}: approve.kinds: {kind!r} is no kind of job; the kinds are {', '.join(KINDS)}"
        )


def policy_for(file: LedgerFile, job: JobEntries, *, reads_terms: bool = True) -> int | None:
    """Return the number of the first policy that approves a job, from 1; None if no policy is for its kind.

    Without `reads_terms`, the first that might. The standing peer asks so: any member's terms could take its memory.

    Raises:
        InvalidConfig: policies are for its kind, and none approves it. The message says why the first does not.
    """
    reasons = []
    for number, policy in enumerate(file.home.config.approve, 1):
        if (kind := proposal_of(job).kind) in policy.kinds:
            reason = _against_proposal(policy, job, file.me) or _too_many(file, policy, number)
            if reads_terms and not reason:
                reason = _against_terms(policy, kind_named(kind).scope(open_job(file, job)))
            if not reason:
                return number
            reasons.append(f"policy {number} does not approve it: {reason}")
    if reasons:
        raise InvalidConfig(reasons[0])
    return None


def _against_proposal(policy: Policy, job: JobEntries, me: str) -> str:
    proposal = proposal_of(job)
    if proposal.continues is not None:
        return "it begins with the model of another job"
    # All who are invited count, because the proposer picks among the approvals.
    reason = _unlisted(policy, {"proposers": [job.proposer], "members": {*proposal.invited} - {me}})
    if not reason and proposal.min_members < policy.min_members:
        return f"it could run with {proposal.min_members} members, and min_members is {policy.min_members}"
    return reason


def _against_terms(policy: Policy, scope: Scope) -> str:
    columns = () if policy.columns is None else ("any column",) if scope.columns is None else scope.columns
    wanted = {"columns": columns, "tasks": scope.tasks, "expressions": scope.expressions}
    return scope.needs_person or _unlisted(policy, wanted)


def _unlisted(policy: Policy, wanted: Mapping[str, Collection[str]]) -> str:
    for key, values in wanted.items():
        if unlisted := {*values} - {*(getattr(policy, key) or ())}:
            return f"its {key} do not list {min(unlisted)}"
    return ""


def _too_many(file: LedgerFile, policy: Policy, number: int) -> str:
    since = time.time() - DAY
    own = (entry.body for entry in file.ledger.entries if entry.author == file.me and entry.body.at > since)
    count = sum(isinstance(body.content, Approve) and body.content.policy == number for body in own)
    return f"it has approved {count} jobs in the last 24 hours" if count >= policy.per_day else ""
