"""Drafts a training that repeats an earlier one, for `p2pfl propose --like`.

The task and the initial model stay. Epsilon, the charter's sections, the table's terms and the fees may change.
"""

import shutil
from pathlib import Path
from typing import Any

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.contribution_terms import ContributionTerms
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import merged, validate, without_none
from p2pfl.core.terms import ModelTerms
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.node.charter.constant_buffers import with_spared_buffers
from p2pfl.node.charter.inherited_clip import warn_of_inherited_clip
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.disk.store import sha256_of
from p2pfl.node.jobs.kind import Job, Request, Values
from p2pfl.node.jobs.training.draft import changed_terms, continued_training, declined_keys, finished_draft
from p2pfl.node.jobs.training.draft_algorithm import kept_files, with_algorithm
from p2pfl.node.jobs.training.job_file import SECTIONS, JobFile, job_file_of
from p2pfl.node.jobs.training.summary import training_title


def draft_training_again(request: Request, earlier: Job[Charter]) -> tuple[str, Values]:
    """Return the title and terms of a training like an earlier one, and write its files.

    Raises:
        InvalidConfig: a setting is wrong or cannot change, or a file of the earlier proposal is gone.
    """
    given = job_file_of(request)
    before = earlier.charter
    _verify_changeable(given, before)
    values = changed_terms(before, given, request.tell)
    if given.task.table is not None:
        values = merged(values, {"task": {"table": given.task.table}})
    if given.columns is not None:
        _keep_columns(values["task"]["table"], given.columns)
    draft = with_algorithm(values, request, given, earlier)
    warn_of_inherited_clip(before.training, draft.training, given.training or (), request.tell)
    model = _write_files(request, earlier, draft)
    draft = with_spared_buffers(draft.model_copy(update={"model": model}), before, request.files, request.tell)
    has_same_groups = tuple(request.invited) == before.invited and draft.averaging.topology == before.averaging.topology
    kept = ("averaging.regroup", "averaging.combine_groups") if has_same_groups else ()
    draft = finished_draft(draft, request, given, earlier, (*kept, *declined_keys(before)))
    # The fields of `BaseCharter`, such as the members, are not part of a proposal's terms.
    terms = draft.model_dump(mode="json", exclude=set(BaseCharter.model_fields), exclude_none=True)
    is_dropped = "contributions" in given.model_fields_set and given.contributions is False
    if before.contributions is not None and not is_dropped:
        changes = given.contributions if isinstance(given.contributions, dict) else {}
        asked = without_none(before.contributions.model_dump() | changes)
        terms["contributions"] = validate(ContributionTerms, asked, "the job: contributions").model_dump()
    return training_title(draft), terms


def _keep_columns(table: dict[str, Any], wanted: tuple[str, ...]) -> None:
    """Remove all other inputs from a table's terms."""
    if unknown := sorted(set(wanted) - table["columns"].keys()):
        raise InvalidConfig(
            f"the earlier job has no input {unknown[0]!r}; propose it without --like", settings=("columns",)
        )
    table["columns"] = {name: terms for name, terms in table["columns"].items() if name in wanted}


def _verify_changeable(given: JobFile, before: Charter) -> None:
    """Raise `InvalidConfig` if the proposer has given a setting that `--like` cannot change."""
    refused = given.model_fields_set - {"epsilon", "weighted", "topology", "share_metrics", "hints", "task", *SECTIONS}
    refused |= {f"task.{key}" for key in given.task.model_fields_set - {"table"}}
    # Another table needs another initial model, which can only be made if the earlier one came from a seed.
    if given.task.table is not None and before.model.seed is None:
        refused.add("task.table")
    if before.task.table is not None and before.model.seed is not None:
        refused.discard("columns")
    if before.contributions is not None:
        refused.discard("contributions")
    if before.is_script and before.training.rounds and (given.training or {}).get("rounds") == 0:
        raise InvalidConfig("the job: --like would evaluate that job's initial model; for its result, use --continue")
    if refused:
        raise InvalidConfig(f"the job: {min(refused)} does not apply with --like, which keeps the task and the model")


def _write_files(request: Request, earlier: Job[Charter], draft: Charter) -> ModelTerms:
    """Copy the earlier proposal's files to the new one, and return the terms of the initial model.

    The model's file may be gone: a member keeps no large file of a job that never ran, or was cleaned up. It is then
    made again.
    """
    before = earlier.charter
    model = request.files / before.model.file
    for name, sha256 in kept_files(before, draft).items():
        if (earlier.files / name).exists():
            shutil.copyfile(earlier.files / name, request.files / name)
        if name != model.name:
            _verify_same(earlier, request.files / name, sha256)
    if before.model.seed is not None and (draft.task != before.task or not model.exists()):
        return _drawn_model(request, draft, before.model.seed)
    if not model.exists():
        _restore_model(request, draft)
    _verify_same(earlier, model, before.model.sha256)
    return before.model


def _restore_model(request: Request, draft: Charter) -> None:
    """Try to write a lost initial model whose terms name no seed. The caller compares its hash with the earlier one."""
    if request.continues is not None:  # It was the final model of a still earlier job.
        continued_training(request, request.continues, JobFile())
    elif not draft.is_script:  # It may have come from the default seed.
        _drawn_model(request, draft, JobFile().seed)


def _drawn_model(request: Request, draft: Charter, seed: int) -> ModelTerms:
    """Write an initial model for the draft's task, with random weights from a seed, and return its terms."""
    task = draft.task.source
    if task in BUILT_IN:
        # Keep the version of a built-in task, as in "tabular@2". `BUILT_IN` lists the versions' hashes in order.
        version = list(BUILT_IN[task]).index(draft.task.sha256) + 1
        task += f"@{version}"
    names_seed = draft.model.seed is not None
    data = request.dataset.data
    return draft_charter(request.files, "job", task, {}, seed, draft.task.table, data, names_seed=names_seed).model


def _verify_same(earlier: Job[Charter], path: Path, sha256: str) -> None:
    """Raise `InvalidConfig` unless a file exists, and has the hash that the earlier proposal names."""
    if not path.exists() or sha256_of(path, "a file of the proposal") != sha256:
        raise InvalidConfig(f"job {earlier.id[:8]}: its file {path.name} is no longer here; propose it without --like")
