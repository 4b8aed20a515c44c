"""Collects what `p2pfl status` shows of a member's jobs. It reads the member's folder, but no table."""

import os
from collections import Counter
from dataclasses import dataclass

from p2pfl.core.privacy_account import epsilon_spent
from p2pfl.core.text import printable
from p2pfl.node.consortium.budgets import charges_of
from p2pfl.node.consortium.charges import limits_with_person, spent_on, total_of
from p2pfl.node.consortium.followed_commands import answer_step, needs_start_by_hand
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.peer_state import read_peer_state
from p2pfl.node.consortium.policy_counts import answered_by
from p2pfl.node.consortium.script_runs import blocking_jobs
from p2pfl.node.consortium.views import first_job_views, open_job_views
from p2pfl.node.disk.dataset import Dataset
from p2pfl.node.disk.training_starts import unit_of
from p2pfl.node.upkeep.cleaning import all_leftovers
from p2pfl.node.upkeep.job_sizes import job_sizes
from p2pfl.node.upkeep.outbox_file import Queued, read_queues
from p2pfl.node.upkeep.retention import is_expiring
from p2pfl.node.upkeep.targets import targets_of

RECENT_JOBS = 20
"""Among how many ended jobs a failed script is looked for."""


@dataclass(frozen=True)
class DatasetStatus:
    """A dataset that this member offers to jobs.

    Attributes:
        name: its name in `peer.toml`.
        path: its table's file; empty if it has no local file.
        unreadable: its files that are missing, or that this user cannot read.
        budget: its privacy budget, as epsilon; None if it has no limit.
        spent: the epsilon that is charged to it.
        unit: whom `budget` protects: `row` or `person`.
        total_epsilon: the epsilon of all jobs with DP on it; None if one is `uncovered`.
        uncovered: by the name of each charged job that does not bound it, `row` or `person`.
    """

    name: str
    path: str
    unreadable: list[str]
    budget: float | None
    spent: float
    unit: str
    total_epsilon: float | None
    uncovered: dict[str, str]


@dataclass(frozen=True)
class PolicyStatus:
    """A policy: a rule in `peer.toml` by which the peer approves jobs without asking a person.

    Attributes:
        number: its place in `peer.toml`, from 1.
        kinds: the kinds of job that it approves.
        dataset: the dataset that these jobs may use.
        per_day: the most jobs that it approves in 24 hours.
        approved: how many it has approved in the last 24 hours.
    """

    number: int
    kinds: tuple[str, ...]
    dataset: str
    per_day: int
    approved: int


@dataclass(frozen=True)
class Overview:
    """The state of a member's standing peer, jobs, datasets and policies.

    Attributes:
        serving: whether `p2pfl serve` runs.
        linked: the members whose running peers it reaches.
        restored: whether the folder seems restored from a backup, in which case the peer signs no job.
        jobs: the number of jobs in each state that occurs.
        jobs_bytes: the size of all jobs' folders.
        waiting: the ids of the jobs that wait for a decision of this member's operator.
        failed_checks: those of them for which the check of this member's data has failed.
        running: by id, what each running job does, or whom it waits for and until when.
        without_script: the ids of the jobs that wait for this member's script.
        datasets: each dataset.
        policies: each policy.
        unsent_notices: for each recipient of notifications to the operator, how many are still queued.
        retention_days: how long results are kept; None for ever.
        expiring: the ids of the jobs whose files the peer removes next, because of `retention_days`.
        transfers: by id, a line for each transfer of a job that takes more than a few seconds.
        queued: by id, the job that `p2pfl run --follow` has to finish first.
        blocking: by id, whose missing signature holds up later jobs, and the command that frees the queue.
        failed_scripts: by id, how the script has failed for a recent job that is done.
        passed_over: by id, the commands that start or end a job which `p2pfl run --follow` has passed over.
        failing_notices: a line for each notification that keeps failing, and is set aside.
        withheld_notices: a line for each notification that came too late for its model to be deployed.
    """

    serving: bool
    linked: tuple[str, ...]
    restored: bool
    jobs: dict[str, int]
    jobs_bytes: int
    waiting: list[str]
    failed_checks: list[str]
    running: dict[str, str]
    without_script: list[str]
    datasets: list[DatasetStatus]
    policies: list[PolicyStatus]
    unsent_notices: dict[str, int]
    retention_days: int | None
    expiring: list[str]
    transfers: dict[str, list[str]]
    queued: dict[str, str]
    blocking: dict[str, str]
    failed_scripts: dict[str, str]
    passed_over: dict[str, str]
    failing_notices: list[str]
    withheld_notices: list[str]


def overview_of(file: LedgerFile, now: float) -> Overview:
    """Return a member's overview at a time, in seconds since 1970.

    Raises:
        InvalidConfig: a dataset's settings are wrong, or a file is damaged.
    """
    home = file.home
    peer = read_peer_state(file)
    views = open_job_views(file)
    states = Counter(reversed([*file.states().values()]))
    sizes = job_sizes(file, now)
    running = [view for view in views if view.step is not None and peer.is_serving]
    stored = read_queues(file.folder)
    queues = {target.name: stored.get(target.id, []) for target in targets_of(home)}
    queued = [(name, each) for name, queue in queues.items() for each in queue]
    days = home.config.retention.days
    leftovers = all_leftovers(file, now, sizes.uncleaned) if days else []
    return Overview(
        serving=peer.is_serving,
        linked=tuple(sorted({*peer.linked, *peer.indirect})),
        restored=file.is_restored,
        jobs={state.value: states[state] for state in sorted(states, key=lambda state: not state.is_open)},
        jobs_bytes=sizes.total if states else 0,
        waiting=[view.id for view in views if view.waits_for_you],
        failed_checks=[view.id for view in views if view.check_failed],
        running={view.id: view.status() for view in running},
        without_script=[view.id for view in running if needs_start_by_hand(home, view)],
        datasets=[_dataset_status(file, home.dataset(name)) for name in home.dataset_names()],
        policies=_policy_statuses(file, now),
        unsent_notices={name: sum(not each.is_withheld for each in queue) for name, queue in queues.items()},
        retention_days=days,
        expiring=[each.job for each in leftovers if days and is_expiring(each, days, now)],
        transfers={view.id: list(map(str, view.transfers)) for view in views if view.transfers},
        queued={view.id: view.queued_behind for view in views if view.queued_behind},
        blocking=blocking_jobs(file),
        failed_scripts=_failed_scripts(file),
        passed_over={view.id: answer_step(file, view.id) for view in views if view.passed_over},
        failing_notices=[_notice_line(name, each) for name, each in queued if each.is_set_aside],
        withheld_notices=[_notice_line(name, each) for name, each in queued if each.is_withheld],
    )


def _notice_line(target: str, queued: Queued) -> str:
    notice = queued.notice
    line = f'{notice.event} to {target} ("{notice.subject}") is set aside'
    if queued.is_withheld:
        return f"{line} for good, since a newer model may be deployed; its files are in {printable(str(notice.output))}"
    return f"{line}, and tried again later: {queued.error}"


def _failed_scripts(file: LedgerFile) -> dict[str, str]:
    """Return the failures since the script last succeeded on each dataset, the newest first."""
    failures = {}
    mended = set()
    for view in first_job_views(file, ended=RECENT_JOBS):
        dataset = view.datasets.get(file.me)
        if view.script_failure and dataset not in mended:
            failures[view.id] = view.script_failure
        elif view.result and view.script and view.script.exit_code == 0:
            mended.add(dataset)
    return failures


def _dataset_status(file: LedgerFile, dataset: Dataset) -> DatasetStatus:
    jobs = spent_on(file, dataset.name)
    spent, total = epsilon_spent(charges_of(jobs)), total_of(jobs, dataset)
    path = local_files(dataset).get("path", "")
    unit = unit_of(limits_with_person(dataset))
    budget, unreadable = dataset.limits.epsilon, unreadable_files(dataset)
    return DatasetStatus(dataset.name, path, unreadable, budget, spent, unit, total.epsilon, total.uncovered)


def local_files(dataset: Dataset) -> dict[str, str]:
    """Return a dataset's `path` and `test_path`, if it has them. URLs are left out: they may hold a password."""
    paths = {key: dataset.data.get(key) for key in ("path", "test_path")}
    return {key: path for key, path in paths.items() if isinstance(path, str) and "://" not in path}


def unreadable_files(dataset: Dataset) -> list[str]:
    """Return the files of a dataset that are missing, or that this user cannot read."""
    return [path for path in local_files(dataset).values() if not os.access(path, os.R_OK)]


def _policy_statuses(file: LedgerFile, now: float) -> list[PolicyStatus]:
    return [
        PolicyStatus(number, policy.kinds, policy.dataset, policy.per_day, len(answered_by(file, policy, now).approved))
        for number, policy in enumerate(file.home.config.approve, 1)
    ]
