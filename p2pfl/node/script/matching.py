"""Finds the charter's tensors in a script's model."""

from pathlib import Path

from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.loading.members import is_personal
from p2pfl.learning.loading.weights import bare, unwrapped


def match(model: nn.Module, charter: Charter, initial: Path) -> tuple[dict[str, str], list[str]]:
    """Compare a model with the charter's initial one.

    Returns:
        The key in `state_of_model` for each of the charter's names; and which personal tensors have other shapes.

    Raises:
        InvalidConfig: the two models differ. The message has the first difference.
    """
    try:
        with safe_open(initial, "pt") as file:
            shapes = {name: file.get_slice(name).get_shape() for name in file.keys()}  # noqa: SIM118 - no mapping
    except (OSError, SafetensorError) as error:
        raise InvalidConfig(f"{initial}: cannot read the charter's initial model; p2pfl doctor says why") from error
    state = state_of_model(model)
    # Names are compared in their `bare` form, in which wrappers around a model make no difference.
    charter_names = {bare(name): name for name in shapes}
    keys = {charter_names[bare(key)]: key for key in state if bare(key) in charter_names}
    covered = {id(state[key]) for key in keys.values()}  # one name stands for tied weights
    other_shapes = []
    for key, tensor in state.items():
        name = charter_names.get(bare(key))
        if nn.parameter.is_lazy(tensor):
            raise InvalidConfig(f"the model's {key} has no shape yet; call the model once before p2pfl.join")
        if id(tensor) not in covered:
            lacking = next((f", and it has {name}" for name in shapes if name not in keys), "")
            raise _differs(initial, f"has {key} {list(tensor.shape)}, which the charter's lacks{lacking}")
        if name is not None and list(tensor.shape) != shapes[name]:
            if charter.task.source != "script" or not is_personal(charter, name):
                raise _differs(initial, f"has {key} of shape {list(tensor.shape)}, the charter's {shapes[name]}")
            other_shapes.append(name)
    for name, shape in shapes.items():
        if name not in keys:
            raise _differs(initial, f"lacks {name} {shape}")
    return keys, other_shapes


def state_of_model(model: nn.Module) -> dict[str, Tensor]:
    """Return a model's tensors under all their names, as they are now: `to` replaces buffers."""
    return {
        key: value for key, value in unwrapped(model).state_dict(keep_vars=True).items() if isinstance(value, Tensor)
    }


def _differs(initial: Path, how: str) -> InvalidConfig:
    return InvalidConfig(f"the script's model {how}; build the model whose weights are in {initial}")
