"""Drafts the terms of a training from a job's file. Needs torch, to create the initial model."""

import shutil
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

from pydantic import PlainValidator

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.contribution_terms import ContributionTerms
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings, merged, validate
from p2pfl.core.table_terms import TableTerms
from p2pfl.core.terms import Names, PrivacyTerms, SecurityTerms, Sha256
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.task import load_agreed_task, make_model
from p2pfl.learning.vector import load_model
from p2pfl.node.charter.cohorts import with_cohorts
from p2pfl.node.charter.new_charter import draft_charter, source_and_version
from p2pfl.node.charter.noise_terms import (
    COST_OF_NOISE,
    EPSILON,
    SCALES_ARE_SEEN,
    Epsilon,
    epsilon_from,
    has_least_noise,
    refuse_noise_beside,
    setting_against_noise,
    task_against_noise,
    with_epsilon,
    with_least_noise,
    with_noise,
)
from p2pfl.node.disk.charter_file import files_of, load_any_charter
from p2pfl.node.disk.first_release import oldest_release
from p2pfl.node.disk.run_files import AVERAGE_FILE
from p2pfl.node.disk.start_file import metadata_in, write_over
from p2pfl.node.disk.store import read_bytes, sha256_of, write_atomic
from p2pfl.node.disk.tensor_file import tensors_in
from p2pfl.node.jobs.kind import Job, Request, Values
from p2pfl.tables.draft import BATCH, draft_table, with_scales
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import options_of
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
        epsilon: the budget of noise for each row, or `none`. By default only the task `tabular` has noise.
        name: a title.
        contributions: true, or the keys of `p2pfl.core.contribution_terms.ContributionTerms`.
        seed: of the initial model.
        start: a checkpoint to start from: a safetensors file, or a folder from `save_pretrained`.
        model: `file` names the initial model. Its other keys, if given, must be true of it.
        security, version: may stand in a charter that serves as a job's file, if they change nothing.
    """

    target: str | None = None
    columns: Names | None = None
    epsilon: Annotated[Epsilon | None, PlainValidator(epsilon_from)] = None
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

    def sections(self) -> dict[str, Any]:
        """Return the tables of a charter that the job's file has."""
        return {key: getattr(self, key) for key in SECTIONS if getattr(self, key) is not None}

    def example_settings(self) -> dict[str, Any]:
        """Return the keys that the job's file has in `privacy.examples`."""
        examples = (self.privacy or {}).get("examples")
        return examples if isinstance(examples, dict) else {}


def draft_training(request: Request) -> tuple[str, Values]:
    """Return a training's title and terms, and write its files.

    Raises:
        InvalidConfig: a setting is wrong.
    """
    given = _job_file(request)
    draft = _new(request, given) if request.continues is None else _continued(request, request.continues, given)
    draft = draft.model_copy(update={"invited": tuple(request.invited)}).grown()
    if "regroup" not in (given.averaging or {}):
        draft = with_cohorts(draft, range(request.min_members, len(request.invited) + 1))
    terms = draft.model_dump(mode="json", exclude=set(BaseCharter.model_fields), exclude_none=True)
    if given.contributions is not False:
        asked = {} if given.contributions is True else given.contributions
        terms["contributions"] = validate(ContributionTerms, asked, "the job: contributions").model_dump()
    _tell_costs(request, draft)
    table = draft.task.table
    title = f"train {draft.task.source}" if table is None else f"predict {table.target.column}"
    return given.name or title, terms


def _job_file(request: Request) -> _JobFile:
    """Return what the proposer asks for, if its keys go together."""
    values = dict(request.values)
    if isinstance(values.get("task"), str):
        values["task"] = {"source": values["task"]}
    given = validate(_JobFile, values, "the job")
    if given.version != 1 or given.security not in (None, load_any_charter(request.home.charter_path).security):
        raise InvalidConfig("the job: version and security belong to the consortium's charter; remove them")
    if given.start is not None and given.model is not None:
        raise InvalidConfig("the job has both start and model; remove one")
    if given.contributions is not False and (given.start is not None or given.model is not None):
        raise InvalidConfig("the job: contributions need an untrained model; remove them, or start and model")
    examples = given.example_settings()
    if given.epsilon == "none" and examples:
        raise InvalidConfig("the job has both epsilon = none and privacy.examples; remove one")
    if given.epsilon is not None and examples.get("epsilon", given.epsilon) != given.epsilon:
        raise InvalidConfig("the job has both epsilon and another privacy.examples.epsilon; remove one")
    return given


def _tell_costs(request: Request, draft: Charter) -> None:
    """Tell the proposer what the noise costs, and who needs a new release."""
    if has_least_noise(draft):
        request.tell(COST_OF_NOISE)
    release, _ = oldest_release(draft)
    if release != "0.3.0":
        return
    others = ", ".join(name for name in request.invited if name != request.home.config.name)
    line = f"{others} must run p2pfl {release} or later to approve; p2pfl doctor shows who has to upgrade"
    if request.continues is None and draft.task.source in BUILT_IN:
        version = 2 if draft.task.source == "tabular" else 1
        line += f". For members with 0.2.0, propose --task {draft.task.source}@{version} --epsilon none"
    request.tell(line)


def _new(request: Request, given: _JobFile) -> Charter:
    task = _task(request, given)
    source, version = source_and_version(task)
    sections = given.sections()
    epsilon = _epsilon(request, given, source, version)
    if epsilon != "none":
        sections = with_noise(sections, epsilon)
    table = _table(request, given, has_noise="privacy" in sections)
    if source == "tabular" and table is None:
        raise InvalidConfig("the job has no task; name the column to predict with --target, or a task in a job's file")
    if given.target is not None and "privacy" not in sections:
        sections = merged({"training": {"batch_size": _batch_for(request, given.target)}}, sections)
    start = None if given.start is None else request.beside / given.start
    # Whoever names a version of the task may have members with the release that brought it, which knows no seed.
    draft = draft_charter(
        request.files,
        "job",
        task,
        sections,
        given.seed,
        table,
        request.dataset.data,
        start=start,
        tell=request.tell,
        names_seed=version is None,
    )
    if given.task.sha256 not in (None, draft.task.sha256):
        raise InvalidConfig(f"the job: task.sha256 is not that of {task}; correct it, or remove it")
    return draft if given.model is None else _with_model(request, draft, given.model)


def _task(request: Request, given: _JobFile) -> str:
    """Return the task as `draft_charter` takes it, and copy the file of the proposer's own."""
    source = given.task.source or "tabular"
    versions = list(BUILT_IN.get(source, ()))
    if given.task.sha256 in versions:
        return f"{source}@{versions.index(given.task.sha256) + 1}"
    file, colon, name = source.rpartition(":")
    if not colon:
        return source
    write_atomic(request.files / Path(file).name, read_bytes(request.beside / file, "the task's file"))
    return f"{Path(file).name}:{name}"


def _epsilon(request: Request, given: _JobFile, source: str, version: str | None) -> Epsilon:
    """Return the epsilon of the noise to draft for a new training; `none` also if it has a whole `privacy` of its own.

    Raises:
        InvalidConfig: the proposer asks for noise, and names something that excludes it.
    """
    if given.epsilon == "none":
        return "none"
    if _has_own_privacy(given):
        if given.epsilon is not None:
            raise InvalidConfig("the job has both epsilon and its own privacy; remove one")
        return "none"
    # Single keys, such as `privacy.examples.clip`, ask for noise, too, and are laid over the drafted ones.
    is_asked = given.epsilon is not None or bool(given.example_settings())
    if not is_asked and source != "tabular":
        return "none"
    obstacle = setting_against_noise(given.sections()) or task_against_noise(source, version)
    obstacle = obstacle or _key_against_noise(request, given)
    if not obstacle:
        return given.epsilon or EPSILON
    if is_asked:
        refuse_noise_beside(obstacle)
    request.tell(f"this training has no noise, because that does not work with {obstacle}")
    return "none"


def _has_own_privacy(given: _JobFile) -> bool:
    """Return whether the job's `privacy` is meant as the whole table, and not as single keys over a drafted one."""
    if given.privacy is None:
        return False
    with suppress(InvalidConfig):
        validate(PrivacyTerms, given.privacy, "the job: privacy")
        return True
    # Noise in sums is never drafted, so what is wrong with it is an error of the proposer's own terms.
    return not given.example_settings() or "samples_min" in given.example_settings()


def _key_against_noise(request: Request, given: _JobFile) -> str:
    """Return what, outside the sections of a charter, excludes noise for each row; empty if nothing does."""
    if given.contributions is not False:
        return "contributions"
    if (given.task.table or {}).get("scaling") == "session":
        return "task.table.scaling = session"
    initial = given.start or (given.model or {}).get("file")
    with suppress(InvalidConfig):  # loading the file says what is wrong with it
        if isinstance(initial, str) and "scaling.measured" in tensors_in(request.beside / initial):
            return f"the model {initial}, which has task.table.scaling = session"
    return ""


def _table(request: Request, given: _JobFile, *, has_noise: bool) -> TableTerms | None:
    """Return the table's terms: those in the job's file, over those that are drafted from the proposer's table."""
    written = given.task.table
    if given.target is None and given.columns is not None:
        raise InvalidConfig("the job names columns, but not the one to predict; add --target")
    if given.target is None and written is None:
        return None
    drafted: dict[str, Any] = {}
    review: tuple[Note, ...] = ()  # what the proposer should look at in the draft
    if given.target is not None:
        drafted, review = _drafted_table(request, given.target, given.columns)
    values = merged(drafted, written or {})
    if drafted and isinstance(values["target"], dict) and "classes" in values["target"]:
        # Classes that are numbers are drafted as one number if the proposer has few rows of some.
        range_keys = drafted["target"].keys() & {"low", "high", "outside", "notation"}
        values["target"] = {key: value for key, value in values["target"].items() if key not in range_keys}
    scaling = values.setdefault("scaling", "charter" if has_noise else "session")
    # A table that is written out with its scales takes nothing from the proposer's rows.
    is_written_out = given.target is None and "scaling" in (written or {})
    if scaling == "charter" and not is_written_out:
        unscaled = values
        values = with_scales(unscaled, _path_of(request), options_of(request.dataset.data))
        if values != unscaled:
            review = (*review, Note("review", SCALES_ARE_SEEN))
    table = validate(TableTerms, values, "the job: task.table")
    # Where the job's file changes a drafted range, a note about cells outside the drafted one is out of date. The check
    # of the proposer's data tells what is outside the new one.
    before, after = _ranges(drafted), _ranges(values)
    changed = {name for name in before if before[name] != after.get(name)}
    for note in review:
        if not (note.kind == "outside_draft" and note.column in changed):
            request.tell(f"- {note}")
    if given.target is not None:
        request.tell("the columns' ranges and values come from your table; all whom you invite will see them")
    return table


def _path_of(request: Request) -> Path:
    path = request.dataset.data.get("path")
    if not isinstance(path, str):
        raise InvalidConfig(f"the data set {request.dataset.name} names no table; give it a path in peer.toml")
    return Path(path)


def _drafted_table(
    request: Request, target: str, wanted: tuple[str, ...] | None
) -> tuple[dict[str, Any], tuple[Note, ...]]:
    """Return the target and the wanted columns as the proposer's table has them, and the lines to review."""
    path = _path_of(request)
    drafted = draft_table(path, target, options_of(request.dataset.data))
    values = drafted.terms.model_dump(exclude={"scaling"}, exclude_none=True)
    usable = values["columns"]
    if unknown := sorted(set(wanted or ()) - usable.keys()):
        raise InvalidConfig(
            f"{path}: has no usable column {unknown[0]!r} beside the target; it has {', '.join(usable)}"
        )
    unused = set() if wanted is None else usable.keys() - set(wanted)
    values["columns"] = {name: _tolerant(terms) for name, terms in usable.items() if name not in unused}
    return values, tuple(note for note in drafted.review if note.column not in unused)


def _ranges(table: Values) -> dict[str, tuple[float | None, float | None]]:
    if not table:
        return {}
    columns = {**table["columns"], table["target"]["column"]: table["target"]}
    return {name: (terms.get("low"), terms.get("high")) for name, terms in columns.items()}


def _tolerant(column: Values) -> dict[str, Any]:
    """Return a column's terms with room for the tables that the proposer has not seen: gaps, and a few other values."""
    room = {"outside": "clip"} if column["kind"] == "number" else {"other": True}
    return {**column, "missing": "zero", **room}


def _batch_for(request: Request, target: str) -> int:
    """Return the usual batch, or less for a small table: a batch of all rows would give an update no randomness."""
    rows = len(read_table(_path_of(request), {}, options_of(request.dataset.data), texts=[target]))
    return max(MIN_BATCH, min(BATCH, rows // 4))


def _with_model(request: Request, draft: Charter, model: Values) -> Charter:
    """Return the draft with the initial model that the job's file names."""
    if not isinstance(model.get("file"), str):
        raise InvalidConfig("the job: model.file must name the initial model; add it, or remove the table model")
    source, path = request.beside / model["file"], request.files / draft.model.file
    load_model(source, make_model(load_agreed_task(draft, request.files).task))
    shutil.copyfile(source, path)
    copied = draft.model.model_dump() | {"sha256": sha256_of(path, "the initial model"), "seed": None}
    changed = draft.model_dump() | {"model": {**copied, **model, "file": draft.model.file}}
    return validate(Charter, changed, "the job")


def _continued(request: Request, earlier: Job[Charter], given: _JobFile) -> Charter:
    """Return an earlier job's terms with other settings, and with its last average as the initial model."""
    if fixed := sorted(given.model_fields_set - {"name", "epsilon", "security", "version", *SECTIONS}):
        raise InvalidConfig(f"the job: {fixed[0]} does not apply with --continue, which keeps the task and the model")
    before = earlier.charter
    values = _continued_terms(before, given)
    for name in files_of(before):
        shutil.copyfile(earlier.files / name, request.files / name)
    path = request.files / before.model.file
    write_over(path, earlier.folder / "run" / AVERAGE_FILE, path, metadata_in(path))
    values = merged(values, {"model": {"sha256": sha256_of(path, "the initial model"), "seed": None}})
    draft = validate(Charter, values, "the job")
    if before.privacy is None and draft.privacy is not None:
        request.tell("the earlier model was trained without noise; this job's epsilon does not cover what that shows")
    return draft


def _continued_terms(before: Charter, given: _JobFile) -> dict[str, Any]:
    """Return an earlier job's tables with the new settings. Its noise, or lack of it, stays unless they change it."""
    asks_for_noise = given.epsilon not in (None, "none")
    if asks_for_noise and before.task.all_member_rounds:
        raise InvalidConfig(
            "the job: epsilon does not apply, because the earlier model is scaled by sums that had no noise; remove "
            "it, or propose a new training without --continue"
        )
    values = before.model_dump(exclude_none=True) if given.epsilon is None else with_epsilon(before, given.epsilon)
    for key in ("members", "signatures", "salts", "contributions"):
        values.pop(key, None)
    values = merged(values, given.sections())
    examples = given.example_settings()
    if "samples_min" in examples and "rate" not in examples:
        values = merged(values, {"privacy": {"examples": {"rate": None}}})
    noise_follows_from_terms = (asks_for_noise or has_least_noise(before)) and "noise" not in examples
    return with_least_noise(values) if noise_follows_from_terms else values
