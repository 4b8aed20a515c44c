"""Gets the answer of a study for `p2pfl study`, saves it and prints it.

A *study* is a statistic over all members' rows. Its answer comes from a *rehearsal*, which runs here on one file for
each member, or from a job that the members run together. Functions import what they need themselves, so that the
command line starts quickly.
"""

import itertools
import time
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from p2pfl.commands.common import emit
from p2pfl.commands.job_common import say_all
from p2pfl.core.text import printable, quoted

if TYPE_CHECKING:
    from p2pfl.core.verdict import Judgment
    from p2pfl.node.consortium.client import JobHandle
    from p2pfl.studies.answer import Answer
    from p2pfl.studies.study import Study
    from p2pfl.tables.read_options import ReadOptions

PROGRESS_SECONDS = 2.0
"""Seconds between two lines of progress."""


def rehearse_and_show(
    study: "Study", files: list[Path], reading: "ReadOptions", person: str | None, output: Path | None, *, as_json: bool
) -> None:
    """Run a study on local files, save its answer in `output` or a new folder, and show it."""
    from p2pfl.studies.job.kind import save_answer
    from p2pfl.studies.verdict import judge_study

    answer = _rehearsed(study, files, reading, person)
    folder = output or _new_folder(study.kind)
    judgment = judge_study(study, len(files))
    save_answer(answer, folder)
    _show(answer, folder, judgment, as_json=as_json)


def _rehearsed(study: "Study", files: list[Path], options: "ReadOptions", person: str | None) -> "Answer":
    from p2pfl.studies import rehearse

    last_line_at = time.monotonic()

    def tell(text: str, done: int, total: int) -> None:
        nonlocal last_line_at
        if time.monotonic() - last_line_at >= PROGRESS_SECONDS:
            last_line_at = time.monotonic()
            steps = f", {done} of {total}" if total else ""
            say_aside(f"still running: {text}{steps}")

    return rehearse(study, files, reading=options.model_dump(exclude_defaults=True), tell=tell, person=person)


def _new_folder(kind: str) -> Path:
    first = Path("runs") / time.strftime(f"{kind}-%Y%m%d-%H%M%S")
    numbered = (first.with_name(f"{first.name}-{number}") for number in itertools.count(2))
    return next(path for path in itertools.chain([first], numbered) if not path.exists())


def await_answer(job: "JobHandle", output: Path | None, *, as_json: bool) -> None:
    """Wait for a proposed study, and show its answer. The job's folder has the files; `output` gets a copy."""
    from p2pfl.studies.job.columns import ANSWER_FOLDER
    from p2pfl.studies.job.kind import save_answer

    answer = job.wait(tell=say_aside).result()
    folder = output or job.finished().folder / ANSWER_FOLDER
    judgment = job.judgment()
    if output is not None:
        save_answer(answer, output)
    _show(answer, folder, judgment, as_json=as_json)


def _show(answer: "Answer", folder: Path, judgment: "Judgment", *, as_json: bool) -> None:
    """Print an answer. The `judgment` says what the study can reveal about one person."""
    from p2pfl.commands.text.verdict import verdict_lines

    lines = [f"the answer's files are in {folder}"]
    if "model.json" in answer.models:
        lines.append(f"next: p2pfl predict {quoted(folder)} FILE, or p2pfl evaluate, importance or export")
    if as_json:
        emit(answer.to_json() | {"folder": str(folder), "judgment": judgment.to_json()})
    else:
        say_all([*answer.lines(), "", *verdict_lines(judgment), *lines])


def say_aside(line: str) -> None:
    """Print progress to standard error, so that it does not mix with the answer."""
    typer.echo(printable(line), err=True)
