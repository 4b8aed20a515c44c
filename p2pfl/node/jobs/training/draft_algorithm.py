"""Gives a job its default algorithm, and keeps or replaces the file of an earlier job's own one."""

from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.settings import validate
from p2pfl.core.terms import TrainingTerms
from p2pfl.learning.loop_task import LoopTask
from p2pfl.learning.task import blame, load_agreed_task, make_model, with_learning_rate
from p2pfl.learning.trainers.own_algorithm import agreed_algorithm, pinned
from p2pfl.node.disk.charter_file import files_of
from p2pfl.node.disk.store import write_atomic
from p2pfl.node.jobs.kind import Job, Request
from p2pfl.node.jobs.training import drift, extrapolation
from p2pfl.node.jobs.training.job_file import JobFile

_UNSUITED = "{} is left out, because it does not suit this job's settings or members"


def undecided(before: Charter, given: JobFile) -> Charter:
    """Return an earlier job's terms without a default algorithm, which `with_default_algorithm` decides anew."""
    if extrapolation.is_open(given.training):
        before = extrapolation.without_default(before)
    if drift.has_default_correction(before) and not drift.names_algorithm(given.training):
        plain = before.training.model_copy(update={"algorithm": TrainingTerms().algorithm})
        return before.model_copy(update={"training": plain})
    return before


def with_default_algorithm(draft: Charter, request: Request, given: JobFile, before: Charter | None) -> Charter:
    """Return a draft with the default algorithm.

    A job gets no extrapolation that the job `before` it lacked, and no correction that this could have had, because its
    proposer may have declined them.
    """
    draft = extrapolation.in_fitting_form(draft)
    if draft.is_evaluation or not extrapolation.is_open(given.training):
        return draft
    is_plain = draft.training.traits.is_fedavg
    can_correct = is_plain and drift.can_correct_drift(draft)
    is_suited = (can_correct or draft.is_script) and _suits_correction(draft, request, given, before)
    if can_correct and is_suited:
        draft = drift.corrected(draft)
    had_extrapolation = before is not None and extrapolation.without_default(before) is not before
    note = ""
    if had_extrapolation or (before is None and given.extrapolates):
        draft, note = extrapolation.extrapolated(draft, suits_correction=is_suited)
    traits = draft.training.traits
    if before is not None and not (note or traits.extrapolates or traits.corrects_drift):
        if had_extrapolation:
            note = _UNSUITED.format(extrapolation.IN_GROUPS)
        elif drift.has_default_correction(before):
            note = _UNSUITED.format(drift.CORRECTION)
    if note:
        request.tell(note)
    if can_correct:
        request.tell(drift.CORRECTED.format(traits.name) if is_suited else drift.UNCORRECTED)
    return draft


def _suits_correction(draft: Charter, request: Request, given: JobFile, before: Charter | None) -> bool:
    if before is not None and drift.can_correct_drift(before):
        return before.training.traits.corrects_drift and (draft.shares_moments or not before.shares_moments)
    return draft.shares_moments or given.trains_with_sgd or _has_task_with_sgd(draft, request)


def _has_task_with_sgd(draft: Charter, request: Request) -> bool:
    if draft.is_script:
        return False
    task = load_agreed_task(draft, request.files).task  # This member has written or approved that code.
    if isinstance(task, LoopTask):
        return False
    from torch.optim import SGD  # noqa: PLC0415 - loads torch

    parameters = [each for each in make_model(task).parameters() if each.requires_grad]
    with blame(task, "optimizer"):
        return isinstance(with_learning_rate(task, draft.training.learning_rate).optimizer(parameters), SGD)


def with_algorithm(values: dict[str, Any], request: Request, given: JobFile, earlier: Job[Charter]) -> Charter:
    """Return the draft of these terms, and write its algorithm's file into the proposal.

    Raises:
        InvalidConfig: a setting is wrong, or does not suit the algorithm.
    """
    training = dict(values["training"])
    chosen = given.training or {}
    if "algorithm" in chosen:
        training.pop("algorithm_file", None)
        if _class_of(training.get("algorithm")) != _class_of(earlier.charter.training.algorithm):
            training["options"] = chosen.get("options")
        training, file = pinned(training)
    else:  # `--like` and `--continue` take only a job that this member has approved.
        training, file = pinned(training, earlier.files)
    draft = validate(Charter, values | {"training": training}, "the job")
    if file is not None:
        agreed_algorithm(draft.training, draft.averaging, file.path.parent)
        write_atomic(request.files / file.path.name, file.code)
    return draft


def kept_files(before: Charter, draft: Charter) -> dict[str, str]:
    """Return the earlier job's files with their hashes, except a replaced algorithm, and the script, which may be."""
    replaced = before.training.files.items() - files_of(draft).items()
    files = files_of(before.model_copy(update={"script": None}))
    return {name: sha256 for name, sha256 in files.items() if (name, sha256) not in replaced}


def _class_of(algorithm: object) -> str:
    """Return the class of FILE.py:CLASS; empty for a built-in algorithm."""
    return str(algorithm).partition(".py:")[2]
