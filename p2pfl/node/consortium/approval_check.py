"""Checks a job before this member approves it: the privacy budget, the terms, the member's data, and who takes part."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.consortium.costs import RHO
from p2pfl.node.consortium.budget_report import (
    evaded_budgets,
    missing_spending,
    spending_with,
    total_with,
    unseen_jobs_without_noise,
)
from p2pfl.node.consortium.budgets import verify_budget_covers
from p2pfl.node.consortium.charges import charge_of, record_of
from p2pfl.node.consortium.continuation_notes import continuation_warnings, unclear_outputs_notes
from p2pfl.node.consortium.dialects import unconfirmed_dialects
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.script_length import length_warnings
from p2pfl.node.jobs.kind import Checked, OwnJob, kind_named

Confirm = Callable[[OwnJob[Any], Checked], None]
"""Shows a person what the check of the data found, before anything is signed. It raises to call that off."""


def check_for_approval(file: LedgerFile, job: OwnJob[Any], *, is_by_policy: bool = False, jobs: int = 1) -> Checked:
    """Return the notes, warnings and conditions of an approval. If a policy approves, no row is read.

    The privacy budget must cover `jobs` jobs like this one.

    Raises:
        InvalidConfig: the job cannot be approved.
    """
    kind = kind_named(job.kind)
    cost = kind.cost(job.charter)
    verify_budget_covers(file, job.dataset, kind, job.charter, is_proposer=job.member == job.proposer, jobs=jobs)
    if not is_by_policy:
        for dialect in unconfirmed_dialects(job):
            dialect.recount()
    checked = kind.check_terms(job) if is_by_policy else kind.check(job)
    if not kind.gives_settings_to_task(job.charter):
        # Refuses settings of the dataset that this job would silently ignore.
        job.dataset.verify_keys(reads_person=job.person is not None)

    notes = [*checked.notes]
    # A warning stops a policy, so proposals with other rounds would measure a trainer's steps, and thus its dataset.
    of_length = () if is_by_policy else length_warnings(file, job)
    warnings = [*continuation_warnings(file, job), *of_length, *checked.warnings]
    if cost:
        warnings += missing_spending(file, job.dataset.name)
    is_noisy_study = RHO in cost  # Only these have a cost in zero-concentrated differential privacy.
    if is_noisy_study:
        notes.append(_spending_note(file, job, checked))
        warnings += unseen_jobs_without_noise(file, job.dataset.name)
    elif cost and not is_by_policy:
        notes += unclear_outputs_notes(file, job)
        notes.append(total_with(file, job.dataset, job, jobs))
    if not (cost or is_by_policy):  # A policy's author has chosen its dataset, and `p2pfl doctor` warns there.
        warnings += evaded_budgets(file, job.dataset.name)
    warnings += _member_warnings(job)

    # The charge is stored in the approval itself, so no approval can reach other members without having been counted.
    limits = job.dataset.limits
    conditions = {**checked.conditions, **record_of(charge_of(kind, job.charter, limits), limits)}
    return replace(checked, notes=tuple(notes), warnings=tuple(warnings), conditions=conditions)


def ledger_warnings(file: LedgerFile, job: OwnJob[Any]) -> list[str]:
    """Return the warnings of a person's approval of a training that follow from this member's other jobs."""
    of_budget = missing_spending if kind_named(job.kind).cost(job.charter) else evaded_budgets
    return [*continuation_warnings(file, job), *length_warnings(file, job), *of_budget(file, job.dataset.name)]


def _spending_note(file: LedgerFile, job: OwnJob[Any], checked: Checked) -> str:
    """Return how much of its privacy budget the dataset will have spent with this study.

    The approval's conditions can raise the cost: if they assume more colluding members, fewer members' noise counts.
    """
    kind = kind_named(job.kind)
    charter_as_approved = kind.charter(job.charter.terms(), job.proposer, {job.member: checked.conditions})
    return spending_with(file, job.dataset, kind.cost(charter_as_approved))


def _member_warnings(job: OwnJob[Any]) -> list[str]:
    """Return a warning if the job could not run with all invited members. It may yet start with fewer.

    Raises:
        InvalidConfig: the job needs all invited members, and could not run with them.
    """
    try:
        kind_named(job.kind).verify_members(job)
    except InvalidConfig as error:
        if job.min_members == len(job.charter.members):
            raise
        return [f"if all who are invited take part: {error}"]
    return []
