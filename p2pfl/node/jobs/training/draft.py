"""Drafts the terms of a new or continued training from the proposer's settings, `given`.

A table's terms are drafted from the proposer's own table, unless `task.table` overrides them. All invited members see
them, so the proposer is told what they reveal.

A training on a table gets differential privacy by default, with the least noise that keeps epsilon. A setting that
excludes noise is an error if the proposer asked for noise; else the training gets none, and the proposer is told why.
"""

import shutil
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from p2pfl.core.algorithm_traits import traits_of
from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.contribution_terms import ContributionTerms
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import INPUTS_FILE
from p2pfl.core.settings import merged, validate
from p2pfl.core.table_terms import TableTerms
from p2pfl.core.terms import PROTECTION, PrivacyTerms
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.task import load_agreed_task, make_model
from p2pfl.learning.training_terms import verify_private_script
from p2pfl.node.charter.chosen_topology import among
from p2pfl.node.charter.constant_buffers import with_spared_buffers
from p2pfl.node.charter.default_bounds import with_bounds
from p2pfl.node.charter.default_stars import declines_last_sum, verify_masked_end, without_fallback
from p2pfl.node.charter.defaults import with_defaults
from p2pfl.node.charter.inherited_clip import warn_of_inherited_clip
from p2pfl.node.charter.new_charter import draft_charter, source_and_version
from p2pfl.node.charter.noise_terms import (
    COST_OF_NOISE,
    EPSILON,
    SCALES_ARE_SEEN,
    Epsilon,
    has_least_noise,
    refuse_noise_beside,
    setting_against_noise,
    task_against_noise,
    with_epsilon,
    with_least_noise,
    with_noise,
    with_script_noise,
)
from p2pfl.node.charter.training_deadline import pace_advice, with_start_for_scripts
from p2pfl.node.charter.word_size import with_exact_words, word_size_note
from p2pfl.node.disk.charter_file import load_any_charter
from p2pfl.node.disk.inputs_file import with_inputs
from p2pfl.node.disk.own_statistics import verify_saved_start
from p2pfl.node.disk.run_files import AVERAGE_FILE, JOBS_FOLDER, RUN_FOLDER
from p2pfl.node.disk.start_file import metadata_in, write_over
from p2pfl.node.disk.store import read_bytes, sha256_of, write_atomic
from p2pfl.node.disk.tensor_file import tensors_in
from p2pfl.node.jobs.kind import Job, Request, Values
from p2pfl.node.jobs.training.draft_algorithm import kept_files, undecided, with_algorithm, with_default_algorithm
from p2pfl.node.jobs.training.draft_base import proposed_start
from p2pfl.node.jobs.training.draft_shared import has_no_rounds, with_earlier_totals, with_sharing
from p2pfl.node.jobs.training.extrapolation import with_named_form
from p2pfl.node.jobs.training.job_file import SECTIONS, JobFile, job_file_of
from p2pfl.node.jobs.training.job_hints import with_hints
from p2pfl.node.jobs.training.job_inputs import proposed_inputs, tell_inputs
from p2pfl.node.jobs.training.summary import training_title
from p2pfl.tables.columns import matched_names
from p2pfl.tables.draft import BATCH, with_scales
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import options_of
from p2pfl.tables.table import read_table
from p2pfl.tables.written_terms import WRITE_COLUMN, draft_around

MIN_BATCH = 8

_NO_NOISE: Final = "none"
"""The epsilon that asks for a training without noise. An epsilon of None means that the proposer has not chosen."""


def draft_training(request: Request) -> tuple[str, Values]:
    """Return a training's title and terms, and write its files.

    Raises:
        InvalidConfig: a setting is wrong.
    """
    given = job_file_of(request)
    kept: tuple[str, ...] = ()
    if request.continues is None:
        draft = _new_training(request, given)
    else:
        draft = continued_training(request, request.continues, given)
        kept = declined_keys(request.continues.charter)
    if not draft.training.rounds and not draft.is_script:
        raise InvalidConfig(
            "the job: with 0 rounds it would train nothing, and only a script's job can evaluate; give --rounds 1 or "
            "more, or measure a finished job's model with `p2pfl evaluate`",
            settings=("training.rounds",),
            brief="must be at least 1",
        )
    draft = finished_draft(draft, request, given, request.continues, kept)
    # The fields of `BaseCharter`, such as name and members, describe the consortium, so the job's terms leave them out.
    terms = draft.model_dump(mode="json", exclude=set(BaseCharter.model_fields), exclude_none=True)
    # The job can measure what each member contributes. That setting is false, true for the defaults, or a table.
    if given.contributions is not False:
        asked = {} if given.contributions is True else given.contributions
        terms["contributions"] = validate(ContributionTerms, asked, "the job: contributions").model_dump()
    return given.name or training_title(draft), terms


def declined_keys(before: Charter) -> tuple[str, ...]:
    """Return the dotted names of the defaults that an earlier job has turned off, and that its terms thus lack."""
    return ("averaging.last_sum",) if declines_last_sum(before) else ()


def finished_draft(
    draft: Charter, request: Request, given: JobFile, earlier: Job[Charter] | None, kept: Collection[str]
) -> Charter:
    """Return the draft with its defaults, and tell the proposer what its settings cost.

    `kept` has the dotted names of keys that stay as an earlier job had them, and so get no default.
    """
    draft = draft.model_copy(update={"invited": tuple(request.invited), "forwarding": _has_forwarding(request)})
    if "edges" not in (given.averaging or {}):  # Any edges are an earlier job's.
        draft = draft.model_copy(update={"averaging": among(draft.averaging, request.invited)})
    draft = with_defaults(draft, given.sections(), min_members=request.min_members, without=kept)
    if draft.is_private_script:
        verify_private_script(draft.training)
    if has_least_noise(draft) and not draft.is_evaluation:
        has_persons = draft.can_sample_persons and request.dataset.person_column() is not None
        request.tell(COST_OF_NOISE.replace("each row", "each person") if has_persons else COST_OF_NOISE)
    if not draft.is_evaluation and (advice := pace_advice(draft)):
        request.tell(advice)
    if not draft.is_evaluation and (note := word_size_note(draft, request.files)):
        request.tell(note)
    if draft.training.share_moments and draft.obstacle_to_moments:
        request.tell(f"training.share_moments has no effect {draft.obstacle_to_moments}")
    tell_inputs(draft, request)
    before = None if earlier is None else earlier.charter
    draft = with_default_algorithm(draft, request, given, before)
    draft = with_hints(draft, request, given, before)
    if not given.sets_settle_rounds():
        verify_masked_end(draft)
        draft = without_fallback(draft)
    return draft if "start" in (given.deadlines or {}) else with_start_for_scripts(draft)


def _has_forwarding(request: Request) -> bool | None:
    """Return the consortium's term, which the job's charter will have, and on which its defaults depend."""
    return load_any_charter(request.home.charter_path).forwarding


def _new_training(request: Request, given: JobFile) -> Charter:
    """Return the draft of a training that starts anew, and write its initial model."""
    task = _task_source(request, given)
    source, version = source_and_version(task)
    if given.constant and source != "script":
        raise InvalidConfig("the job: constant applies only to scripts; remove it")
    sections, table_terms = _sections_and_table_terms(request, given, source, version)
    with proposed_start(request, given, is_script=source == "script") as (start, tell):
        draft = draft_charter(
            folder=request.files,
            name="job",
            task_source=task,
            terms={**sections, "forwarding": _has_forwarding(request)},
            seed=given.seed,
            table=table_terms,
            data=request.dataset.data,
            start=start,
            constant=given.constant,
            tell=tell,
            names_seed=True,
        )
        if start is not None:
            runs = request.home.path.glob(f"{JOBS_FOLDER}/*/{RUN_FOLDER}")
            verify_saved_start(request.files / draft.model.file, runs)
    if given.task.sha256 not in (None, draft.task.sha256):
        raise InvalidConfig(f"the job: task.sha256 is not that of {task}; correct it, or remove it")
    if given.model is not None:
        draft = _with_given_model(request, draft, given.model)
    if given.inputs is None and draft.model.inputs is None:  # A charter that serves as a job's file has the latter.
        return draft
    return with_inputs(draft, proposed_inputs(request.beside / (given.inputs or INPUTS_FILE), request.files))


def _sections_and_table_terms(
    request: Request, given: JobFile, source: str, version: str | None
) -> tuple[dict[str, Any], TableTerms | None]:
    """Return the given sections with defaults for noise and batch size; and the columns, if the task reads a table."""
    sections = with_sharing(given.sections(), given, is_script=source == "script")
    sections = with_named_form(sections, request.invited, is_script=source == "script")
    if "version" in given.model_fields_set:  # The file is a charter. If that has no patience, it wants none.
        sections = merged({"training": {"patience": None}}, sections)
    is_evaluation = source == "script" and has_no_rounds(sections)  # `with_sharing` has drafted its noise.
    epsilon = _NO_NOISE if is_evaluation else _epsilon_for(request, given, source, version)
    if epsilon != _NO_NOISE:
        sections = with_script_noise(sections, epsilon) if source == "script" else with_noise(sections, epsilon)
    has_noise = "privacy" in sections  # The proposer may also have written that section by hand.
    table_terms = _table_terms_for(request, given, has_noise=has_noise)
    if source == "tabular" and table_terms is None:
        raise InvalidConfig("the job has no task; name the column to predict with --target, or a task in a job's file")
    if given.target is not None and not has_noise:  # Noise comes with a batch size of its own.
        sections = merged({"training": {"batch_size": _batch_for(request, given.target)}}, sections)
    return sections, table_terms


def _task_source(request: Request, given: JobFile) -> str:
    """Return the task's name: `tabular`, `tabular@2` or `file.py:Class`. A task's file is copied into the job."""
    has_only_weights = given.start is not None and given.target is None and given.task.table is None
    source = given.task.source or ("script" if has_only_weights else "tabular")
    # A built-in task has a hash for each of its versions, which are numbered from 1.
    for version, sha256 in enumerate(BUILT_IN.get(source, ()), start=1):
        if sha256 == given.task.sha256:
            return f"{source}@{version}"
    file, colon, name = source.rpartition(":")
    if not colon:
        return source
    write_atomic(request.files / Path(file).name, read_bytes(request.beside / file, "the task's file"))
    return f"{Path(file).name}:{name}"


def _with_given_model(request: Request, draft: Charter, model: Values) -> Charter:
    """Return the draft with the initial model that the job's file names."""
    if not isinstance(model.get("file"), str):
        raise InvalidConfig("the job: model.file must name the initial model; add it, or remove the table model")
    from p2pfl.learning.vector import load_model  # noqa: PLC0415 - loads torch

    source = request.beside / model["file"]
    path = request.files / draft.model.file
    task = load_agreed_task(draft, request.files).task
    load_model(source, make_model(task), verify_ties=True)  # raises unless it fits the task
    shutil.copyfile(source, path)
    copied = draft.model.model_dump() | {"sha256": sha256_of(path, "the initial model"), "seed": None}
    model_terms = {**copied, **model, "file": draft.model.file}  # The copy keeps the draft's file name.
    return validate(Charter, draft.model_dump() | {"model": model_terms}, "the job")


def continued_training(request: Request, earlier: Job[Charter], given: JobFile) -> Charter:
    """Return an earlier job's terms with other settings, and with its last average as the initial model."""
    changeable = {"name", "epsilon", "weighted", "topology", "share_metrics", "hints", "security", "version", *SECTIONS}
    if fixed := sorted(given.model_fields_set - changeable):
        raise InvalidConfig(f"the job: {fixed[0]} does not apply with --continue, which keeps the task and the model")
    before = earlier.charter
    values = changed_terms(before, given, request.tell)
    draft = with_algorithm(with_earlier_totals(values, earlier, request.files), request, given, earlier)
    for name in kept_files(before, draft):
        shutil.copyfile(earlier.files / name, request.files / name)
    path = request.files / before.model.file
    last_average = earlier.folder / "run" / AVERAGE_FILE
    # The average has only the tensors that were trained. The others stay as in the earlier initial model.
    write_over(model=path, update=last_average, target=path, metadata=metadata_in(path))
    values = merged(
        draft.model_dump(exclude_unset=True), {"model": {"sha256": sha256_of(path, "the initial model"), "seed": None}}
    )
    draft = validate(Charter, values, "the job")
    warn_of_inherited_clip(before.training, draft.training, given.training or (), request.tell)
    if draft.averaging.bounds is None and draft.task.source not in BUILT_IN:
        draft = with_bounds(draft, load_agreed_task(draft, request.files).task)  # This member has run that code.
    if before.privacy is None and draft.privacy is not None:
        request.tell("the earlier model was trained without DP; this job's epsilon does not cover what that shows")
    if before.privacy is not None and draft.is_evaluation and draft.privacy is None:
        request.tell("the model was trained with DP; its epsilon does not cover the totals of this evaluation")
    return with_spared_buffers(draft, before, request.files, request.tell)


def changed_terms(before: Charter, given: JobFile, tell: Callable[[str], None]) -> dict[str, Any]:
    """Return an earlier job's terms with the new settings. Its noise, or lack of it, stays unless they change it."""
    if before.is_evaluation and (given.training or {}).get("rounds"):  # It has lost the training's noise and bounds.
        raise InvalidConfig("the earlier job is an evaluation, and has no settings for training; name a training job")
    asks_for_noise = given.epsilon not in (None, _NO_NOISE)
    # Some tasks begin with rounds in which all members sum their columns, to standardize them.
    was_scaled_by_sums = before.task.all_member_rounds > 0
    if asks_for_noise and was_scaled_by_sums:
        raise InvalidConfig(
            "the job: epsilon does not apply, because the earlier model is scaled by sums that had no noise; remove "
            "it, or propose a new job without --continue or --like"
        )
    before = undecided(before, given).model_copy(update={"hints": None})  # `with_hints` decides which of them stay.
    is_evaluation = before.is_evaluation or (before.is_script and has_no_rounds(given.sections()))
    epsilon = None if is_evaluation else given.epsilon  # `with_sharing` drafts an evaluation's noise.
    values = before.model_dump(exclude_none=True) if epsilon is None else with_epsilon(before, epsilon)
    for key in ("members", "signatures", "salts", "contributions", "series"):  # Each job has its own.
        values.pop(key, None)
    if before.has_last_sum and not before.averaging.settle_rounds:  # `without_fallback` decides that anew.
        del values["averaging"]["settle_rounds"]
    values["averaging"]["protection"] = PROTECTION  # The earlier job may have a level that no longer runs.
    inherits_bits = "bits" not in (given.averaging or {})
    values["averaging"] = with_exact_words(values["averaging"], tell if inherits_bits else lambda _: None)
    if (given.averaging or {}).get("topology") not in (None, before.averaging.topology):
        for key in ("edges", "regroup", "combine_groups", "stars"):  # These belong to the earlier topology.
            values["averaging"].pop(key, None)
    values = with_sharing(merged(values, given.sections()), given, is_script=before.is_script)
    if "privacy" not in values:
        return values
    examples = given.example_settings()  # what the proposer has set in [privacy.examples]
    if "samples_min" in examples and "rate" not in examples:  # The two exclude each other, so drop the earlier rate.
        values = merged(values, {"privacy": {"examples": {"rate": None}}})
    noise_follows_from_terms = (asks_for_noise or has_least_noise(before)) and "noise" not in examples
    return with_least_noise(values) if noise_follows_from_terms else values


def _epsilon_for(request: Request, given: JobFile, source: str, version: str | None) -> Epsilon:
    """Return the epsilon for which a new training's `privacy` settings are to be drafted, or "none" to draft none.

    Args:
        request: the proposer's command.
        given: the settings that the proposer has given. If they have a complete `privacy`, nothing is drafted.
        source: the name of the task; "tabular" is the built-in one for tables.
        version: the hash of the task's code; None for the newest.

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
    traits = traits_of((given.sections().get("training") or {}).get("algorithm", "d-psgd"))
    if not (obstacle or is_asked or traits.is_fedavg):
        request.tell(f"this job has no differential privacy; with training.algorithm = {traits.name}, add --epsilon")
        return "none"
    if not obstacle:
        return given.epsilon or EPSILON
    if is_asked:
        refuse_noise_beside(obstacle)
    request.tell(f"this job has no differential privacy, because that does not work with {obstacle}")
    return "none"


def _has_own_privacy(given: JobFile) -> bool:
    """Return whether the job's `privacy` is meant as the whole table, and not as single keys over a drafted one."""
    if given.privacy is None:
        return False
    with suppress(InvalidConfig):
        validate(PrivacyTerms, given.privacy, "the job: privacy")
        return True  # it is complete by itself
    # It is incomplete or wrong. Only `privacy.examples` without `samples_min` can be completed by drafted keys.
    # Anything else counts as the proposer's own terms, which are then refused with their error.
    return not given.example_settings() or "samples_min" in given.example_settings()


def _key_against_noise(request: Request, given: JobFile) -> str:
    """Return what, outside the sections of a charter, excludes noise for each row; empty if nothing does."""
    if given.contributions is not False:  # True, or a table of options: the job measures what each member adds.
        return "contributions"
    # With this scaling, members sum statistics of their rows. A model made for it has the tensor "scaling.measured".
    if (given.task.table or {}).get("scaling") == "session":
        return "task.table.scaling = session"
    initial = given.start or (given.model or {}).get("file")
    with suppress(InvalidConfig):  # loading the file says what is wrong with it
        if isinstance(initial, str) and "scaling.measured" in tensors_in(request.beside / initial):
            return f"the model {initial}, which has task.table.scaling = session"
    return ""


def _table_terms_for(request: Request, job_file: JobFile, *, has_noise: bool) -> TableTerms | None:
    """Return the table's terms; None if the job does not train on a table."""
    target = job_file.target
    if target is None and job_file.columns is not None:
        raise InvalidConfig("the job names columns, but not the one to predict; add --target")
    if target is None and job_file.task.table is None:
        return None
    written = job_file.task.table or {}
    drafted: dict[str, Any] = {}
    review: tuple[Note, ...] = ()  # what the proposer should look at in the draft
    if target is not None:
        drafted, review = _drafted_table(request, target, job_file.columns, written)
    terms = merged(drafted, written)

    # Numbers are standardized with means and deviations. With "session", the members compute these together when the
    # training begins. Noise would not cover that sum, and a graph has no sum of all, so then they are in the terms.
    has_graph = (job_file.averaging or {}).get("topology", "groups") != "groups"
    terms.setdefault("scaling", "charter" if has_noise or has_graph else "session")
    is_all_by_hand = target is None and "scaling" in written  # Then nothing is taken from the proposer's rows.
    if terms["scaling"] == "charter" and not is_all_by_hand:
        scaled = with_scales(terms, _path_of(request), options_of(request.dataset.data))
        if scaled != terms:
            review = (*review, Note("review", SCALES_ARE_SEEN))
        terms = scaled

    table = validate(TableTerms, terms, "the job: task.table")
    _tell_review(request, review, drafted, terms)
    if target is not None:
        request.tell("the columns' ranges and values come from your table; all whom you invite will see them")
    return table


def _drafted_table(
    request: Request, target: str, wanted: tuple[str, ...] | None, written: Values
) -> tuple[dict[str, Any], tuple[Note, ...]]:
    """Return the target and the wanted columns as the proposer has or writes them, and the lines to review."""
    path = _path_of(request)
    drafted = draft_around(written, path, target, options_of(request.dataset.data))
    values = drafted.terms.model_dump(exclude={"scaling"}, exclude_none=True)
    usable = values["columns"]
    if unknown := sorted(set(wanted or ()) - usable.keys()):
        raise InvalidConfig(
            f"has no usable column {unknown[0]!r} beside the target; it has {', '.join(usable)}; {WRITE_COLUMN}",
            settings=("columns",),
        ).at(path)
    # Ids predict nothing, and as the values of a category they would be in the terms, which all invited members see.
    person = request.dataset.person_column()
    spellings = matched_names(list(usable), [person] if person else None)  # The reader takes "ID" for "id".
    ids = {person, *(name for name, spelling in zip(usable, spellings, strict=True) if spelling == person)}
    unused = ids if wanted is None else usable.keys() - set(wanted)
    if not usable.keys() - unused:
        raise InvalidConfig(
            "has no usable column beside the target and the ids of persons; add one", settings=("columns",)
        ).at(path)
    values["columns"] = {name: tolerant(terms) for name, terms in usable.items() if name not in unused}
    return values, tuple(note for note in drafted.review if note.column not in unused)


def tolerant(column: Values) -> dict[str, Any]:
    """Return a column's terms so that they also fit other members' tables, with empty cells and unforeseen values."""
    if column["kind"] == "number":
        return {**column, "missing": "zero", "outside": "clip"}
    return {**column, "missing": "zero", "other": True}  # Unlisted categories count as one further category.


def _tell_review(request: Request, review: tuple[Note, ...], drafted: Values, final: Values) -> None:
    """Tell the proposer the notes on the draft, as far as they still hold for the final terms."""
    before = _ranges(drafted)
    after = _ranges(final)
    changed_columns = {name for name in before if before[name] != after.get(name)}
    for note in review:
        # A note on values outside the drafted range is outdated if the proposer has written another range.
        is_outdated = note.kind == "outside_draft" and note.column in changed_columns
        if not is_outdated:
            request.tell(f"- {note}")


def _path_of(request: Request) -> Path:
    path = request.dataset.data.get("path")
    if not isinstance(path, str):
        raise InvalidConfig(
            f"the dataset {request.dataset.name} names no table; give it a path in peer.toml", settings=("dataset",)
        )
    return Path(path)


def _ranges(table: Values) -> dict[str, tuple[float | None, float | None]]:
    """Return the lowest and highest value of each column and of the target, by name."""
    if not table:
        return {}
    columns = {**table["columns"], table["target"]["column"]: table["target"]}
    return {name: (terms.get("low"), terms.get("high")) for name, terms in columns.items()}


def _batch_for(request: Request, target: str) -> int:
    """Return the usual batch, or less for a small table: a batch of all rows would give an update no randomness."""
    rows = len(read_table(_path_of(request), {}, options_of(request.dataset.data), texts=[target]))
    return max(MIN_BATCH, min(BATCH, rows // 4))
