"""The two limits on a dataset's privacy account, and whether a further job fits.

The dataset's `epsilon` limits all that this member signs, with the charter's own training under the dataset `default`.
The `training_epsilon` of policies limits the trainings that they approve. `charges.py` finds what each job costs.
"""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.config import DEFAULT_DATASET, DatasetLimits
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve, Sign
from p2pfl.core.privacy_account import Account, Charge, epsilon_spent
from p2pfl.core.text import rounded_up
from p2pfl.core.verdict import Verdict
from p2pfl.gossip.consortium.costs import signed_jobs
from p2pfl.gossip.consortium.exposure import exposure
from p2pfl.gossip.consortium.ledger import Ledger
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.node.consortium.charges import (
    Spent,
    charge_of,
    own_trainings,
    recorded_charge,
    reserved_on,
    signed_charge,
    spent_on,
)
from p2pfl.node.consortium.dataset_names import names_of, other_budgets, remember_datasets
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.dataset import Dataset
from p2pfl.node.disk.training_starts import has_begun
from p2pfl.node.jobs.kind import Family, Kind, OwnJob, family_of, kind_named

_AGAINST_A_BOUND = ("privacy", "task.sha256", "training.window")
"""The weak settings that take a bound away. Others only matter once there is none."""


def charges_of(spent: Iterable[Spent]) -> tuple[Charge, ...]:
    """Return what the account counts of these jobs."""
    return tuple(each.charge for each in spent)


def epsilon_spent_on(file: LedgerFile, dataset: str) -> float:
    """Return what is charged to a dataset's budget. Only `total_of` says whether that bounds anything."""
    return epsilon_spent(charges_of(spent_on(file, dataset)))


def jobs_without_noise(file: LedgerFile, dataset: str) -> int:
    """Return how many jobs without noise have run on a dataset, or may have. One that surely has not is left out."""
    names = names_of(file, dataset)
    counts_by_name = [file.derived(exposure, file.me, name) for name in names]
    jobs = sum(counts.maybe_run for counts in counts_by_name)
    # A job cannot run while it lacks a signature. But a ledger from a backup may lack signatures that came later.
    if file.is_restored:
        jobs += sum(counts.not_in_force for counts in counts_by_name)
    if DEFAULT_DATASET in names:  # The ledger has no record of whether a version has trained, so each one counts.
        jobs += sum(charter.privacy is None for _, charter in own_trainings(file))
    return jobs


def verify_budget_covers(
    file: LedgerFile,
    dataset: Dataset,
    kind: Kind[Any],
    charter: BaseCharter,
    except_version: str = "",
    *,
    is_proposer: bool = False,
    jobs: int = 1,
) -> None:
    """Check that a dataset's privacy budget, if it has one, covers `jobs` such jobs beside what is spent or reserved.

    A job with DP counts as spent under all names of its file, so it must fit the budgets of all.

    `except_version` is the hash of a charter's version that does not count as spent, because it is `charter`. A
    proposer is advised to change the job, and not to refuse it.

    Raises:
        InvalidConfig: the job's noise gives no bound on this dataset, or too little of the budget is left.
    """
    _verify_fits(file, dataset, kind, charter, except_version, is_proposer=is_proposer, jobs=jobs)
    if not kind.cost(charter):
        return
    for other in other_budgets(file, dataset.name):
        _verify_fits(file, other, kind, charter, except_version, is_proposer=is_proposer, jobs=jobs)
        # The job samples persons, and sizes a study's noise, by the dataset that it runs on.
        has_same_persons = other.person_column() in (None, dataset.person_column())
        if not has_same_persons or dataset.limits.colluders < other.limits.colluders:
            raise InvalidConfig(
                f"the dataset {dataset.name} names the same file as {other.name}, without its person or colluders; "
                f"choose {other.name} for every job with DP",
                settings=("dataset",),
            )


def _verify_fits(
    file: LedgerFile,
    dataset: Dataset,
    kind: Kind[Any],
    charter: BaseCharter,
    except_version: str,
    *,
    is_proposer: bool,
    jobs: int,
) -> None:
    budget = dataset.limits.epsilon
    if budget is None:
        return
    what = f"the dataset {dataset.name} has a privacy budget of epsilon {budget:g}"
    request = "propose it with" if is_proposer else "refuse it, or ask for"
    if not kind.cost(charter):
        step = "propose a job with --epsilon" if is_proposer else "refuse it"
        raise InvalidConfig(
            f"{what}, and this job has no differential privacy; {step}, or choose another dataset",
            settings=("dataset",),
        )
    charge = charge_of(kind, charter, dataset.limits)
    if charge is None:
        raise InvalidConfig(
            f"{what}, and {_why_unbounded(kind, charter, dataset.limits, request)}", settings=("dataset",)
        )
    account = Account(budget, charges_of(spent_on(file, dataset.name, except_version)))
    reserved = charges_of(reserved_on(file, dataset.name, charter.name))
    planned = Account(budget, account.charges + reserved + (charge,) * (jobs - 1))
    if account.takes(charge) and not planned.takes(charge):
        raise InvalidConfig(
            f"{what}, which does not cover {jobs} more beside {len(reserved)} reserved and {len(account.charges)} "
            f"signed jobs (epsilon {rounded_up(epsilon_spent(planned.with_job(charge).charges))} together); "
            f"{request} fewer jobs or a lower --epsilon",
            settings=("epsilon", "dataset"),
        )
    if not account.takes(charge):
        total = epsilon_spent(account.with_job(charge).charges)
        # At the account's order a job can cost more than at the best one.
        effect = f"would make it {rounded_up(total)}" if total > budget else "needs more than is left"
        has_rounds = isinstance(charter, Charter) and not charter.is_evaluation
        remedy = "more noise or fewer rounds" if has_rounds else "a lower --epsilon"
        raise InvalidConfig(
            f"{what}, of which {rounded_up(epsilon_spent(account.charges))} is spent; this job {effect}; "
            f"{request} {remedy}",
            settings=("epsilon", "dataset"),
        )


def verify_approved_unit(job: OwnJob[Any]) -> None:
    """Check that a job which this member has approved samples the persons whom the dataset's budget protects now.

    Raises:
        InvalidConfig: `peer.toml` has changed since the approval, or an earlier release has approved the job.
    """
    dataset = job.dataset
    person = kind_named(job.kind).person(job.charter, dataset)
    if dataset.limits.epsilon is not None and person not in (None, job.person):
        raise InvalidConfig(
            f"the dataset {dataset.name} has a privacy budget for each {person}, and this job was approved without "
            "that; refuse the job, and have it proposed again"
        )


def _why_unbounded(kind: Kind[Any], charter: BaseCharter, limits: DatasetLimits, request: str) -> str:
    """Return why a job's noise gives no bound on a dataset, and what to do."""
    if charge_of(kind, charter, limits.model_copy(update={"person": False})) is not None:
        return (
            f"this task's DP-SGD protects one example, not all rows of one {limits.person}; make one example of each "
            "person and set person = false in peer.toml, or train the built-in task tabular"
        )
    judgment = kind.judge(charter, len(charter.members))
    if judgment.verdict is Verdict.BOUNDED:
        return (
            f"this job's member-level DP does not hold against colluders = {limits.colluders}; "
            f"{request} averaging.colluders = {limits.colluders}, or DP-SGD"
        )
    settings = ", ".join(each.setting for each in judgment.weaker if each.setting.startswith(_AGAINST_A_BOUND))
    cause = settings or "its terms"
    return f"this job's DP protects no row, because of {cause}; {request} the default settings of --epsilon"


def charge_own_training(file: LedgerFile) -> None:
    """Charge the training that the consortium's charter itself may have, and that is no job, to the dataset `default`.

    Call it before that training runs. One with noise that has begun is paid for, and goes on.

    Raises:
        InvalidConfig: that dataset's privacy budget does not cover it.
    """
    charter: BaseCharter = file.charter
    home = file.home
    may_have_budget = DEFAULT_DATASET in home.config.datasets or other_budgets(file, DEFAULT_DATASET)
    if isinstance(charter, Charter) and charter.rounds and may_have_budget:
        is_paid = charter.privacy is not None and has_begun(home.run_path, charter)
        try:
            if not is_paid:
                verify_budget_covers(file, home.dataset(), kind_named("training"), charter, file.ledger.present)
        except InvalidConfig as error:
            raise InvalidConfig(
                f"version {charter.version} does not train here: {error.problem}",
                advice="agree on a version whose privacy settings fit that dataset, or change its limits in peer.toml",
            ) from error
    with file.locked():
        remember_datasets(file)


class PolicyTotal(NamedTuple):
    """The trainings that policies have approved on a dataset.

    Attributes:
        account: the charges of those with a bound, under the policies' lowest `training_epsilon`.
        unbounded: how many further trainings they have approved.
    """

    account: Account
    unbounded: int


def policy_total(file: LedgerFile, dataset: str) -> PolicyTotal | None:
    """Return the total of the policies for trainings on a dataset; None if none of them has one."""
    names = names_of(file, dataset)
    policies = [policy for policy in file.home.config.approve if policy.dataset in names and policy.has_total]
    if not policies:
        return None
    approved = file.derived(_approved_by_policies, file.me, frozenset(names))
    charges = [charge for charge in approved.values() if charge]
    limit = min(policy.training_epsilon for policy in policies)
    return PolicyTotal(Account(limit, tuple(charges)), sum(charge is None for charge in approved.values()))


def _approved_by_policies(ledger: Ledger, me: str, names: frozenset[str]) -> Mapping[str, Charge | None]:
    """Return the charge of each training that a policy has approved under one of these names, by the job's id."""
    charges = {}
    for job in ledger.proposals():
        approval = job.first(Approve, me)
        if approval is None or approval.policy is None or approval.dataset not in names:
            continue
        charge = recorded_charge(approval.conditions)
        if charge is not None or family_of(proposal_of(job).kind) is Family.TRAINING:
            charges[job.id] = charge
    # A restored member does not get its approvals under earlier charters back. A policy may have given each of them.
    forgotten = {job.id for job in ledger.jobs_with(Sign, me) if job.first(Approve, me) is None}
    for name in sorted(names):
        for signed in signed_jobs(ledger, me, name):
            if signed.cost and signed.id in forgotten:
                charges[signed.id] = signed_charge(signed.cost)
    return charges
