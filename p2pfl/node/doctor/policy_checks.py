"""The doctor's checks of data sets and policies: whether they protect what their operator will think."""

from collections.abc import Iterator

from p2pfl.core.config import DEFAULT_DATASET
from p2pfl.core.errors import InvalidConfig, problem_and_advice
from p2pfl.node.consortium.budgets import dataset_budgets
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.policies import verify_policies
from p2pfl.node.disk.home import Home
from p2pfl.node.doctor.findings import Finding, Level, failed


def policy_findings(home: Home) -> Iterator[Finding]:
    """Yield a failure for a wrong data set or policy, or else a warning for each limit that may not hold."""
    try:
        verify_policies(home)
    except InvalidConfig as error:
        yield failed("settings", error)
        return
    for warning in (*_of_policies(home), *_of_datasets(home)):
        what, todo = problem_and_advice(warning)
        yield Finding("settings", Level.WARN, what, todo)


def _of_policies(home: Home) -> Iterator[str]:
    for number, policy in enumerate(home.config.approve, 1):
        if "training" not in policy.kinds:
            continue
        risk = "from which other members can rebuild rows"
        if policy.without_noise:
            yield f"policy {number} approves trainings without noise, {risk}; remove without_noise to prevent that"
        elif policy.tasks:
            yield f"policy {number} approves its tasks without noise too, {risk}; remove tasks to prevent that"


def _of_datasets(home: Home) -> Iterator[str]:
    if "epsilon" in home.config.data and DEFAULT_DATASET not in home.config.datasets:
        yield "epsilon under [data] limits jobs, but not the charter's own training; move it to [datasets.default]"
    for name in home.config.datasets:
        if keys := home.dataset(name).task_keys():
            yield (
                f"the data set {name} has {', '.join(keys)}, which limits nothing, and only a task's code can read; "
                "its limits are epsilon and min_rows"
            )
    try:
        file = LedgerFile(home)
    except InvalidConfig:  # the charter is not in force, which other checks tell
        return
    try:
        yield from (warning for budget in dataset_budgets(file) for warning in budget["warnings"])
    except InvalidConfig as error:
        yield str(error)
