"""Drafts the terms of a training from a job's file. Needs torch, to create the initial model."""

import shutil
from pathlib import Path
from typing import Any

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.contribution_terms import ContributionTerms
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings, merged, validate
from p2pfl.core.table_terms import TableTerms
from p2pfl.core.terms import Names, SecurityTerms, Sha256
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.task import load_agreed_task, make_model
from p2pfl.learning.vector import load_model
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.disk.charter_file import files_of, load_any_charter
from p2pfl.node.disk.run_files import AVERAGE_FILE
from p2pfl.node.disk.start_file import metadata_in, write_over
from p2pfl.node.disk.store import read_bytes, sha256_of, write_atomic
from p2pfl.node.jobs.kind import Job, Request, Values
from p2pfl.tables.draft import BATCH, draft_table
from p2pfl.tables.read_options import options_of
from p2pfl.tables.summary import OUTSIDE_DRAFT
from p2pfl.tables.table import read_table

SECTIONS = ("training", "averaging", "privacy", "deadlines")
MIN_BATCH = 8


class _Task(Settings):
    source: str | None = None
    sha256: Sha256 | None = None
    table: dict[str, Any] | None = None


class _JobFile(Settings):
    """A training's own keys. The sections are those of a charter, and are checked as part of it.

    Attributes:
        target: the column to predict. The table's terms are then drafted from the proposer's data set.
        columns: the columns to predict it from; None for all that are usable.
        name: a title.
        contributions: true, or the keys of `p2pfl.core.contribution_terms.ContributionTerms`.
        seed: of the initial model.
        start: a checkpoint to start from: a safetensors file, or a folder from `save_pretrained`.
        model: `file` names the initial model. Its other keys, if given, must be true of it.
        security, version: may stand in a charter that serves as a job's file, if they change nothing.
    """

    target: str | None = None
    columns: Names | None = None
    task: _Task = _Task()
    name: str | None = None
    contributions: bool | dict[str, Any] = False
    seed: int = 0
    start: str | None = None
    model: dict[str, Any] | None = None
    training: dict[str, Any] | None = None
    averaging: dict[str, Any] | None = None
    privacy: dict[str, Any] | None = None
    deadlines: dict[str, Any] | None = None
    security: SecurityTerms | None = None
    version: int = 1


def draft_training(request: Request) -> tuple[str, Values]:
    """Return a training's title and terms, and write its files.

    Raises:
        InvalidConfig: a setting is wrong.
    """
    values = dict(request.values)
    if isinstance(values.get("task"), str):
        values["task"] = {"source": values["task"]}
    given = validate(_JobFile, values, "the job")
    if given.version != 1 or given.security not in (None, load_any_charter(request.home.charter_path).security):
        raise InvalidConfig("the job: version and security belong to the consortium's charter; remove them")
    sections = {key: values[key] for key in SECTIONS if values.get(key) is not None}
    draft = (
        _new(request, given, sections) if request.continues is None else _continued(request, request.continues, given)
    )
    draft, table = draft.model_copy(update={"invited": tuple(request.invited)}).grown(), draft.task.table
    title = f"predict {table.target.column}" if table is not None else f"train {draft.task.source}"
    terms = draft.model_dump(mode="json", exclude=set(BaseCharter.model_fields), exclude_none=True)
    if given.contributions is not False:
        if given.start is not None or given.model is not None:
            raise InvalidConfig("the job: contributions need an untrained model; remove them, or start and model")
        asked = {} if given.contributions is True else given.contributions
        terms["contributions"] = validate(ContributionTerms, asked, "the job: contributions").model_dump()
    return given.name or title, terms


def _new(request: Request, given: _JobFile, sections: Values) -> Charter:
    source = given.task.source or "tabular"
    if source not in BUILT_IN and ":" in source:
        file, _, name = source.rpartition(":")
        write_atomic(request.files / Path(file).name, read_bytes(request.beside / file, "the task's file"))
        source = f"{Path(file).name}:{name}"
    table = _table(request, given, sections)
    if source == "tabular" and table is None:
        raise InvalidConfig("the job has no task; name the column to predict with --target, or a task in a job's file")
    if given.target is not None and "privacy" not in sections and "batch_size" not in sections.get("training", {}):
        sections = merged(sections, {"training": {"batch_size": _batch_for(request, given.target)}})
    if given.start is not None and given.model is not None:
        raise InvalidConfig("the job has both start and model; remove one")
    start = None if given.start is None else request.beside / given.start
    draft = draft_charter(
        request.files, "job", source, sections, given.seed, table, request.dataset.data, start=start, tell=request.tell
    )
    if given.task.sha256 not in (None, draft.task.sha256):
        raise InvalidConfig(f"the job: task.sha256 is not that of {source}; correct it, or remove it")
    return draft if given.model is None else _with_model(request, draft, given.model)


def _table(request: Request, given: _JobFile, sections: Values) -> TableTerms | None:
    """Return the table's terms: those in the job's file, over those that are drafted from the proposer's table."""
    written = given.task.table
    if given.target is None:
        if given.columns is not None:
            raise InvalidConfig("the job names columns, but not the one to predict; add --target")
        return None if written is None else validate(TableTerms, written, "the job: task.table")
    path = request.dataset.data.get("path")
    if not isinstance(path, str):
        raise InvalidConfig(f"the data set {request.dataset.name} names no table; give it a path in peer.toml")
    drafted = draft_table(Path(path), given.target, options_of(request.dataset.data))
    values = drafted.terms.model_dump(exclude_none=True)
    for name in sorted({*(given.columns or ())} - values["columns"].keys()):
        raise InvalidConfig(
            f"{path}: has no usable column {name!r} beside the target; it has {', '.join(values['columns'])}"
        )
    unused = {name for name in values["columns"] if given.columns is not None and name not in given.columns}
    values["columns"] = {name: _tolerant(terms) for name, terms in values["columns"].items() if name not in unused}
    if "privacy" in sections:
        values = _scaled_by_ranges(values)
    table = validate(TableTerms, merged(values, written or {}), "the job: task.table")
    before, after = _ranges(drafted.terms), _ranges(table)
    # For these, the check of the proposer's data tells what is outside the range that holds.
    changed = tuple(f"{name}: " for name in before if before[name] != after.get(name))
    for line in drafted.review:
        if line.partition(":")[0] not in unused and not (line.startswith(changed) and OUTSIDE_DRAFT in line):
            request.tell(f"- {line}")
    request.tell("the columns' ranges and values come from your table; all whom you invite will see them")
    return table


def _ranges(table: TableTerms) -> dict[str, tuple[float | None, float | None]]:
    ranges = {name: (terms.low, terms.high) for name, terms in table.columns.items()}
    return ranges | {table.target.column: (table.target.low, table.target.high)}


def _tolerant(column: Values) -> dict[str, Any]:
    """Return a column's terms with room for the tables that the proposer has not seen: gaps, and a few other values."""
    return {**column, "missing": "zero", **({"outside": "clip"} if column["kind"] == "number" else {"other": True})}


def _batch_for(request: Request, target: str) -> int:
    """Return the usual batch, or less for a small table: a batch of all rows would give an update no randomness."""
    data = request.dataset.data
    return max(MIN_BATCH, min(BATCH, len(read_table(Path(data["path"]), {}, options_of(data), texts=[target])) // 4))


def _scaled_by_ranges(table: dict[str, Any]) -> dict[str, Any]:
    """Return a table's terms with a scaling that needs no sum over rows, which would have no noise."""
    scales = {
        name: {"mean": (terms["low"] + terms["high"]) / 2, "deviation": (terms["high"] - terms["low"]) / 4}
        for name, terms in table["columns"].items()
        if terms["kind"] == "number"
    }
    return merged(table, {"scaling": "charter", "columns": scales})


def _with_model(request: Request, draft: Charter, model: Values) -> Charter:
    """Return the draft with the initial model that the job's file names."""
    if not isinstance(model.get("file"), str):
        raise InvalidConfig("the job: model.file must name the initial model; add it, or remove the table model")
    source, path = request.beside / model["file"], request.files / draft.model.file
    load_model(source, make_model(load_agreed_task(draft, request.files).task))
    shutil.copyfile(source, path)
    found = draft.model.model_dump() | {"sha256": sha256_of(path, "the initial model")}
    changed = draft.model_dump() | {"model": {**found, **model, "file": draft.model.file}}
    return validate(Charter, changed, "the job")


def _continued(request: Request, earlier: Job[Charter], given: _JobFile) -> Charter:
    """Return an earlier job's terms with other settings, and with its last average as the initial model."""
    for key in sorted(given.model_fields_set - {"name", "security", "version", *SECTIONS}):
        raise InvalidConfig(f"the job: {key} does not apply with --continue, which keeps the task and the model")
    before = earlier.charter
    for name in files_of(before):
        shutil.copyfile(earlier.files / name, request.files / name)
    path = request.files / before.model.file
    write_over(path, earlier.folder / "run" / AVERAGE_FILE, path, metadata_in(path))
    values = before.model_dump(exclude={"members", "signatures", "salts", "contributions"}, exclude_none=True)
    sections = given.model_dump(include=set(SECTIONS), exclude_none=True)
    values = merged(values, {**sections, "model": {"sha256": sha256_of(path, "the initial model")}})
    return validate(Charter, values, "the job")
