"""`--job` of the commands for a model. A training's folder is a run's folder; other kinds of job answer themselves."""

import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pfl.commands.common import say
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import printable, quoted

if TYPE_CHECKING:
    from p2pfl.node.consortium.client import JobHandle

ChosenJob = Annotated[
    str | None, typer.Option("--job", help="Use the model of this job, from p2pfl jobs. RUN is the member's folder.")
]


def chosen_job(folder: Path, job: str | None) -> "JobHandle | None":
    """Return the job that `--job` names; None without that option."""
    if job is None:
        return None
    from p2pfl.node.consortium.client import Consortium

    return Consortium(folder).job(job)


def run_folder(folder: Path, job: "str | JobHandle | None") -> Path:
    """Return the folder that has the training to use: that of `--job`, or else `folder` itself.

    Raises:
        P2pflError: the job is no training, or has no result at this member.
    """
    found = chosen_job(folder, job) if isinstance(job, str) else job
    if found is None:
        return folder
    if found.kind != "training":
        raise InvalidConfig(f"job {found.id[:8]} is of the kind {found.kind}; this command needs a training")
    from p2pfl.node.jobs.training.job import home_of

    return home_of(found.finished()).path


def other_kind(job: "JobHandle | None", **options: object) -> "JobHandle | None":
    """Return a job unless it is a training.

    Raises:
        InvalidConfig: one of these options is given, which only a training has.
    """
    if job is None or job.kind == "training":
        return None
    for name in (name for name, value in options.items() if value):
        raise InvalidConfig(f"--{name} applies only to a training, and job {job.id[:8]} is a {job.kind}; leave it out")
    return job


def evaluate_job(job: "JobHandle", table: Path | None) -> None:
    """Print the metrics of a job's model."""
    for name, value in job.implementation.evaluate(job.finished(), table).items():
        say(f"{name}: {_figures(value)}")


def _figures(value: Any) -> str:
    if isinstance(value, Mapping):
        return "  ".join(f"{name} {_figures(each)}" for name, each in value.items())
    return f"{value:.4g}" if isinstance(value, float) else str(value)


@contextmanager
def rows_to_score(data: Path | None, applicant: Sequence[str] | None) -> Iterator[Path]:
    """Yield the file to score: `data`, or one that holds the row of `--applicant` as text.

    Raises:
        InvalidConfig: both or neither are given, or a value has no column.
    """
    if (data is None) == (not applicant):
        raise InvalidConfig("name either a file to score, or one row with --applicant COLUMN=VALUE for each column")
    if data is not None:
        yield data
        return
    from p2pfl.node.disk.table_files import write_table

    cells = {name.strip(): [value] for name, sign, value in (each.partition("=") for each in applicant or ()) if sign}
    if len(cells) != len(applicant or ()):
        raise InvalidConfig("--applicant takes COLUMN=VALUE, once for each column")
    with tempfile.TemporaryDirectory() as made:
        write_table(path := Path(made, "applicant.parquet"), cells)
        try:
            yield path
        except InvalidConfig as error:
            raise InvalidConfig(str(error).replace(str(path), "--applicant")) from None


def predict_job(job: "JobHandle", table: Path, output: Path | None) -> None:
    """Write a job's predictions to a file, or print them as CSV."""
    from p2pfl.node.disk.table_files import verify_output

    if output is not None:
        verify_output(output, table)
    with tempfile.TemporaryDirectory() as made:
        path = output or Path(made, "predictions.csv")
        for line in job.implementation.predict(job.finished(), table, path):
            typer.echo(printable(line.replace(str(path), str(output or "printed"))), err=output is None)
        if output is None:
            typer.echo(path.read_text(encoding="utf-8-sig"), nl=False)


def say_written(files: Sequence[Path]) -> None:
    """Name the files that a job's kind has written."""
    say(f"wrote {', '.join(map(str, files))}")


def write_passport(job: "JobHandle", output: Path, files: Sequence[Path]) -> None:
    """Write the passport of the files that were exported to `output`."""
    from p2pfl.node.consortium.audit import PASSPORT_SUFFIX

    beside = output / "job" if output.is_dir() else output
    exported = [each for path in files for each in (sorted(path.iterdir()) if path.is_dir() else [path])]
    passport = beside.with_name(beside.name + PASSPORT_SUFFIX)
    job.passport(passport, [each for each in exported if each.is_file() and each != passport])
    say(f"{passport}: its passport; an auditor runs p2pfl verify {quoted(passport)}")
