"""Reads, writes and stores the `DTensor`s of `fully_shard` (FSDP). An ordinary tensor counts as its only shard."""

import functools
import math
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.copies import to_cpu
from p2pfl.learning.tensors.subclasses import is_wrapper, plain_state, put_together, taken_apart

_MODULE = "torch.distributed.tensor"
"""This module takes a second to import, so it is only looked up. Unless the script imports it, nothing is sharded."""
_SAMPLE_SIZE = 256
_SHARD = "p2pfl shard"
"""The key that marks a dict by which `with_plain_shards` has replaced a `DTensor`."""


def is_sharded(value: object) -> bool:
    """Return whether a value is a `DTensor`."""
    # A finalizer may ask while the module is half imported.
    return isinstance(value, getattr(sys.modules.get(_MODULE), "DTensor", ()))


def shard_of(tensor: Any) -> Tensor:
    """Return this rank's part of a tensor. It shares the tensor's memory."""
    with torch.no_grad():  # Detaching the `DTensor` itself would take many times as long.
        shard: Tensor = tensor.to_local() if is_sharded(tensor) else tensor
    return shard.detach()


def whole(tensor: Any) -> Tensor:
    """Return all values of a tensor. If it is sharded, all ranks must call this together."""
    if not is_sharded(tensor):
        return shard_of(tensor)
    values: Tensor = tensor.detach().to(_collective_device(tensor)).full_tensor()
    return values


def whole_at_rank_0(tensor: Any) -> Tensor:
    """Like `whole`, but only the result at rank 0 may be used. That spares the other ranks most of the traffic."""
    if not (is_sharded(tensor) and _is_divided_by_rows(tensor)):
        return whole(tensor)
    shard = shard_of(tensor).to(_collective_device(tensor))
    ranks = dist.get_world_size()
    rows = math.ceil(len(tensor) / ranks)
    # `gather` needs parts of one size, and the last shards may be shorter.
    padding = shard.new_zeros(rows - len(shard), *tensor.shape[1:])
    padded = torch.cat([shard, padding]) if len(padding) else shard.contiguous()
    if dist.get_rank() != 0:
        dist.gather(padded, dst=0, group=tensor.device_mesh.get_group())
        return shard
    parts = padded.new_empty(ranks, *padded.shape)
    dist.gather(padded, list(parts), dst=0, group=tensor.device_mesh.get_group())
    return parts.flatten(0, 1)[: len(tensor)]


def _collective_device(tensor: Any) -> str:
    """Return where the mesh's groups can move tensors. `CPUOffloadPolicy` keeps shards where NCCL cannot."""
    return str(tensor.device_mesh.device_type)


def _is_divided_by_rows(tensor: Any) -> bool:
    """Return whether a sharded tensor has the default layout of `fully_shard`: all ranks have rows, in their order."""
    has_all_ranks = _ranks_in(tensor.device_mesh) == list(range(dist.get_world_size()))
    return bool(has_all_ranks and tensor.placements == (sys.modules[_MODULE].Shard(0),))


@functools.lru_cache(maxsize=16)  # torch computes the ranks anew at each access.
def _ranks_in(mesh: Any) -> list[Any]:
    """Return the ranks of a `DeviceMesh`, with a level of lists for each dimension."""
    ranks: list[Any] = mesh.mesh.tolist()
    return ranks


def gathered(model: nn.Module) -> nn.Module:
    """Return a module that has only the model's state, on the processor, and whole at rank 0. All ranks call this."""
    module = nn.Module()
    copies: dict[int, Any] = {}  # by identity, so that tied weights stay tied
    for key, tensor in plain_state(model).items():
        is_parameter = isinstance(tensor, nn.Parameter)
        if id(tensor) not in copies:
            values = whole_at_rank_0(tensor).cpu()
            copies[id(tensor)] = nn.Parameter(values, tensor.requires_grad) if is_parameter else values
        # Keys have dots, which `register_parameter` refuses.
        place = module._parameters if is_parameter else module._buffers
        place[key] = copies[id(tensor)]
    return module


def copy_into(tensor: Any, values: Tensor) -> None:
    """Overwrite this rank's part of a tensor, given all its values."""
    shard_of(tensor).copy_(part_for(tensor, values))


def part_for(tensor: Any, values: Tensor) -> Tensor:
    """Return those of a whole tensor's values that belong to this rank's part of `tensor`."""
    if is_sharded(tensor) and _is_divided_by_rows(tensor):  # much faster than the general way below
        rows = math.ceil(len(values) / dist.get_world_size())
        first_row = dist.get_rank() * rows
        values = values[first_row : first_row + rows]
    elif is_sharded(tensor):
        mesh = tensor.device_mesh
        # From a tensor that every rank has, a rank takes its shard without a message.
        replicated = sys.modules[_MODULE].DTensor.from_local(values, mesh, run_check=False)
        values = replicated.redistribute(mesh, tensor.placements).to_local()
    return values


def with_items(state: Any, convert: Callable[[Any], Any]) -> Any:
    """Return a dict, list or tuple with converted items, and anything else as it is."""
    if isinstance(state, dict):
        return {key: convert(item) for key, item in state.items()}
    return type(state)(map(convert, state)) if type(state) in (list, tuple) else state


def with_plain_shards(state: Any) -> Any:
    """Make a nested state storable: replace a `DTensor` by shard and layout, and any other wrapper by its parts."""
    if is_sharded(state):
        state = {_SHARD: shard_of(state), "layout": _layout(state), "shape": [*state.shape], "stride": state.stride()}
    elif is_wrapper(state):
        state = taken_apart(state)
    return with_items(state, with_plain_shards)


def with_sharded_tensors(state: Any, model_tensors: Iterable[Tensor]) -> Any:
    """Undo `with_plain_shards`. Each tensor gets the mesh and placements of a model tensor with its layout.

    Raises:
        InvalidConfig: none of the model's tensors is divided among the ranks as one in the state was.
    """
    return _rebuilt(state, {_layout(tensor): tensor for tensor in model_tensors if is_sharded(tensor)})


def _rebuilt(state: Any, tensor_by_layout: Mapping[str, Any]) -> Any:
    state = with_items(state, lambda item: _rebuilt(item, tensor_by_layout))
    if not isinstance(state, dict):
        return state
    if _SHARD not in state:
        return put_together(state)
    if state["layout"] not in tensor_by_layout:
        raise InvalidConfig("p2pfl.join: the model was sharded in another way before the restart; shard it as then")
    model_tensor = tensor_by_layout[state["layout"]]
    return sys.modules[_MODULE].DTensor.from_local(
        state[_SHARD],
        model_tensor.device_mesh,
        model_tensor.placements,
        shape=torch.Size(state["shape"]),
        stride=state["stride"],
    )


def _layout(tensor: Any) -> str:
    """Return how a sharded tensor is divided, and among which ranks."""
    return f"{tensor.placements} on {_ranks_in(tensor.device_mesh)}"


def sample_of(tensor: Tensor, size: int = _SAMPLE_SIZE) -> Tensor:
    """Return a copy of evenly spaced values of the part that this process holds, in float64 on the processor."""
    return spaced_values(tensor, size).cpu().double()


def samples_of(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return the `sample_of` each tensor. They wait for a GPU together."""
    return [each.double() for each in to_cpu(list(map(spaced_values, tensors)))]


def spaced_values(tensor: Tensor, size: int = _SAMPLE_SIZE) -> Tensor:
    """Return the values of `sample_of` on their own device, which needs no wait."""
    shard: Any = shard_of(tensor)
    if is_wrapper(shard):
        return spaced_values(getattr(shard, shard.__tensor_flatten__()[0][0]), size)
    values: Tensor = shard.reshape(-1)
    stride = (values.numel() // size) | 1  # odd, so that the sample does not stay in one column of a matrix
    return values[::stride].clone()
