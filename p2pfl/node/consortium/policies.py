"""Which job a policy in `peer.toml` approves."""

import time
from typing import Any

from p2pfl.core.config import Policy
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve
from p2pfl.gossip.consortium.rules import DAY
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.home import Home
from p2pfl.node.jobs.kind import Job
from p2pfl.node.jobs.kinds import KINDS, kind_named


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


def policy_for(file: LedgerFile, job: Job[Any]) -> int | None:
    """Return the number of the first policy that approves a job, from 1; None if no policy is for its kind.

    Raises:
        InvalidConfig: policies are for its kind, and none approves it. The message says why the first does not.
    """
    reasons = []
    for number, policy in enumerate(file.home.config.approve, 1):
        if job.kind in policy.kinds:
            reason = _objection(policy, job, file.me) or _too_many(file, policy, number)
            if not reason:
                return number
            reasons.append(f"policy {number} does not approve it: {reason}")
    if reasons:
        raise InvalidConfig(reasons[0])
    return None


def _objection(policy: Policy, job: Job[Any], me: str) -> str:
    scope = kind_named(job.kind).scope(job)
    columns = () if policy.columns is None else ("any column",) if scope.columns is None else scope.columns
    wanted = {
        "proposers": {job.proposer} - {*policy.proposers},
        # All who are invited count, because the proposer picks among the approvals.
        "members": {*job.charter.names()} - {me, *policy.members},
        "columns": {*columns} - {*(policy.columns or ())},
        "tasks": {*scope.tasks} - {*policy.tasks},
        "expressions": {*scope.expressions} - {*policy.expressions},
    }
    if scope.needs_person or job.continues is not None:
        return scope.needs_person or "it begins with the model of another job"
    for key, unlisted in wanted.items():
        if unlisted:
            return f"its {key} do not list {min(unlisted)}"
    if job.min_members < policy.min_members:
        return f"it could run with {job.min_members} members, and min_members is {policy.min_members}"
    return ""


def _too_many(file: LedgerFile, policy: Policy, number: int) -> str:
    since = time.time() - DAY
    own = (entry.body for entry in file.ledger.entries if entry.author == file.me and entry.body.at > since)
    count = sum(isinstance(body.content, Approve) and body.content.policy == number for body in own)
    return f"it has approved {count} jobs in the last 24 hours" if count >= policy.per_day else ""
