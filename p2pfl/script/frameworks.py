"""Finds out of which framework a script's model is. It imports none that the script has not imported itself."""

import sys
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from p2pfl.script.arrays.weights import ArrayWeights
from p2pfl.script.links.link import Link
from p2pfl.script.links.opening import open_link
from p2pfl.script.model.leaves import is_instance, is_torch_model
from p2pfl.script.model.weights import Weights

if TYPE_CHECKING:
    from p2pfl.script.torch_weights import TorchWeights


def weights_of(model: Any, keep: Sequence[Any]) -> Weights:
    """Return the access to a model's tensors, and to the states of the objects in `keep`.

    Raises:
        InvalidConfig: the model or one of the objects is of no known kind.
    """
    model = as_one_model(model)
    if is_torch_model(model):
        from p2pfl.script.torch_weights import TorchWeights  # noqa: PLC0415 - imports torch

        return TorchWeights(model, keep)
    return ArrayWeights(model, keep)


def as_one_model(model: Any) -> Any:
    """Return a dict or list of torch modules as one module, and any other model as it is."""
    entries = list(model.values()) if isinstance(model, Mapping) else model
    if not isinstance(entries, list | tuple) or not any(map(is_torch_model, entries)):
        return model
    from p2pfl.script.model.modules import Modules  # noqa: PLC0415 - imports torch

    return Modules(model)


def as_given(model: Any) -> Any:
    """Undo `as_one_model`."""
    return model.given if is_instance(model, "p2pfl.script.model.modules", "Modules") else model


def link_for(weights: Weights | None, folder: Path, job: str | None) -> AbstractContextManager[Link]:
    """Return the context of the link to a member's peer. The ranks of `torch.distributed` share one.

    Without `weights`, it is one process's own, and serves only to read the terms.
    """
    if weights is not None and is_torch_model(weights.model) and has_several_ranks():
        from p2pfl.script.links.ranks.meeting import open_ranks_link  # noqa: PLC0415 - imports torch

        return open_ranks_link(folder, job, cast("TorchWeights", weights))
    return open_link(folder, job, weights)


def has_several_ranks() -> bool:
    """Return whether a script of torch runs as several processes."""
    distributed = sys.modules["torch"].distributed
    return bool(distributed.is_available() and distributed.is_initialized() and distributed.get_world_size() > 1)
