"""What the name of a model's tensor says. It needs no torch, so that scripts of other frameworks can ask."""

import re
from collections.abc import Collection

_VARIANCE = re.compile(r"((?:^|\.)(?:running_|moving_)?)var(?:iance)?(_\d+)?$")
"""torch has `running_var`, Flax `var`, Keras `moving_variance` and `variance`. Equal keys of Keras get numbers."""
_RUNNING = re.compile(r"(^|\.)(batch_stats\.|(running|moving)_\w+$|mean(_\d+)?$)")
_WRAPPERS = ("_orig_mod", "base_layer")
"""Parts of names that `torch.compile` and the adapters of `peft` insert anywhere."""


def bare(name: str) -> str:
    """Return a tensor's name without the parts that wrappers insert."""
    return ".".join(part for part in name.split(".") if part not in _WRAPPERS)


def is_within(name: str, part: str) -> bool:
    """Return whether a tensor is this part of a model, such as `head`, or lies in it."""
    return name == part or name.startswith(f"{part}.")


def running_variances(buffers: Collection[str]) -> list[str]:
    """Return the buffers that hold the variances of normalization layers, and so cannot be negative."""
    # Without a mean beside it, `var` may be any variable.
    return [name for name in buffers if _VARIANCE.search(name) and _VARIANCE.sub(r"\1mean\2", name) in buffers]


def is_running_statistic(buffer: str) -> bool:
    """Return whether a buffer's name is that of a statistic of the data, which training writes anew."""
    return bool(_RUNNING.search(buffer) or _VARIANCE.search(buffer))
