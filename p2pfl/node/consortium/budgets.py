"""What a member's data sets have spent of their privacy budgets, and of the totals of their policies.

A data set has two limits. Its *budget* bounds all that the member signs on it; a job's signature has its *cost*. The
*total* of its policies bounds the trainings that are approved without a person; such an approval has a *charge*.

Both follow from the member's own entries in the ledger, so they outlive a deleted job and come back after a restore.
The ledger knows a data set by its name. `ledger/datasets.json` ties each name to the files that it has stood for, so
that a second name for a file does not begin at zero.
"""

import hashlib
import json
import math
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.config import DEFAULT_DATASET
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.example_privacy import conversion_cost
from p2pfl.core.ledger import Approve, Sign
from p2pfl.core.text import counted, rounded_up
from p2pfl.core.verdict import SAFE_DELTA
from p2pfl.gossip.consortium import rules
from p2pfl.gossip.consortium.costs import (
    RHO,
    Cost,
    share_left,
    signed_costs,
    studies_spent,
    total_epsilon,
    trainings_epsilon,
)
from p2pfl.gossip.consortium.exposure import exposure
from p2pfl.gossip.consortium.ledger import Ledger
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.home import Dataset, Home
from p2pfl.node.disk.store import KEY_MODE, read_bytes, write_atomic
from p2pfl.node.jobs.kind import kind_named

DATASETS_FILE = "datasets.json"
CHARGE = "divergences"
"""The key in the conditions of a policy's approval that has the job's Renyi divergences, by order."""
CHARGED_ORDERS = (2, 3, 4, 5, 6, 8, 10, 12, 16, 24, 32, 48, 64, 128, 256)
"""A charge has all of these, because the operator may change the total, and with it the order that counts."""


@dataclass(frozen=True)
class PolicyTotal:
    """The limit on all trainings that policies approve on a data set.

    Proposers choose later jobs after they have seen earlier ones. So the divergences are added at one order, which
    follows from the limit alone (Feldman and Zrnic 2021, arXiv 2008.11193).

    Attributes:
        epsilon: the limit, at `SAFE_DELTA`.
        charges: the divergences of each training that policies have approved, by order.
        unbounded: how many further trainings they have approved, which no noise bounds.
    """

    epsilon: float
    charges: tuple[Mapping[int, float], ...] = ()
    unbounded: int = 0

    @property
    def order(self) -> int:
        """The order that leaves room for the most Gaussian noise, whose divergence is proportional to the order."""
        return max(CHARGED_ORDERS, key=lambda order: self._allowed(order) / order)

    @property
    def used(self) -> float:
        """The share of the limit that is used; above 1 if it is exceeded."""
        return sum(map(self.share_of, self.charges))

    def share_of(self, divergences: Mapping[int, float]) -> float:
        """Return the share of the limit that one job takes."""
        return divergences[self.order] / self._allowed(self.order)

    def _allowed(self, order: int) -> float:
        return self.epsilon - conversion_cost(order, SAFE_DELTA)


def policy_total(file: LedgerFile, dataset: str) -> PolicyTotal | None:
    """Return the total of the policies for trainings on a data set; None if none of them has one."""
    names = names_of(file, dataset)
    policies = [policy for policy in file.home.config.approve if policy.dataset in names and policy.has_total]
    if not policies:
        return None
    charges, unbounded = file.derived(_policy_charges, file.me, frozenset(names))
    return PolicyTotal(min(policy.training_epsilon for policy in policies), charges, unbounded)


def _policy_charges(ledger: Ledger, me: str, names: frozenset[str]) -> tuple[tuple[Mapping[int, float], ...], int]:
    """Return `charges` and `unbounded` of the `PolicyTotal` of a data set with these names."""
    charges = []
    unbounded = 0
    for job in ledger.proposals():
        approval = job.first(Approve, me)
        if approval is None or approval.policy is None or approval.dataset not in names:
            continue
        if isinstance(charge := approval.conditions.get(CHARGE), dict):
            charges.append({int(order): float(str(divergence)) for order, divergence in charge.items()})
        elif rules.proposal_of(job).kind == "training":
            unbounded += 1
    return tuple(charges), unbounded


def spent_on(file: LedgerFile, dataset: str, but: str = "") -> list[Cost]:
    """Return the costs of all that has been signed on a data set: jobs, and the trainings of the charter's versions.

    The cost of a job without noise is empty.

    Args:
        file: the ledger.
        dataset: its name. All other names of its files count too.
        but: the hash of a version whose training does not count.
    """
    names = names_of(file, dataset)
    costs = [cost for name in sorted(names) for cost in file.derived(signed_costs, file.me, name)]
    if DEFAULT_DATASET in names:
        costs += _costs_of_versions(file, but)
    return costs


def _costs_of_versions(file: LedgerFile, but: str = "") -> list[Cost]:
    """Return the cost of the training of each version of the charter that has one."""
    versions = [version.charter for digest, version in file.ledger.versions.items() if digest != but]
    trainings = [charter for charter in versions if isinstance(charter, Charter) and charter.rounds]
    return [kind_named("training").cost(training) for training in trainings]


def jobs_without_noise(file: LedgerFile, dataset: str) -> int:
    """Return how many jobs without noise have run on a data set, or may have. One that surely has not is left out."""
    names = names_of(file, dataset)
    exposures = [file.derived(exposure, file.me, name) for name in names]
    jobs = sum(each.maybe_run for each in exposures)
    if file.is_restored:  # The missing signatures may have come after the backup.
        jobs += sum(each.not_in_force for each in exposures)
    if DEFAULT_DATASET in names:  # The ledger has no record of whether a version has trained.
        jobs += _costs_of_versions(file).count({})
    return jobs


def pending_without_noise(file: LedgerFile, dataset: str) -> Iterator[str]:
    """Yield a warning for each job without noise that was signed before a data set got its budget, and can yet run."""
    if file.home.dataset(dataset).limits.epsilon is None:
        return
    for name in sorted(names_of(file, dataset)):
        for job in file.derived(exposure, file.me, name).pending:
            problem = f"job {job[:8]} adds no noise and is signed, so it can still run on {dataset}"
            yield f"{problem}; refuse it to prevent that"


def spending_with(file: LedgerFile, dataset: Dataset, cost: Cost) -> str:
    """Return a line on what all noisy studies of a data set with a budget will have spent, with one more."""
    costs = [*spent_on(file, dataset.name), cost]
    studies = studies_spent(costs)
    epsilons = f"{rounded_up(studies.epsilon)} and {rounded_up(studies.against_all)}"
    left = math.floor(100 * share_left(costs, dataset.limits.epsilon or 0.0))
    return f"with it, all studies of {dataset.name} have epsilon {epsilons}; {left}% of the budget is left"


def unseen_jobs_without_noise(file: LedgerFile, dataset: str) -> list[str]:
    """Return warnings of a data set's jobs without noise, until a person's approval of a noisy study was signed."""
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


def names_of(file: LedgerFile, dataset: str) -> set[str]:
    """Return a data set's name, and all others that stand or have stood for one of its files.

    A former name, which peer.toml no longer has, brings in its own former names. So renaming a data set and exporting
    it anew, in turns, loses no spending.
    """
    tables = _files_by_name(file)
    its_files = tables.get(dataset, set())
    names = {dataset, *(name for name, files in tables.items() if its_files & files)}
    unvisited = tables.keys() - set(file.home.dataset_names())
    while former := {name for name in unvisited if its_files & tables[name]}:
        names |= former
        unvisited -= former
        its_files = its_files.union(*(tables[name] for name in former))
    return names


def remember_datasets(file: LedgerFile) -> None:
    """Write down the files for which the data sets' names stand now. Call it under the ledger's lock."""
    tables = _files_by_name(file)
    if tables != _remembered_files(file):
        content = json.dumps({name: sorted(digests) for name, digests in tables.items()})
        write_atomic(file.folder / DATASETS_FILE, content.encode(), KEY_MODE)


def _files_by_name(file: LedgerFile) -> dict[str, set[str]]:
    """Return, for each name of a data set, the digests of the files for which it stands or has stood."""
    tables = _remembered_files(file)
    home = file.home
    settings = {DEFAULT_DATASET: home.data} | {name: home.dataset(name).data for name in home.config.datasets}
    for name, data in settings.items():
        if isinstance(path := data.get("path"), str):
            tables.setdefault(name, set()).add(_digest_of(path, home))
    return tables


def _digest_of(path: str, home: Home) -> str:
    """Name a file by a hash, since a URL may hold a password; and from the member's folder, which may move."""
    place = path if "://" in path else os.path.relpath(os.path.realpath(path), os.path.realpath(home.path))
    return hashlib.sha256(os.fsencode(place)).hexdigest()


def _remembered_files(file: LedgerFile) -> dict[str, set[str]]:
    path = file.folder / DATASETS_FILE
    if not path.exists():
        return {}
    try:
        stored = json.loads(read_bytes(path, "the record of data sets"))
        return {name: set(digests) for name, digests in stored.items()}
    except (ValueError, TypeError, AttributeError) as error:
        raise InvalidConfig(f"{path}: is damaged; restore it from your backup") from error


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
