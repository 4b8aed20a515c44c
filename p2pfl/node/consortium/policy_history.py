"""A policy's objections that follow from earlier jobs. A policy is a rule that approves jobs without a person.

A proposer learns something from each answer, and each job spends privacy. So a policy has a limit for a day, and one
for all trainings together. Earlier jobs are in the *ledger*, the members' signed record; `file` is this member's copy.

`policies.py` asks for these objections. Each is a text, which is empty if the policy has none.
"""

import json
import time
from typing import Any, NamedTuple

from p2pfl.core.config import Policy
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve, End
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.limits import DAY
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.policy_total import CHARGED_ORDERS, policy_total
from p2pfl.node.disk.store import KEY_MODE, read_bytes, write_atomic
from p2pfl.node.jobs.kind import kind_named
from p2pfl.node.jobs.kind_inputs import Job

FAILED_CHECKS_FILE = "failed-checks.json"
"""In the ledger's folder: for each job whose check has failed in the last day, the policy's number and the time."""


class _FailedCheck(NamedTuple):
    """Which policy's check of a job has failed, and when, in seconds since 1970."""

    policy: int
    at: float


def beyond_total(file: LedgerFile, policy: Policy, job: Job[Any]) -> str:
    """Object to a training that would exceed what all policies together may spend on the data set."""
    # The job's privacy cost, as Rényi divergences; empty unless it is a training with noise.
    divergences = kind_named(job.kind).divergences(job.charter, CHARGED_ORDERS)
    total = policy_total(file, policy.dataset)
    if not divergences or not policy.has_total or total is None:
        return ""
    if total.used + total.share_of(divergences) <= 1:
        return ""
    return (
        f"policies have used {total.used:.0%} of their training_epsilon {total.epsilon:g}, and this job needs "
        f"{total.share_of(divergences):.0%}"
    )


def failure_on_rows(file: LedgerFile, policy: Policy) -> str:
    """Object if a check of the rows has ended a job on the policy's data set, and no person has approved one since."""
    # Go back in time through this member's entries about jobs on that data set, until one of the two events is found.
    for entry in reversed(file.ledger.entries):
        if entry.author != file.me:
            continue
        job = file.ledger.job(entry.job)
        approval = None if job is None else job.first(Approve, file.me)
        if approval is None or approval.dataset != policy.dataset:
            continue
        is_approval_by_person = isinstance(entry.body.content, Approve) and approval.policy is None
        if is_approval_by_person:
            return ""
        if isinstance(entry.body.content, End) and JobFolder.of(file.home, entry.job).failed_check:
            return f"the rows of its data set have ended job {entry.job[:8]}, so a person approves the next job"
    return ""


def beyond_daily_limit(file: LedgerFile, job: JobEntries, policy: Policy, number: int) -> str:
    """Object if the policy has answered `per_day` other jobs in the last 24 hours.

    The ledger knows a policy only by `number`, its position in `peer.toml`. So a count stays with the position when the
    operator reorders the policies.
    """
    since = time.time() - DAY
    recent = (entry.body.content for entry in file.ledger.entries if entry.author == file.me and entry.body.at > since)
    approved = {content.job for content in recent if isinstance(content, Approve) and content.policy == number}
    # The proposer also learns something from a failed check, so that counts like an approval.
    failed = {other for other, check in _failed_checks(file).items() if check.policy == number}
    failed -= {*approved, job.id}  # No job counts twice, or against itself.
    if len(approved) + len(failed) < policy.per_day:
        return ""
    reason = f"it has approved {len(approved)} jobs in the last 24 hours"
    return f"{reason}, and its check has failed for {len(failed)}" if failed else reason


def _failed_checks(file: LedgerFile) -> dict[str, _FailedCheck]:
    """Return the checks that have failed in the last day, by the job's id."""
    path = file.folder / FAILED_CHECKS_FILE
    since = time.time() - DAY
    if not path.exists():
        return {}
    try:
        stored = json.loads(read_bytes(path, "the record of failed checks"))
        return {job: _FailedCheck(number, at) for job, (number, at) in stored.items() if at > since}
    except (ValueError, TypeError, AttributeError) as error:
        raise InvalidConfig(f"{path}: is damaged, so no policy approves; remove it") from error


def count_failed_check(file: LedgerFile, job: JobEntries, number: int) -> None:
    """Record that the check of policy `number` has failed for a job, so that it counts towards the daily limit."""
    with file.locked():
        failed = {job.id: _FailedCheck(number, time.time())} | _failed_checks(file)  # a job's first failure stays
        write_atomic(file.folder / FAILED_CHECKS_FILE, json.dumps(failed).encode(), KEY_MODE)
