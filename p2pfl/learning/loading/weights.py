"""Reads an existing checkpoint into a model, as people really have them: renamed by wrappers, or with another head."""

import re
from collections import Counter
from collections.abc import Collection, Iterable
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.starting_point import CARRIED, STARTED, weight_files

_WRAPPERS = ("_orig_mod", "base_layer")
"""Parts of names that `torch.compile` and the adapters of `peft` insert anywhere."""
_COPIES = re.compile(r"\.(original_module|modules_to_save\.[^.]+)(?=\.)")
"""`peft` keeps a head that it trains twice, under these names."""


def read_weights(path: Path) -> dict[str, Tensor]:
    """Return the tensors of a safetensors file, or of a folder with such files, by name.

    Raises:
        InvalidConfig: they cannot be read.
    """
    tensors: dict[str, Tensor] = {}
    for part in weight_files(path):
        try:
            with safe_open(part, framework="pt") as file:
                tensors |= {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 - it is no mapping
        except (OSError, SafetensorError) as error:
            raise InvalidConfig(
                f'{part}: not a readable safetensors file; write it with p2pfl.save_model(model, "start.safetensors")'
            ) from error
    return tensors


def load_checkpoint(path: Path, model: nn.Module) -> list[str]:
    """Give a model the tensors of a checkpoint that have its names and shapes.

    Returns:
        What the user should know, one line each: which tensors keep their new values, and which are not used.

    Raises:
        InvalidConfig: the checkpoint cannot be read, is not finite, or has less than half of the model's values.
    """
    in_model = {
        bare(name): value for name, value in model.state_dict(keep_vars=True).items() if isinstance(value, Tensor)
    }
    saved = _renamed(read_weights(path), in_model)
    # Each copy that `peft` makes of a head starts from the checkpoint's one head.
    originals = {name: _COPIES.sub("", name) for name in in_model if name not in saved}
    copied = {name: original for name, original in originals.items() if original in saved}
    saved |= {name: saved[original] for name, original in copied.items()}
    fitting = {name: tensor for name, tensor in in_model.items() if name in saved and saved[name].shape == tensor.shape}
    # By identity, so that tied weights count once, under their first name.
    loaded_sizes = {id(tensor): tensor.numel() for tensor in fitting.values()}
    untrained = {id(tensor): name for name, tensor in reversed(in_model.items()) if id(tensor) not in loaded_sizes}
    missing = [name for name in in_model if name in untrained.values()]
    if sum(loaded_sizes.values()) < sum(in_model[name].numel() for name in missing):
        name = missing[0]
        problem = f"has the shape {list(saved[name].shape)}" if name in saved else "is not in it"
        raise InvalidConfig(
            f"{path}: most of the model is not in this checkpoint; {name} {list(in_model[name].shape)} {problem}; "
            "is it a checkpoint of this model?"
        )
    with torch.no_grad():
        for name, tensor in fitting.items():
            if isinstance(tensor, nn.Parameter) and not bool(saved[name].isfinite().all()):
                raise InvalidConfig(f"{path}: {name} has nan or inf; take a checkpoint from before training diverged")
            tensor.data = saved[name].to(tensor.dtype, copy=True)
    vars(model)[CARRIED] = {**vars(model).get(CARRIED, {}), STARTED: "true"}
    unused = [name for name in saved if name not in in_model and name not in copied.values()]
    lines = [f"{path}: training starts from {len(loaded_sizes)} of its tensors"]
    if missing:
        lines.append(f"not in the checkpoint with this shape, and so untrained: {some(missing)}")
    if unused:
        lines.append(f"in the checkpoint, but not in the model: {some(unused)}")
    return lines


def _renamed(checkpoint: dict[str, Tensor], own: Collection[str]) -> dict[str, Tensor]:
    """Return the tensors of a checkpoint under names like the model's `own`, whatever wrappers have added."""
    saved = {bare(name): tensor for name, tensor in checkpoint.items()}
    old, new = _prefixes(saved, {_COPIES.sub("", name) for name in own})
    return {new + name.removeprefix(old) if name.startswith(old) else name: tensor for name, tensor in saved.items()}


def some(names: list[str]) -> str:
    """Return the first names, and the number of the others."""
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


def unwrapped(model: nn.Module) -> nn.Module:
    """Return the model inside `torch.compile`, `DataParallel` and `DistributedDataParallel`."""
    if isinstance(model, nn.DataParallel | nn.parallel.DistributedDataParallel):
        return unwrapped(model.module)
    inner = model._modules.get("_orig_mod")
    return model if inner is None else unwrapped(inner)


def bare(name: str) -> str:
    """Return a tensor's name without the parts that wrappers insert."""
    return ".".join(part for part in name.split(".") if part not in _WRAPPERS)


def _prefixes(saved: Collection[str], own: Collection[str]) -> tuple[str, str]:
    """Return what to take off the checkpoint's names, and what to put before them, so that most are the model's.

    Wrappers add such beginnings: `module.` of DataParallel, or the attribute of a Lightning module. If several fit
    equally well, as for two encoders of one kind, nothing is guessed.
    """
    # Each name that a pair (taken off, put before) would make fit is a vote for that pair.
    votes = Counter({("", ""): sum(name in own for name in saved)})
    votes.update((start, "") for name in saved for start in _starts(name) if name.removeprefix(start) in own)
    votes.update(("", start) for name in own for start in _starts(name) if name.removeprefix(start) in saved)
    (best, most), *runner_up = votes.most_common(2)
    is_tie = any(count == most for _, count in runner_up)
    return ("", "") if is_tie else best


def _starts(name: str) -> Iterable[str]:
    return (name[: place + 1] for place, letter in enumerate(name) if letter == ".")
