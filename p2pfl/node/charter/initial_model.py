"""Creates the initial model of a charter's draft, and the terms `[model]` that describe it. Needs torch.

These terms are the file's hash, the number of parameters, which tensors are averaged, and perhaps a seed. If they name
a seed, the weights follow from it alone. Other members can then draw them again, and see that nobody chose them.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import nn

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import SEEDS
from p2pfl.learning.constants import (
    apply_constants,
    float_buffers,
    frozen_parameters,
    huge_buffers,
    store_agreed_constants,
)
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.seeded_weights import seeded_weights
from p2pfl.learning.starting_point import start_of
from p2pfl.learning.task import (
    LoadedTask,
    Task,
    read_data,
)
from p2pfl.learning.tasks.script import Script
from p2pfl.learning.trainers.ranges import is_large
from p2pfl.learning.trainers.trial import constant_buffers
from p2pfl.learning.vector import flatten, layout, save_model, untrained
from p2pfl.node.disk.charter_check import CREATED_FOR, purpose_of
from p2pfl.node.disk.store import sha256_of


def with_initial_model(
    folder: Path,
    draft: Charter,
    loaded: LoadedTask,
    seed: int,
    data: Mapping[str, Any] | None,
    tell: Callable[[str], None],
    *,
    names_seed: bool = False,
) -> Charter:
    """Write an initial model into `folder`; return the draft with its size, hash and seed.

    Args:
        folder: the charter's folder.
        draft: the charter so far.
        loaded: the charter's task, the code that defines the model and reads the data.
        seed: for the model's random weights.
        data: a member's `[data]` settings, for a trial that shows which buffers training changes; None for no trial.
        tell: is called with lines on how far a checkpoint, if the task starts from one, fits the model.
        names_seed: whether the terms should name the seed. Releases before 0.3.0 refuse such terms.
    """
    model = untrained(loaded.task, seed, tell)
    named_seed = None
    # Releases before 0.3.0 do not have version 3 of `tabular` anyway, so its charters always name the seed.
    if _can_follow_from_seed(draft, loaded.task) and (names_seed or draft.task.is_tabular_3):
        named_seed = seed % SEEDS  # Terms hold only seeds below SEEDS.
        _draw_weights(model, draft.task.source, named_seed)

    averaged_terms = _averaged_terms(draft, loaded.task, model, data)
    # Some tensors are not averaged. The task stores them, and the model gets their names, so `layout` leaves them out.
    store_agreed_constants(loaded.task, model, draft.model.model_copy(update=averaged_terms))
    apply_constants(loaded.task, model)

    folder.mkdir(parents=True, exist_ok=True)
    path = folder / draft.model.file
    size = layout(model).size
    save_model(path, model, {"task": draft.task.source, CREATED_FOR: purpose_of(draft.task, size)})
    sha256 = sha256_of(path, "the initial model")
    written = draft.model.model_copy(
        update={"sha256": sha256, "parameters": size, "seed": named_seed, **averaged_terms}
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

    If both are None, every floating point tensor is averaged, and older releases can read the charter. That suits
    built-in models, and small ones without buffers or frozen parameters. For other models, `averaged = "trained"` says
    that only what training changes is averaged, and `constant` names the buffers that are left out.
    """
    buffers = float_buffers(model)
    is_plain = not (buffers or frozen_parameters(model) or is_large(flatten(model), draft.averaging))
    if _has_built_in_model(draft, task) or is_plain:
        return {"averaged": None, "constant": None}
    # Buffers that are huge, or that a trial of training leaves unchanged, are not averaged.
    constant = huge_buffers(model)
    if buffers and data is not None:
        with suppress(InvalidConfig):  # If the data cannot be read, there is no trial.
            constant = sorted({*constant, *constant_buffers(task, read_data(task, data))})
    return {"averaged": "trained", "constant": tuple(constant) or None}
