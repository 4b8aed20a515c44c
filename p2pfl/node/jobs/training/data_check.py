"""Checks a member's data set against a training job, by reading it as the training will.

A job's *task* is the code that reads the data and defines the model. The built-in task `tabular` reads a table, and
gets a detailed report here. The report may quote cells, so it is shown only to the member's own operator.
"""

from pathlib import Path
from typing import NamedTuple

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import TableTerms
from p2pfl.node.charter.noise_terms import few_rows_notes
from p2pfl.node.jobs.kind_inputs import OwnJob
from p2pfl.node.jobs.training.summary import SCRIPT

SHOWN_FAULTS = 3
WIDER_RANGE = "correct them, or have the job proposed again with a wider range"
HELD_OUT = 5
"""Without a `test_path`, one row in so many is held out."""


class DataReport(NamedTuple):
    """How a data set fits a training.

    Attributes:
        examples: how many the member trains on; 0 if the task does not tell.
        notes: how the data was read.
        warnings: what may spoil the model, such as numbers that were clipped or may have another unit.
    """

    examples: int
    notes: tuple[str, ...]
    warnings: tuple[str, ...] = ()


def table_of(charter: Charter) -> TableTerms | None:
    """Return the terms of a training's table if p2pfl's own code reads it; else None."""
    return charter.task.table if charter.task.source == "tabular" else None


def data_report(job: OwnJob[Charter]) -> DataReport:
    """Read this member's data. That runs a task's file, if the job has one.

    Raises:
        InvalidConfig: the data does not fit.
    """
    charter = job.charter
    if charter.task.source == SCRIPT:
        note = "this job trains in a script of yours, which calls p2pfl.join with its id once you have approved"
        return DataReport(0, (note,))
    table = table_of(charter)
    if table is None:
        report = _task_report(job)
    elif charter.task.is_tabular_3:
        report = _translated_report(job, table)
    else:
        report = _checked_report(job, table)
    _verify_enough_examples(job, report)
    return report


def _verify_enough_examples(job: OwnJob[Charter], report: DataReport) -> None:
    """Refuse a data set that is smaller than the job's noise for single examples assumes, if it has such noise."""
    privacy = job.charter.privacy
    if privacy is None or privacy.examples is None or privacy.examples.samples_min is None:
        return
    samples_min = privacy.examples.samples_min
    # The report on a table only estimates how many rows are held out, so there the task must count the examples.
    examples = report.examples if table_of(job.charter) is None else _task_report(job).examples
    if 0 < examples < samples_min:
        raise InvalidConfig(
            f"the data set {job.dataset.name} has {examples} training examples, fewer than "
            f"privacy.examples.samples_min = {samples_min}, so the noise would not protect them; refuse the job"
        )


def _task_report(job: OwnJob[Charter]) -> DataReport:
    """Let the task's own code read the data set."""
    from p2pfl.learning.loading.members import task_of_member  # noqa: PLC0415 - loads torch
    from p2pfl.learning.task import load_agreed_task, read_data  # noqa: PLC0415 - loads torch

    charter = job.charter
    dataset = job.dataset
    task = task_of_member(load_agreed_task(charter, job.files).task, charter, dataset.data)
    examples = len(read_data(task, dataset.data).train)
    notes = [f"the data set {dataset.name} has {examples} training examples", *few_rows_notes(charter, examples)]
    if not examples:  # A task with its own training loop need not say how many examples it has.
        notes = [f"the task has opened the data set {dataset.name}"]
    if keys := dataset.task_keys():
        notes.append(f"the task gets these keys of the data set, which limit nothing: {', '.join(keys)}")
    return DataReport(examples, tuple(notes))


def _translated_report(job: OwnJob[Charter], table: TableTerms) -> DataReport:
    """Read a table as version 3 of `tabular` does: a cell that does not fit gives a note, and is no error."""
    from p2pfl.node.disk.kept_answers import notes_on_answers, with_kept_answers  # noqa: PLC0415
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415
    from p2pfl.tables.translate import encode_rows  # noqa: PLC0415

    dataset = job.dataset
    # The "kept answers" are stored decisions on how to read the file, such as which line is its header.
    options = options_of(with_kept_answers(job.home.path, dataset.data))
    notes = [*notes_on_answers(job.home.path, dataset.data)]
    training_path = dataset.table_path()
    test_path = _test_path(job)
    try:
        translated = encode_rows(training_path, table, options)
        rows = len(translated.targets)
        notes += translated.notes
        if test_path is not None:
            notes += [note.after(test_path.name) for note in encode_rows(test_path, table, options).notes]
    except InvalidConfig as error:
        raise InvalidConfig(f"the data set {dataset.name} does not fit the job: {error}") from error
    warnings = [str(note) for note in notes if note.is_warning]
    if not rows:
        warnings.append(f"no row has a usable {table.target.column}, so this member adds nothing to the model")
    fits = f"the data set {dataset.name} fits: {training_path}, {rows} rows"
    read = (f"read: {note}" for note in notes if not note.is_warning)
    return DataReport(_training_rows(job, rows), (fits, *read, *few_rows_notes(job.charter, rows)), tuple(warnings))


def _checked_report(job: OwnJob[Charter], table: TableTerms) -> DataReport:
    """Read a table as versions 1 and 2 of `tabular` do: a cell that does not fit is an error."""
    training_path = job.dataset.table_path()
    rows, notes = _check_file(job, table, training_path)
    if (test_path := _test_path(job)) is not None:
        _, test_notes = _check_file(job, table, test_path)
        notes += test_notes
    fits = f"the data set {job.dataset.name} fits: {training_path}, {rows} rows"
    return DataReport(_training_rows(job, rows), (fits, *notes))


def _check_file(job: OwnJob[Charter], table: TableTerms, path: Path) -> tuple[int, list[str]]:
    """Return a file's number of rows, and notes on how it was read. Raise `InvalidConfig` if it does not fit."""
    from p2pfl.tables.check import check_table  # noqa: PLC0415 - loads Arrow
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415

    checked = check_table(path, table, options_of(job.dataset.data), with_inputs=False)
    if faults := checked.problems:
        # Show several at once. A job's terms cannot be edited, so each fault found later may cost a new proposal.
        shown = ". Also: ".join(
            f"{fault.problem}; {WIDER_RANGE}" if fault.needs_wider_range else fault.line
            for fault in faults[:SHOWN_FAULTS]
        )
        more = f" (and {len(faults) - SHOWN_FAULTS} more)" if len(faults) > SHOWN_FAULTS else ""
        raise InvalidConfig(f"the data set {job.dataset.name} does not fit the job: {shown}{more}")
    notes = [f"read: {note}" for note in checked.notes]
    notes += [f"check this: {line}" for profile in checked.profiles for line in profile.warnings]
    return checked.rows, notes


def _test_path(job: OwnJob[Charter]) -> Path | None:
    """Return the data set's separate file of held-out rows, if it has one."""
    test_path = job.dataset.data.get("test_path")
    return None if test_path is None else Path(test_path)


def _training_rows(job: OwnJob[Charter], rows: int) -> int:
    """Return about how many of the `rows` in the training file are trained on, and not held out."""
    return rows - rows // HELD_OUT if _test_path(job) is None else rows
