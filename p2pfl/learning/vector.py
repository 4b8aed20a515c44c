"""Models as flat float32 vectors, and as safetensors files. Nothing is unpickled.

Peers average vectors. `flatten` makes a model's vector, `assign` writes one back, and `Layout` says what is in it.
A file has more than the vector: all tensors of the model. See `save_model` and `load_model`.

*Tied weights* are one tensor under several names. Here such a tensor goes by its first name.
"""

import json
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors import SafetensorError, safe_open
from safetensors.torch import save
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.constants import OWN_SHAPES, names_not_in_vector, tensors_of
from p2pfl.learning.copies import download, has_streams, upload
from p2pfl.learning.loading.weights import load_checkpoint, some
from p2pfl.learning.seeding import seeded
from p2pfl.learning.starting_point import CARRIED, start_of
from p2pfl.learning.task import Task, make_model

Vector = NDArray[np.float32]


@dataclass(frozen=True)
class Layout:
    """The position of each tensor of a model in its vector.

    The vector holds floating point parameters and persistent buffers in the order of `state_dict`, each in row-major
    order. A tensor with two names (tied weights) occurs once, under its first name. Integer buffers are not in the
    vector, and neither are the constants of the model's task (`p2pfl.learning.constants`).
    """

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]

    @property
    def size(self) -> int:
        """The length of the vector."""
        return sum(_count(shape) for shape in self.shapes)


def layout(model: nn.Module) -> Layout:
    """Return the layout of a model's vector.

    Raises:
        InvalidConfig: the model has nothing to average, or a tensor that a float32 vector cannot hold.
    """
    floats = _floats(model)
    if not floats:
        raise InvalidConfig("the model has no floating point parameters, so there is nothing to train or average")
    return Layout(tuple(floats), tuple(tuple(t.shape) for t in floats.values()))


def flatten(model: nn.Module) -> Vector:
    """Return a model as a new vector, float32 [size].

    Raises:
        InvalidConfig: see `layout`.
    """
    floats = list(_floats(model).values())
    if not floats:
        layout(model)  # raises the error that says so
    return download(torch.cat([t.detach().reshape(-1).to(torch.float32) for t in floats]))


def assign(model: nn.Module, vector: Vector) -> None:
    """Copy a vector, float32 [size], into a model. The vector may be read-only, and is not kept.

    Raises:
        InvalidConfig: the vector does not fit the model, which is then unchanged.
    """
    floats = list(_floats(model).values())
    ends = np.cumsum([0, *(t.numel() for t in floats)])
    if vector.dtype != np.float32 or vector.shape != (ends[-1],):
        raise InvalidConfig(
            f"a vector of {vector.dtype} {list(vector.shape)} for a model of float32 [{ends[-1]}]; "
            "do all peers run the same task?"
        )
    if floats and has_streams(floats[0].device):
        source = upload(vector, floats[0].device)
    else:  # torch warns about read-only arrays, and received vectors are often read-only.
        source = torch.from_numpy(vector if vector.flags.writeable else vector.copy())
    with torch.no_grad():
        for tensor, (start, end) in zip(floats, pairwise(ends.tolist()), strict=True):
            _overwrite(tensor, source[start:end].view(tensor.shape))


def _overwrite(tensor: Tensor, values: Tensor) -> None:
    """Copy values of the same shape into a tensor of a model."""
    is_expanded = any(side > 1 and stride == 0 for side, stride in zip(tensor.shape, tensor.stride(), strict=True))
    if is_expanded:
        # Made by `expand`: several elements are one place in memory, and torch refuses to write there.
        tensor.data = values.to(tensor.device, tensor.dtype, copy=True)
    else:
        tensor.copy_(values)


def share_the_rest(source: nn.Module, target: nn.Module) -> None:
    """Give a model what another one of the same task has in no vector, such as integer buffers, without copying it."""
    given = tensors_of(source)
    in_vector = _floats(target)
    with torch.no_grad():
        for name, tensor in tensors_of(target).items():
            if name not in in_vector and name in given and given[name].shape == tensor.shape:
                tensor.data = given[name].detach().to(tensor.device)


def lost_by_rounding(model: nn.Module, vector: Vector) -> Vector | None:
    """Return what a model that was given `vector` does not hold of it, float32 [size]; None if it holds everything.

    Parameters in half precision keep 8 or 11 bits. Without the rest, averages of small updates would be rounded away in
    each round.
    """
    if all(tensor.dtype in (torch.float32, torch.float64) for tensor in _floats(model).values()):
        return None
    return vector - flatten(model)


def untrained(task: Task, seed: int, tell: Callable[[str], None] = lambda _: None) -> nn.Module:
    """Return the model that training starts with: as the task makes it, but a table's linear model is zero.

    Random weights of the inputs are noise, which stays in all directions that the examples hardly show: with 2,000
    inputs it costs 0.03 AUC. So a linear model of tables starts at zero. Other tasks may have given their layers
    weights that must stay.

    If the task starts from a checkpoint, the model has its weights, and `tell` hears how far they fit.

    Raises:
        InvalidConfig: the task fails to make a model, or its checkpoint does not fit.
    """
    with seeded(seed):
        model = make_model(task)
    if (start := start_of(task)) is not None:
        for line in load_checkpoint(start, model):
            tell(line)
        return model
    trained = [module for module in model.modules() if any(p.requires_grad for p in module.parameters(recurse=False))]
    reads_tables = type(task).with_table is not Task.with_table
    if reads_tables and len(trained) == 1 and type(trained[0]) is nn.Linear:
        with torch.no_grad():
            for parameter in trained[0].parameters():
                parameter.zero_()
    return model


def initial(task: Task, seed: int) -> Vector:
    """Return the vector of the task's untrained model. Equal seeds give equal vectors with the same version of torch.

    Raises:
        InvalidConfig: the task fails to make a model.
    """
    return flatten(untrained(task, seed))


def notes(model: nn.Module) -> list[str]:
    """Return what users should know about averaging this model, one line each. Most models need no notes."""
    tracking = [
        name
        for name, module in model.named_modules()
        if isinstance(module, nn.modules.batchnorm._NormBase) and module.track_running_stats
    ]
    lines = []
    if tracking:
        lines.append(
            f"{some(tracking)}: running mean and variance are averaged with the parameters and num_batches_tracked "
            "stays with each peer; where peers' data differ, so do these statistics, and nn.GroupNorm often does better"
        )
    not_float32 = [name for name, tensor in _floats(model).items() if tensor.dtype != torch.float32]
    if not_float32:
        lines.append(f"{some(not_float32)}: not float32, but travels and is averaged as float32")
    integers = [n for n in _integer_names(model) if not n.endswith("num_batches_tracked")]
    if integers:
        lines.append(f"{some(integers)}: not floating point, so it stays with each peer and is never averaged")
    return lines


def save_model(
    path: Path, model: nn.Module, metadata: Mapping[str, str], every_name: bool = False, only: set[str] | None = None
) -> None:
    """Write a model and its metadata as a safetensors file. The file appears complete or not at all.

    Equal models with equal metadata give equal bytes, because charters contain the hash of the initial model.

    Args:
        path: the file.
        model: the model.
        metadata: what the file says about it.
        every_name: write a tensor with several names (tied weights) under each of them, as `load_state_dict` needs it.
        only: the first names of the tensors to write; None for all.

    Raises:
        InvalidConfig: the file cannot be written.
    """
    all_names = names_of(model)
    tensors = {}
    for first_name, tensor in tensors_of(model).items():
        if only is None or first_name in only:
            for name in all_names[first_name] if every_name else [first_name]:
                tensors[name] = tensor.detach().clone(memory_format=torch.contiguous_format)
    from_checkpoint = vars(model).get(CARRIED, {})  # such as a tokenizer; see `p2pfl.learning.starting_point`
    header, values = _in_order(save(tensors, {**from_checkpoint, **metadata}))
    temporary = path.with_name(f".{path.name}.tmp")
    try:
        with temporary.open("wb") as file:
            file.write(header)
            file.write(values)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
        _sync_folder(path.parent)
    except OSError as error:
        raise InvalidConfig(f"cannot write {path}: {error.strerror}; check the folder and the disk") from error
    finally:
        temporary.unlink(missing_ok=True)


def _in_order(content: bytes) -> tuple[bytes, memoryview]:
    """Return the header of a safetensors file with its metadata in order, and the rest of the file.

    The library writes metadata in an order that changes from call to call. The header is JSON after its length in 8
    bytes; spaces fill it up to a multiple of 8.
    """
    end = 8 + int.from_bytes(content[:8], "little")
    header = json.loads(content[8:end])
    header["__metadata__"] = dict(sorted(header.get("__metadata__", {}).items()))
    text = json.dumps(header, ensure_ascii=False, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text, memoryview(content)[end:]


def load_model(path: Path, model: nn.Module) -> dict[str, str]:
    """Read a safetensors file into a model; return the file's metadata.

    A tensor with several names (tied weights) may be in the file under one of them, or under each.

    Raises:
        InvalidConfig: the file cannot be read or holds another model. The model is then unchanged.
    """
    path = Path(path)
    try:
        with safe_open(path, framework="pt") as file:
            metadata = dict(file.metadata() or {})
            stored = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 - the file is not a mapping
    except FileNotFoundError as error:
        raise InvalidConfig(f"there is no model file {path}; correct the path") from error
    except (OSError, SafetensorError) as error:
        reason = " ".join(str(error).split())
        raise InvalidConfig(f"{path}: not a readable safetensors file: {reason}; save the model again") from error
    wanted = tensors_of(model)
    for first_name, names in names_of(model).items():  # Keep one copy of tied weights, under their first name.
        copies = [stored.pop(name) for name in names if name in stored]
        if copies:
            stored[first_name] = copies[0]
    # A member's personal tensors may have other shapes than those in the charter's file. Then they keep their values.
    for name in vars(model).get(OWN_SHAPES, ()):
        if name in stored and stored[name].shape != wanted[name].shape:
            stored[name] = wanted[name].detach()
    _verify_same(path, stored, wanted)
    constants = names_not_in_vector(model)
    with torch.no_grad():
        for name, tensor in wanted.items():
            if name in constants:  # Other models may share its memory, so it is replaced and not overwritten.
                tensor.data = stored[name].to(tensor.device)
            else:
                _overwrite(tensor, stored[name])
    return metadata


def _verify_same(path: Path, stored: Mapping[str, Tensor], wanted: Mapping[str, Tensor]) -> None:
    hint = "is it a model of this task?"
    for name, tensor in wanted.items():
        if name not in stored:
            raise InvalidConfig(f"{path}: no tensor {name!r} of shape {list(tensor.shape)}; {hint}")
        if stored[name].shape != tensor.shape:
            shapes = f"has shape {list(stored[name].shape)}, the model needs {list(tensor.shape)}"
            raise InvalidConfig(f"{path}: tensor {name!r} {shapes}; {hint}")
        if stored[name].dtype != tensor.dtype:
            types = f"holds {stored[name].dtype}, the model needs {tensor.dtype}"
            raise InvalidConfig(f"{path}: tensor {name!r} {types}; {hint}")
    extra = sorted(set(stored) - set(wanted))
    if extra:
        shape = list(stored[extra[0]].shape)
        raise InvalidConfig(f"{path}: tensor {extra[0]!r} of shape {shape} is not in the model; {hint}")


def names_of(model: nn.Module) -> dict[str, list[str]]:
    """Return all names of each tensor of `tensors_of`, by its first name."""
    by_identity: dict[int, list[str]] = {}
    for name, tensor in model.state_dict(keep_vars=True).items():
        if isinstance(tensor, Tensor):
            by_identity.setdefault(id(tensor), []).append(name)
    return {names[0]: names for names in by_identity.values()}


def _floats(model: nn.Module) -> dict[str, Tensor]:
    """Return the tensors that are in the model's vector, by name."""
    floats = {}
    constants = names_not_in_vector(model)
    for name, tensor in tensors_of(model).items():
        if nn.parameter.is_lazy(tensor):
            raise InvalidConfig(f"the model's {name} has no shape yet; give lazy layers their sizes in Task.model")
        if tensor.is_complex():
            raise InvalidConfig(f"the model's {name} is complex; split it into real and imaginary parameters")
        if tensor.is_floating_point() and name not in constants:
            floats[name] = tensor
    return floats


def _integer_names(model: nn.Module) -> list[str]:
    return [name for name, tensor in tensors_of(model).items() if not tensor.is_floating_point()]


def _count(shape: tuple[int, ...]) -> int:
    return int(np.prod(shape, dtype=np.int64))


def _sync_folder(folder: Path) -> None:
    """Make a rename durable, which fsync(2) only guarantees for the folder's own descriptor."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
