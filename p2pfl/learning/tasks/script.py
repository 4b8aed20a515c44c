"""The task of members who train in scripts of their own, with `p2pfl.join`. It has tensors, and no code."""

import json
from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning import vector
from p2pfl.learning.constants import constants_of, tensors_of
from p2pfl.learning.loading.weights import read_weights, unwrapped
from p2pfl.learning.loop_task import ScriptLoop
from p2pfl.learning.record import note
from p2pfl.learning.starting_point import KINDS, carried_by, start_of
from p2pfl.learning.tensors.pieces import is_finite, widened

ONLY_THERE = (
    "this model's code is in your script with p2pfl.join, so only that can run it; to evaluate or use the model, "
    "write its weights with p2pfl export, and load them in your own code"
)


class Tensors(nn.Module):
    """The state of a model under its names, without its computation."""

    def forward(self, *_: object) -> Tensor:
        """Refuse.

        Raises:
            InvalidConfig: always.
        """
        raise InvalidConfig(ONLY_THERE)


class Script(ScriptLoop):
    """Has the tensors of its checkpoint."""

    def model(self) -> nn.Module:
        """Return the checkpoint's tensors, in the order of their names. They are mapped, and so take no memory.

        A file from `save_model` says which are buffers, frozen or tied. In others, buffers are known by their names.
        """
        path = start_of(self)
        if path is None:
            raise InvalidConfig(
                'the task script needs the model: write it with p2pfl.save_model(model, "start.safetensors"), and add '
                "--start start.safetensors"
            )
        found = {**constants_of(self), **read_weights(path)}  # A member's result may lack the constants.
        model = Tensors()
        note(model, is_mapped=True)
        kinds = json.loads(carried_by(self).get(KINDS, "{}"))
        tied, buffers, frozen = kinds.get("tied", {}), set(kinds.get("buffers", ())), set(kinds.get("frozen", ()))
        if not any(map(is_finite, sorted((found[name] for name in frozen & found.keys()), key=torch.numel))):
            frozen = set()  # They are masks, which count as buffers. Such a charter may have no `model.averaged`.
        for name in sorted(found.keys() - tied.keys()):
            tensor = found[name]
            is_statistic = name in buffers if kinds else name.endswith(("running_mean", "running_var"))
            # Names have dots, which `register_buffer` refuses.
            if name in frozen and not is_statistic:
                model._parameters[name] = nn.Parameter(tensor, requires_grad=False)
            elif is_statistic or not tensor.is_floating_point() or not is_finite(tensor):
                model._buffers[name] = tensor
            else:
                model._parameters[name] = nn.Parameter(tensor)
        for name, first in sorted(tied.items()):
            kept = model._parameters if first in model._parameters else model._buffers
            kept[name] = kept[first]  # type: ignore[assignment]
        return model

    def train(self, model: nn.Module, round: int) -> None:
        """Refuse: only a peer with a script beside it trains; see `p2pfl.script`."""
        del model, round
        raise InvalidConfig(ONLY_THERE)

    def evaluate(self, model: nn.Module) -> Mapping[str, float]:
        """Refuse, as `train` does."""
        del model
        raise InvalidConfig(ONLY_THERE)


def widen_averaged(model: nn.Module) -> None:
    """Make the averaged tensors in half precision float32, so that no file of the training rounds an average."""
    tensors = tensors_of(model)
    for name in vector.layout(model).names:
        tensors[name].data = widened(tensors[name].data)


def save_model(model: nn.Module, path: str | Path) -> None:
    """Write a model as a checkpoint for `--start`: safetensors that also say what is frozen, tied, or a buffer.

    Raises:
        InvalidConfig: the file cannot be written.
    """
    if not isinstance(model, torch.nn.Module):
        raise InvalidConfig(f"p2pfl.save_model(model, path) got a {type(model).__name__}; give it the torch.nn.Module")
    model = unwrapped(model)
    vector.save_model(Path(path), model, {KINDS: json.dumps(kinds_of(model))}, every_name=True)


def kinds_of(model: nn.Module) -> dict[str, object]:
    """Return the first names of a model's buffers and frozen tensors, and the first name for each further one."""
    tensors = tensors_of(model)
    # Not by name: wrappers, as for activation checkpointing, rename tensors only in the `state_dict`.
    registered = {_place_of(each): each for each in (*model.buffers(), *model.parameters())}
    buffers = {id(each) for each in model.buffers()}
    kinds = {}
    for name, tensor in tensors.items():
        source = (
            tensor if isinstance(tensor, nn.Parameter) or id(tensor) in buffers else registered.get(_place_of(tensor))
        )
        kinds[name] = _kind_of_other(name, tensor) if source is None else _kind_of_registered(source)
    return {
        "buffers": [name for name in tensors if kinds[name] == "buffer"],
        "frozen": [name for name in tensors if kinds[name] == "frozen"],
        "tied": {other: first for first, same in vector.names_of(model).items() for other in same[1:]},
    }


def _place_of(tensor: Tensor) -> int:
    """Return what a tensor has in common with its views, which a hook may put into the `state_dict`."""
    has_storage = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided and tensor.numel() > 0
    return tensor.untyped_storage().data_ptr() if has_storage else id(tensor)


def _kind_of_registered(tensor: Tensor) -> str:
    if not isinstance(tensor, nn.Parameter):
        is_float8 = tensor.is_floating_point() and tensor.element_size() == 1  # a quantized weight
        return "frozen" if is_float8 else "buffer"
    may_be_counter = not tensor.is_floating_point() and tensor.ndim < 2  # A matrix of integers is a quantized weight.
    return "parameter" if tensor.requires_grad or may_be_counter else "frozen"


def _kind_of_other(name: str, tensor: Tensor) -> str:
    """Return the kind of an entry that is neither parameter nor buffer, such as the scales of a quantized layer."""
    is_own_state = name.endswith("_extra_state") and not tensor.is_floating_point()  # such as a count of steps
    return "buffer" if is_own_state or tensor.requires_grad else "frozen"
