"""What a member checks in a proposed training before it approves: the files, and reasons for a warning.

`job` calls these. Each function that warns returns one line or none. Several concern a job that *continues* an earlier
one, and so begins with that job's last average.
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
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.node.disk.charter_file import files_of
from p2pfl.node.disk.run_files import AVERAGE_FILE, RUN_FOLDER
from p2pfl.node.disk.store import sha256_of
from p2pfl.node.disk.tensor_file import tensors_digest, tensors_in
from p2pfl.node.jobs.kind_inputs import EarlierJob, Job, OwnJob
from p2pfl.node.jobs.training import ending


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
    name = task.source.rpartition(":")[0]
    if task.source not in BUILT_IN and not _is_utf8(job.files / name):
        raise InvalidConfig(
            f"{name}: Python would not read it as UTF-8, so it may run other code than people see; its proposer must "
            "save it as UTF-8, with LF or CRLF, and without a line that names another coding"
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
    """Warn if the other members may weigh next to nothing in a sum."""
    averaging = charter.averaging
    if averaging.weights != "samples" or averaging.alpha_min >= AveragingTerms().alpha_min:
        return ()
    return (
        f"other members' weights may be as small as {averaging.alpha_min:g}, so a masked sum may nearly equal this "
        "member's update; a higher averaging.alpha_min prevents that",
    )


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
    """Repeat what this member was told about the model with which the job begins. That depends on its rows."""
    if job.continues is None or (earlier_run := continued_run(job)) is None:
        return ()
    warning = ending.model_warning(earlier_run)
    return (f"it begins with the last average of job {job.continues[:8]}, where {warning}",) if warning else ()


def initial_model_warnings(job: OwnJob[Charter]) -> tuple[str, ...]:
    """Check that the initial model is the result of the job that the proposal names, and say who gets it anew."""
    if job.continues is None:
        return ()
    earlier = _continued_job(job)
    average = None if earlier is None else earlier.folder / RUN_FOLDER / AVERAGE_FILE
    if earlier is None or average is None or not average.exists():
        return (
            f"this member has no result of job {job.continues[:8]}, and cannot tell whether this one begins with it",
        )
    if tensors_digest(job.files / job.charter.model.file, tensors_in(average)) != earlier.result:
        return (f"the initial model is not this member's result of job {job.continues[:8]}",)
    new = ", ".join(name for name in job.charter.names() if name not in earlier.datasets)
    return (f"{new} took no part in job {job.continues[:8]}, and with this proposal gets its model",) if new else ()


def start_without_noise(job: OwnJob[Charter]) -> tuple[str, ...]:
    """Say if this job's noise may be taken to cover a model that was trained without any."""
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
