"""Finds what each job of a member is charged in a dataset's privacy account (`p2pfl.core.privacy_account`).

The first of these that exists counts:

1. the study's rho or the training's divergences, which the member's approval records;
2. the divergences that follow from the job's terms, if these have the hash that the member has signed;
3. the signed epsilon.

So a charge outlives a deleted job, and comes back with the ledger after a restore.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.config import DEFAULT_DATASET, DatasetLimits
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.example_privacy import ORDERS
from p2pfl.core.ledger import Approve, End, Sign
from p2pfl.core.privacy import rho_for, study_epsilon
from p2pfl.core.privacy_account import Charge, epsilon_spent
from p2pfl.core.total_epsilon import EVERY_UNIT, ROW, UNKNOWN_UNIT, Part, Total, total_epsilon, unit_for
from p2pfl.gossip.consortium.costs import RHO, Cost, SignedJob, signed_jobs
from p2pfl.gossip.consortium.entries import charter_name
from p2pfl.node.consortium.dataset_names import names_of
from p2pfl.node.consortium.job_objects import open_job
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.dataset import PERSON, Dataset
from p2pfl.node.disk.noise_journal import NoiseJournal
from p2pfl.node.disk.person_file import person_of_version
from p2pfl.node.disk.spending import REPLACEMENT_FACTOR
from p2pfl.node.disk.training_starts import has_begun, recorded_start, unit_of
from p2pfl.node.jobs.kind import Job, Kind, approved_person, kind_named

DIVERGENCES = "divergences"
"""The key in the conditions of a training's approval that has its Renyi divergences, by order."""
BOUND = "bound"
"""The key beside it that has the job's own `epsilon`, and the `unit` and the `colluders` for which both hold."""


class Spent(NamedTuple):
    """One start of a job with noise, or of a charter's own training.

    Attributes:
        name: such as `job 1a2b3c4d` or `version 2`.
        cost: what the member has signed.
        charge: what the account counts.
        unit: what the charge bounds; see `p2pfl.core.total_epsilon`. None if the job is charged without a known bound.
    """

    name: str
    cost: Cost
    charge: Charge
    unit: str | None = EVERY_UNIT


def total_of(spent: Iterable[Spent], dataset: Dataset) -> Total:
    """Return the epsilon of these jobs together, for the unit that a dataset protects now."""
    parts = [Part(each.name, each.charge if each.unit else None, each.unit or ROW) for each in spent]
    return total_epsilon(parts, unit_for(dataset.person_column()), epsilon_spent)


def approved_unit(cost: Cost, conditions: Mapping[str, Any], person: str | None) -> str:
    """Return the unit of the charge in an approval's conditions. `person` is the column that the job samples by."""
    # Without such a column, only noise in sums gives a bound for persons.
    is_of_sums = "example" not in cost or conditions.get(BOUND, {}).get("unit") == PERSON
    return EVERY_UNIT if person is None and is_of_sums else unit_for(person)


def planned(job: Job[Any], dataset: Dataset) -> Spent:
    """Return what a training with noise would spend, if this member approved it now on a dataset."""
    kind = kind_named(job.kind)
    cost = kind.cost(job.charter)
    if (charge := charge_of(kind, job.charter, dataset.limits)) is None:
        return Spent("this job", cost, signed_charge(cost), None)
    unit = approved_unit(cost, record_of(charge, dataset.limits), kind.person(job.charter, dataset))
    return Spent("this job", cost, charge, unit)


def charge_of(kind: Kind[Any], charter: BaseCharter, limits: DatasetLimits) -> Charge | None:
    """Return what a job would be charged on a dataset with these limits; None if its noise gives no bound there."""
    if (rho := kind.cost(charter).get(RHO)) is not None:
        return Charge.of_rho(rho)
    charge = Charge.of_divergences(kind.divergences(charter, ORDERS, limits))
    return charge if charge.divergences else None


def record_of(charge: Charge | None, limits: DatasetLimits) -> dict[str, Any]:
    """Return what an approval's conditions record of a charge. A study's have its rho, and take no further key."""
    if charge is None or charge.rho is not None:
        return {}
    bound = {"epsilon": charge.epsilon, "unit": unit_of(limits), "colluders": limits.colluders}
    return {DIVERGENCES: dict(charge.divergences), BOUND: bound}


def without_record(conditions: Mapping[str, Any]) -> dict[str, Any]:
    """Return the conditions of an approval without the keys of `record_of`."""
    return {key: value for key, value in conditions.items() if key not in (DIVERGENCES, BOUND)}


def recorded_charge(conditions: Mapping[str, Any]) -> Charge | None:
    """Return the charge in the conditions of a training's approval; None if they have none."""
    if DIVERGENCES not in conditions:
        return None
    charge = Charge.of_divergences({int(order): float(value) for order, value in conditions[DIVERGENCES].items()})
    return replace(charge, epsilon=conditions[BOUND]["epsilon"]) if BOUND in conditions else charge


def limits_with_person(dataset: Dataset) -> DatasetLimits:
    """Return a dataset's limits, with its column of persons also if it has no budget. Trainings sample them anyway."""
    return dataset.limits.model_copy(update={"person": dataset.person_column()})


def spent_on(file: LedgerFile, dataset: str, except_version: str = "") -> list[Spent]:
    """Return all with noise that has been signed on a dataset: jobs, and the trainings of the charter's versions.

    Args:
        file: the ledger.
        dataset: its name. All other names of its files count too.
        except_version: the hash of a version whose training does not count.
    """
    names = names_of(file, dataset)
    limits = limits_with_person(file.home.dataset(dataset))
    charged = tuple(key for key, brief in file.briefs().items() if brief.is_charged) if file.has_index else None
    spent = []
    for name in sorted(names):
        for job in file.derived(signed_jobs, file.me, name, charged):
            if job.cost:
                spent.append(_spent_by_job(file, job, limits))
    if DEFAULT_DATASET in names:
        for digest, charter in own_trainings(file):
            if digest != except_version and charter.privacy is not None:
                spent.append(_spent_by_version(file, digest, charter, limits))
    return spent


def reserved_on(file: LedgerFile, dataset: str, except_charter: str = "") -> list[Spent]:
    """Return the open jobs in series that this member has approved with a charge, and not yet signed."""
    names = names_of(file, dataset)
    reserved = []
    for job in file.open_jobs():
        approval = job.first(Approve, file.me)
        is_to_come = job.first(Sign, file.me) is None and charter_name(job.id) != except_charter
        if job.series is None or not is_to_come or approval is None or approval.dataset not in names:
            continue
        if (charge := recorded_charge(approval.conditions)) is not None:
            cost = {"example": charge.epsilon}
            unit = approved_unit(cost, approval.conditions, approved_person(approval))
            reserved.append(Spent(f"job {job.id[:8]}", cost, charge, unit))
    return reserved


def own_trainings(file: LedgerFile) -> Iterator[tuple[str, Charter]]:
    """Yield each version of the charter that has a training of its own, with its hash."""
    for digest, version in file.ledger.versions.items():
        if isinstance(version.charter, Charter) and version.charter.rounds:
            yield digest, version.charter


def _spent_by_job(file: LedgerFile, job: SignedJob, limits: DatasetLimits) -> Spent:
    name = f"job {job.id[:8]}"
    if RHO in job.cost:
        return Spent(name, job.cost, Charge.of_rho(job.cost[RHO]), _unit_of_study(file, job.id))
    bound = job.conditions.get(BOUND, {"unit": ROW, "colluders": 1})  # Release 0.3 has recorded neither.
    sampled = job.conditions.get(PERSON)
    # Noise in sums may not hold against more colluders than the dataset had at the approval.
    if bound["colluders"] >= limits.colluders and (charge := recorded_charge(job.conditions)) is not None:
        unit = approved_unit(job.cost, job.conditions, sampled)
    elif (terms := _signed_terms(file, job)) is not None and (charge := _row_charge(*terms, limits)) is not None:
        unit = approved_unit(job.cost, {}, sampled)
    else:
        return Spent(name, job.cost, signed_charge(job.cost), None)
    # A script may give `persons=` on a dataset that names none. Its epsilon is then not that of a row.
    is_of_script = unit == ROW and recorded_start(file.home.path, job.id) == PERSON
    return Spent(name, job.cost, charge, UNKNOWN_UNIT if is_of_script else unit)


def _unit_of_study(file: LedgerFile, job: str) -> str:
    """Return the unit with which a study has begun. One that is still to begin will take the dataset's."""
    if recorded := recorded_start(file.home.path, job):
        return recorded
    # Releases before 0.10 have recorded none, and a restore brings back only the ledger.
    entries = file.ledger.job(job)
    is_done = entries is not None and any(end.outcome == "done" for _, end in entries.of(End, file.me))
    return UNKNOWN_UNIT if is_done or NoiseJournal(file.home.path, job).has_started() else EVERY_UNIT


def _spent_by_version(file: LedgerFile, digest: str, charter: Charter, limits: DatasetLimits) -> Spent:
    kind = kind_named("training")
    name = f"version {charter.version}"
    cost = kind.cost(charter)
    started = recorded_start(file.home.path, digest)
    column = person_of_version(file.home, digest)
    # A training that has begun without a record is of an earlier release, which sampled rows.
    if started is None and digest == file.ledger.present and not has_begun(file.home.run_path, charter):
        started = unit_of(limits)
        column = limits.person if isinstance(limits.person, str) else None
    if started == PERSON and (charge := charge_of(kind, charter, limits)) is not None:
        persons = UNKNOWN_UNIT if column is None else unit_for(column)
        return Spent(name, cost, charge, persons if charter.can_sample_persons else EVERY_UNIT)
    if (charge := _row_charge(kind, charter, limits)) is None:
        return Spent(name, cost, signed_charge(cost), None)
    return Spent(name, cost, charge, approved_unit(cost, {}, None))


def _row_charge(kind: Kind[Any], charter: BaseCharter, limits: DatasetLimits) -> Charge | None:
    return charge_of(kind, charter, limits.model_copy(update={"person": False}))


def _signed_terms(file: LedgerFile, signed: SignedJob) -> tuple[Kind[Any], BaseCharter] | None:
    """Return a job's kind and charter; None if the job's folder lacks the terms that this member has signed."""
    entries = file.ledger.job(signed.id)
    if entries is not None and entries.proposal is not None:
        with suppress(InvalidConfig):
            job = open_job(file, entries)
            if job.charter.hash().hex() == signed.charter:
                return kind_named(job.kind), job.charter
    return None


def signed_charge(cost: Cost) -> Charge:
    """Return the charge of a job of which only the signed epsilon is known, with a member's converted to a row's."""
    if "example" in cost:
        return Charge(cost["example"])
    if not cost["member"]:
        return Charge(0.0)
    rho = rho_for(cost["member"]) * (1 + 1e-5)  # `rho_for` rounds down to six digits.
    return Charge(study_epsilon(REPLACEMENT_FACTOR * rho))
