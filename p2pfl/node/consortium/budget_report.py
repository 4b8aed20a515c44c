"""Tells a member what its data sets have spent of their privacy budgets, and warns of what that account may miss.

`budgets.py` adds up the costs of the jobs that the member has signed. That misses jobs without noise, and jobs under a
name that cannot be tied to the data set. Commands and the page show `dataset_budgets`, and an approver reads the
warnings. An approval is by a person or by a *policy*, a rule in `peer.toml`; policies have a limit of their own.
"""

import math
from collections.abc import Iterator
from typing import Any

from p2pfl.core.ledger import Approve, Sign
from p2pfl.core.text import counted, rounded_up
from p2pfl.gossip.consortium.costs import RHO, Cost, share_left, studies_spent, total_epsilon, trainings_epsilon
from p2pfl.gossip.consortium.exposure import exposure
from p2pfl.node.consortium.budgets import jobs_without_noise, spent_on
from p2pfl.node.consortium.dataset_names import names_of
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.policy_total import CHARGE, policy_total
from p2pfl.node.disk.dataset import Dataset


def dataset_budgets(file: LedgerFile) -> list[dict[str, Any]]:
    """Return each data set's budget, what is spent of it, and the total of its policies, as plain values."""
    budgets = []
    for name in file.home.dataset_names():
        costs = spent_on(file, name)
        budget = file.home.dataset(name).limits.epsilon
        total = policy_total(file, name)
        policies = None
        if total is not None:
            policies = {"epsilon": total.epsilon, "used": total.used, "unbounded": total.unbounded}
        warnings = [*missing_spending(file, name), *unlimited_names(file, name), *pending_without_noise(file, name)]
        budgets.append({
            "name": name,
            "budget": budget,
            "spent": total_epsilon(costs),
            "trainings": trainings_epsilon(costs),
            "studies": studies_spent(costs)._asdict(),
            "left": None if budget is None else share_left(costs, budget),
            "without_noise": jobs_without_noise(file, name),
            "policies": policies,
            "warnings": warnings,
        })  # fmt: skip
    return budgets


def spending_with(file: LedgerFile, dataset: Dataset, cost: Cost) -> str:
    """Return a line on what all noisy studies of a data set with a budget will have spent, with one more."""
    costs = [*spent_on(file, dataset.name), cost]
    studies = studies_spent(costs)
    epsilons = f"{rounded_up(studies.epsilon)} and {rounded_up(studies.against_all)}"
    left = math.floor(100 * share_left(costs, dataset.limits.epsilon or 0.0))
    return f"with it, all studies of {dataset.name} have epsilon {epsilons}; {left}% of the budget is left"


def missing_spending(file: LedgerFile, dataset: str) -> Iterator[str]:
    """Yield warnings of spending that may belong to a data set, and is not counted.

    That is spending under a name that is gone, or from before this ledger begins. A person who has approved a job with
    noise on this data set has read these warnings, so once that job is signed they are not repeated.
    """
    if file.home.dataset(dataset).limits.epsilon is None and policy_total(file, dataset) is None:
        return
    names = names_of(file, dataset)
    accounted_for = set(names)  # the names whose jobs count for some data set of today
    for present in file.home.dataset_names():
        accounted_for |= names_of(file, present)
    orphaned: set[str] = set()  # the other names, as far as jobs have used them since a person's last approval
    has_person_approved = False
    for approval, sign in _charged_jobs(file):
        is_signed_after_persons_approval = approval.policy is None and sign is not None
        if approval.dataset not in accounted_for:
            orphaned.add(approval.dataset)
        elif approval.dataset in names and is_signed_after_persons_approval:
            orphaned.clear()
            has_person_approved = True
    advice = "lower its epsilon, and the training_epsilon of its policies, by what is spent"
    for name in sorted(orphaned):
        yield (
            f"earlier jobs were charged to the data set {name}, which peer.toml no longer has; if {dataset} has the "
            f"same people, give it that name again, or {advice}"
        )
    first = file.ledger.first_version
    if first > 1 and not has_person_approved:
        yield (
            f"this folder's ledger begins with version {first} of the charter; if the data set {dataset} took part "
            f"before, under another key or folder, {advice}"
        )


def unlimited_names(file: LedgerFile, dataset: str) -> Iterator[str]:
    """Yield a warning for each other name of a data set's file under which it has a lower privacy budget."""
    own = file.home.dataset(dataset).limits.epsilon
    for name in sorted(names_of(file, dataset) & {*file.home.dataset_names()}):
        budget = file.home.dataset(name).limits.epsilon
        if budget is not None and (own is None or budget < own):
            yield (
                f"the data set {dataset} names the same file as {name}, and does not keep to its epsilon {budget:g}; "
                "give both the same epsilon"
            )


def pending_without_noise(file: LedgerFile, dataset: str) -> Iterator[str]:
    """Yield a warning for each job without noise that was signed before a data set got its budget, and can yet run."""
    if file.home.dataset(dataset).limits.epsilon is None:
        return
    for name in sorted(names_of(file, dataset)):
        for job in file.derived(exposure, file.me, name).pending:
            problem = f"job {job[:8]} adds no noise and is signed, so it can still run on {dataset}"
            yield f"{problem}; refuse it to prevent that"


def unseen_jobs_without_noise(file: LedgerFile, dataset: str) -> list[str]:
    """Return warnings of a data set's jobs without noise, for the approver of a study with noise.

    There are none once such a study was approved by a person and signed, because that person has read them.
    """
    names = names_of(file, dataset)
    for approval, sign in _charged_jobs(file):
        if RHO in approval.conditions and approval.dataset in names and approval.policy is None and sign is not None:
            return []
    warnings = list(pending_without_noise(file, dataset))
    if jobs := jobs_without_noise(file, dataset):
        warnings.append(
            f"{dataset} was or may have been in {counted(jobs, 'job')} without noise, and no epsilon covers what that "
            "has shown"
        )
    return warnings


def _charged_jobs(file: LedgerFile) -> Iterator[tuple[Approve, Sign | None]]:
    """Yield this member's approval and signature of each job that has cost it something, the oldest first."""
    for entry in file.ledger.entries:
        approval = entry.body.content
        if entry.author != file.me or not isinstance(approval, Approve):
            continue
        job = file.ledger.job(entry.job)
        if job is None:
            continue
        sign = job.first(Sign, file.me)
        if CHARGE in approval.conditions or (sign is not None and sign.cost):
            yield approval, sign
