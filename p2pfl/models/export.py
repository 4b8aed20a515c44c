"""The one writer of a result's files, for `p2pfl export`, `p2pfl.export` and the web UI's downloads.

Importing this module loads no torch.
"""

import os
import warnings
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.survey import VALUES_FILE, lists_content
from p2pfl.core.text import counted, printable, quoted
from p2pfl.models.opening import checked_warning, open_model, script_run, verify_usable, was_stopped
from p2pfl.node.consortium.audit_file import PASSPORT_SUFFIX
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.disk.store import KEY_MODE, write_atomic
from p2pfl.node.jobs.kind import Family, family_of
from p2pfl.node.jobs.survey.job import KIND, result_warnings


@dataclass(frozen=True)
class Choice:
    """Which of a training's models to write; see `open_model`."""

    member: str | None = None
    finetuned: bool = False
    unfinished: bool = False
    best: bool = False
    own_statistics: bool | None = None


def export(
    job: JobHandle,
    path: str | os.PathLike[str],
    *,
    passport: bool = False,
    finetuned: bool = False,
    unfinished: bool = False,
    best: bool = False,
    own_statistics: bool | None = None,
) -> list[str]:
    """Write a job's model, or a survey's values, as `p2pfl export` does. Return the lines that the command prints.

    Each warning among them is also given as a Python warning.

    Args:
        job: a job from `Consortium.job`.
        path: the file, whose ending chooses the format; or a folder for `from_pretrained`.
        passport: also write a signed provenance record beside it.
        finetuned: take this member's personalized or fine-tuned model.
        unfinished: take the last average of a job that has failed, or a result that is rejected.
        best: take the best model: by `training.monitor`, or else, and if the result is rejected, on this member's data.
        own_statistics: True for this member's own running statistics of batch norm, False for the averaged ones.
            It is needed if the member's script has taken its own.

    Raises:
        JobEnded: the job has ended without a result.
        InvalidConfig: it has no such model, that must not be deployed, or the file cannot be written.
    """
    choice = Choice(None, finetuned, unfinished, best, own_statistics)
    warned: list[str] = []
    lines = write_result(job.consortium.file.home.path, job, Path(path), choice, warned.append, passport=passport)
    for line in (*warned, *(line for line in lines if line.lower().startswith("warning"))):
        warnings.warn(printable(line), stacklevel=2)
    return [*warned, *lines]


def write_result(
    run: Path, job: JobHandle | None, path: Path, choice: Choice, warn: Callable[[str], None], *, passport: bool
) -> list[str]:
    """Write the result of a job, or else that in the folder `run`, and return lines about the files.

    `warn` is called if the model is clearly worse than the member's own.
    """
    if job is not None and family_of(job.kind) is Family.SURVEY:
        lines = _write_values(job, path, choice)
    else:
        if passport:
            choice = _signed_model(job, choice)
        lines = _write_model(run, job, path, choice, warn)
    if passport and job is not None:
        lines.append(_write_passport(job, path))
    return lines


def _signed_model(job: JobHandle | None, choice: Choice) -> Choice:
    """Return the choice of the model that the members have signed. Raise `InvalidConfig` if it names another."""
    if job is None or choice.finetuned:
        raise InvalidConfig("--passport is for the model that a job's members name; add --job, and not --finetuned")
    if choice.unfinished or choice.best:
        raise InvalidConfig("--passport is for a final model; remove it, or --unfinished and --best")
    if choice.own_statistics:
        raise InvalidConfig("--passport is for the model that a job's members name; remove it, or --own-statistics")
    return replace(choice, own_statistics=False)


def _write_model(
    run: Path, job: JobHandle | None, path: Path, choice: Choice, warn: Callable[[str], None]
) -> list[str]:
    if job is None and not (choice.unfinished or choice.finetuned or choice.best):
        choice = replace(choice, unfinished=was_stopped(run, choice.member))
    fault = verify_usable(
        run, job, choice.member, finetuned=choice.finetuned, unfinished=choice.unfinished, best=choice.best
    )
    is_as_stored = not (choice.finetuned or choice.best or choice.own_statistics)
    is_one_file = path.suffix.lower() not in ("", ".onnx") and not path.is_dir()
    if is_as_stored and is_one_file and (opened := script_run(run, job, unfinished=choice.unfinished)):
        from p2pfl.models.script_export import export_script  # noqa: PLC0415 - A study's export needs none of it.

        return export_script(
            opened, job, path, choice.member, unfinished=choice.unfinished, own_statistics=choice.own_statistics
        )
    model = open_model(run, job, **vars(choice))
    if warning := checked_warning(model, fault, as_network=path.suffix.lower() != ".onnx"):
        warn(warning)
    return model.export(path)


def _write_values(job: JobHandle, path: Path, choice: Choice) -> list[str]:
    """Write the union of a survey. A name that could be a model's is refused."""
    if option := next((name for name, value in vars(choice).items() if value != getattr(Choice, name)), None):
        raise InvalidConfig(
            f"--{option.replace('_', '-')}: applies only to a model, and this job is a survey; leave it out"
        )
    if path.suffix != ".json":
        raise InvalidConfig(
            f"job {job.id[:8]} is a survey, and has no model; to write its values, name a file such as {VALUES_FILE}"
        )
    own_job = job.finished()
    lists = KIND.result(own_job)
    write_atomic(path, lists_content(lists), KEY_MODE)
    written = f"{path}: {counted(sum(map(len, lists.values())), 'value')} in {counted(len(lists), 'list')}"
    return [*(f"WARNING: {warning}" for warning in result_warnings(own_job)), written]


def _write_passport(job: JobHandle, path: Path) -> str:
    """Write the passport of what was exported to `path`: beside a file, or into a folder."""
    if path.is_dir():
        passport = path / f"job{PASSPORT_SUFFIX}"
        files = [file for file in sorted(path.iterdir()) if file.is_file() and file != passport]
    else:
        passport = path.with_name(path.name + PASSPORT_SUFFIX)
        files = [path]
    job.passport(passport, files)
    return f"{passport}: its signed provenance record; an auditor runs p2pfl verify {quoted(passport)}"
