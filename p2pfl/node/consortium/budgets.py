"""What a member's datasets have spent of their privacy budgets, and whether a further job fits.

Costs are in the ledger, so they outlive a deleted job and come back after a restore. The charter's own training is
charged to the dataset `default`. Policies have a further limit, in `policy_total.py`.
"""

from collections.abc import Mapping

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.config import DEFAULT_DATASET
from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.consortium.costs import Cost, signed_costs, verify_budget
from p2pfl.gossip.consortium.exposure import exposure
from p2pfl.node.consortium.dataset_names import names_of, remember_datasets
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.dataset import Dataset
from p2pfl.node.jobs.kind import kind_named


def spent_on(file: LedgerFile, dataset: str, except_version: str = "") -> list[Cost]:
    """Return the costs of all that has been signed on a data set: jobs, and the trainings of the charter's versions.

    The cost of a job without noise is empty.

    Args:
        file: the ledger.
        dataset: its name. All other names of its files count too.
        except_version: the hash of a version whose training does not count.
    """
    names = names_of(file, dataset)
    costs = [cost for name in sorted(names) for cost in file.derived(signed_costs, file.me, name)]
    if DEFAULT_DATASET in names:
        costs += _costs_of_versions(file, except_version)
    return costs


def _costs_of_versions(file: LedgerFile, except_version: str = "") -> list[Cost]:
    """Return the cost of the training of each version of the charter that has one."""
    versions = [version.charter for digest, version in file.ledger.versions.items() if digest != except_version]
    trainings = [charter for charter in versions if isinstance(charter, Charter) and charter.rounds]
    return [kind_named("training").cost(training) for training in trainings]


def jobs_without_noise(file: LedgerFile, dataset: str) -> int:
    """Return how many jobs without noise have run on a data set, or may have. One that surely has not is left out."""
    names = names_of(file, dataset)
    counts_by_name = [file.derived(exposure, file.me, name) for name in names]
    jobs = sum(counts.maybe_run for counts in counts_by_name)
    # A job cannot run while it lacks a signature. But a ledger from a backup may lack signatures that came later.
    if file.is_restored:
        jobs += sum(counts.not_in_force for counts in counts_by_name)
    if DEFAULT_DATASET in names:  # The ledger has no record of whether a version has trained, so each one counts.
        trainings_without_noise = [cost for cost in _costs_of_versions(file) if not cost]
        jobs += len(trainings_without_noise)
    return jobs


def verify_budget_covers(
    file: LedgerFile,
    dataset: Dataset,
    cost: Mapping[str, float],
    except_version: str = "",
    *,
    is_proposer: bool = False,
) -> None:
    """Check that a data set's privacy budget, if it has one, covers `cost` on top of what has been spent.

    `except_version` is the hash of a charter's version whose own training does not count as spent, because `cost` is
    for it.
    """
    if dataset.limits.epsilon is not None:
        spent = spent_on(file, dataset.name, except_version)
        verify_budget(spent, cost, dataset.name, dataset.limits.epsilon, is_proposer=is_proposer)


def charge_own_training(file: LedgerFile) -> None:
    """Charge the training that the consortium's charter itself may have, and that is no job, to the data set `default`.

    Call it before that training runs.

    Raises:
        InvalidConfig: that data set's privacy budget does not cover it.
    """
    charter: BaseCharter = file.charter
    if isinstance(charter, Charter) and charter.rounds and DEFAULT_DATASET in file.home.config.datasets:
        cost = kind_named("training").cost(charter)
        try:
            verify_budget_covers(file, file.home.dataset(), cost, except_version=file.ledger.present)
        except InvalidConfig as error:
            raise InvalidConfig(
                f"version {charter.version} does not train here: {error.problem}", advice="agree on more noise"
            ) from error
    with file.locked():
        remember_datasets(file)
