"""Reports how much of each dataset's privacy budget is spent, and warns where that figure may be too low.

The sum misses jobs without DP, and jobs under a name that can no longer be tied to any dataset.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

from p2pfl.core.ledger import Approve, Sign
from p2pfl.core.privacy_account import Account, Charge, delta_spent, epsilon_spent
from p2pfl.core.text import counted, rounded_up
from p2pfl.core.total_epsilon import why_no_total
from p2pfl.gossip.consortium.costs import RHO, Cost, studies_spent
from p2pfl.gossip.consortium.exposure import exposure
from p2pfl.node.consortium.budgets import charges_of, jobs_without_noise, policy_total
from p2pfl.node.consortium.charges import (
    DIVERGENCES,
    limits_with_person,
    planned,
    reserved_on,
    spent_on,
    total_of,
)
from p2pfl.node.consortium.dataset_names import names_of, other_budgets
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.dataset import Dataset
from p2pfl.node.disk.training_starts import unit_of
from p2pfl.node.jobs.kind import Job, kind_named


class _ChargedJob(NamedTuple):
    """A job that counts against this member's budget, or against the limit of its policies."""

    approval: Approve
    is_signed: bool

    @property
    def was_reviewed(self) -> bool:
        """Whether a person has approved the job, and so has read the warnings of that time, and it is signed."""
        return self.approval.policy is None and self.is_signed


def dataset_budgets(file: LedgerFile) -> list[dict[str, Any]]:
    """Return each dataset's budget, what is spent of it, and the separate limit of its policies, for JSON."""
    budgets = []
    for name in file.home.dataset_names():
        spent = spent_on(file, name)
        charges = charges_of(spent)
        budget = file.home.dataset(name).limits.epsilon
        together = total_of(spent, file.home.dataset(name))
        total = policy_total(file, name)
        policies = None
        if total is not None:
            used = total.account.used if math.isfinite(total.account.used) else 1.0
            policies = {"epsilon": total.account.limit, "used": used, "unbounded": total.unbounded}
        warnings = [
            *missing_spending(file, name),
            *evaded_budgets(file, name),
            *pending_without_noise(file, name),
        ]
        budgets.append({
            "name": name,
            "budget": budget,
            "spent": epsilon_spent(charges),
            "total_epsilon": together.epsilon,
            "unit": unit_of(limits_with_person(file.home.dataset(name))),
            "delta": delta_spent(charges),
            "trainings": epsilon_spent(tuple(charge for charge in charges if charge.rho is None)),
            "studies": studies_spent(each.cost for each in spent)._asdict(),
            "left": None if budget is None else Account(budget, charges).left,
            "uncovered": together.uncovered,
            "without_noise": jobs_without_noise(file, name),
            "policies": policies,
            "warnings": warnings,
        })  # fmt: skip
    return budgets


def spending_with(file: LedgerFile, dataset: Dataset, cost: Cost) -> str:
    """Return a line on what a dataset will have spent if a further noisy study with this `cost` runs.

    It gives two epsilons: against as many colluding members as the studies assume, and against all other members.
    """
    spent = spent_on(file, dataset.name)
    studies = studies_spent([*(each.cost for each in spent), cost])
    budget = dataset.limits.epsilon
    charges = (*charges_of(spent), Charge.of_rho(cost[RHO]))
    left = 0 if budget is None else math.floor(100 * Account(budget, charges).left)
    total = (
        f"with this study, the dataset {dataset.name} will have spent epsilon {rounded_up(studies.epsilon)} on all "
        f"studies, or {rounded_up(studies.against_all)} if all other members collude"
    )
    if uncovered := total_of([each for each in spent if RHO in each.cost], dataset).uncovered:
        total = _no_total(dataset, uncovered)
    return f"{total}; {left}% of the budget is left"


def total_with(file: LedgerFile, dataset: Dataset, job: Job[Any], jobs: int = 1) -> str:
    """Return a line on what a dataset will have spent with so many jobs like this one; empty if it has no DP."""
    if not kind_named(job.kind).cost(job.charter):
        return ""
    spent = [*spent_on(file, dataset.name), *reserved_on(file, dataset.name, job.charter.name)]
    spent += [planned(job, dataset)] * jobs
    total = total_of(spent, dataset)
    if total.epsilon is None:
        line = _no_total(dataset, total.uncovered)
    else:
        these = "this job" if jobs == 1 else "these jobs"
        line = f"with {these}, the dataset {dataset.name} will have spent epsilon {rounded_up(total.epsilon)} in all"
    if dataset.limits.epsilon is None:
        return line
    return f"{line}; {math.floor(100 * Account(dataset.limits.epsilon, charges_of(spent)).left)}% of the budget is left"


def _no_total(dataset: Dataset, uncovered: dict[str, str]) -> str:
    return f"the jobs with DP on {dataset.name} have no total epsilon; {why_no_total(uncovered)}"


def missing_spending(file: LedgerFile, dataset: str) -> Iterator[str]:
    """Yield warnings of spending that may belong to a dataset, and is not counted.

    That is spending after a backup, under a name that is gone, or from before this ledger begins. A warning of the last
    two is not repeated after a person has read it, so only the time since the dataset's last reviewed job matters.
    """
    if file.home.dataset(dataset).limits.epsilon is None and policy_total(file, dataset) is None:
        return
    if file.is_restored:
        yield f"this folder seems restored from a backup, so {dataset} may have been in jobs that are not counted"
    names = names_of(file, dataset)
    names_of_any_dataset = set(names)
    for other in file.home.dataset_names():
        names_of_any_dataset |= names_of(file, other)
    lost_names = set()
    has_reviewed_job = False
    for job in reversed(list(_charged_jobs(file))):
        if job.approval.dataset in names and job.was_reviewed:
            has_reviewed_job = True
            break
        if job.approval.dataset not in names_of_any_dataset:
            lost_names.add(job.approval.dataset)
    advice = "lower its epsilon, and the training_epsilon of its policies, by what is spent"
    for name in sorted(lost_names):
        yield (
            f"earlier jobs were charged to the dataset {name}, which peer.toml no longer has; if {dataset} has the "
            f"same people, give it that name again, or {advice}"
        )
    first = file.ledger.first_version
    if first > 1 and not has_reviewed_job:
        yield (
            f"this folder's ledger begins with version {first} of the charter; if the dataset {dataset} took part "
            f"before, under another key or folder, {advice}"
        )


def evaded_budgets(file: LedgerFile, dataset: str) -> Iterator[str]:
    """For a dataset without a privacy budget, yield a warning for each budget that its file has under another name."""
    if file.home.dataset(dataset).limits.epsilon is None:
        for other in other_budgets(file, dataset):
            yield (
                f"the dataset {dataset} names the same file as {other.name}, without its privacy budget; "
                "no epsilon covers what a job without DP reveals"
            )


def pending_without_noise(file: LedgerFile, dataset: str) -> Iterator[str]:
    """Yield a warning for each job without noise that was signed before a dataset got its budget, and can yet run."""
    if file.home.dataset(dataset).limits.epsilon is None:
        return
    for name in sorted(names_of(file, dataset)):
        for job in file.derived(exposure, file.me, name).pending:
            problem = f"job {job[:8]} has no differential privacy and is signed, so it can still run on {dataset}"
            yield f"{problem}; refuse it to prevent that"


def unseen_jobs_without_noise(file: LedgerFile, dataset: str) -> list[str]:
    """Return warnings of a dataset's jobs without noise, for the approver of a study with noise.

    There are none once such a study was approved by a person and signed, because that person has read them.
    """
    names = names_of(file, dataset)
    for job in _charged_jobs(file):
        is_noisy_study = RHO in job.approval.conditions  # Only these state their cost as a rho (zero-concentrated DP).
        if is_noisy_study and job.approval.dataset in names and job.was_reviewed:
            return []
    warnings = list(pending_without_noise(file, dataset))
    if jobs := jobs_without_noise(file, dataset):
        warnings.append(
            f"{dataset} was or may have been in {counted(jobs, 'job')} without DP, and no epsilon covers what that "
            "has shown"
        )
    return warnings


def _charged_jobs(file: LedgerFile) -> Iterator[_ChargedJob]:
    """Yield the jobs that have cost this member some privacy, in the order of its approvals."""
    for entry in file.ledger.entries:
        approval = entry.body.content
        if entry.author != file.me or not isinstance(approval, Approve):
            continue
        job = file.ledger.job(entry.job)
        if job is None:
            continue
        sign = job.first(Sign, file.me)
        is_charged_to_policies = approval.policy is not None and DIVERGENCES in approval.conditions
        is_charged_to_budget = sign is not None and bool(sign.cost)
        if is_charged_to_policies or is_charged_to_budget:
            yield _ChargedJob(approval, is_signed=sign is not None)
