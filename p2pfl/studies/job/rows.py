"""Reads the rows that a member gives to a study, and keeps a record of them in the job's folder.

A *study* is a statistic that members compute together. If two studies use nearly the same rows, the difference of their
answers shows the few rows by which they differ. Such studies are called *near*. To find them, the record has a *sketch*
of the rows: counts from which the difference to another study's rows can be estimated (see `study_history`).

1. When a person is to approve the study, `record_and_warn` writes the record, and warns of near studies.
2. When the study starts, `count_start` compares the rows with the record. Before the first start they may have changed,
   unless that makes a further study near. Afterwards they must stay the same, also for a new start after a crash.

A category column has *levels*: the values that the study lists, and a last level for all values that it does not list.
"""

import os
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path

from p2pfl.core.causes import Cause, caused_by
from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.exact_sum.machine import MAX_STARTS
from p2pfl.node.disk.dataset import Dataset
from p2pfl.node.jobs.kind import JobFailed, OwnJob
from p2pfl.studies.answer import MODEL_FILE
from p2pfl.studies.catalog import StudyCharter
from p2pfl.studies.job.columns import propensity_model
from p2pfl.studies.job.history import OwnRows, keep_own_rows, near_jobs, read_own_rows
from p2pfl.studies.levels import Schema
from p2pfl.studies.overlap import Sketch, as_listed, digest_of, sketch_of
from p2pfl.studies.study import Prepared, Study


def table_path(dataset: Dataset) -> Path:
    """Return the file of a data set."""
    if not isinstance(path := dataset.data.get("path"), str | os.PathLike):
        raise InvalidConfig(
            f"the data set {dataset.name} has no path; a study needs a table, so add it in peer.toml",
            settings=("dataset",),
        )
    return Path(path)


def with_model_in(study: Study, folder: Path) -> Study:
    """If a study names a model file, point it to the copy in `folder`. The proposer's path must never be opened."""
    return study.changed(model=str(folder / MODEL_FILE)) if getattr(study, "model", "") else study


@caused_by(Cause.TABLE)
def prepared_rows(
    job: OwnJob[StudyCharter], study: Study, columns: Schema, *, verifies: bool = False
) -> tuple[Prepared, Iterable[str]]:
    """Read this member's table; return the study's rows with all warnings, and other notes on the reading.

    With `verifies`, a table that would give a wrong answer is refused. A job that has begun keeps its reading.
    """
    from p2pfl.studies.files import read_study_rows  # noqa: PLC0415
    from p2pfl.studies.stops import read_cells, table_stops  # noqa: PLC0415
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415
    from p2pfl.tables.stops import verify_settled, without_allowed  # noqa: PLC0415

    options = options_of(job.dataset.data)
    rows, notes = read_study_rows(study, table_path(job.dataset), columns, options, propensity_model(job))
    path = table_path(job.dataset)
    if verifies:
        stops = table_stops(
            study, read_cells(study, path, options), rows, job.charter.columns, job.charter.scales or {}
        )
        verify_settled(path, [*notes, *stops], options)
    try:
        prepared = with_model_in(study, job.files).prepare(rows)
    except InvalidConfig as error:
        raise error.at(path) from error
    if verifies:
        verify_settled(path, prepared.warnings, options)
    # Rare values count as other by design. Frequent ones that the terms lack get a warning of their own.
    warnings = [note for note in notes if note.is_warning and note.kind != "other"]
    unsettled = without_allowed([*warnings, *prepared.warnings], options)
    prepared = replace(prepared, warnings=tuple(unsettled), derive=options.derive)
    return prepared, [note for note in notes if note not in warnings]


def record_and_warn(job: OwnJob[StudyCharter], study: Study, prepared: Prepared) -> list[str]:
    """Record the study's rows, unless it has started. Return warnings on how its answer could show single people."""
    from p2pfl.studies.rehearsal import lacking_outcomes  # noqa: PLC0415

    sketch = sketch_of(prepared.rows, study.by)
    near = near_jobs(job, sketch, study.min_rows)
    record = read_own_rows(job.folder)
    if record is None or not record.starts:
        listed = {name: list(column.levels[:-1]) for name, column in prepared.rows.items() if column.levels}
        new_record = OwnRows(dataset=job.dataset.name, digest=digest_of(prepared.rows), near=list(near), levels=listed)
        keep_own_rows(job.folder, new_record, sketch)
    rare = _rare_value_warnings(study, prepared)
    return [*nearness_warnings(near), *rare, *lacking_outcomes(study, {"this table": prepared.rows})]


def _rare_value_warnings(study: Study, prepared: Prepared) -> list[str]:
    """Warn of each category in which most rows have an unlisted value.

    Such a column is probably an id or an amount. By listing a value of it, a proposer could test for a single row.
    """
    warnings = []
    for name, column in prepared.rows.items():
        if not column.levels or name in study.levels:
            continue
        if 2 * column.unlisted_rows() > column.counts().sum():
            warnings.append(
                f"most rows have a rare value of {name}; the answer can show whether any row has a listed one"
            )
    return warnings


def nearness_warnings(near: Mapping[str, int]) -> list[str]:
    """Return a warning for each near study. `near` maps its job's id to the number of rows that differ."""
    return [
        f"the rows differ from those of job {other[:8]} by only {rows}; both answers together can show these rows. "
        "If people were removed or added, refuse this study or do not propose it, until many more rows have changed. "
        "If missing values are the cause, give both studies the same --complete COLUMNS, or derive a filled column"
        for other, rows in near.items()
    ]


@caused_by(Cause.TABLE)
def count_start(job: OwnJob[StudyCharter], prepared: Prepared) -> int:
    """Record that the study starts with these rows, and return how often it has started before."""
    before = read_own_rows(job.folder)
    digest = digest_of(prepared.rows)
    if before is None or (before.starts and before.digest != digest):
        raise JobFailed(
            "the rows have changed since the study began; two answers would show the change. Propose it anew"
        )
    if before.starts >= MAX_STARTS:
        raise JobFailed(f"the study has started {MAX_STARTS} times; propose it anew")
    # At the first start, the rows may differ from those that were checked. The record then gets their sketch.
    new_sketch = None if before.starts else _sketch_if_changed(job, prepared, before)
    keep_own_rows(job.folder, before.model_copy(update={"digest": digest, "starts": before.starts + 1}), new_sketch)
    return before.starts


def _sketch_if_changed(job: OwnJob[StudyCharter], prepared: Prepared, record: OwnRows) -> Sketch | None:
    """Return the sketch of rows that have changed since their record; None if they have not.

    Raises:
        JobFailed: they are now near those of a study that was not among the warnings at the approval.
    """
    # Other members may have listed more values when they approved. That does not change the rows, so it is undone.
    rows = as_listed(prepared.rows, record.levels)
    if digest_of(rows) == record.digest:
        return None
    sketch = sketch_of(rows, job.charter.study.by)
    near = near_jobs(job, sketch, job.charter.study.min_rows)
    if newly_near := near.keys() - set(record.near):
        raise JobFailed(f"the rows have changed, and now differ by few from job {min(newly_near)[:8]}; propose it anew")
    return sketch
