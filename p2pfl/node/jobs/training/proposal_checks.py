"""What a member checks in a proposed training before it approves: the files, and reasons for a warning.

`job.py` calls these. A proposal has a *charter*, the terms of the training, with the hashes of the task's code and of
the initial model. Each function that warns returns a tuple with one line or none. Several concern a job that
*continues* an earlier one: its initial model should be the final model of that job, the last average.
"""

import codecs
import json
import re
import tokenize
from contextlib import suppress
from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import TERMS_FILE
from p2pfl.core.terms import AveragingTerms
from p2pfl.core.text import counted
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.node.disk.charter_file import files_of
from p2pfl.node.disk.run_files import AVERAGE_FILE, RUN_FOLDER
from p2pfl.node.disk.store import sha256_of
from p2pfl.node.disk.tensor_file import tensors_digest, tensors_in
from p2pfl.node.jobs.kind_inputs import EarlierJob, Job, OwnJob
from p2pfl.node.jobs.training import ending
from p2pfl.node.jobs.training.summary import SCRIPT
from p2pfl.node.jobs.training.unfinished import average_rounds
from p2pfl.node.jobs.training.verdict import is_unbounded, missing_bound


def verify_files(job: Job[Charter]) -> None:
    """Check that the proposal has the charter's files and no other: a task could import one that nobody has read."""
    task = job.charter.task
    hashes = files_of(job.charter)
    names = {path.name for path in job.files.iterdir() if path.is_file()} - {TERMS_FILE}
    if differing := names ^ hashes.keys():
        raise InvalidConfig(f"the proposal's files are not those that its terms name: {min(differing)}; refuse it")
    for name, sha256 in hashes.items():
        if sha256_of(job.files / name, "a file of the proposal") != sha256:
            raise InvalidConfig(f"the proposal's file {name} is not the one that its terms name; refuse it")
    task_file, _, _ = task.source.rpartition(":")  # A user's task is given as file.py:ClassName.
    if task.source not in BUILT_IN and not _is_utf8(job.files / task_file):
        raise InvalidConfig(
            f"{task_file}: Python would not read it as UTF-8, so it may run other code than people see; its proposer "
            "must save it as UTF-8, with LF or CRLF, and without a line that names another coding"
        )


def _is_utf8(path: Path) -> bool:
    """Return whether Python reads a file as UTF-8. Under `# coding: utf-7`, a comment can hide a line of code."""
    # Python ends a line at a lone CR. `tokenize` would miss a coding after it, and a terminal hides the code before it.
    if re.search(rb"\r(?!\n)", path.read_bytes()):
        return False
    with suppress(SyntaxError), path.open("rb") as opened:
        return codecs.lookup(tokenize.detect_encoding(opened.readline)[0]).name in ("utf-8", "utf-8-sig", "ascii")
    return False


def full_batch_warnings(charter: Charter, examples: int) -> tuple[str, ...]:
    """Warn if one batch has all of this member's `examples`, in a training without noise."""
    if charter.privacy is not None or charter.training.batch_size < examples or not examples:
        return ()
    return (
        f"a batch has all {examples} training examples of this member, so its update has no randomness: two such "
        "trainings from one model, with and without this member, reveal its first update; a lower training.batch_size "
        "prevents that",
    )


def small_weight_warnings(charter: Charter) -> tuple[str, ...]:
    """Warn if the least weight of a member, `alpha_min`, is below its default. A sum then hides an update poorly."""
    averaging = charter.averaging
    if averaging.weights != "samples" or averaging.alpha_min >= AveragingTerms().alpha_min:
        return ()
    return (
        f"other members' weights may be as small as {averaging.alpha_min:g}, so a masked sum may nearly equal this "
        "member's update; a higher averaging.alpha_min prevents that",
    )


def dropped_bound_warnings(job: Job[Charter]) -> tuple[str, ...]:
    """Warn if the terms switch off the norm bound that the task has by default.

    This imports a task's file, to see whether it is a loop. A policy gets here only if it lists that file's hash.
    """
    charter = job.charter
    if not is_unbounded(charter) or charter.task.source == SCRIPT:
        return ()
    if charter.task.source not in BUILT_IN:
        from p2pfl.learning.task import LoopTask, load_agreed_task  # noqa: PLC0415 - loads torch

        if isinstance(load_agreed_task(charter, job.files).task, LoopTask):
            return ()
    return (missing_bound(charter),)


def _continued_job(job: OwnJob[Charter]) -> EarlierJob | None:
    """Return the job that this one continues; None if it continues none, or this member does not know it."""
    if job.continues is None:
        return None
    return next((each for each in job.earlier() if each.id == job.continues), None)


def continued_run(job: OwnJob[Charter]) -> Path | None:
    """Return this member's run folder of the job that this one continues; None if there is no such job."""
    earlier = _continued_job(job)
    return None if earlier is None else earlier.folder / RUN_FOLDER


def earlier_model_warnings(job: OwnJob[Charter]) -> tuple[str, ...]:
    """Repeat the warning that this member got about the final model of the continued job, if it got one."""
    if job.continues is None or (earlier_run := continued_run(job)) is None:
        return ()
    warning = ending.model_warning(earlier_run)
    return (f"it begins with the last average of job {job.continues[:8]}, where {warning}",) if warning else ()


def initial_model_warnings(job: OwnJob[Charter]) -> tuple[str, ...]:
    """Warn if the initial model may not be the continued job's result, or if it goes to members outside that job."""
    if job.continues is None:
        return ()
    earlier = _continued_job(job)
    job_id = job.continues[:8]
    if earlier is None or not (average := earlier.folder / RUN_FOLDER / AVERAGE_FILE).exists():
        return (f"this member has no result of job {job_id}, and cannot tell whether this one begins with it",)
    averaged_names = tensors_in(average).keys()  # The initial model may have further tensors, which are not compared.
    initial_digest = tensors_digest(job.files / job.charter.model.file, averaged_names)
    warnings: tuple[str, ...] = ()
    if earlier.result is None:
        own = f"this member's last average, after {counted(average_rounds(average.parent), 'round')}"
        if initial_digest == tensors_digest(average):
            warnings = (f"job {job_id} is unfinished, and the initial model is {own}",)
        else:
            warnings = (
                f"job {job_id} is unfinished, and the initial model is not {own}; {job.proposer} may have stopped in "
                "another round or group, which this member cannot check",
            )
    elif initial_digest != earlier.result:
        return (f"the initial model is not this member's result of job {job_id}",)
    earlier_members = earlier.datasets.keys()
    newcomers = ", ".join(name for name in job.charter.names() if name not in earlier_members)
    if not newcomers:
        return warnings
    return (*warnings, f"{newcomers} took no part in job {job_id}, and with this proposal gets its model")


def start_without_noise(job: OwnJob[Charter]) -> tuple[str, ...]:
    """Warn if a job with differential privacy continues one without it, whose model its guarantee does not cover."""
    if job.continues is None or job.charter.privacy is None:
        return ()
    earlier = _continued_job(job)
    if earlier is None:
        return ()
    try:
        has_noise = "privacy" in json.loads((earlier.folder / "files" / TERMS_FILE).read_bytes())["terms"]
    except (OSError, ValueError, KeyError, TypeError):
        return (f"the terms of job {earlier.id[:8]} are not here, so its model may have had no noise",)
    if has_noise:
        return ()
    return (f"the model of job {earlier.id[:8]} had no noise, and this job's epsilon does not cover what it shows",)
