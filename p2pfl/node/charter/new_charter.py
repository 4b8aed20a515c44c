"""Drafts a training's charter with its defaults and its initial model, before anybody has joined. Needs torch.

The charter has the model's hash, so whatever changes the task must call `redraw_model`. If `[model]` names a seed, the
weights follow from it alone: other members can draw them again, and see that nobody chose them.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import nn

from p2pfl.core.charter import AnyCharter, Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.core.sketch import can_stop
from p2pfl.core.table_terms import TableTerms
from p2pfl.core.terms import SEEDS, ModelTerms, TaskTerms
from p2pfl.gossip.group.grouping import group_count
from p2pfl.learning.constants import (
    apply_constants,
    float_buffers,
    frozen_parameters,
    huge_buffers,
    store_agreed_constants,
)
from p2pfl.learning.dp_sgd.fixed_values import fixed_buffers
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.seeded_weights import seeded_weights
from p2pfl.learning.starting_point import STARTED, carried_by, start_from, start_of
from p2pfl.learning.task import (
    LoadedTask,
    Task,
    load_agreed_task,
    load_task,
    read_data,
    with_learning_rate,
)
from p2pfl.learning.tasks.script import Script, widen_averaged
from p2pfl.learning.trainers.make_trainer import verify_terms
from p2pfl.learning.trainers.own_algorithm import pinned
from p2pfl.learning.trainers.sum_encoding import is_large
from p2pfl.learning.trainers.task_probe import constant_buffers
from p2pfl.learning.vector import flatten, layout, save_model, untrained
from p2pfl.node.charter.cohorts import with_cohorts
from p2pfl.node.charter.constant_buffers import constant_buffers_of_script, verify_has_constants, with_spared_buffers
from p2pfl.node.charter.default_bounds import with_bounds
from p2pfl.node.charter.defaults import new_draft, with_defaults
from p2pfl.node.charter.draft_settings import with_settings
from p2pfl.node.charter.noise_terms import SCALES_ARE_SEEN, Epsilon, with_epsilon
from p2pfl.node.disk.charter_check import CREATED_FOR, purpose_of
from p2pfl.node.disk.charter_file import CHARTER_FILE, INITIAL_FILE
from p2pfl.node.disk.frozen_base import base_in, term_of
from p2pfl.node.disk.own_statistics import verify_start
from p2pfl.node.disk.store import read_bytes, sha256_of, write_atomic
from p2pfl.tables.draft import PATIENCE, training_for, with_scales
from p2pfl.tables.read_options import options_of


def draft_charter(
    folder: Path,
    name: str,
    task_source: str,
    terms: Mapping[str, Any],
    seed: int = 0,
    table: TableTerms | None = None,
    data: Mapping[str, Any] | None = None,
    *,
    start: Path | None = None,
    tell: Callable[[str], None] = lambda _: None,
    names_seed: bool = False,
    constant: Sequence[str] | None = None,
) -> Charter:
    """Draft a charter without members, and write its initial model into `folder`.

    Args:
        folder: the folder of the charter, in which a task file is looked up.
        name: the federation's name.
        task_source: a built-in task, one of its versions as `tabular@2`, or `file.py:ClassName`.
        terms: more sections of the charter, such as `training`. With a `table`, training settings that are not given
            get values that suit it; give a setting as None to keep the charter's default instead. The file of a
            user's algorithm is run, and copied into `folder`; its path starts at the current folder.
        seed: the seed of the initial model.
        table: the columns that every member's table has, for a task that reads tables.
        data: the `[data]` settings of a member. A trial on its data shows which buffers of the model training changes,
            and only those are averaged. Without it, all buffers are.
        start: a checkpoint to start from, in place of the task's `starts_from`.
        tell: is called with lines on how far a checkpoint fits the model.
        names_seed: whether the charter records the seed of a built-in task's model, so that members can compute the
            model themselves. With version 3 of `tabular`, it always does.
        constant: for a script, the buffers that training leaves unchanged; None if no trial has shown them.

    Raises:
        InvalidConfig: the task or a term cannot be used; then nothing is written.
    """
    task_source, version = source_and_version(task_source)
    loaded = load_task(task_source, folder, version, table)
    start_from(loaded.task, start)
    training, algorithm = pinned(_training(terms, table))
    if algorithm is not None:
        copy = folder / algorithm.path.name
        if copy.exists() and read_bytes(copy, "the algorithm's file") != algorithm.code:
            raise InvalidConfig(f"{copy}: exists already, and differs from {algorithm.path}; rename one of them")
    values = {
        "name": name,
        "task": TaskTerms(source=task_source, sha256=loaded.sha256, table=table).model_dump(),
        # A placeholder, until the model is written.
        "model": ModelTerms(file=INITIAL_FILE, sha256="0" * 64, parameters=1).model_dump(),
        **terms,
        "training": training,
    }
    draft = new_draft(values, "draft")
    task = with_learning_rate(loaded.task, draft.training.learning_rate)
    origin = None if algorithm is None else algorithm.path.parent
    verify_terms(task, draft.training, draft.averaging, draft.example_budget is not None, origin)
    draft = _with_initial_model(folder, draft, loaded, seed, data, tell, names_seed=names_seed, constant=constant)
    if algorithm is not None and not copy.exists():
        write_atomic(copy, algorithm.code)
    # Only jobs fit their steps to a member's rows.
    return with_defaults(draft, terms, task=loaded.task, without={"training.steps_max"})


def source_and_version(task: str) -> tuple[str, str | None]:
    """Return the source of a task such as `tabular@2`, and the `task.sha256` of that version; None if it names none.

    Raises:
        InvalidConfig: the built-in task has no such version.
    """
    source, at, number = task.partition("@")
    is_file_and_class = ":" in number  # such as tabular@2.py:Mine
    if not at or source not in BUILT_IN or is_file_and_class:
        return task, None
    # `BUILT_IN` lists the hashes of a task's versions, oldest first.
    versions = {str(place): sha256 for place, sha256 in enumerate(BUILT_IN[source], start=1)}
    if number not in versions:
        raise InvalidConfig(f"the task {source} has no version {number!r}; name one of {', '.join(versions)}")
    return source, versions[number]


def _training(terms: Mapping[str, Any], table: TableTerms | None) -> dict[str, Any]:
    """Return the settings of training, with those that suit the table where nobody chose others."""
    given = dict(terms.get("training", {}))
    if table is None:
        return given
    suited = training_for(table)
    if not can_stop({**terms, "training": given}):  # The other terms rule out early stopping.
        del suited["patience"]
    return suited | given


def redraw_model(
    path: Path,
    charter: Charter,
    seed: int = 0,
    data: Mapping[str, Any] | None = None,
    *,
    start: Path | None = None,
    tell: Callable[[str], None] = lambda _: None,
) -> Charter:
    """Create the initial model again, after the task changed; return the draft with its hash.

    If the draft changes, its signatures are removed. If the present model came from a pretrained checkpoint, and no
    checkpoint is available now, the new model keeps the present weights.

    Args:
        path: the charter's file.
        charter: its content.
        seed: the seed of the initial model.
        data: see `draft_charter`.
        start: see `draft_charter`.
        tell: see `draft_charter`.

    Raises:
        InvalidConfig: the task cannot be used.
    """
    loaded = load_agreed_task(charter, path.parent)  # This task starts from the present initial model.
    task = loaded.task
    has_checkpoint = start is not None or (
        task.starts_from is not None and Path(task.starts_from).expanduser().exists()
    )
    keeps_weights = not has_checkpoint and _is_pretrained(task)
    if not keeps_weights:
        start_from(task, start)
    constant = charter.model.constant if keeps_weights else None
    drawn = _with_initial_model(path.parent, charter, loaded, seed, data, tell, constant=constant)
    if drawn.model.averaged != charter.model.averaged:  # The model may have got buffers.
        drawn = with_bounds(drawn, task)
    return charter if drawn.hash() == charter.hash() else drawn.model_copy(update={"signatures": {}})


def _is_pretrained(task: Task) -> bool:
    """Return whether the metadata of the model that a task starts from says that it came from a checkpoint."""
    return STARTED in carried_by(task)


def change_draft(folder: Path, draft: AnyCharter, values: Mapping[str, Any], changes: Sequence[str]) -> AnyCharter:
    """Return a draft with other settings. If its task changed, its initial model is created again.

    Args:
        folder: the draft's folder.
        draft: without members.
        values: settings at the top of the charter, such as `name`.
        changes: settings as `training.rounds=20`.

    Raises:
        InvalidConfig: there is no such setting, or a value is wrong.
    """
    # Early stopping that the draft got by default is dropped if the new settings rule it out.
    has_default_patience = (
        isinstance(draft, Charter) and draft.task.table is not None and draft.training.patience == PATIENCE
    )
    result = with_settings(draft, values, changes, may_drop_patience=has_default_patience)
    if not isinstance(result, Charter) or not isinstance(draft, Charter):
        return result  # Only the charter of a training has a model and groups.
    changed: dict[str, Any] = {}
    if result.task != draft.task:
        redrawn = redraw_model(folder / CHARTER_FILE, result, result.model.seed or 0)
        changed = {"model": redrawn.model, "averaging": redrawn.averaging}
    if _are_cohorts_undecided(draft, changes) and result.size > 0:
        changed["averaging"] = with_cohorts(result.model_copy(update=changed), [result.size]).averaging
    spared = with_spared_buffers(result.model_copy(update=changed), draft, folder, tell=lambda _: None)
    return result.model_copy(update={**changed, "model": spared.model})


def _are_cohorts_undecided(draft: Charter, changes: Sequence[str]) -> bool:
    """Return whether a change of a draft may add cohorts by default.

    It may not if the user sets `averaging.regroup`, or if the draft had several groups, and so has made that choice.
    The `size` of a draft is the number of its future members, or 0 if that is not known yet.
    """
    had_several_groups = draft.size > 0 and group_count(draft.size, draft.averaging) != 1
    sets_regroup = any(change.startswith("averaging.regroup") for change in changes)
    return not had_several_groups and not sets_regroup


def change_epsilon(
    folder: Path, draft: Charter, epsilon: Epsilon, data: Mapping[str, Any], tell: Callable[[str], None]
) -> Charter:
    """Return a draft with differential privacy for each row, or without. If its task changes, so does its model.

    Args:
        folder: the draft's folder.
        draft: without members.
        epsilon: the privacy budget, or "none" for no noise.
        data: the drafter's `[data]`, whose table gives the means and deviations.
        tell: is called with a warning if these are written into the draft, where all members see them.

    Raises:
        InvalidConfig: the task or a setting does not work with noise.
    """
    values = with_epsilon(draft, epsilon)
    pools_scales = draft.task.all_member_rounds > 0
    if epsilon != "none" and pools_scales:
        # The task would scale its columns by means and deviations that all members sum in the first rounds, without
        # noise. That would break the guarantee, so the scales are taken from the drafter's table instead.
        path = Path(data["path"]) if "path" in data else None
        values["task"]["table"] = with_scales(values["task"]["table"], path, options_of(data))
        if path is not None:
            tell(f"- {SCALES_ARE_SEEN}")
    changed = validate(Charter, values, "draft")
    if changed.task != draft.task:
        changed = redraw_model(folder / CHARTER_FILE, changed, changed.model.seed or 0)
    task = load_agreed_task(changed, folder).task
    verify_terms(task, changed.training, changed.averaging, changed.example_budget is not None)
    return changed


def complete_draft(folder: Path, draft: Charter, task: LoadedTask, origin: Path = Path()) -> Charter:
    """Finish the draft of a charter's next version, whose initial model the caller has already written into `folder`.

    This copies the task's file there, and an algorithm's from `origin`. It returns the draft with that model's hash.

    Raises:
        InvalidConfig: a file cannot be read or written.
    """
    if draft.task.source not in BUILT_IN:
        write_atomic(folder / task.path.name, task.path.read_bytes())
    for name in draft.training.files:
        write_atomic(folder / name, read_bytes(origin / name, "the algorithm's file"))
    sha256 = sha256_of(folder / draft.model.file, "the initial model")
    return draft.model_copy(update={"model": draft.model.model_copy(update={"sha256": sha256, "seed": None})})


def _with_initial_model(
    folder: Path,
    draft: Charter,
    loaded: LoadedTask,
    seed: int,
    data: Mapping[str, Any] | None,
    tell: Callable[[str], None],
    *,
    names_seed: bool = False,
    constant: Sequence[str] | None = None,
) -> Charter:
    """Write an initial model into `folder`; return the draft with its size, hash and seed.

    Args:
        folder: the charter's folder.
        draft: the charter so far.
        loaded: the charter's task, the code that defines the model and reads the data.
        seed: for the model's random weights.
        data: a member's `[data]` settings, for a trial that shows which buffers training changes; None for no trial.
        tell: is called with lines on how far a checkpoint, if the task starts from one, fits the model.
        names_seed: whether the terms should name the seed.
        constant: see `draft_charter`.
    """
    is_script = isinstance(loaded.task, Script)
    start = start_of(loaded.task)
    base = {} if start is None else base_in(start)
    if base and not is_script:
        raise InvalidConfig(f"{start}: lacks its frozen base, which only a script can bring; start from a whole model")
    if is_script and start is not None and start.is_file():
        verify_has_constants(start)
    model = untrained(loaded.task, seed, tell)
    if start is not None:
        verify_start(start)
    named_seed = None
    if _can_follow_from_seed(draft, loaded.task) and (names_seed or draft.task.is_tabular_3):
        named_seed = seed % SEEDS  # Terms hold only seeds below SEEDS.
        _draw_weights(model, draft.task.source, named_seed)

    averaged_terms = _averaged_terms(draft, loaded.task, model, data)
    if base:
        averaged_terms["averaged"] = "trained"  # as with the whole model
        constant = constant and [name for name in constant if name not in base]
    if is_script and (names := constant_buffers_of_script(draft, model, constant, tell)) is not None:
        averaged_terms = {"averaged": "trained", "constant": names}
    # Some tensors are not averaged. The task stores them, and the model gets their names, so `layout` leaves them out.
    store_agreed_constants(loaded.task, model, draft.model.model_copy(update=averaged_terms))
    apply_constants(loaded.task, model)
    if is_script:
        widen_averaged(model)

    folder.mkdir(parents=True, exist_ok=True)
    path = folder / draft.model.file
    size = layout(model).size
    save_model(path, model, {"task": draft.task.source, CREATED_FOR: purpose_of(draft.task, size)})
    sha256 = sha256_of(path, "the initial model")
    written = draft.model.model_copy(
        update={"sha256": sha256, "parameters": size, "seed": named_seed, "base": term_of(base), **averaged_terms}
    )
    return draft.model_copy(update={"model": written})


def _can_follow_from_seed(draft: Charter, task: Task) -> bool:
    """Return whether a seed can give all weights: the model is built in, and does not start from a checkpoint."""
    return _has_built_in_model(draft, task) and start_of(task) is None


def _draw_weights(model: nn.Module, task_source: str, seed: int) -> None:
    """Replace a model's weights with those that every member can draw from this seed."""
    shapes = {name: tensor.shape for name, tensor in model.state_dict().items()}
    weights = seeded_weights(task_source, shapes, seed)
    model.load_state_dict({name: torch.from_numpy(values) for name, values in weights.items()})


def _has_built_in_model(draft: Charter, task: Task) -> bool:
    return draft.task.source in BUILT_IN and not isinstance(task, Script)


def _averaged_terms(draft: Charter, task: Task, model: nn.Module, data: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the terms that say which values of a model are averaged.

    If both are None, every floating point tensor is averaged. That suits built-in models, and small ones without
    buffers or frozen parameters. For other models, `averaged = "trained"` says that only what training changes is
    averaged, and `constant` names the buffers that are left out.
    """
    buffers = float_buffers(model)
    is_plain = not (buffers or frozen_parameters(model) or is_large(flatten(model), draft.averaging))
    if _has_built_in_model(draft, task) or is_plain:
        return {"averaged": None, "constant": None}
    # Buffers that are huge, or that a trial of training leaves unchanged, are not averaged.
    constant = huge_buffers(model)
    if draft.budget is not None:  # Noise would ruin these, also where no trial can show that they are constant.
        constant = sorted({*constant, *(fixed_buffers(model) & set(buffers))})
    if buffers and data is not None and not isinstance(task, Script):
        with suppress(InvalidConfig):  # If the data cannot be read, there is no trial.
            constant = sorted({*constant, *constant_buffers(task, read_data(task, data))})
    return {"averaged": "trained", "constant": tuple(constant) or None}
