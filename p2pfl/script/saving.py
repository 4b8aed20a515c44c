"""`p2pfl.save_model`: a model of any framework as the checkpoint that a charter starts from."""

import json
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.starting_point import KINDS
from p2pfl.learning.tensors.raw_tensor import to_safetensors
from p2pfl.script.arrays.holders import holder_of, tensors_in
from p2pfl.script.frameworks import as_one_model
from p2pfl.script.model.leaves import is_torch_model
from p2pfl.script.workers import is_repeating


def save_model(model: Any, path: str | Path) -> None:
    """Write a model as a checkpoint for `--start`: safetensors that also say what is frozen, tied, or a buffer.

    Args:
        model: whatever `p2pfl.join` takes. If it is sharded, all ranks call this, and rank 0 writes the file.
        path: the file. It appears complete or not at all.

    Raises:
        InvalidConfig: the model is of no known kind, has a dtype that cannot be stored, or the file cannot be written.
    """
    if is_repeating():  # A worker would overwrite the script's file with weights of its own.
        return
    model = as_one_model(model)
    if is_torch_model(model):
        from p2pfl.script.model.modules import followers_in, unfrozen  # noqa: PLC0415 - imports torch
        from p2pfl.script.torch_weights import save_module  # noqa: PLC0415 - imports torch

        with unfrozen(followers_in(model)):
            save_module(model, path)
        return
    holder = holder_of(model)
    kinds = {"buffers": holder.buffers(), "frozen": holder.frozen(), "tied": {}}
    parts = to_safetensors(tensors_in(holder), {KINDS: json.dumps(kinds)})
    temporary = Path(path).with_name(f".{Path(path).name}.tmp")
    try:
        with temporary.open("wb") as file:
            file.writelines(parts)
        temporary.replace(path)
    except OSError as error:
        raise InvalidConfig(f"cannot write {path}: {error.strerror}; check the folder and the disk") from error
    finally:
        temporary.unlink(missing_ok=True)
